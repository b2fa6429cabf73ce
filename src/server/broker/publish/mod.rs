//! The publish path: validation, admission, a queue for each shard, and a publish loop for each Raft group.

pub mod buckets;
pub mod counters;
pub(super) mod forward;
pub mod ingest;
pub mod instructions;
mod item;
mod linger;
mod propose;
mod queue;
pub mod restriction;
pub(super) mod resume;
mod rollup;
pub(super) mod rounds;
pub mod schedule_owners;
mod schedules;
pub mod transform;
pub mod validate;

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use self::ingest::{Ingest, Ingests, Item};
pub use self::rounds::Feeder;
use self::rounds::{Member, Rounds};
use super::ShardAccess;
use super::error::PublishError;
use super::read::Replicas;
use super::router::Router;
use crate::base::alarms::{AlarmKind, Alarms};
use crate::base::budget::ByteBudget;
use crate::model::{GroupId, ShardId};
use crate::storage::{Space, Store};

/// Time that a leader with a full disk keeps accepting publishes while it waits for a leadership transfer.
const FULL_DISK_TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Admits publishes and queues them for their shards.
pub struct Publishes {
    pub(super) router: Arc<Router>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) store: Arc<Store>,
    pub(super) alarms: Alarms,
    /// Memory that batches hold from their arrival until their ack.
    pub(super) memory: ByteBudget,
    pub(super) rounds: Arc<Rounds>,
    pub(super) ingests: Arc<Mutex<Ingests>>,
}

impl Publishes {
    /// Rejects publishes if the disk is almost full or local data is corrupt.
    ///
    /// Only the leader checks disk space: a forwarded publish is not stored here, and the leader runs its own
    /// check. A node with corrupt data still accepts publishes for groups that have other replicas, because its own
    /// replica is rebuilt from them.
    pub fn admit(&self, group: GroupId) -> Result<(), PublishError> {
        if let Some(follower) = self.router.groups.quorum_low_space(group) {
            let (free, needed) = (follower.free_bytes, follower.needed_bytes);
            return Err(PublishError::DiskLow { free, needed });
        }
        let space = self.store.space();
        if space.low && (self.router.is_standalone() || self.leads_on_full_disk(group, &space)) {
            let error = PublishError::DiskLow {
                free: space.free,
                needed: space.needed,
            };
            // Raise the alarm first, so that a client that receives this error also sees the alarm.
            self.alarms.raise(AlarmKind::DiskLow, error.to_string());
            return Err(error);
        }
        if let Some(damage) = self.store.first_damage()
            && self.router.other_nodes(group).is_empty()
        {
            return Err(PublishError::Damaged(damage.what));
        }
        if let Some(poison) = self.store.poisoned().borrow().as_ref() {
            // This node is about to stop. If there are other replicas, the client can retry on another node.
            return Err(if self.router.other_nodes(group).is_empty() {
                PublishError::Damaged(poison.to_string())
            } else {
                PublishError::Stopping
            });
        }
        Ok(())
    }

    /// Returns `true` if this node leads `group` and must reject publishes because disk space is low. While a leadership
    /// transfer is still possible, the leader keeps accepting publishes and uses the reserved space.
    fn leads_on_full_disk(&self, group: GroupId, space: &Space) -> bool {
        let leads = self.router.groups.get(group).is_some_and(|group| group.is_leader());
        let has_reserve = space.free > self.store.options().min_free_bytes / 2;
        let awaits_transfer =
            has_reserve && space.low_for < FULL_DISK_TRANSFER_TIMEOUT && !self.router.other_nodes(group).is_empty();
        leads && !awaits_transfer
    }

    /// Submits a validated batch to its shard. The outcome is always sent to the item's reply channel.
    pub fn submit(&self, access: &ShardAccess, item: Item) {
        self.ingest(access).submit(item);
    }

    /// Announces `bytes` for the next round of `group`, which starts `feeder`. It is `None` if it has yet to take the
    /// messages of an earlier call.
    pub fn schedule(&self, group: GroupId, feeder: Option<Weak<dyn Feeder>>, bytes: usize) {
        self.rounds.schedule(group, feeder.map(Member::Feeder), bytes);
    }

