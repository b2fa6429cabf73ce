//! The client side of a session. Tracks in-flight calls and append streams, and limits the bytes in flight.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::append::REQUESTS_MAX;
use super::config::PeerConfig;
use super::error::{ProtocolError, SessionError};
use super::outbox::{Lane, Outbox};
use super::session_metrics::CallMetrics;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::wire::internal as pb;

/// Maximum number of in-flight calls. Raft needs only a few per group.
const CALLS_MAX: usize = 16_384;

type CallResult = pb::call_answer::Result;

/// A call that is awaiting its response. A large call counts against the limit on in-flight bytes until the response
/// arrives, even if the caller has stopped waiting.
struct CallSlot {
    response: oneshot::Sender<CallResult>,
    _permits: Option<CallPermits>,
    /// When the caller stopped waiting. The request may still be in the send queue.
    abandoned: Option<Instant>,
}

/// Time after which a large call whose caller has stopped waiting stops counting against the limit on in-flight bytes.
const ABANDONED_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A call below this size stops counting against the limit on in-flight bytes as soon as the caller stops waiting.
const LARGE_BYTES: usize = 16 << 10;

/// Permits that count a service call against the session's limits on in-flight calls and bytes.
pub(super) struct CallPermits {
    _call: OwnedSemaphorePermit,
    _share: OwnedSemaphorePermit,
    _budget: OwnedSemaphorePermit,
}

/// Maximum number of in-flight service calls. They also count towards [`CALLS_MAX`].
pub(super) const SERVICE_CALLS_MAX: usize = 4_096;

/// An outbound session to a peer.
pub(super) struct Session {
    pub node: NodeId,
    pub protocol: u32,
    outbox: Outbox,
    pub budget: Arc<Semaphore>,
    pub budget_bytes: usize,
    pub stream_bytes_max: usize,
    pub append_timeout: Duration,
    commit_hold: Duration,
    /// Limits the in-flight bytes of service calls. The limit is lower than that of the whole session, so that calls
    /// leave capacity for the Raft appends to the same peer on which they may depend.
    service_bytes: Arc<Semaphore>,
    service_bytes_max: usize,
    service_calls: Arc<Semaphore>,
    calls: Mutex<HashMap<u64, CallSlot>>,
    streams: Mutex<HashMap<u64, mpsc::Sender<Option<pb::appended::Result>>>>,
    next: AtomicU64,
    counts: CallMetrics,
    ended: CancellationToken,
    reason: OnceLock<String>,
}

impl Session {
    pub fn new(node: NodeId, protocol: u32, config: &PeerConfig, outbox: Outbox) -> Arc<Self> {
        let budget_bytes = config.inflight_bytes_max.clamp(1, u32::MAX as usize >> 4);
        Arc::new(Self {
            node,
            protocol,
            outbox,
            budget: Arc::new(Semaphore::new(budget_bytes)),
            budget_bytes,
            stream_bytes_max: config.stream_bytes_max,
            append_timeout: config.append_timeout,
            commit_hold: config.commit_hold,
            service_bytes: Arc::new(Semaphore::new((budget_bytes / 2).max(1))),
            service_bytes_max: (budget_bytes / 2).max(1),
            service_calls: Arc::new(Semaphore::new(SERVICE_CALLS_MAX)),
            calls: Mutex::default(),
            streams: Mutex::default(),
            next: AtomicU64::new(1),
            counts: CallMetrics::new(),
            ended: CancellationToken::new(),
            reason: OnceLock::new(),
        })
    }

    /// Returns a token that is cancelled when the session ends.
    pub fn ended(&self) -> &CancellationToken {
        &self.ended
    }

    /// Returns the reason why the session ended.
    pub fn reason(&self) -> String {
        self.reason.get().cloned().unwrap_or_else(|| "the session ended".into())
    }

    fn error(&self) -> SessionError {
        SessionError::Ended(self.reason())
    }

    /// Returns the number of request bytes that are awaiting a response.
    pub fn unanswered_bytes(&self) -> usize {
        self.budget_bytes.saturating_sub(self.budget.available_permits())
    }

