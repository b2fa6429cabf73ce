//! The calling side of a session: calls and append streams that wait for answers, and the budget of bytes that the peer
//! may leave unanswered.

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
use super::counts::CallCounts;
use super::outbox::{Lane, Outbox};
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::wire::internal as pb;

/// The most calls that wait for an answer at a time; there is at most a handful per group.
const CALLS_MAX: usize = 16_384;

type CallResult = pb::call_answer::Result;

/// A call that waits for its answer, with its share of the budget, which a large one holds until the answer arrives, whether
/// or not the caller still waits.
struct Waiting {
    answer: oneshot::Sender<CallResult>,
    _permits: Option<CallPermits>,
    /// When its caller has given up. It may still be in the send queue then.
    abandoned: Option<Instant>,
}

/// The share of a large call that is abandoned and never answered is freed after this time.
const ABANDONED_MAX: Duration = Duration::from_secs(60);
/// Smaller calls free theirs when their caller gives up.
const LARGE_BYTES: usize = 16 << 10;

/// The share of a service call in the session's limits.
pub(super) struct CallPermits {
    _call: OwnedSemaphorePermit,
    _share: OwnedSemaphorePermit,
    _budget: OwnedSemaphorePermit,
}

/// The most service calls within that limit.
pub(super) const SERVICE_CALLS_MAX: usize = 4_096;

/// The state of a session.
pub(super) struct Session {
    pub node: NodeId,
    outbox: Outbox,
    pub budget: Arc<Semaphore>,
    pub budget_bytes: usize,
    pub stream_bytes_max: usize,
    pub append_timeout: Duration,
    commit_hold: Duration,
    /// The part of the budget for service calls: never all of it, because a call may depend on appends from the same
    /// peer.
    service_bytes: Arc<Semaphore>,
    service_bytes_max: usize,
    service_calls: Arc<Semaphore>,
    calls: Mutex<HashMap<u64, Waiting>>,
    streams: Mutex<HashMap<u64, mpsc::Sender<Option<pb::appended::Result>>>>,
    next: AtomicU64,
    counts: CallCounts,
    ended: CancellationToken,
    reason: OnceLock<String>,
}

impl Session {
    pub fn new(node: NodeId, config: &PeerConfig, outbox: Outbox) -> Arc<Self> {
        let budget_bytes = config.inflight_bytes_max.clamp(1, u32::MAX as usize >> 4);
        Arc::new(Self {
            node,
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
            counts: CallCounts::new(),
            ended: CancellationToken::new(),
            reason: OnceLock::new(),
        })
    }

    /// Cancelled when the session has ended.
    pub fn ended(&self) -> &CancellationToken {
        &self.ended
    }

    /// Why it ended.
    pub fn reason(&self) -> String {
        self.reason.get().cloned().unwrap_or_else(|| "the session ended".into())
    }

    /// The bytes that the peer has not answered.
    pub fn unanswered_bytes(&self) -> usize {
        self.budget_bytes.saturating_sub(self.budget.available_permits())
    }

    /// Ends the session, with an error for every waiting caller.
    pub fn end(&self, reason: impl Into<String>) {
        // The first reason is kept.
        let _ = self.reason.set(reason.into());
        self.ended.cancel();
        self.outbox.abandon();
        self.calls.lock().clear();
        self.streams.lock().clear();
    }