    /// Returns the publish queue of a shard, whether its leader is local or remote.
    pub fn ingest(&self, access: &ShardAccess) -> Ingest {
        self.ingest_of(access.place.shard, access.place.group)
    }

    pub(super) fn ingest_of(&self, shard: ShardId, group: GroupId) -> Ingest {
        self.ingests.lock().get(shard, group)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::machine::ItemOutcome;
    use crate::model::batch::{BatchBuilder, Codec, RecordFields};
    use crate::testing::{SHARD, TestBroker};
    use crate::wire::internal as pb;

    #[tokio::test]
    async fn busy_feeder_does_not_stop_the_rounds() {
        struct Endless {
            is_busy: bool,
        }
        impl Feeder for Endless {
            fn feed(self: Arc<Self>) -> futures_util::future::BoxFuture<'static, ()> {
                Box::pin(async move {
                    if !self.is_busy {
                        std::future::pending::<()>().await;
                    }
                    loop {
                        tokio::task::consume_budget().await;
                    }
                })
            }
        }
        let test = TestBroker::start(0).await;
        let (publishes, stream) = (test.broker.publishes(), test.broker.stream("", "s").expect("exists"));
        // `FuturesUnordered` wakes its task early after it has polled every future, which would hide a stall.
        let feeders = [false, true].map(|is_busy| Arc::new(Endless { is_busy }));
        for feeder in &feeders {
            tokio::time::sleep(Duration::from_millis(10)).await;
            publishes.schedule(stream.shards[0].group, Some(Arc::downgrade(feeder) as _), 0);
        }
        let query = tokio::time::timeout(
            Duration::from_secs(30),
            publishes.producer_sequences(&stream, 1, 1, false),
        );
        assert!(matches!(query.await, Ok(Ok(_))));
        test.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn batch_waits_for_room_in_a_full_queue() {
        const BATCHES: usize = 1_100;
        let test = TestBroker::start(0).await;
        let stream = test.broker.stream("", "s").expect("exists");
        let ingest = test.broker.publishes().ingest_of(SHARD, stream.shards[0].group);
        let mut builder = BatchBuilder::new();
        let fields = RecordFields {
            subject: "s",
            ..RecordFields::default()
        };
        builder.push(&fields).expect("it is valid");
        let content = pb::PublishItem {
            batch: builder.build(Codec::None).expect("it has a record"),
            stream_revision: stream.revision.get(),
            ..pb::PublishItem::default()
        };
        let (replies, mut outcomes) = tokio::sync::mpsc::channel(BATCHES);
        let memory = test.broker.publish_memory().clone();
        // The task occupies the only worker, so nothing leaves the queue until it is full.
        let submitted = tokio::spawn(async move {
            for _ in 0..BATCHES {
                let permit = memory.try_acquire(content.batch.len()).expect("memory is free");
                let reply = ingest::ReplyTo::new(0, std::time::Instant::now(), &replies);
                let item = Item::new(content.clone(), permit, reply);
                ingest.submit_within(item, Duration::from_secs(30)).await;
            }
        });
        submitted.await.expect("it does not panic");
        for _ in 0..BATCHES {
            let (_, outcome) = outcomes.recv().await.expect("each batch has an outcome");
            assert_matches!(outcome, Ok(ItemOutcome::Stored(_)));
        }
        test.shutdown().await;
    }

    #[tokio::test]
    async fn idle_queue_is_removed_once_no_caller_holds_it() {
        let test = TestBroker::start(0).await;
        let publishes = test.broker.publishes();
        let counts = || {
            let ingests = publishes.ingests.lock();
            (ingests.running.len(), ingests.unreported.len())
        };
        tokio::time::pause();
        let ingest = publishes.ingest_of(SHARD, GroupId::new(7));
        ingest.mark_closed([pb::ProducerStamp::default()]);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(counts(), (1, 0));
        drop(ingest);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(counts(), (0, 1));
        publishes.ingest_of(SHARD, GroupId::new(7));
        assert_eq!(counts(), (1, 0));
        tokio::time::resume();
        test.shutdown().await;
    }
}