    /// Ends the session and fails every in-flight call.
    pub fn end(&self, reason: impl Into<String>) {
        // If the session has already ended, keep the original reason.
        let _ = self.reason.set(reason.into());
        self.ended.cancel();
        self.outbox.abandon();
        self.calls.lock().clear();
        self.streams.lock().clear();
    }

    /// Handles a frame of responses. Fails if the peer violates the protocol.
    pub fn handle_frame(&self, frame: pb::PeerFrame) -> Result<(), ProtocolError> {
        if frame.handshake.is_some() {
            return Err(ProtocolError::UnexpectedHandshake);
        }
        self.counts.received(frame.encoded_len());
        for message in frame.messages {
            match message.kind {
                Some(pb::peer_message::Kind::Appended(appended)) => {
                    let streams = self.streams.lock();
                    // Ignore late responses for a stream that was aborted.
                    if let Some(stream) = streams.get(&appended.stream) {
                        stream.try_send(appended.result).or_else(|e| match e {
                            mpsc::error::TrySendError::Closed(_) => Ok(()),
                            mpsc::error::TrySendError::Full(_) => Err(ProtocolError::TooManyResponses),
                        })?;
                    }
                }
                Some(pb::peer_message::Kind::Answer(response)) => {
                    let call = self.calls.lock().remove(&response.call);
                    if let (Some(call), Some(result)) = (call, response.result) {
                        // The caller may have stopped waiting.
                        let _ = call.response.send(result);
                    }
                }
                Some(
                    pb::peer_message::Kind::Append(_)
                    | pb::peer_message::Kind::AppendEnd(_)
                    | pb::peer_message::Kind::Heartbeat(_)
                    | pb::peer_message::Kind::NodeHeartbeat(_)
                    | pb::peer_message::Kind::Vote(_)
                    | pb::peer_message::Kind::Transfer(_)
                    | pb::peer_message::Kind::Service(_),
                ) => return Err(ProtocolError::UnexpectedRequest),
                // Ignore message types from newer versions.
                None => {}
            }
        }
        Ok(())
    }

    /// Sends a call ahead of any queued appends and waits for the response. This method is cancel safe.
    pub async fn call(
        self: &Arc<Self>,
        make: impl FnOnce(u64) -> pb::peer_message::Kind,
    ) -> Result<CallResult, SessionError> {
        let begun = Instant::now();
        let response = self.begin(Lane::Urgent, 128, None, make)?.response().await?;
        self.counts.round_trip(begun.elapsed());
        Ok(response)
    }

    pub fn send_heartbeat(&self, heartbeat: pb::NodeHeartbeat) {
        let bytes = 16 + heartbeat.encoded_len();
        // The peer detects a lost heartbeat.
        let _ = self
            .outbox
            .push(Lane::Urgent, pb::peer_message::Kind::NodeHeartbeat(heartbeat), bytes);
    }

