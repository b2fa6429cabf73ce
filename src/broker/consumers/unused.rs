//! Which consumers are in use, as far as a shard's leader knows.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::broker::Broker;
use crate::model::ShardId;
use crate::raft::{Group, ShardHandle};
use crate::wire::internal as pb;

/// A leader without answers from a quorum for this long does not know whether a consumer is used.
const QUORUM_AGE: Duration = Duration::from_secs(1);

impl Broker {
    /// The time since a consumer's last request, or since its last ack wait, nak delay or pause ended. It starts again when this node
    /// becomes the leader or resumes from a suspension, because earlier requests are unknown.
    pub(super) fn unused_for(&self, group: &Group, shared: &ShardHandle, consumer: u64) -> Duration {
        let last = self.dispatchers.used.lock().get(&consumer).copied();
        let since = self.clock().last_standstill();
        let last = last.max(since).max(Some(group.watch_leader().borrow().at));
        let since_request = last.map_or(Duration::ZERO, |last| last.elapsed());
        let Some(until) = shared.consumer(consumer).and_then(|status| status.in_use_until()) else {
            return since_request;
        };
        since_request.min(Duration::from_micros(
            self.clock().window_us().saturating_sub(until.get()),
        ))
    }

    /// Consumers of shards that are led here, that nobody has used here for longer than they stay.
    pub fn unused_consumers(&self) -> Vec<(ShardId, pb::ConsumerRecord)> {
        self.dispatchers.known.keep(self.groups().directory());
        self.dispatchers.changes.prune();
        let mut unused = Vec::new();
        let mut known = HashSet::new();
        for shared in self.groups().directory().all() {
            let group = self.groups().get(shared.group());
            let Some(group) = group.filter(Group::leads) else {
                continue;
            };
            let is_sure = group.leads_quorum(QUORUM_AGE);
            for status in shared.consumers() {
                let inactive = status.consumer.spec.as_ref().and_then(|spec| spec.inactive_us);
                let Some(inactive) = inactive else { continue };
                let id = status.consumer.id;
                known.insert(id);
                let mut used = self.dispatchers.used.lock();
                // One that was just created counts as used.
                let last = used.entry(id).or_insert_with(Instant::now);
                if shared.positions().closed || !is_sure {
                    // Nobody can use it while its stream is removed or has no quorum, and it is to be there afterwards.
                    *last = Instant::now();
                }
                drop(used);
                if self.unused_for(&group, &shared, id) > Duration::from_micros(inactive) {
                    unused.push((shared.shard, status.consumer.clone()));
                }
            }
        }
        self.dispatchers.used.lock().retain(|id, _| known.contains(id));
        unused
    }

    /// The shards that are led here and have consumers.
    pub fn shards_with_consumers(&self) -> Vec<ShardId> {
        let mut shards: Vec<_> = self.groups().directory().all().iter().map(|s| s.shard).collect();
        shards.retain(|shard| {
            self.led_surely(*shard)
                .is_some_and(|shared| !shared.consumers().is_empty())
        });
        shards
    }

    /// The consumers of a shard, if it is led here.
    pub fn consumers_of(&self, shard: ShardId) -> Vec<pb::ConsumerRecord> {
        let consumers = self.led_surely(shard).map(|shared| shared.consumers());
        let consumers = consumers.into_iter().flatten();
        consumers.map(|status| status.consumer.clone()).collect()
    }

    /// Whether a shard that is led here has this consumer as it is.
    pub fn has_consumer(&self, shard: ShardId, consumer: &pb::ConsumerRecord) -> bool {
        let status = self.led_surely(shard).and_then(|shared| shared.consumer(consumer.id));
        status.is_some_and(|status| status.consumer == *consumer)
    }

    fn led_surely(&self, shard: ShardId) -> Option<Arc<ShardHandle>> {
        let (group, shared) = self.led_here(shard)?;
        group.leads_quorum(QUORUM_AGE).then_some(shared)
    }
}
