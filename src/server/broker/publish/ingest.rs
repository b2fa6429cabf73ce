//! The entrance to the publish queues of a node: the handles that submit batches, and the lifetime of the queues.

pub mod work;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub use super::item::{Item, Outcome, ReplyTo};
use super::queue::{NO_QUORUM_TIMEOUT, ShardQueue};
use super::rounds::Rounds;
use crate::error::PublishError;
use crate::model::{GroupId, ShardId};
use crate::wire::internal as pb;

/// Minimum interval between two checks of all queues.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(25);
/// Interval at which a waiting batch checks a full queue.
const FULL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of closed producers that wait for the next log entry. Further producers are not reported, and the
/// shard treats them as still open.
const CLOSED_MAX: usize = 4_096;

/// The publish queues of a node.
pub(crate) struct Ingests {
    rounds: Arc<Rounds>,
    pub running: BTreeMap<ShardId, Ingest>,
    /// The closed producers that an idle queue had not yet reported when it was removed.
    pub unreported: BTreeMap<ShardId, Vec<pb::ProducerStamp>>,
    /// The size of `unreported` above which it is pruned.
    prune_above: usize,
}

impl Ingests {
    /// Starts the task that checks the queues. At shutdown, it waits for the entries in flight and ends the publish loops.
    pub fn start(rounds: Arc<Rounds>) -> Arc<Mutex<Self>> {
        let (tasks, stop, loops) = (
            rounds.tasks.clone(),
            rounds.tasks.token(),
            rounds.ended.clone().drop_guard(),
        );
        let ingests = Arc::new(Mutex::new(Self {
            rounds,
            running: BTreeMap::new(),
            unreported: BTreeMap::new(),
            prune_above: 0,
        }));
        let weak = Arc::downgrade(&ingests);
        tasks.spawn("publish queues", async move {
            loop {
                let is_stopping = stop.is_cancelled();
                let Some(next) = weak.upgrade().map(|ingests| Self::check(&ingests)) else {
                    break;
                };
                match (is_stopping, next) {
                    (true, None) => break,
                    (true, Some(_)) => tokio::time::sleep(CHECK_INTERVAL_MIN).await,
                    (false, _) => {
                        let delay = next.unwrap_or(NO_QUORUM_TIMEOUT).max(CHECK_INTERVAL_MIN);
                        stop.run_until_cancelled(tokio::time::sleep(delay)).await;
                    }
                }
            }
            drop(loops);
        });
        ingests
    }

    pub fn get(&mut self, shard: ShardId, group: GroupId) -> Ingest {
        let create = || {
            let closed = self.unreported.remove(&shard).unwrap_or_default();
            Ingest(ShardQueue::new(shard, group, self.rounds.clone(), closed))
        };
        self.running.entry(shard).or_insert_with(create).clone()
    }

    /// Fails overdue batches and removes unused queues. Returns the time until an entry in flight needs a check.
    fn check(this: &Mutex<Self>) -> Option<Duration> {
        let (all, mut next) = (this.lock().running.clone(), None);
        for (shard, ingest) in all {
            let mut queue = ingest.0.lock();
            next = queue.check().into_iter().chain(next).min();
            if !std::mem::take(&mut queue.was_used) && queue.is_idle() {
                let mut this = this.lock();
                // Any reference besides this one and the map's belongs to a caller that can still submit a batch.
                if Arc::strong_count(&ingest.0) == 2 {
                    this.remove(shard, std::mem::take(&mut queue.closed));
                }
            }
        }
        next
    }

    fn remove(&mut self, shard: ShardId, closed: Vec<pb::ProducerStamp>) {
        self.running.remove(&shard);
        // Forget removed shards whenever the map has doubled.
        if self.unreported.len() > self.prune_above {
            self.unreported
                .retain(|shard, _| self.rounds.router.view.owner_of(*shard).is_some());
            self.prune_above = 2 * self.unreported.len();
        }
        if !closed.is_empty() {
            self.unreported.insert(shard, closed);
        }
    }
}

/// Handle for submitting batches to a shard.
#[derive(Clone)]
pub struct Ingest(Arc<Mutex<ShardQueue>>);

impl Ingest {
    /// Records that these producers have closed their sessions cleanly. Each stamp holds the producer sequence up to
    /// which the producer has received all responses.
    pub fn mark_closed(&self, stamps: impl IntoIterator<Item = pb::ProducerStamp>) {
        let closed = &mut self.0.lock().closed;
        let room = CLOSED_MAX.saturating_sub(closed.len());
        closed.extend(stamps.into_iter().take(room));
    }

    /// Submits a batch. If the queue is full or the node is stopping, the batch is rejected immediately.
    pub fn submit(&self, item: Item) {
        self.0.lock().submit(item);
    }

    /// Like [`submit`](Self::submit), but waits up to `timeout` while the queue is full.
    pub async fn submit_within(&self, item: Item, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            {
                let mut queue = self.0.lock();
                if !queue.is_full() {
                    return queue.submit(item);
                }
            }
            tokio::time::sleep(FULL_POLL_INTERVAL).await;
        }
        self.submit(item);
    }

    /// Submits batches to several shards, or none if a queue is full. Concurrent calls can each exceed a queue's limit by
    /// one batch.
    pub fn submit_all(items: Vec<(Self, Item)>) -> Result<(), PublishError> {
        items.iter().try_for_each(|(ingest, _)| ingest.0.lock().admit())?;
        items.into_iter().for_each(|(ingest, item)| ingest.0.lock().push(item));
        Ok(())
    }
}