    /// Queues a call of approximately `bytes`. If this fails, the call is never sent.
    pub fn begin(
        self: &Arc<Self>,
        lane: Lane,
        bytes: usize,
        permits: Option<CallPermits>,
        make: impl FnOnce(u64) -> pb::peer_message::Kind,
    ) -> Result<SentCall, SessionError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (tx, response) = oneshot::channel();
        let waiting = CallSlot {
            response: tx,
            _permits: permits,
            abandoned: None,
        };
        {
            let mut calls = self.calls.lock();
            if calls.len() >= CALLS_MAX {
                return Err(SessionError::TooManyCalls(CALLS_MAX));
            }
            calls.insert(id, waiting);
        }
        let mut sent = SentCall {
            session: self.clone(),
            id,
            response,
            outcome: None,
            is_large: false,
        };
        self.outbox.push(lane, make(id), bytes).map_err(|_| self.error())?;
        sent.is_large = bytes >= LARGE_BYTES;
        // Check after inserting the call, in case the session ended and cleared the map just before.
        if self.ended.is_cancelled() {
            self.calls.lock().remove(&id);
        }
        Ok(sent)
    }

    /// Waits, in FIFO order, until a service call fits within the limits on in-flight calls and bytes. Returns `None`
    /// if the session ends first.
    pub async fn permits(self: &Arc<Self>, bytes: usize) -> Option<CallPermits> {
        let bytes = u32::try_from(bytes.clamp(1, self.service_bytes_max)).unwrap_or(u32::MAX);
        if self.service_bytes.available_permits() < bytes as usize || self.service_calls.available_permits() == 0 {
            let is_kept = |waiting: &CallSlot| waiting.abandoned.is_none_or(|at| at.elapsed() < ABANDONED_CALL_TIMEOUT);
            self.calls.lock().retain(|_, waiting| is_kept(waiting));
        }
        let take = async {
            Some(CallPermits {
                _call: self.service_calls.clone().acquire_owned().await.ok()?,
                _share: self.service_bytes.clone().acquire_many_owned(bytes).await.ok()?,
                _budget: self.budget.clone().acquire_many_owned(bytes).await.ok()?,
            })
        };
        self.ended.run_until_cancelled(take).await.flatten()
    }

    /// Opens an append stream to a replica.
    pub fn open(self: &Arc<Self>, group: GroupId, to: ReplicaId) -> Result<AppendStream, SessionError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (tx, responses) = mpsc::channel(REQUESTS_MAX + 1);
        self.streams.lock().insert(id, tx);
        let stream = AppendStream {
            session: self.clone(),
            id,
            // Never delay the catalog's commit index, because every node acts on catalog changes once they are
            // committed.
            commit_hold: match group {
                GroupId::META => Duration::ZERO,
                _ => self.commit_hold,
            },
            open: Some(pb::AppendOpen {
                group_id: group.get(),
                to_replica: to.get(),
            }),
            responses,
        };
        // Check after inserting the stream, in case the session ended and cleared the map just before.
        if self.ended.is_cancelled() {
            return Err(self.error());
        }
        Ok(stream)
    }
}

/// A call that has been queued or sent. Dropping it discards the response.
pub(super) struct SentCall {
    session: Arc<Session>,
    id: u64,
    response: oneshot::Receiver<CallResult>,
    /// Whether a response arrived, once that is known.
    outcome: Option<bool>,
    is_large: bool,
}

impl SentCall {
    /// Waits for the response. Fails if the session ends, in which case the call may or may not have been executed.
    pub async fn response(mut self) -> Result<CallResult, SessionError> {
        let response = (&mut self.response).await;
        self.outcome = Some(response.is_ok());
        response.map_err(|_| self.session.error())
    }
}

impl Drop for SentCall {
    fn drop(&mut self) {
        self.session.counts.record_outcome(self.outcome);
        let mut calls = self.session.calls.lock();
        if !self.is_large {
            calls.remove(&self.id);
        } else if let Some(slot) = calls.get_mut(&self.id) {
            slot.abandoned = Some(Instant::now());
        }
    }
}

/// An append stream. Requests and their responses are delivered in order.
pub(super) struct AppendStream {
    pub session: Arc<Session>,
    pub id: u64,
    /// Maximum delay of a request that only advances the commit index.
    pub commit_hold: Duration,
    /// Names the target group and replica. Sent with the stream's first request.
    pub open: Option<pb::AppendOpen>,
    pub responses: mpsc::Receiver<Option<pb::appended::Result>>,
}

impl AppendStream {
    /// Queues a request. The caller must already have counted it against the limit on in-flight bytes.
    pub fn send(&self, append: pb::Append, bytes: usize) -> Result<(), SessionError> {
        self.session
            .outbox
            .push(Lane::Bulk, pb::peer_message::Kind::Append(append), bytes)
            .map_err(|_| self.session.error())
    }
}

impl Drop for AppendStream {
    fn drop(&mut self) {
        self.session.streams.lock().remove(&self.id);
        if self.open.is_none() {
            self.session.outbox.remove_stream(self.id);
            let end = pb::peer_message::Kind::AppendEnd(pb::AppendEnd { stream: self.id });
            // Fails if the session has ended, which also ends the stream.
            let _ = self.session.outbox.push(Lane::Bulk, end, 16);
        }
    }
}
