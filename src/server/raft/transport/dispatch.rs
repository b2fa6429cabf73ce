//! The server side of an established session. Routes requests to the local replicas and sends their responses, in order
//! for each append stream.
//!
//! Each session has one task. Requests for a slow replica wait in that replica's own bounded queue, and do not block
//! other replicas.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesUnordered, SelectAll};
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Semaphore;

use super::append::REQUESTS_MAX;
use super::convert;
use super::error::{ProtocolError, ReplicaError};
use super::outbox::{Lane, Outbox};
use super::service::Services;
use super::session::SERVICE_CALLS_MAX;
use super::session_metrics::received_bytes;
use crate::codec::{log_id_from_pb, vote_from_pb, vote_to_pb};
use crate::log::purge::LeaderHints;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::state_machine::GroupStateMachine;
use crate::types::Mainstem;
use crate::wire::internal as pb;

/// Maximum number of append streams per session.
const STREAMS_MAX: usize = 65_536;
/// Maximum number of in-flight calls per session.
const CALLS_MAX: usize = 16_384;
/// Maximum size of a response that is sent with priority. Larger responses would delay heartbeats.
const URGENT_BYTES_MAX: usize = 16 << 10;

pub(crate) type RaftHandle = Raft<Mainstem, GroupStateMachine>;

/// Gives the transport access to the local replicas.
pub(crate) trait Replicas: Send + Sync + 'static {
    /// Returns the replica if it runs on this node. Otherwise, the error is sent to the calling peer, which logs it.
    fn find(&self, group: GroupId, replica: ReplicaId) -> Result<RaftHandle, ReplicaError>;

    /// Called when the group's local replica has accepted a heartbeat, with the replication progress that the leader
    /// reported.
    fn on_heartbeat(&self, group: GroupId, hints: LeaderHints);

    fn on_node_heartbeat(&self, from: NodeId, heartbeat: pb::NodeHeartbeat);

    /// Returns whether node heartbeats have renewed the lease of the group's leader, of which openraft is unaware.
    fn has_idle_lease(&self, group: GroupId) -> bool;

    /// Returns whether the local replica must reject entries starting at index `from`, because it is empty and needs a
    /// snapshot first.
    fn rejects_append(&self, group: GroupId, from: u64) -> bool;

    /// Returns this node's shortage of disk space, if it has one.
    fn low_space(&self) -> Option<pb::LowSpace>;

    /// Returns whether an operation on this node's state database is overdue.
    fn is_state_slow(&self) -> bool;

    /// Returns whether the local replica may accept `request`, given the free disk space.
    fn has_space_for(&self, group: GroupId, request: &AppendEntriesRequest<Mainstem>, opens_stream: bool) -> bool;
}

/// Requests of one append stream that the replica has not read yet.
#[derive(Default)]
struct Requests {
    waiting: VecDeque<AppendEntriesRequest<Mainstem>>,
    closed: bool,
    reader: Option<Waker>,
}

#[derive(Clone, Default)]
struct RequestQueue(Arc<Mutex<Requests>>);

