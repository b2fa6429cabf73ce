//! The publish loop of a Raft group.
//!
//! A *round* takes one entry from each ready shard of the group, and proposes or forwards them together. Groups share
//! neither loops nor calls, because a stalled group would delay the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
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
use crate::model::GroupId;
use crate::router::{DISK_POLL_INTERVAL, Route, Router};

/// A loop exits after an interval without a round.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The shards that wait for a group's next round.
#[derive(Default)]
struct Ready {
    queues: Vec<Weak<Mutex<ShardQueue>>>,
    bytes: usize,
    /// The loop is notified only once this many bytes are waiting.
    wanted_bytes: usize,
    filled: Arc<Notify>,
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

    /// Adds `bytes` to the next round of `group`. `queue` is `None` if the shard has already joined that round.
    pub(super) fn schedule(self: &Arc<Self>, group: GroupId, queue: Option<Weak<Mutex<ShardQueue>>>, bytes: usize) {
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
        ready.queues.extend(queue);
        ready.bytes += bytes;
        if ready.bytes >= ready.wanted_bytes {
            ready.filled.notify_one();
        }
    }

    /// Takes the ready shards, if they have at least `wanted_bytes`.
    fn take(&self, group: GroupId, wanted_bytes: usize) -> Option<Vec<Weak<Mutex<ShardQueue>>>> {
        let mut all = self.ready.lock();
        let ready = all.get_mut(&group)?;
        ready.wanted_bytes = wanted_bytes;
        (ready.bytes >= wanted_bytes && !ready.queues.is_empty()).then(|| {
            ready.bytes = 0;
            std::mem::take(&mut ready.queues)
        })
    }

    /// Unregisters the loop of a group, unless a shard is ready.
    fn try_exit(&self, group: GroupId) -> bool {
        let mut all = self.ready.lock();
        all.get(&group).is_some_and(|ready| ready.queues.is_empty()) && all.remove(&group).is_some()
    }

    async fn run(self: Arc<Self>, group: GroupId, filled: Arc<Notify>) {
        let (mut linger, mut in_flight) = (Linger::default(), FuturesUnordered::new());
        let (mut idle_check, mut was_used) = (std::pin::pin!(tokio::time::sleep(IDLE_CHECK_INTERVAL)), false);
        loop {
            let wait = if self.router.waits_for_disk(group) {
                Some((usize::MAX, Instant::now() + DISK_POLL_INTERVAL))
            } else {
                linger.wait()
            };
            if let Some(queues) = self.take(group, wait.map_or(0, |(bytes, _)| bytes)) {
                let mut sending = std::pin::pin!(self.send(group, queues));
                let (round, outcomes) = loop {
                    tokio::select! {
                        biased;
                        Some(round) = in_flight.next() => linger.completed(round),
                        sent = &mut sending => break sent,
                    }
                };
                was_used = true;
                linger.sent(round);
                in_flight.push(outcomes.map(move |()| round));
                tokio::task::consume_budget().await;
                continue;
            }
            let timeout = async {
                tokio::time::sleep_until(wait?.1).await;
                Some(())
            };
            tokio::select! {
                biased;
                Some(round) = in_flight.next() => linger.completed(round),
                () = filled.notified() => {}
                Some(()) = timeout => {}
                () = &mut idle_check => {
                    if !std::mem::take(&mut was_used) && in_flight.is_empty() && self.try_exit(group) {
                        return;
                    }
                    idle_check.as_mut().reset(Instant::now() + IDLE_CHECK_INTERVAL);
                }
            }
        }
    }

    /// Starts a round. The returned future passes its outcomes to the queues.
    async fn send(&self, group: GroupId, queues: Vec<Weak<Mutex<ShardQueue>>>) -> (Round, BoxFuture<'static, ()>) {
        let route = self.router.route(group);
        if matches!(route, Route::Local(_)) {
            self.clock.settled().await;
        }
        let entries: Vec<_> = queues
            .iter()
            .filter_map(|queue| queue.upgrade()?.lock().take_entry(group, &route))
            .collect();
        let items = || entries.iter().flat_map(|entry| &entry.items);
        let round = Round {
            started: Instant::now(),
            batches: items().count(),
            bytes: items().map(|item| item.batch.len()).sum(),
        };
        let outcomes = match (&route, &self.router.peers) {
            (Route::Local(replica), _) => propose(self, replica, entries).await,
            (Route::Remote(node), Some(peers)) => forward(self.router.clone(), peers, *node, group, entries).await,
            (Route::Remote(_) | Route::NoLeader, _) => std::future::ready(()).boxed(),
        };
        (round, outcomes)
    }
}
