//! Tombstones: the catalog's explicit record of the data that nodes must delete.
//!
//! A missing catalog entry does not prove that data was deleted, because a rescue can roll the catalog back. From
//! cluster version 3, a node therefore deletes its replica of an unlisted Raft group only if the group has a tombstone.
//!
//! Tombstones are bounded. If one is evicted before an offline node has seen it, that node quarantines the data.
//!
//! A node deletes data only in these cases, and quarantines all other data that the catalog does not list:
//!
//! - **A shard:** its stream's removal is final (`doomed`), or its group lists it in `forgotten_shards`.
//! - **A replica of an unlisted group:** the group has a tombstone, and the replica holds no shard that a rescue
//!   forgot.
//! - **A replica of a listed group:** the group lists it in `removed`, and it does not predate a rescue. Any other
//!   former member waits until the leader confirms that a majority of the listed voters is up to date without it.
//! - **The sealed copy of a moved shard:** the catalog lists the shard in a group on other nodes. Alternatively, the
//!   stream is gone, and the move's target has a tombstone or is a listed pooled group.
//! - **A quarantined shard:** `mainstem quarantine drop` has written a tombstone for the shard and its group.
//!
//! IDs are assigned in ascending order. An ID that has not been assigned yet may just be missing from the node's copy
//! of the catalog, so the node keeps its data.

use std::ops::Range;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::group_table::GroupTable;
use super::stream_table::StreamTable;
use super::{MetaRejection, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::model::{GroupId, NodeId, ReplicaId, ShardId};
use crate::wire::internal::v1 as pb;

/// Maximum number of ranges of deleted group IDs. Adjacent ranges are merged, so a cluster reaches this limit only if
/// about as many live groups lie between deleted ones.
const GROUP_RANGES_MAX: usize = 1_024;
/// Maximum number of dropped shards that the catalog remembers.
const DROPPED_SHARDS_MAX: usize = 256;

pub(super) fn keep_last<T>(list: &mut Vec<T>, max: usize) {
    list.drain(..list.len().saturating_sub(max));
}

impl pb::Tombstones {
    fn has_group(&self, id: u64) -> bool {
        self.groups.iter().any(|range| (range.first..range.end).contains(&id))
    }

    fn add_group(&mut self, id: u64) {
        let mut merged = pb::IdRange { first: id, end: id + 1 };
        self.groups.retain(|range| {
            let touches = range.first <= id + 1 && id <= range.end;
            if touches {
                merged.first = merged.first.min(range.first);
                merged.end = merged.end.max(range.end);
            }
            !touches
        });
        self.groups.push(merged);
        keep_last(&mut self.groups, GROUP_RANGES_MAX);
    }
}

impl pb::ClusterRecord {
    /// Returns whether a Raft group that the catalog does not list was deleted. Below cluster version 3, which has no
    /// tombstones, this is inferred from the group's ID.
    pub fn has_deleted_group(&self, group: GroupId) -> bool {
        match &self.tombstones {
            Some(tombstones) => tombstones.has_group(group.get()),
            None => group.get() < self.next_group_id && !self.is_skipped(group.get(), |ids| ids.group_id),
        }
    }

    /// Returns the quarantined shards that an administrator has dropped, each with the group that stores it.
    pub fn dropped_shards(&self) -> impl Iterator<Item = (ShardId, GroupId)> {
        let dropped = self.tombstones.iter().flat_map(|tombstones| &tombstones.shards);
        dropped.map(|tombstone| (ShardId::new(tombstone.shard_id), GroupId::new(tombstone.group_id)))
    }
}

impl pb::GroupRecord {
    /// Returns whether the group records the removal of this replica from this node. The record is the replica's
    /// tombstone, and stays until the node confirms the deletion.
    pub fn has_removed(&self, replica: ReplicaId, node: NodeId) -> bool {
        let mut removed = self.removed.iter();
        removed.any(|gone| gone.replica_id == replica.get() && gone.node_id == node.get())
    }
}

impl GroupTable {
    /// Adds the tombstones of the current change to the cluster record that is about to be written.
    pub fn add_tombstones(&mut self, cluster: &mut pb::ClusterRecord) {
        let dropped = self.take_deleted();
        if !FrozenRule::Tombstones.is_active(cluster.cluster_version) {
            return;
        }
        match &mut cluster.tombstones {
            Some(tombstones) => dropped.iter().for_each(|id| tombstones.add_group(id.get())),
            None => cluster.tombstones = Some(self.initial_tombstones(cluster)),
        }
    }

    /// Returns tombstones for the groups that were deleted before cluster version 3: all assigned IDs that are neither
    /// listed nor skipped by a rescue.
    fn initial_tombstones(&self, cluster: &pb::ClusterRecord) -> pb::Tombstones {
        let listed = self.ids().map(|id| id.get()..id.get() + 1);
        let mut kept: Vec<Range<u64>> = listed.chain(cluster.skipped_group_ids()).collect();
        kept.push(cluster.next_group_id..u64::MAX);
        kept.sort_by_key(|range| range.start);
        let (mut groups, mut first) = (Vec::new(), GroupId::META.get() + 1);
        for range in kept {
            if first < range.start {
                groups.push(pb::IdRange {
                    first,
                    end: range.start,
                });
            }
            first = first.max(range.end);
        }
        keep_last(&mut groups, GROUP_RANGES_MAX);
        pb::Tombstones {
            groups,
            shards: Vec::new(),
        }
    }
}

impl ClusterState {
    /// Records that the copies of a quarantined shard must be deleted.
    pub fn drop_quarantined(
        &self,
        groups: &mut GroupTable,
        streams: &StreamTable,
        tombstone: &pb::ShardTombstone,
    ) -> Applied {
        let mut cluster = self.edit()?;
        let (shard, group) = (tombstone.shard_id, GroupId::new(tombstone.group_id));
        let rejected = |why: String| Err(MetaRejection::BadChange { why });
        // An unassigned ID could later be given to a new stream or group.
        if shard >= cluster.next_shard_id || group.get() >= cluster.next_group_id || group <= GroupId::META {
            return rejected(format!("shard {shard} is not quarantined in {group}"));
        }
        let owner = streams
            .iter()
            .find(|stream| stream.shards.iter().any(|place| place.shard_id == shard));
        if let Some(stream) = owner.filter(|_| groups.get(group).is_some()) {
            return rejected(format!(
                "shard {shard} belongs to stream {:?}; to delete its messages, remove the stream",
                spec_of(stream).name
            ));
        }
        groups.add_tombstones(&mut cluster);
        let dropped = &mut cluster.tombstones.get_or_insert_default().shards;
        dropped.retain(|known| known != tombstone);
        dropped.push(*tombstone);
        keep_last(dropped, DROPPED_SHARDS_MAX);
        Ok(Commit::Cluster(cluster))
    }
}
