//! Orders the waiters of each lock, at the leader of its shard.
//!
//! The queue provides only fairness, because a conditional write decides who gets the lock. It therefore needs no
//! replication: each waiter repeats how long it has waited, which rebuilds the queue on a new leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::base::Tasks;
use crate::broker::Broker;
use crate::control::Control;
use crate::control::node_calls::Responder;
use crate::control::view::ShardPlace;
use crate::model::{NodeId, Sequence, ShardId, micros};
use crate::raft::transport::PeerMethod;
use crate::wire::internal as pb;

/// A waiter confirms its place at least this often.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A place is dropped after this time without a confirmation, because its node has failed.
const PLACE_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of waiters per lock. The newest one loses its place, and joins again with its next poll.
const WAITERS_MAX: usize = 1_024;

struct Waiter {
    id: u64,
    /// Microseconds from the creation of the queues to the waiter's arrival.
    arrived_us: i128,
    confirmed: Instant,
    is_first: Arc<Notify>,
}

pub(super) struct LockQueues {
    broker: Arc<Broker>,
    control: Arc<Control>,
    tasks: Tasks,
    created: Instant,
    /// The waiters in the order of their arrival, by shard and lock.
    queues: Mutex<HashMap<(u64, u64), Vec<Waiter>>>,
}

impl LockQueues {
    pub fn new(broker: Arc<Broker>, control: Arc<Control>, tasks: Tasks) -> Arc<Self> {
        let queues = Arc::new(Self {
            broker,
            control,
            tasks,
            created: Instant::now(),
            queues: Mutex::default(),
        });
        queues.control.node_calls().serve(&queues);
        queues
    }

    /// Applies a call to its queue. Returns the signal that the caller waits for, unless it is first or has left.
    fn update(&self, call: &pb::LockTurnCall) -> Option<Arc<Notify>> {
        let (mut queues, key) = (self.queues.lock(), (call.shard_id, call.lock));
        let is_live = |waiter: &Waiter| waiter.confirmed.elapsed() < PLACE_TIMEOUT;
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.iter().any(is_live));
        }
        let queue = queues.entry(key).or_default();
        let known = queue.iter().position(|waiter| waiter.id == call.waiter);
        let known = known.map(|at| queue.remove(at).arrived_us);
        queue.retain(is_live);
        let is_first = Arc::<Notify>::default();
        if !call.leave {
            let arrived_us = known.unwrap_or(i128::from(micros(self.created.elapsed())) - i128::from(call.waited_us));
            let waiter = Waiter {
                id: call.waiter,
                arrived_us,
                confirmed: Instant::now(),
                is_first: is_first.clone(),
            };
            let at = queue.partition_point(|other| (other.arrived_us, other.id) < (arrived_us, call.waiter));
            queue.insert(at, waiter);
            queue.truncate(WAITERS_MAX);
        }
        let Some(first) = queue.first() else {
            queues.remove(&key);
            return None;
        };
        first.is_first.notify_one();
        (!call.leave && first.id != call.waiter).then_some(is_first)
    }

    async fn call(&self, node: NodeId, call: pb::LockTurnCall) -> Option<pb::LockTurn> {
        let timeout = Duration::from_micros(call.wait_us) + TRANSIT_TIMEOUT;
        self.control.node_calls().call(self, node, call, timeout).await
    }
}

impl Responder for LockQueues {
    const METHOD: PeerMethod = PeerMethod::LockTurn;
    type Call = pb::LockTurnCall;
    type Response = pb::LockTurn;

    async fn respond(&self, call: pb::LockTurnCall) -> pb::LockTurn {
        let wait = Duration::from_micros(call.wait_us).min(POLL_INTERVAL);
        let is_first = match self.update(&call) {
            Some(is_first) => timeout(wait, is_first.notified()).await.is_ok(),
            None => true,
        };
        let shard = self.broker.groups().directory().get(ShardId::new(call.shard_id));
        let age_us = shard.map_or(0, |shard| micros(shard.age_of(Sequence::new(call.revision))));
        pb::LockTurn { is_first, age_us }
    }
}

/// One request's place in the queue of a lock. Dropping it leaves the queue in the background.
pub(super) struct Place {
    queues: Arc<LockQueues>,
    request: pb::LockTurnCall,
    received: Instant,
    /// The node that has the place, and the call that removes it.
    joined: Option<(NodeId, pb::LockTurnCall)>,
}

impl Place {
    pub fn new(queues: Arc<LockQueues>, lock: u64, waiter: u64, waited_us: u64) -> Self {
        Self {
            queues,
            request: pb::LockTurnCall {
                lock,
                waiter,
                waited_us,
                ..Default::default()
            },
            received: Instant::now(),
            joined: None,
        }
    }

    /// Waits up to `wait` for the first place. If the leader is unreachable, this node orders its own waiters.
    pub async fn poll(&mut self, shard: &ShardPlace, revision: u64, wait: Duration) -> pb::LockTurn {
        let call = pb::LockTurnCall {
            shard_id: shard.shard.get(),
            waited_us: self.request.waited_us.saturating_add(micros(self.received.elapsed())),
            wait_us: micros(wait.min(POLL_INTERVAL)),
            revision,
            ..self.request
        };
        let leave = pb::LockTurnCall {
            leave: true,
            wait_us: 0,
            ..call
        };
        if let Some(leader) = self.queues.broker.leader_of(shard.group) {
            self.joined = Some((leader, leave));
            if let Some(turn) = self.queues.call(leader, call).await {
                return turn;
            }
        }
        self.joined = Some((self.queues.broker.node(), leave));
        self.queues.respond(call).await
    }

    pub async fn leave(mut self) {
        if let Some((node, call)) = self.joined.take() {
            self.queues.call(node, call).await;
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some((node, call)) = self.joined.take() {
            let queues = self.queues.clone();
            self.queues.tasks.spawn("lock queue", async move {
                queues.call(node, call).await;
            });
        }
    }
}