    /// Handles answers. `Err`: the peer violates the protocol.
    pub fn answers(&self, frame: pb::PeerFrame) -> Result<(), &'static str> {
        if frame.handshake.is_some() {
            return Err("a handshake in the middle of a session");
        }
        self.counts.received(frame.encoded_len());
        for message in frame.messages {
            match message.kind {
                Some(pb::peer_message::Kind::Appended(appended)) => {
                    let streams = self.streams.lock();
                    // A missing stream was given up, and its answers come late.
                    if let Some(stream) = streams.get(&appended.stream) {
                        stream.try_send(appended.result).or_else(|e| match e {
                            mpsc::error::TrySendError::Closed(_) => Ok(()),
                            mpsc::error::TrySendError::Full(_) => Err("more answers than requests"),
                        })?;
                    }
                }
                Some(pb::peer_message::Kind::Answer(answer)) => {
                    let call = self.calls.lock().remove(&answer.call);
                    if let (Some(call), Some(result)) = (call, answer.result) {
                        // The caller may have stopped waiting.
                        let _ = call.answer.send(result);
                    }
                }
                Some(
                    pb::peer_message::Kind::Append(_)
                    | pb::peer_message::Kind::AppendEnd(_)
                    | pb::peer_message::Kind::Heartbeat(_)
                    | pb::peer_message::Kind::Vote(_)
                    | pb::peer_message::Kind::Transfer(_)
                    | pb::peer_message::Kind::Service(_),
                ) => return Err("a request where answers are expected"),
                // From a later version.
                None => {}
            }
        }
        Ok(())
    }

    /// Sends a call in the urgent lane and waits for its answer. May be cancelled.
    pub async fn call(
        self: &Arc<Self>,
        make: impl FnOnce(u64) -> pb::peer_message::Kind,
    ) -> Result<CallResult, String> {
        let begun = Instant::now();
        let answer = self.begin(Lane::Urgent, 128, None, make)?.answer().await?;
        self.counts.round_trip(begun.elapsed());
        Ok(answer)
    }

    /// Queues a call of this approximate size. `Err`: it is not sent and never will be.
    pub fn begin(
        self: &Arc<Self>,
        lane: Lane,
        bytes: usize,
        permits: Option<CallPermits>,
        make: impl FnOnce(u64) -> pb::peer_message::Kind,
    ) -> Result<SentCall, String> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (tx, answer) = oneshot::channel();
        let waiting = Waiting {
            answer: tx,
            _permits: permits,
            abandoned: None,
        };
        {
            let mut calls = self.calls.lock();
            if calls.len() >= CALLS_MAX {
                return Err(format!("{CALLS_MAX} calls wait for an answer of this peer"));
            }
            calls.insert(id, waiting);
        }
        let mut sent = SentCall {
            session: self.clone(),
            id,
            answer,
            ended: None,
            is_large: false,
        };
        self.outbox.push(lane, make(id), bytes).map_err(|_| self.reason())?;
        sent.is_large = bytes >= LARGE_BYTES;
        // Checked after the call is in the list: an end of the session in between has cleared the list.
        if self.ended.is_cancelled() {
            self.calls.lock().remove(&id);
        }
        Ok(sent)
    }

    /// Waits for a service call's share of the limits, in the order of the requests. `None`: the session ended.
    pub async fn permits(self: &Arc<Self>, bytes: usize) -> Option<CallPermits> {
        let bytes = u32::try_from(bytes.clamp(1, self.service_bytes_max)).unwrap_or(u32::MAX);
        if self.service_bytes.available_permits() < bytes as usize || self.service_calls.available_permits() == 0 {
            let is_kept = |waiting: &Waiting| waiting.abandoned.is_none_or(|at| at.elapsed() < ABANDONED_MAX);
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
    pub fn open(self: &Arc<Self>, group: GroupId, to: ReplicaId) -> Result<AppendStream, String> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (tx, answers) = mpsc::channel(REQUESTS_MAX + 1);
        self.streams.lock().insert(id, tx);
        let stream = AppendStream {
            session: self.clone(),
            id,
            // Nodes act on the content of the catalog, so they get its commits at once.
            commit_hold: match group {
                GroupId::META => Duration::ZERO,
                _ => self.commit_hold,
            },
            open: Some(pb::AppendOpen {
                group_id: group.get(),
                to_replica: to.get(),
            }),
            answers,
        };
        // Checked after the stream is in the list: an end of the session in between has cleared the list.
        if self.ended.is_cancelled() {
            return Err(self.reason());
        }
        Ok(stream)
    }
}

/// A call that is sent, or about to be. If this is dropped, the answer is discarded.
pub(super) struct SentCall {
    session: Arc<Session>,
    id: u64,
    answer: oneshot::Receiver<CallResult>,
    /// Whether it was answered, once that is known.
    ended: Option<bool>,
    is_large: bool,
}

impl SentCall {
    /// Waits for the answer. `Err`: the session ended, and the call may or may not have been executed.
    pub async fn answer(mut self) -> Result<CallResult, String> {
        let answer = (&mut self.answer).await;
        self.ended = Some(answer.is_ok());
        answer.map_err(|_| self.session.reason())
    }
}

impl Drop for SentCall {
    fn drop(&mut self) {
        self.session.counts.ended(self.ended);
        let mut calls = self.session.calls.lock();
        match calls.get_mut(&self.id).filter(|_| self.is_large) {
            Some(waiting) => waiting.abandoned = Some(Instant::now()),
            None => drop(calls.remove(&self.id)),
        }
    }
}

/// One append stream: requests are sent in order, and answered in the same order.
pub(super) struct AppendStream {
    pub session: Arc<Session>,
    pub id: u64,
    /// How long the announcement of a commit may wait for entries that can carry it.
    pub commit_hold: Duration,
    /// Sent with the first request.
    pub open: Option<pb::AppendOpen>,
    pub answers: mpsc::Receiver<Option<pb::appended::Result>>,
}

impl AppendStream {
    /// Queues a request. Its bytes are already counted in the budget.
    pub fn send(&self, append: pb::Append, bytes: usize) -> Result<(), String> {
        self.session
            .outbox
            .push(Lane::Bulk, pb::peer_message::Kind::Append(append), bytes)
            .map_err(|_| self.session.reason())
    }
}

impl Drop for AppendStream {
    fn drop(&mut self) {
        self.session.streams.lock().remove(&self.id);
        if self.open.is_none() {
            self.session.outbox.take_back(self.id);
            let end = pb::peer_message::Kind::AppendEnd(pb::AppendEnd { stream: self.id });
            // The session may be over, and the stream with it.
            let _ = self.session.outbox.push(Lane::Bulk, end, 16);
        }
    }
}
