//! Admission control: permissions, shutdown, cluster membership, the session limit and read memory.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::access::UserSession;
use super::{Permission, RequestContext, ServiceError, ServiceLimits};
use crate::base::alarms::Alarms;
use crate::base::budget::{ByteBudget, BytePermit};
use crate::base::clock::Clock;
use crate::base::metric_names::API_OPEN_SESSIONS;
use crate::base::reason;
use crate::base::tasks::Tasks;
use crate::broker::error::ReadError;

/// Decides whether the node accepts a request, and holds the resources that requests and sessions share.
///
/// Every method that admits a request takes the permission that the request needs, so a handler cannot omit the check.
pub(super) struct Admission {
    clock: Clock,
    pub alarms: Alarms,
    /// The task group that runs the sessions.
    pub tasks: Tasks,
    /// Becomes `true` when the node starts shutting down and asks clients to disconnect.
    pub draining: watch::Receiver<bool>,
    /// Memory for messages that were read for clients and not yet sent.
    pub read_memory: ByteBudget,
    sessions: Arc<AtomicUsize>,
    sessions_max: usize,
}

/// Returns the part of a limit that readers may use. The last eighth is reserved for publishers, workers and
/// administrators.
pub fn readers_share(limit: usize) -> usize {
    limit - limit / 8
}

impl Admission {
    pub fn new(
        clock: Clock,
        alarms: Alarms,
        tasks: Tasks,
        draining: watch::Receiver<bool>,
        limits: ServiceLimits,
    ) -> Self {
        Self {
            clock,
            alarms,
            tasks,
            draining,
            read_memory: limits.read_memory,
            sessions: Arc::default(),
            sessions_max: limits.sessions_max,
        }
    }

    /// Returns the node's time, in microseconds since the Unix epoch.
    pub fn now_us(&self) -> u64 {
        self.clock.now_us()
    }

    /// Like [`ensure_member`](Self::ensure_member), but also rejects the request if the node is shutting down.
    pub fn ensure_accepting(&self, context: &RequestContext, permission: Permission<'_>) -> Result<(), ServiceError> {
        // A removed node drains too, but is not stopping.
        if *self.draining.borrow() && self.alarms.removed().is_none() {
            return Err(ServiceError::stopping());
        }
        self.ensure_member(context, permission)
    }

    /// Like [`ensure_accepting`](Self::ensure_accepting), but also rejects writes right after this process was paused.
    /// The client may have retried the request on another node during the pause. If that retry has left the
    /// deduplication window, the write would be applied twice.
    pub fn ensure_accepting_changes(
        &self,
        context: &RequestContext,
        permission: Permission<'_>,
    ) -> Result<(), ServiceError> {
        self.ensure_accepting(context, permission)?;
        self.ensure_not_just_resumed()
    }

    pub fn ensure_not_just_resumed(&self) -> Result<(), ServiceError> {
        if self.clock.has_just_resumed() {
            let message = "the node has just resumed from a pause; nothing was done, try again";
            return Err(ServiceError::new(reason::STOPPING, message));
        }
        Ok(())
    }

    /// Fails if the caller does not have `permission`, or if the node was removed from its cluster and its data is
    /// therefore stale.
    pub fn ensure_member(&self, context: &RequestContext, permission: Permission<'_>) -> Result<(), ServiceError> {
        match self.alarms.removed() {
            Some(alarm) => Err(ServiceError::removed(alarm.reason)),
            None => context.require(permission),
        }
    }

    /// Admits a new session, unless the node or the user has reached its session limit. The session's first frame names
    /// its stream, so the session itself must [hold](RequestContext::hold) the permission for that stream.
    pub fn open_session(&self, context: &RequestContext, kind: SessionKind) -> Result<SessionPermit, ServiceError> {
        self.ensure_accepting(context, Permission::Connect)?;
        context.require_unexpired()?;
        let user = context.open_session()?;
        let open = metrics::gauge!(API_OPEN_SESSIONS, "kind" => kind.label());
        open.increment(1.0);
        let before = self.sessions.fetch_add(1, Ordering::AcqRel);
        let permit = SessionPermit {
            sessions: self.sessions.clone(),
            open,
            _user: user,
            _connection: context.connection().map(|connection| connection.sessions.clone()),
        };
        let max = match kind {
            SessionKind::Publish | SessionKind::Consume => self.sessions_max,
            SessionKind::Read | SessionKind::Watch => readers_share(self.sessions_max),
        };
        if before >= max {
            return Err(ReadError::Overloaded { max }.into());
        }
        Ok(permit)
    }

