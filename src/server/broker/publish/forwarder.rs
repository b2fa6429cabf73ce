//! Forwards the small publishes of many shards to a group's leader in one peer call.
//!
//! A call has one response, so groups do not share calls: a stalled group would delay the others. A worker waits until
//! its request has been sent before it sends another, which preserves the order of each shard.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mainstem_protocol::feature::Feature;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::base::RetryClass;
use crate::base::tasks::Tasks;
use crate::model::{GroupId, NodeId};
use crate::raft::GroupLinger;
use crate::raft::transport::{CallError, PeerMethod, Peers, PendingCall};
use crate::wire::internal as pb;

/// Time to wait for the response to a forwarded entry. After that, its batches are resent or fail with an unknown
/// outcome.
pub(super) const RELAY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of requests in one call.
pub(crate) const BUNDLE_CALLS_MAX: usize = 128;
/// A larger request has its own call.
const SMALL_BYTES: usize = 8 << 10;
/// A forwarder exits after an interval without requests.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

type Response = Result<Bytes, CallError>;

struct Request {
    payload: Bytes,
    /// The request fails unless it is sent by this time.
    deadline: Instant,
    sent: oneshot::Sender<Result<oneshot::Receiver<Response>, CallError>>,
}

/// The forwarding tasks of a node, by destination.
pub(crate) struct Forwarders {
    queues: Mutex<HashMap<(NodeId, GroupId), mpsc::Sender<Request>>>,
    /// Not cancelled with the workers, which wait for their outcomes at shutdown.
    tasks: Tasks,
}

impl Default for Forwarders {
    fn default() -> Self {
        Self {
            queues: Mutex::default(),
            tasks: Tasks::new("publish"),
        }
    }
}

impl Forwarders {
    /// Sends `call` to `node` within `timeout`, and returns a future for the response.
    pub async fn send(
        &self,
        peers: &Peers,
        node: NodeId,
        call: &pb::RelayPublish,
        timeout: Duration,
    ) -> Result<BoxFuture<'static, Response>, CallError> {
        let (payload, deadline) = (Bytes::from(call.encode_to_vec()), Instant::now() + timeout);
        if Feature::Bundles.is_active(call.feature_level) && payload.len() <= SMALL_BYTES {
            let (sent, sending) = oneshot::channel();
            let request = Request {
                payload: payload.clone(),
                deadline,
                sent,
            };
            if self.enqueue(peers, node, GroupId::new(call.group_id), request) {
                let lost = || failure("the forwarded publish has no response", RetryClass::MayHaveHappened);
                let response = sending.await.map_err(|_| lost())??;
                return Ok(response
                    .map(move |response| response.unwrap_or_else(|_| Err(lost())))
                    .boxed());
            }
        }
        Ok(begin_call(peers, node, payload, deadline).await?.response().boxed())
    }

    /// Returns `false` if the queue is full or has just been closed.
    fn enqueue(&self, peers: &Peers, node: NodeId, group: GroupId, request: Request) -> bool {
        let mut queues = self.queues.lock();
        if queues.get(&(node, group)).is_none_or(mpsc::Sender::is_closed) {
            queues.retain(|_, queue| !queue.is_closed());
        }
        let queue = queues.entry((node, group)).or_insert_with(|| {
            let (queue, inbox) = mpsc::channel(4 * BUNDLE_CALLS_MAX);
            self.tasks
                .spawn_cancellable("forwarder", forward(peers.clone(), node, inbox));
            queue
        });
        queue.try_send(request).is_ok()
    }
}

fn failure(message: &str, retry: RetryClass) -> CallError {
    CallError {
        message: message.into(),
        retry,
        rejected: false,
    }
}

async fn begin_call(peers: &Peers, node: NodeId, payload: Bytes, deadline: Instant) -> Result<PendingCall, CallError> {
    // Boxed, so that the future of every worker does not include the state for connecting.
    let sending = Box::pin(peers.begin_call(node, PeerMethod::Publish, payload, RELAY_TIMEOUT));
    let sent = tokio::time::timeout_at(deadline, sending).await;
    sent.map_err(|_| failure("the publish was not sent in time", RetryClass::DidNotHappen))?
}

async fn forward(peers: Peers, node: NodeId, mut inbox: mpsc::Receiver<Request>) {
    let (mut held, mut linger) = (Vec::<Request>::new(), GroupLinger::default());
    let mut in_flight = JoinSet::new();
    let mut idle_check = std::pin::pin!(tokio::time::sleep(IDLE_CHECK_INTERVAL));
    let mut timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
    let (mut is_open, mut was_used) = (true, false);
    while is_open || !held.is_empty() || !in_flight.is_empty() {
        let capacity = BUNDLE_CALLS_MAX - held.len();
        tokio::select! {
            biased;
            count = inbox.recv_many(&mut held, capacity), if is_open => (is_open, was_used) = (count > 0, true),
            Some(shards) = in_flight.join_next() => linger.completed(shards.unwrap_or(0)),
            () = &mut timer, if capacity < BUNDLE_CALLS_MAX => {}
            () = &mut idle_check => {
                if !std::mem::take(&mut was_used) {
                    inbox.close();
                }
                idle_check.as_mut().reset(Instant::now() + IDLE_CHECK_INTERVAL);
            }
        }
        let Some(deadline) = held.iter().map(|request| request.deadline).min() else {
            continue;
        };
        if held.len() < BUNDLE_CALLS_MAX
            && let Some(until) = linger.waits_until(held.iter().map(|request| request.payload.len()).sum())
        {
            timer.as_mut().reset(until);
            continue;
        }
        let call = pb::RelayPublish {
            bundle: held.iter().map(|request| request.payload.clone()).collect(),
            ..Default::default()
        };
        let call = begin_call(&peers, node, call.encode_to_vec().into(), deadline).await;
        let mut replies = Vec::with_capacity(held.len());
        for request in held.drain(..) {
            let (reply, response) = oneshot::channel();
            let _ = request
                .sent
                .send(call.as_ref().map(|_| response).map_err(CallError::clone));
            replies.push(reply);
        }
        if let Ok(call) = call {
            linger.started(replies.len());
            in_flight.spawn(distribute(call, replies));
        }
    }
}

/// Passes each worker its part of the response, and returns their number. A missing part is an unknown outcome.
async fn distribute(call: PendingCall, replies: Vec<oneshot::Sender<Response>>) -> usize {
    let count = replies.len();
    let responses = match call.response().await {
        Ok(raw) => {
            let bundle = pb::RelayPublishedBundle::decode(raw).unwrap_or_default();
            bundle.responses.into_iter().map(Ok).collect()
        }
        Err(error) => vec![Err(error); count],
    };
    for (reply, response) in replies.into_iter().zip(responses) {
        let _ = reply.send(response);
    }
    count
}