impl RequestQueue {
    /// Queues a request. Returns `false` if the peer has sent more than [`REQUESTS_MAX`] requests that are still
    /// waiting.
    fn push(&self, request: AppendEntriesRequest<Mainstem>) -> bool {
        let waker = {
            let mut requests = self.0.lock();
            if requests.waiting.len() >= REQUESTS_MAX {
                return false;
            }
            requests.waiting.push_back(request);
            requests.reader.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }

    /// Ends the stream and drops the queued requests, which the caller no longer waits for.
    fn close(&self) {
        let waker = {
            let mut requests = self.0.lock();
            requests.closed = true;
            requests.waiting = VecDeque::new();
            requests.reader.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Stream for RequestQueue {
    type Item = AppendEntriesRequest<Mainstem>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut requests = self.0.lock();
        if let Some(request) = requests.waiting.pop_front() {
            return Poll::Ready(Some(request));
        }
        if requests.closed {
            return Poll::Ready(None);
        }
        requests.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

type Responses = BoxStream<'static, (u64, pb::appended::Result)>;

/// The in-flight requests of one session.
pub(super) struct Dispatch {
    from: NodeId,
    replicas: Arc<dyn Replicas>,
    services: Arc<Services>,
    /// Limits the number of concurrent service calls.
    service_calls: Arc<Semaphore>,
    outbox: Outbox,
    received: metrics::Counter,
    streams: HashMap<u64, (GroupId, RequestQueue)>,
    responses: SelectAll<Responses>,
    calls: FuturesUnordered<BoxFuture<'static, pb::CallAnswer>>,
}

impl Dispatch {
    pub fn new(from: NodeId, replicas: Arc<dyn Replicas>, services: Arc<Services>, outbox: Outbox) -> Self {
        Self {
            from,
            replicas,
            services,
            service_calls: Arc::new(Semaphore::new(SERVICE_CALLS_MAX)),
            outbox,
            received: received_bytes(),
            streams: HashMap::new(),
            responses: SelectAll::new(),
            calls: FuturesUnordered::new(),
        }
    }

    /// Sends responses as they become ready. Returns only if the peer has stopped reading. This method is cancel safe.
    pub async fn send_responses(&mut self) {
        loop {
            tokio::select! {
                Some((stream, result)) = self.responses.next(), if !self.responses.is_empty() => {
                    if !matches!(result, pb::appended::Result::Matched(_)) {
                        self.close(stream);
                    }
                    if !self.send_append_response(stream, result) {
                        return;
                    }
                }
                Some(response) = self.calls.next(), if !self.calls.is_empty() => {
                    let bytes = response_bytes(&response);
                    let lane = if bytes > URGENT_BYTES_MAX { Lane::Bulk } else { Lane::Urgent };
                    if self.outbox.push(lane, pb::peer_message::Kind::Answer(response), bytes).is_err() {
                        return;
                    }
                }
                else => return std::future::pending().await,
            }
        }
    }

    fn send_append_response(&self, stream: u64, result: pb::appended::Result) -> bool {
        let appended = pb::Appended {
            stream,
            result: Some(result),
        };
        let kind = pb::peer_message::Kind::Appended(appended);
        self.outbox.push(Lane::Bulk, kind, 64).is_ok()
    }

    fn reject_append(&self, stream: u64, error: &ReplicaError) -> Result<(), ProtocolError> {
        if self.send_append_response(stream, pb::appended::Result::Error(error.to_string())) {
            Ok(())
        } else {
            Err(ProtocolError::NotReading)
        }
    }

    fn close(&mut self, stream: u64) {
        if let Some((_, queue)) = self.streams.remove(&stream) {
            queue.close();
        }
    }

    /// Handles a frame of requests. Fails if the peer violates the protocol or has stopped reading.
    pub fn handle_frame(&mut self, frame: pb::PeerFrame) -> Result<(), ProtocolError> {
        if frame.handshake.is_some() {
            return Err(ProtocolError::UnexpectedHandshake);
        }
        self.received.increment(frame.encoded_len() as u64);
        for message in frame.messages {
            match message.kind {
                Some(pb::peer_message::Kind::Append(append)) => self.append(append)?,
                Some(pb::peer_message::Kind::AppendEnd(end)) => self.close(end.stream),
                Some(pb::peer_message::Kind::Heartbeat(call)) => {
                    let replica = self.find(call.group_id, call.to_replica);
                    let replicas = self.replicas.clone();
                    let work = async move {
                        let mut response = heartbeat(replica?, &call).await?;
                        response.low_space = replicas.low_space();
                        response.is_state_slow = replicas.is_state_slow();
                        if matches!(response.result, Some(pb::heartbeat_answer::Result::Success(_))) {
                            let hints = LeaderHints {
                                needed_after: call.needed_after,
                                lag_bytes: call.lacks_bytes,
                                is_behind: call.is_behind,
                                committed: call.commit.as_ref().map(|id| id.index),
                            };
                            replicas.on_heartbeat(GroupId::new(call.group_id), hints);
                        }
                        Ok(pb::call_answer::Result::Heartbeat(response))
                    };
                    self.call(call.call, work.boxed())?;
                }
                Some(pb::peer_message::Kind::NodeHeartbeat(heartbeat)) => {
                    self.replicas.on_node_heartbeat(self.from, heartbeat)
                }
                Some(pb::peer_message::Kind::Vote(call)) => {
                    let has_lease = self.replicas.has_idle_lease(GroupId::new(call.group_id));
                    let replica = self.find(call.group_id, call.to_replica);
                    self.call(call.call, async move { vote(replica?, &call, has_lease).await }.boxed())?;
                }
                Some(pb::peer_message::Kind::Transfer(call)) => {
                    let replica = self.find(call.group_id, call.to_replica);
                    self.call(call.call, async move { transfer(replica?, &call).await }.boxed())?;
                }
                Some(pb::peer_message::Kind::Service(call)) => {
                    let work = match self.service_calls.clone().try_acquire_owned() {
                        Ok(permit) => {
                            let work = self
                                .services
                                .serve(self.from, call.method, call.payload, call.timeout_ms);
                            async move {
                                let _permit = permit;
                                work.await
                            }
                            .boxed()
                        }
                        Err(_) => std::future::ready(Services::overloaded()).boxed(),
                    };
                    let work = work.map(|response| Ok(pb::call_answer::Result::Service(response)));
                    self.call(call.call, work.boxed())?;
                }
                Some(pb::peer_message::Kind::Appended(_) | pb::peer_message::Kind::Answer(_)) => {
                    return Err(ProtocolError::UnexpectedResponse);
                }
                None => return Err(ProtocolError::UnknownRequest),
            }
        }
        Ok(())
    }

    fn find(&self, group: u64, replica: u64) -> Result<RaftHandle, ReplicaError> {
        self.replicas.find(GroupId::new(group), ReplicaId::new(replica))
    }

    fn call(
        &mut self,
        call: u64,
        work: BoxFuture<'static, Result<pb::call_answer::Result, ReplicaError>>,
    ) -> Result<(), ProtocolError> {
        if self.calls.len() >= CALLS_MAX {
            return Err(ProtocolError::TooManyCalls);
        }
        let response = work.map(move |result| pb::CallAnswer {
            call,
            result: Some(result.unwrap_or_else(|e| pb::call_answer::Result::Error(e.to_string()))),
        });
        self.calls.push(response.boxed());
        Ok(())
    }

    fn append(&mut self, mut append: pb::Append) -> Result<(), ProtocolError> {
        let (id, opens_stream) = (append.stream, append.open.is_some());
        if let Some(open) = append.open.take() {
            if self.streams.len() >= STREAMS_MAX || self.streams.contains_key(&id) {
                return Err(ProtocolError::InvalidStream);
            }
            match self.find(open.group_id, open.to_replica) {
                Ok(raft) => {
                    let queue = RequestQueue::default();
                    self.streams.insert(id, (GroupId::new(open.group_id), queue.clone()));
                    let responses = raft.stream_append(queue).map(move |result| match result {
                        Ok(result) => (id, convert::appended_to_pb(&result)),
                        Err(fatal) => (id, pb::appended::Result::Error(fatal.to_string())),
                    });
                    self.responses.push(responses.boxed());
                }
                Err(error) => return self.reject_append(id, &error),
            }
        }
        // The stream was closed on this side. The peer has been notified or will be shortly.
        let Some((group, queue)) = self.streams.get(&id) else {
            return Ok(());
        };
        let request = convert::append_from_pb(append).map_err(ReplicaError::from);
        let request = request.and_then(|request| match begins_a_log(&request) {
            Some(from) if self.replicas.rejects_append(*group, from) => {
                Err(ReplicaError::NeedsSnapshot { group: *group, from })
            }
            Some(_) | None if !self.replicas.has_space_for(*group, &request, opens_stream) => {
                Err(ReplicaError::DiskFull)
            }
            Some(_) | None => Ok(request),
        });
        match request {
            Ok(request) => queue.push(request).ok_or(ProtocolError::WindowExceeded),
            Err(error) => {
                self.close(id);
                self.reject_append(id, &error)
            }
        }
    }
}

/// Returns the index of the request's first entry, if the request names no preceding entry and so starts a log.
fn begins_a_log(request: &AppendEntriesRequest<Mainstem>) -> Option<u64> {
    let first = request.entries.first()?;
    request.prev_log_id.is_none().then_some(first.log_id.index)
}

/// Returns the approximate encoded size of a response.
fn response_bytes(response: &pb::CallAnswer) -> usize {
    match &response.result {
        Some(pb::call_answer::Result::Service(pb::ServiceAnswer {
            result: Some(pb::service_answer::Result::Payload(payload)),
        })) => 128 + payload.len(),
        Some(_) | None => 128,
    }
}

impl Drop for Dispatch {
    fn drop(&mut self) {
        for (_, queue) in self.streams.values() {
            queue.close();
        }
    }
}

async fn heartbeat(raft: RaftHandle, call: &pb::Heartbeat) -> Result<pb::HeartbeatAnswer, ReplicaError> {
    let response = raft.append_entries(convert::heartbeat_from_pb(call)?).await;
    let result = match response.map_err(ReplicaError::raft)? {
        Ok(_) => pb::heartbeat_answer::Result::Success(pb::Blank {}),
        Err(AppendError::Conflict { .. }) => pb::heartbeat_answer::Result::Conflict(pb::Blank {}),
        Err(AppendError::HigherVote(vote)) => pb::heartbeat_answer::Result::HigherVote(vote_to_pb(&vote)),
    };
    Ok(pb::HeartbeatAnswer {
        result: Some(result),
        low_space: None,
        is_state_slow: false,
    })
}

async fn vote(raft: RaftHandle, call: &pb::VoteCall, has_lease: bool) -> Result<pb::call_answer::Result, ReplicaError> {
    let own = raft.server_metrics().borrow_watched().vote;
    let request = convert::vote_request_from_pb(call, own)?;
    let response = if call.pre_vote {
        raft.pre_vote(request).await
    } else {
        raft.vote(request).await
    };
    let mut response = response.map_err(ReplicaError::raft)?;
    // A pre-vote changes no state, so its result can still be overruled.
    response.vote_granted &= !(call.pre_vote && has_lease);
    Ok(pb::call_answer::Result::Vote(convert::vote_response_to_pb(&response)))
}

async fn transfer(raft: RaftHandle, call: &pb::TransferCall) -> Result<pb::call_answer::Result, ReplicaError> {
    let from = call
        .from_leader
        .as_ref()
        .map(vote_from_pb)
        .ok_or(ReplicaError::MissingVote)?;
    let last = call.last.as_ref().map(log_id_from_pb);
    let request = TransferLeaderRequest::new(from, call.to_leader, last);
    let response = raft.handle_transfer_leader(request).await.map_err(ReplicaError::raft)?;
    Ok(pb::call_answer::Result::Transfer(pb::TransferAnswer {
        rejected: response.err().map(|e| e.to_string()),
    }))
}