    /// Admits a session whose frames hold no read memory, and runs it with a queue of `capacity` frames.
    ///
    /// If the caller's access is revoked, the session is cancelled after `grace` and releases its slot, even if the
    /// client does not read.
    pub fn spawn_session<T: Send + 'static, F: Future<Output = ()> + Send + 'static>(
        &self,
        context: RequestContext,
        kind: SessionKind,
        (capacity, grace): (usize, Duration),
        run: impl FnOnce(RequestContext, mpsc::Sender<Result<T, ServiceError>>) -> F,
    ) -> Result<SessionStream<ReceiverStream<Result<T, ServiceError>>>, ServiceError> {
        let permit = Arc::new(Mutex::new(Some(self.open_session(&context, kind)?)));
        let slot = Arc::downgrade(&permit);
        let (output, responses) = mpsc::channel(capacity + 1);
        let last_frame = output.clone().try_reserve_owned();
        let session = run(context.clone(), output);
        self.tasks.spawn(kind.task_name(), async move {
            let revoked = async {
                let error = context.revoked().await;
                if !grace.is_zero() {
                    tokio::time::sleep(grace).await;
                }
                error
            };
            tokio::select! {
                biased;
                error = revoked => {
                    if let Ok(last_frame) = last_frame {
                        last_frame.send(Err(error));
                    }
                    if let Some(permit) = slot.upgrade() {
                        permit.lock().take();
                    }
                }
                () = session => {}
            }
        });
        Ok(SessionStream {
            responses: ReceiverStream::new(responses),
            _permit: permit,
        })
    }

    /// Reserves read memory for a response, or rejects the request.
    pub fn reserve_memory(&self, bytes: usize) -> Result<BytePermit, ServiceError> {
        let permit = self.read_memory.try_acquire(bytes);
        permit.ok_or_else(|| ReadError::NoMemory.into())
    }

    /// Resizes a memory reservation to the actual size of the response.
    pub fn resize_permit(&self, memory: &mut BytePermit, bytes: usize) -> Result<(), ServiceError> {
        match bytes.checked_sub(memory.bytes()) {
            None => memory.shrink_to(bytes),
            Some(more) => memory.merge(self.reserve_memory(more)?),
        }
        Ok(())
    }
}

/// Waits until the node starts shutting down.
pub async fn drained(draining: &mut watch::Receiver<bool>) {
    // The sender lives as long as the node, so an error means that the node has already stopped.
    let _ = draining.wait_for(|d| *d).await;
}

/// Runs `wait`, or returns `None` if the node starts shutting down first. Use it for operations that block while other
/// nodes do not respond, for example after they have removed this node.
pub(super) async fn unless_drained<T>(draining: &watch::Receiver<bool>, wait: impl Future<Output = T>) -> Option<T> {
    let mut draining = draining.clone();
    tokio::select! {
        biased;
        done = wait => Some(done),
        () = drained(&mut draining) => None,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionKind {
    Publish,
    Read,
    Consume,
    Watch,
}

impl SessionKind {
    fn label(self) -> &'static str {
        match self {
            SessionKind::Publish => "publish",
            SessionKind::Read => "read",
            SessionKind::Consume => "consume",
            SessionKind::Watch => "watch",
        }
    }

    pub fn task_name(self) -> &'static str {
        match self {
            SessionKind::Publish => "publish session",
            SessionKind::Read => "read session",
            SessionKind::Consume => "consume session",
            SessionKind::Watch => "watch",
        }
    }
}

/// One of the node's limited session slots. Dropping it releases the slot.
pub struct SessionPermit {
    sessions: Arc<AtomicUsize>,
    open: metrics::Gauge,
    _user: Option<UserSession>,
    _connection: Option<Arc<()>>,
}

impl SessionPermit {
    #[cfg(test)]
    pub(super) fn for_test() -> Self {
        Self {
            sessions: Arc::new(AtomicUsize::new(1)),
            open: metrics::Gauge::noop(),
            _user: None,
            _connection: None,
        }
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        self.sessions.fetch_sub(1, Ordering::AcqRel);
        self.open.decrement(1.0);
    }
}

/// The response stream of a session, together with its slot in the node's session limit. A session counts as open until
/// its client has received all frames, or its access is revoked.
pub struct SessionStream<S> {
    responses: S,
    _permit: Arc<Mutex<Option<SessionPermit>>>,
}

impl<S: Stream + Unpin> Stream for SessionStream<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        Pin::new(&mut self.responses).poll_next(cx)
    }
}
