//! Repairs the catalog after `mainstem rescue`, which restarts the catalog from a single replica and can lose committed
//! log entries.
//!
//! The lost entries may have assigned IDs and revisions, or restored streams. The catalog therefore skips a range of
//! IDs and revisions, and extends the grace period of removed streams.

use std::ops::Range;
use std::sync::Arc;

use mainstem_protocol::feature::Feature;
use mainstem_protocol::kv::BucketName;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::node_table::NodeTable;
use super::stream_table::StreamTable;
use super::{MetaMachine, is_live, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::GroupId;
use crate::model::limits::NODES_MAX;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::StreamState;

/// Number of IDs and revisions to skip after a rescue. It exceeds the number that the lost log entries can have
/// assigned.
const SKIPPED: u64 = 1_000_000_000;
/// Number of node IDs to skip after a rescue, because lost log entries may have assigned them.
const NODE_IDS_SKIPPED: u64 = 10_000;
/// Minimum time for which removed streams can be restored after a rescue: one week.
const GRACE_US: u64 = 7 * 24 * 3_600 * 1_000_000;

impl pb::ClusterRecord {
    /// Returns whether `id` may have been assigned by a log entry that was lost in a rescue. `kind` selects group,
    /// replica or shard IDs.
    pub fn is_skipped(&self, id: u64, kind: impl Fn(&pb::SkippedIds) -> u64) -> bool {
        let mut firsts = self.skipped.iter().map(kind);
        firsts.any(|first| (first..first + SKIPPED).contains(&id))
    }

    pub(super) fn skipped_group_ids(&self) -> impl Iterator<Item = Range<u64>> {
        self.skipped.iter().map(|ids| ids.group_id..ids.group_id + SKIPPED)
    }

    /// Returns whether a shard's ID was assigned before the last rescue.
    pub fn is_shard_from_before_rescue(&self, shard: u64) -> bool {
        self.skipped.last().is_some_and(|ids| shard < ids.shard_id + SKIPPED)
    }

    /// Returns the highest node ID that may have been assigned by log entries that were lost in a rescue.
    pub fn skipped_node_ids(&self) -> u64 {
        self.skipped.len() as u64 * NODE_IDS_SKIPPED
    }

    /// Returns the IDs that the next nodes receive, unless a rescue skips them. `highest` is the highest listed ID.
    pub fn next_node_ids(&self, highest: u64) -> Range<u64> {
        let first = highest.max(self.skipped_node_ids()) + 1;
        first..(first + NODES_MAX as u64).min(self.skipped_node_ids() + NODE_IDS_SKIPPED + 1)
    }

    /// Returns whether a replica's ID was assigned before the last rescue.
    pub fn is_from_before_rescue(&self, replica: u64) -> bool {
        self.skipped
            .last()
            .is_some_and(|ids| replica < ids.replica_id + SKIPPED)
    }

    /// Returns whether the shard move into `to_group` was planned before a rescue. If so, log entries that the rescue
    /// lost may have completed or aborted the move.
    pub fn may_have_moved(&self, to_group: u64) -> bool {
        self.skipped.last().is_some_and(|ids| to_group < ids.group_id + SKIPPED)
    }
}

impl pb::StreamRecord {
    /// Returns the revision for the stream's next change.
    pub(super) fn next_revision(&self) -> u64 {
        (self.revision + 1).max(self.revision_floor)
    }
}

impl MetaMachine {
    /// Deletes the most recently created streams from the catalog if they never became active. Returns the first group,
    /// replica and shard IDs that the catalog does not know after that deletion.
    ///
    /// The log entries that created these streams may never have been committed, and lost entries may have assigned the
    /// same IDs to other streams.
    ///
    /// From cluster version 3, this includes such streams that were then removed, because deleting their shards would
    /// delete those of the other streams. It excludes streams and groups from before an earlier rescue. That rescue
    /// committed them, and a range that started at their IDs would end before the IDs that this rescue must skip.
    fn forget_unconfirmed(&mut self, sink: &mut dyn ShardSink, cluster: &mut pb::ClusterRecord) -> pb::SkippedIds {
        let mut first = pb::SkippedIds {
            group_id: cluster.next_group_id,
            replica_id: cluster.next_replica_id,
            shard_id: cluster.next_shard_id,
        };
        let mut streams: Vec<_> = self.streams.iter().cloned().collect();
        streams.sort_by_key(|stream| stream.shards.first().map(|place| place.shard_id));
        let has_tombstones = FrozenRule::Tombstones.is_active(cluster.cluster_version);
        let is_new = |stream: &&Arc<pb::StreamRecord>| {
            if has_tombstones {
                let was_active = stream.state() == StreamState::Active || stream.publish_revision > 0;
                let is_old = |place: &pb::ShardPlacement| cluster.is_shard_from_before_rescue(place.shard_id);
                return !was_active && !stream.shards.iter().any(is_old);
            }
            // A stream that replaces a quarantined stream also counts as new if it has never been active.
            let replaces = stream.copy.as_ref().is_some_and(|copy| !copy.aside_id.is_empty());
            let replaces = replaces && stream.publish_revision == 0;
            stream.state() == StreamState::Creating && (stream.revision == 1 || replaces)
        };
        let unconfirmed: Vec<_> = streams.iter().rev().take_while(is_new).collect();
        let before: Vec<GroupId> = self.groups.ids().collect();
        for stream in &unconfirmed {
            self.streams.delete(sink, stream);
            self.groups.release_shards(sink, &stream.shards);
            self.requests.forget_stream(sink, &stream.stream_id);
            first.shard_id = stream.shards.first().map_or(first.shard_id, |place| place.shard_id);
        }
        // Remove the groups that were created for the deleted streams.
        for id in before.iter().copied().rev() {
            let is_used = |group: &Arc<pb::GroupRecord>| group.formed || group.shards > 0;
            if unconfirmed.is_empty()
                || self.groups.get(id).is_some_and(is_used)
                || self.streams.moves().shard_in(id).is_some()
            {
                break;
            }
            let last = cluster.skipped.last();
            if has_tombstones && last.is_some_and(|ids| id.get() < ids.group_id + SKIPPED) {
                break;
            }
            self.groups.delete(sink, id);
            cluster.pool_groups.retain(|pooled| *pooled != id.get());
        }
        // These groups get no tombstones, because the data under their IDs may belong to other streams.
        self.groups.take_deleted();
        let gone = before.iter().find(|id| self.groups.get(**id).is_none());
        first.group_id = gone.map_or(first.group_id, |id| id.get());
        first
    }

    pub(super) fn rescued(&mut self, sink: &mut dyn ShardSink, time_us: u64, by: &pb::Rescued) -> Applied {
        let mut cluster = self.cluster.edit()?;
        self.nodes.keep_rescuer(sink, &mut cluster, by);
        let skipped = self.forget_unconfirmed(sink, &mut cluster);
        cluster.skipped.push(skipped);
        if self.cluster.has(FrozenRule::Tiering) {
            cluster.rescued_us = time_us;
        }
        cluster.next_group_id += SKIPPED;
        cluster.next_replica_id += SKIPPED;
        cluster.next_shard_id += SKIPPED;
        cluster.next_move_id += SKIPPED;
        if self.access.view().is_audited() {
            Arc::make_mut(&mut self.audit).skip_ids(sink, SKIPPED);
        }
        self.streams.skip_revisions(sink, time_us);
        if self.cluster.has(Feature::RisingTokens) {
            self.raise_fencing_tokens(sink, time_us);
        }
        Ok(Commit::Cluster(cluster))
    }

    /// The lost entries may have recreated or restored any bucket, whose tokens then derived from the time.
    fn raise_fencing_tokens(&mut self, sink: &mut dyn ShardSink, time_us: u64) {
        let buckets = self
            .streams
            .iter()
            .filter(|stream| BucketName::with_history(spec_of(stream)).is_some());
        for bucket in Vec::from_iter(buckets.cloned()) {
            let raised = pb::StreamRecord {
                fenced_from_us: bucket.fenced_from_us.max(time_us),
                ..pb::StreamRecord::clone(&bucket)
            };
            self.streams.put(sink, raised);
        }
    }
}

impl NodeTable {
    /// Records that the rescued replica, which is now the only voter, is its node's catalog replica. The catalog may
    /// currently list an earlier or later replica for that node.
    fn keep_rescuer(&mut self, sink: &mut dyn ShardSink, cluster: &mut pb::ClusterRecord, by: &pb::Rescued) {
        let node = self.edit(by.node_id).ok();
        let node = node.filter(|node| node.meta_replica_id != by.replica_id);
        let (Some(mut node), Some(meta)) = (node, &mut cluster.meta) else {
            return;
        };
        let assigned = std::mem::replace(&mut node.meta_replica_id, by.replica_id);
        meta.learners.retain(|id| *id != assigned);
        meta.voters.retain(|id| *id != assigned);
        meta.voters.push(by.replica_id);
        meta.voters.sort_unstable();
        meta.epoch += 1;
        self.put(sink, node);
    }
}

impl StreamTable {
    /// Skips the streams' next revisions, and extends the grace period of removed streams.
    fn skip_revisions(&mut self, sink: &mut dyn ShardSink, time_us: u64) {
        let streams = self.iter().map(|stream| pb::StreamRecord::clone(stream));
        for mut stream in streams.collect::<Vec<_>>() {
            // Skip only future revisions, and leave the current one unchanged. Raising it would push the catalog's
            // older settings to the shards, and those settings may retain fewer messages.
            stream.revision_floor = stream.next_revision() + SKIPPED;
            if stream.rescued_revision == 0 {
                stream.rescued_revision = stream.revision;
            }
            if !is_live(&stream) && !stream.doomed {
                stream.removed_until_us = stream.removed_until_us.max(time_us.saturating_add(GRACE_US));
            }
            self.put(sink, stream);
        }
    }
}

/// Returns whether log entries that were lost in a rescue may have promoted `learner` to voter. If so, the
/// learner's node could come back online with the only copy of the group's data.
pub(super) fn may_be_voter(cluster: &ClusterState, nodes: &NodeTable, learner: &pb::ReplicaRecord) -> bool {
    let last = cluster.get().and_then(|cluster| cluster.skipped.last());

    last.is_some_and(|ids| learner.replica_id < ids.replica_id) && !nodes.is_on_removed_node(learner)
}
