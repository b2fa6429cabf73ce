//! Pipelined append streams.
//!
//! Requests are sent without waiting for responses, up to a window, and responses are returned in order. Polling the
//! responses also drives the sending, so a stream needs no task of its own. A request that only advances the commit
//! index is held briefly, so that the next entries can carry the commit index instead.
//!
//! An idle follower therefore exposes a message slightly later than its leader. Heartbeats also carry the commit index,
//! so a linearizable read on a follower rarely waits for a held request.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use parking_lot::Mutex;
use tokio::sync::{AcquireError, Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::convert;
use super::error::SessionError;
use super::gate::EntryGate;
use super::session::AppendStream;
use crate::model::{NodeId, ReplicaId};
use crate::types::{LogId, Mainstem};
use crate::wire::internal as pb;

/// Maximum number of in-flight requests per stream.
pub(super) const REQUESTS_MAX: usize = 64;

type Response = Result<AppendResult<Mainstem>, RPCError<Mainstem>>;
type SendPermit = Result<OwnedSemaphorePermit, AcquireError>;

pub(super) fn unreachable(text: impl ToString) -> RPCError<Mainstem> {
    RPCError::Unreachable(Unreachable::from_string(text))
}

/// Ends the hold on a group's commit index, for nodes that wait for it.
#[derive(Debug, Default)]
pub(crate) struct CommitRelease(Mutex<BTreeMap<NodeId, Arc<Notify>>>);

impl CommitRelease {
    /// Releases the current or next held request to `node`, or to every node.
    pub fn release(&self, node: Option<NodeId>) {
        for (_, released) in self
            .0
            .lock()
            .iter()
            .filter(|(to, _)| node.is_none_or(|node| node == **to))
        {
            released.notify_one();
        }
    }
}

/// The state that all append streams of a replica share with its [`Group`](crate::Group).
#[derive(Debug, Clone, Default)]
pub(crate) struct AppendControl {
    pub gate: Arc<EntryGate>,
    pub commits: Arc<CommitRelease>,
}

/// An append request that is awaiting its response. Its size counts against the limit on in-flight bytes to the peer.
struct InFlight {
    bytes: usize,
    _permit: OwnedSemaphorePermit,
}

/// An append request that is waiting because too many bytes are in flight to the peer.
struct QueuedRequest {
    append: pb::Append,
    bytes: usize,
    permit: Pin<Box<dyn Future<Output = SendPermit> + Send>>,
}

/// A request that only advances the commit index and is [held back](Pipeline::can_hold), so that the next request can
/// carry the commit index instead. The held request needs no response, because a later response covers everything
/// before it.
struct HeldRequest {
    request: AppendEntriesRequest<Mainstem>,
    /// Time at which the request is sent if no other request has replaced it.
    until: Instant,
}

struct Pipeline<S> {
    stream: AppendStream,
    gate: Arc<EntryGate>,
    to: ReplicaId,
    released: Arc<Notify>,
    /// Sent before any request from `input`.
    first: Option<AppendEntriesRequest<Mainstem>>,
    input: S,
    input_ended: bool,
    queued: Option<QueuedRequest>,
    held: Option<HeldRequest>,
    /// The last log ID covered by the requests sent so far. The outer `None` means that nothing has been sent.
    sent: Option<Option<LogId>>,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// Time of the last response, or of the first request after an idle period.
    quiet_since: Instant,
}

/// Sends `first` followed by `input`, and yields the responses in order. The stream ends after the input, a rejection
/// or an error.
pub(super) fn append<S>(
    stream: AppendStream,
    control: &AppendControl,
    to: ReplicaId,
    first: AppendEntriesRequest<Mainstem>,
    input: S,
) -> impl Stream<Item = Response> + Send + use<S>
where
    S: Stream<Item = AppendEntriesRequest<Mainstem>> + Send + Unpin + 'static,
{
    let state = Pipeline {
        released: control.commits.0.lock().entry(stream.session.node).or_default().clone(),
        stream,
        gate: control.gate.clone(),
        to,
        first: Some(first),
        input,
        input_ended: false,
        queued: None,
        held: None,
        sent: None,
        in_flight: VecDeque::new(),
        in_flight_bytes: 0,
        quiet_since: Instant::now(),
    };
    // Boxed, because the state is moved several times for each response.
    futures_util::stream::unfold(Some(Box::new(state)), |state| async move { state?.next().await })
}

impl<S> Pipeline<S>
where
    S: Stream<Item = AppendEntriesRequest<Mainstem>> + Send + Unpin + 'static,
{
    fn idle(&self) -> bool {
        self.in_flight.is_empty() && self.queued.is_none()
    }

    fn timeout(&self) -> Duration {
        self.stream.session.append_timeout
    }

    fn has_capacity(&self) -> bool {
        self.queued.is_none()
            && self.in_flight.len() < REQUESTS_MAX
            && (self.in_flight.is_empty() || self.in_flight_bytes < self.stream.session.stream_bytes_max)
    }

    async fn next(mut self: Box<Self>) -> Option<(Response, Option<Box<Self>>)> {
        if let Some(first) = self.first.take()
            && let Err(reason) = self.submit(first)
        {
            return Some((Err(unreachable(reason)), None));
        }
        loop {
            if self.input_ended && self.idle() {
                return None;
            }
            let deadline = self.quiet_since + self.timeout();
            let has_capacity = self.has_capacity();
            let busy = !self.idle();
            tokio::select! {
                biased;
                response = self.stream.responses.recv() => {
                    let Some(result) = response else {
                        return Some((Err(unreachable(self.stream.session.reason())), None));
                    };
                    self.quiet_since = Instant::now();
                    let Some(done) = self.in_flight.pop_front() else {
                        return Some((Err(unreachable("received a response without a request")), None));
                    };
                    self.in_flight_bytes -= done.bytes;
                    return Some(match convert::appended_from_pb(result) {
                        Ok(Ok(last)) => (Ok(Ok(last)), Some(self)),
                        Ok(Err(stop)) => (Ok(Err(stop)), None),
                        Err(error) => (Err(unreachable(error)), None),
                    });
                }
                permit = acquire_permit(&mut self.queued), if self.queued.is_some() => {
                    if let (Some(waiting), Ok(permit)) = (self.queued.take(), permit)
                        && let Err(reason) = self.send(waiting.append, waiting.bytes, permit)
                    {
                        return Some((Err(unreachable(reason)), None));
                    }
                }
                request = self.input.next(), if has_capacity && !self.input_ended => {
                    self.input_ended = request.is_none();
                    let next = match (request, self.held.take()) {
                        (Some(request), held) if self.can_hold(&request) => {
                            let until = held.map_or_else(|| Instant::now() + self.stream.commit_hold, |held| held.until);
                            self.held = Some(HeldRequest { request, until });
                            None
                        }
                        (request, held) => request.or_else(|| held.map(|held| held.request)),
                    };
                    if let Some(request) = next
                        && let Err(reason) = self.submit(request)
                    {
                        return Some((Err(unreachable(reason)), None));
                    }
                }
                () = due(self.held.as_ref(), &self.released), if has_capacity => {
                    if let Some(HeldRequest { request, .. }) = self.held.take()
                        && let Err(reason) = self.submit(request)
                    {
                        return Some((Err(unreachable(reason)), None));
                    }
                }
                () = tokio::time::sleep_until(deadline), if busy => {
                    let text = format!(
                        "node {} has not responded to {} append requests for {:?}",
                        self.stream.session.node,
                        self.in_flight.len(),
                        self.timeout(),
                    );
                    return Some((Err(unreachable(text)), None));
                }
            }
        }
    }

    /// Returns whether sending the request can be delayed. The request must have no entries, and all earlier entries must have
    /// been sent.
    fn can_hold(&self, request: &AppendEntriesRequest<Mainstem>) -> bool {
        request.entries.is_empty() && self.sent == Some(request.prev_log_id) && !self.stream.commit_hold.is_zero()
    }

    /// Sends a request, or queues it if too many bytes are in flight to the peer.
    fn submit(&mut self, mut request: AppendEntriesRequest<Mainstem>) -> Result<(), SessionError> {
        if !self.gate.pass(self.to.get(), &mut request.entries) {
            return Err(SessionError::Withheld);
        }
        if self.idle() {
            self.quiet_since = Instant::now();
        }
        let (append, bytes) = convert::append_to_pb(self.stream.id, self.stream.open.take(), &request);
        self.sent = Some(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id));
        let session = &self.stream.session;
        let permits = u32::try_from(bytes.min(session.budget_bytes)).unwrap_or(u32::MAX);
        match session.budget.clone().try_acquire_many_owned(permits) {
            Ok(permit) => self.send(append, bytes, permit),
            Err(_) => {
                let permit = Box::pin(session.budget.clone().acquire_many_owned(permits));
                self.queued = Some(QueuedRequest { append, bytes, permit });
                Ok(())
            }
        }
    }

    fn send(&mut self, append: pb::Append, bytes: usize, permit: OwnedSemaphorePermit) -> Result<(), SessionError> {
        self.stream.send(append, bytes)?;
        self.in_flight_bytes += bytes;
        self.in_flight.push_back(InFlight { bytes, _permit: permit });
        Ok(())
    }
}

/// Completes when the held request is due to be sent.
async fn due(held: Option<&HeldRequest>, released: &Notify) {
    match held {
        // A request with an earlier commit index must not consume the release.
        Some(held) if held.request.leader_commit >= held.request.prev_log_id => {
            let _ = tokio::time::timeout_at(held.until, released.notified()).await;
        }
        Some(held) => tokio::time::sleep_until(held.until).await,
        None => std::future::pending().await,
    }
}

/// Waits until the queued request fits within the limit on in-flight bytes. The future is polled in place so that it
/// keeps its position in the semaphore's queue.
async fn acquire_permit(waiting: &mut Option<QueuedRequest>) -> SendPermit {
    match waiting {
        Some(waiting) => waiting.permit.as_mut().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
