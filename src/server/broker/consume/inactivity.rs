//! Tracks consumer activity on a shard's leader, so that inactive consumers can be deleted.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Consumers;
use crate::model::ShardId;
use crate::raft::{Group, ShardHandle};
use crate::wire::internal as pb;

/// A leader that has had no response from a quorum for this long cannot tell whether a consumer is in use.
pub(super) const QUORUM_SILENCE_LIMIT: Duration = Duration::from_secs(1);

impl Consumers {
    /// Returns how long a consumer has been inactive: the time since its last request, or since its last ack wait, nak
    /// delay or pause ended.
    ///
    /// The timer restarts when this node becomes the leader or resumes after its process was paused, because the node
    /// cannot know which requests clients made in the meantime.
    pub(super) fn unused_for(&self, group: &Group, shared: &ShardHandle, consumer: u64) -> Duration {
        let last = self.last_used.lock().get(&consumer).copied();
        let since = self.clock.last_pause();
        let last = last.max(since).max(Some(group.watch_leader().borrow().at));
        let since_request = last.map_or(Duration::ZERO, |last| last.elapsed());
        let Some(until) = shared.consumer(consumer).and_then(|status| status.in_use_until()) else {
            return since_request;
        };
        since_request.min(Duration::from_micros(
            self.clock.delivery_now_us().saturating_sub(until.get()),
        ))
    }

    /// Returns the consumers of locally led shards that have exceeded their inactivity timeout.
    pub fn unused_consumers(&self) -> Vec<(ShardId, pb::ConsumerRecord)> {
        self.stats.prune(self.groups.directory());
        self.changes.prune();
        self.pins.prune(self.groups.directory());
        let mut unused = Vec::new();
        let mut known = HashSet::new();
        for shared in self.groups.directory().with_consumers() {
            let group = self.groups.get(shared.group());
            let Some(group) = group.filter(Group::is_leader) else {
                continue;
            };
            let has_quorum = group.has_quorum(QUORUM_SILENCE_LIMIT);
            for status in shared.consumers() {
                let inactive = status.consumer.spec.as_ref().and_then(|spec| spec.inactive_us);
                let Some(inactive) = inactive else { continue };
                let id = status.consumer.id;
                known.insert(id);
                let mut used = self.last_used.lock();
                // A newly seen consumer counts as used.
                let last = used.entry(id).or_insert_with(Instant::now);
                if shared.positions().closed || !has_quorum || status.standby {
                    // Clients cannot use a consumer while it is on standby, or while its stream is removed or has no
                    // quorum, so that time does not count.
                    *last = Instant::now();
                }
                drop(used);
                if self.unused_for(&group, &shared, id) > Duration::from_micros(inactive) {
                    unused.push((shared.shard, status.consumer.clone()));
                }
            }
        }
        self.last_used.lock().retain(|id, _| known.contains(id));
        unused
    }

    /// Returns the locally led shards that have a consumer for which `is_wanted` returns `true`.
    pub fn shards_with_consumers(&self, is_wanted: impl Fn(&pb::ConsumerRecord) -> bool) -> Vec<ShardId> {
        let mut shards = self.groups.directory().with_consumers();
        shards.retain(|shared| {
            shared.consumers().iter().any(|status| is_wanted(&status.consumer))
                && self.confirmed_local_leader(shared.shard).is_some()
        });
        shards.iter().map(|shared| shared.shard).collect()
    }

    /// Returns the locally led shards that have consumers, with the revisions of their settings.
    pub fn revisions_of_shards_with_consumers(&self) -> Vec<(ShardId, u64)> {
        let shards = self.groups.directory().with_consumers().into_iter();
        let led = shards.filter(|shared| self.confirmed_local_leader(shared.shard).is_some());
        led.map(|shared| (shared.shard, shared.positions().revision.get()))
            .collect()
    }

    /// Returns the locally led shards that await the first shard's consumers, with the revisions of their settings.
    pub fn shards_awaiting_consumers(&self) -> Vec<(ShardId, u64)> {
        let shards = self.groups.directory().with_consumers().into_iter();
        let awaiting = shards.filter_map(|shared| Some((shared.shard, shared.awaits_consumers()?)));
        awaiting
            .filter(|(shard, _)| self.confirmed_local_leader(*shard).is_some())
            .collect()
    }

    /// Returns the active consumers of a shard, or nothing if this node is not its leader.
    pub fn consumers_of(&self, shard: ShardId) -> Vec<pb::ConsumerRecord> {
        let consumers = self.confirmed_local_leader(shard).map(|shared| shared.consumers());
        let consumers = consumers.into_iter().flatten().filter(|status| !status.standby);
        consumers.map(|status| status.consumer.clone()).collect()
    }

    /// Returns `true` if this node leads the shard and the shard's record of the consumer equals `consumer`.
    pub fn has_consumer(&self, shard: ShardId, consumer: &pb::ConsumerRecord) -> bool {
        let status = self
            .confirmed_local_leader(shard)
            .and_then(|shared| shared.consumer(consumer.id));
        status.is_some_and(|status| status.consumer == *consumer)
    }

    fn confirmed_local_leader(&self, shard: ShardId) -> Option<Arc<ShardHandle>> {
        let (group, shared) = self.replicas.local_leader(shard)?;
        group.has_quorum(QUORUM_SILENCE_LIMIT).then_some(shared)
    }
}
