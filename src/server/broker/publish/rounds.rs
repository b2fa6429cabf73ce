//! The publish loop of a Raft group.
//!
//! A *round* takes one entry from each ready shard of the group, and proposes or forwards them together. Groups share
//! neither loops nor calls, because a stalled group would delay the others.
//!
//! The loop also runs the [`Feeder`]s of its shards, so a shard needs no task to build batches or to answer their callers.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::forward::forward;
use super::linger::{Linger, Round};
use super::propose::propose;
use super::queue::ShardQueue;
use crate::Replicas;
use crate::base::clock::Clock;
use crate::base::tasks::Tasks;
use crate::metrics::BrokerMetrics;
use crate::model::{GroupId, ShardId};
use crate::router::{DISK_POLL_INTERVAL, Route, Router};

/// A loop exits after an interval without a round.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of times that the feeders use up the task's cooperative budget before a round starts.
const FEED_PASSES_MAX: usize = 8;
/// Time for which a shard counts as active after a round.
const NEIGHBOUR_MEMORY: Duration = Duration::from_secs(2);

type Queues = Vec<Weak<Mutex<ShardQueue>>>;
type Feeds = FuturesUnordered<BoxFuture<'static, ()>>;

/// Holds messages that it turns into batches only when a round starts.
pub trait Feeder: Send + Sync {
    /// Submits the messages, and handles their outcomes. The future runs in the publish loop, so its work must be small.
    fn feed(self: Arc<Self>) -> BoxFuture<'static, ()>;
}

/// A participant in a round.
pub(super) enum Member {
    Queue(Weak<Mutex<ShardQueue>>),
    Feeder(Weak<dyn Feeder>),
}

/// The shards that wait for a group's next round.
#[derive(Default)]
struct Ready {
    members: Vec<Member>,
    bytes: usize,
    /// The loop is notified only once this many bytes are waiting.
    wanted_bytes: usize,
    filled: Arc<Notify>,
}

impl Ready {
    fn is_due(&self) -> bool {
        self.bytes >= self.wanted_bytes && !self.members.is_empty()
    }
}

/// Detects that several shards of a group are in use.
#[derive(Default)]
struct Users {
    latest: Option<ShardId>,
    shared_until: Option<Instant>,
}

impl Users {
    /// Records a shard's part in a round, and returns whether another shard has recently had one.
    fn record(&mut self, shard: ShardId) -> bool {
        let now = Instant::now();
        if self.latest.replace(shard).is_some_and(|latest| latest != shard) {
            self.shared_until = Some(now + NEIGHBOUR_MEMORY);
        }
        self.shared_until.is_some_and(|until| now < until)
    }
}

/// The publish loops of a node.
pub(crate) struct Rounds {
    pub router: Arc<Router>,
    pub replicas: Arc<Replicas>,
    pub clock: Clock,
    pub metrics: Arc<BrokerMetrics>,
    pub tasks: Tasks,
    /// Ends the loops. They outlive the cancellation of `tasks`, to report the outcomes of the entries in flight.
    pub ended: CancellationToken,
    /// Has an entry for each running loop. No queue may be locked while this lock is held.
    ready: Mutex<BTreeMap<GroupId, Ready>>,
}

impl Rounds {
    pub fn new(
        router: &Arc<Router>,
        replicas: &Arc<Replicas>,
        clock: &Clock,
        metrics: &Arc<BrokerMetrics>,
        tasks: &Tasks,
    ) -> Self {
        Self {
            router: router.clone(),
            replicas: replicas.clone(),
            clock: clock.clone(),
            metrics: metrics.clone(),
            tasks: tasks.clone(),
            ended: CancellationToken::new(),
            ready: Mutex::default(),
        }
    }

    /// Adds `bytes` to the next round of `group`. `member` is `None` if it has already joined that round.
    pub(super) fn schedule(self: &Arc<Self>, group: GroupId, member: Option<Member>, bytes: usize) {
        let mut all = self.ready.lock();
        let ready = all.entry(group).or_insert_with(|| {
            let ready = Ready::default();
            let run = self.clone().run(group, ready.filled.clone()).boxed();
            self.tasks.spawn(
                format!("publish {group}"),
                self.ended.clone().run_until_cancelled_owned(run).map(drop),
            );
            ready
        });
        ready.members.extend(member);
        ready.bytes += bytes;
        if ready.is_due() {
            ready.filled.notify_one();
        }
    }

    /// Takes the ready queues and starts the ready feeders, if they have at least `wanted_bytes`.
    fn take(&self, group: GroupId, wanted_bytes: usize, queues: &mut Queues, feeds: &mut Feeds) -> bool {
        let mut all = self.ready.lock();
        let Some(ready) = all.get_mut(&group) else { return false };
        ready.wanted_bytes = wanted_bytes;
        if !ready.is_due() {
            return false;
        }
        ready.bytes = 0;
        for member in ready.members.drain(..) {
            match member {
                Member::Queue(queue) => queues.push(queue),
                Member::Feeder(feeder) => feeds.extend(feeder.upgrade().map(Feeder::feed)),
            }
        }
        true
    }

