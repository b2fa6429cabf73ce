//! Retries the API requests that a region failover has rejected without effect.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::call::Call;
use super::locate::Locator;
use super::operation::{Operation, Route};
use crate::bus::{Envelope, EnvelopeKind, Message};
use crate::nats::jetstream::Upstream;
use crate::nats::jetstream::api::Account;
use crate::nats::jetstream::error::ApiResult;

/// Time for which a request waits for a new writer. Most clients time out after 5 s, and do not expect a later effect.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Account<'_> {
    /// Like [`call`](Self::call), but follows a failover. Returns `None` if `upstream` has taken the request back.
    pub(in crate::nats::jetstream) async fn call_writer(
        self,
        upstream: &Upstream,
        tokens: &[&str],
        reply: &str,
        body: &[u8],
        has_domain: bool,
    ) -> Option<(&'static str, ApiResult)> {
        let deadline = Instant::now() + FAILOVER_TIMEOUT;
        loop {
            let (kind, result) = self.call(tokens, body, has_domain).await;
            if !result.as_ref().is_err_and(|error| error.needs_writer) || Instant::now() >= deadline {
                return Some((kind, result));
            }
            let (namespace, subject) = (&self.access.namespace, &format!("$JS.API.{}", tokens.join(".")));
            let call = Call::parse(subject, body);
            let is_local = self.nats.remote_writer(namespace, &call.stream).is_none();
            sleep(RETRY_DELAY).await;
            let has_moved = Locator::default().locate(self, &call, has_domain).await.is_some();
            if call.stream.is_empty()
                || !(is_local || has_moved || self.nats.remote_writer(namespace, &call.stream).is_none())
            {
                // The request addresses the mirror itself, so a retry would fail too.
                return Some((kind, result));
            }
            let own = self.nats.bus.hello().cluster.clone();
            match upstream {
                Upstream::Client(forwarder) if has_moved => {
                    let route = Arc::new(Route {
                        call,
                        domain: has_domain.then(|| own.into()),
                    });
                    let message = Message {
                        namespace,
                        subject,
                        reply,
                        payload: body,
                        ..Message::default()
                    };
                    let operation = Operation::new(forwarder, route, &message);
                    forwarder.submit(|input| input.operations.extend([operation]));
                    return None;
                }
                Upstream::Client(_) => {}
                Upstream::Tunnel(outbox) => {
                    // The other cluster resends the request, and the tunnel's host then locates the writer. The ID is
                    // the third token of the reply subject.
                    let id = reply.split('.').nth(2)?.parse().ok()?;
                    Envelope::new(EnvelopeKind::Redirect, id).with_note(&own).send(outbox);
                    return None;
                }
            }
        }
    }
}
