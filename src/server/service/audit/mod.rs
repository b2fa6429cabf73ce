//! Writes the audit stream.
//!
//! The catalog queues an event in the same log entry as the change that it describes, so no change lacks its event,
//! even while the audit stream is unavailable. The catalog leader moves the queued events into the stream. Denials and
//! failed authentications bypass the queue, because unauthenticated callers must not be able to fill it. So do
//! sign-ins, which must work without a quorum.

mod accesses;
mod changes;
mod counts;
mod event;
mod hourly;
mod messages;
mod store;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::store::WriteError;
use super::access::Denials;
use super::{RequestContext, ServiceError};
use crate::base::{Backoff, RetryClass, boxed, reason};
use crate::broker::Broker;
use crate::control::Control;
use crate::model::access::{AUDIT_STREAM, SYSTEM_NAMESPACE};
use crate::wire::kafka::GROUPS_STREAM;

/// Minimum and maximum backoff after a failed write.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Records audit events, and writes them to the audit stream.
pub struct AuditLog {
    broker: Arc<Broker>,
    control: Arc<Control>,
    denials: Arc<Denials>,
    node_name: String,
    accesses: Mutex<accesses::Accesses>,
    recent: Mutex<hourly::Recent>,
}

impl AuditLog {
    pub(super) fn new(
        broker: Arc<Broker>,
        control: Arc<Control>,
        denials: Arc<Denials>,
        node_name: String,
    ) -> Arc<Self> {
        Arc::new(Self {
            broker,
            control,
            denials,
            node_name,
            accesses: Mutex::default(),
            recent: Mutex::default(),
        })
    }

    /// Records a change that does not go through the catalog, such as a purge. Call this before making the change, and
    /// do not make the change if it fails. `target` is `NAMESPACE/NAME`, or a plain name for an object outside a
    /// namespace. Does nothing in a cluster that has always been open.
    pub(super) async fn record(
        &self,
        context: &RequestContext,
        action: &'static str,
        target: String,
        detail: String,
    ) -> Result<(), ServiceError> {
        if !self.control.view().access().is_audited() {
            return Ok(());
        }
        // The request ID lets the catalog deduplicate a proposal that is retried after a change of leader.
        let origin = context.origin(uuid::Uuid::now_v7().simple().to_string());
        let event = changes::requested(action, &target, detail);
        let recorded = self.control.access().record_audit(origin, event).await;
        recorded.map_err(|error| {
            let error = ServiceError::from(error);
            // Even if the event may have been recorded, the change itself has not started.
            let reason = if error.retry == RetryClass::MayHaveHappened {
                reason::NOT_READY
            } else {
                error.reason
            };
            let message = format!(
                "nothing was done, because the audit event cannot be recorded: {}",
                error.message
            );
            ServiceError::new(reason, message)
        })
    }

    /// Writes events to the audit stream until cancelled.
    #[boxed]
    pub async fn run(self: Arc<Self>, token: CancellationToken) {
        let view = self.control.view();
        // The futures are large enough to overflow the stack of an unoptimised build.
        let write = futures_util::future::join5(
            Box::pin(self.maintain_stream(AUDIT_STREAM, || view.access().is_audited())),
            Box::pin(self.maintain_stream(GROUPS_STREAM, || view.stream(SYSTEM_NAMESPACE, GROUPS_STREAM).is_some())),
            Box::pin(self.write_changes()),
            Box::pin(self.write_counts()),
            Box::pin(self.write_accesses()),
        );
        token.run_until_cancelled(write).await;
    }
}

/// Paces the attempts of an operation, and logs its error once if it keeps failing.
struct Retries {
    what: &'static str,
    backoff: Backoff,
    has_logged: bool,
}

impl Retries {
    fn new(what: &'static str) -> Self {
        Self {
            what,
            backoff: Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
            has_logged: false,
        }
    }

    fn reset(&mut self) {
        *self = Self::new(self.what);
    }

    async fn wait_after(&mut self, error: &WriteError) {
        let delay = self.backoff.next_delay();
        if delay == RETRY_DELAY_MAX && !std::mem::replace(&mut self.has_logged, true) {
            tracing::warn!(%error, "{}; retrying", self.what);
        }
        tokio::time::sleep(delay).await;
    }
}