    /// Unregisters the loop of a group, unless a shard is ready.
    fn try_exit(&self, group: GroupId) -> bool {
        let mut all = self.ready.lock();
        all.get(&group).is_some_and(|ready| ready.members.is_empty()) && all.remove(&group).is_some()
    }

    async fn run(self: Arc<Self>, group: GroupId, filled: Arc<Notify>) {
        let (mut linger, mut in_flight) = (Linger::default(), FuturesUnordered::new());
        let mut users = Users::default();
        let (mut queues, mut feeds) = (Vec::new(), FuturesUnordered::new());
        let (mut idle_check, mut was_used) = (std::pin::pin!(tokio::time::sleep(IDLE_CHECK_INTERVAL)), false);
        loop {
            let (wanted_bytes, mut wake_at) = linger.wait().unzip();
            if self.take(group, wanted_bytes.unwrap_or(0), &mut queues, &mut feeds) && !feeds.is_empty() {
                poll_all(&mut feeds).await;
                self.take(group, 0, &mut queues, &mut feeds);
            }
            if !queues.is_empty() && self.router.waits_for_disk(group) {
                wake_at = Some(Instant::now() + DISK_POLL_INTERVAL);
            } else if !queues.is_empty() {
                let route = self.router.route(group);
                let mut sending = std::pin::pin!(self.send(group, &route, std::mem::take(&mut queues), &mut users));
                let (round, outcomes) = loop {
                    tokio::select! {
                        biased;
                        Some(round) = in_flight.next() => linger.completed(round),
                        sent = &mut sending => break sent,
                        Some(()) = feeds.next() => {}
                    }
                };
                was_used = true;
                // A forwarding node does not linger, because the leader does.
                if matches!(route, Route::Local(_)) {
                    linger.sent(round);
                }
                in_flight.push(outcomes.map(move |()| round));
                tokio::task::consume_budget().await;
                continue;
            }
            let timeout = async {
                tokio::time::sleep_until(wake_at?).await;
                Some(())
            };
            tokio::select! {
                biased;
                Some(round) = in_flight.next() => linger.completed(round),
                () = filled.notified() => {}
                Some(()) = timeout => {}
                () = &mut idle_check => {
                    let is_idle = in_flight.is_empty() && queues.is_empty() && feeds.is_empty();
                    if !std::mem::take(&mut was_used) && is_idle && self.try_exit(group) {
                        return;
                    }
                    idle_check.as_mut().reset(Instant::now() + IDLE_CHECK_INTERVAL);
                }
                // Last, because a feeder can use up the task's budget.
                Some(()) = feeds.next() => {}
            }
        }
    }

    /// Starts a round. The returned future passes its outcomes to the queues.
    async fn send(
        &self,
        group: GroupId,
        route: &Route,
        queues: Queues,
        users: &mut Users,
    ) -> (Round, BoxFuture<'static, ()>) {
        if matches!(route, Route::Local(_)) {
            self.clock.settled().await;
        }
        let entries: Vec<_> = queues
            .iter()
            .filter_map(|queue| {
                let queue = queue.upgrade()?;
                let mut queue = queue.lock();
                let has_neighbours = users.record(queue.shard);
                queue.take_entry(group, route, has_neighbours)
            })
            .collect();
        let items = || entries.iter().flat_map(|entry| &entry.items);
        let round = Round {
            started: Instant::now(),
            batches: items().count(),
            bytes: items().map(|item| item.batch.len()).sum(),
        };
        let outcomes = match (route, &self.router.peers) {
            (Route::Local(replica), _) => propose(self, replica, entries).await,
            (Route::Remote(node), Some(peers)) => forward(self.router.clone(), peers, *node, group, entries).await,
            (Route::Remote(_) | Route::NoLeader, _) => std::future::ready(()).boxed(),
        };
        (round, outcomes)
    }
}

/// Runs the feeders until they all wait, so that their batches share a round. A busy feeder cannot hold the round back.
async fn poll_all(feeds: &mut Feeds) {
    for _ in 0..FEED_PASSES_MAX {
        while let Poll::Ready(Some(())) = poll_fn(|cx| Poll::Ready(feeds.poll_next_unpin(cx))).await {}
        if tokio::task::coop::has_budget_remaining() {
            return;
        }
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_shard_has_neighbours_while_another_one_is_active() {
        let (mut users, [busy, other]) = (Users::default(), [1, 2].map(ShardId::new));
        assert!(!users.record(busy) && !users.record(busy));
        assert!(users.record(other) && users.record(busy) && users.record(busy));
        tokio::time::advance(NEIGHBOUR_MEMORY).await;
        assert!(!users.record(busy));
    }
}
