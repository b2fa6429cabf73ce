//! Identifies local data that the catalog has forgotten.
//!
//! A *rescue* restores a Raft group that has permanently lost its quorum from a surviving replica. It can roll the
//! catalog back to an older state. Data created after that state is missing from the catalog, but must not be deleted.

use super::local::LocalNode;
use super::view::MovingShard;
use crate::machine::ShardMachine;
use crate::model::{GroupId, ReplicaId, ShardId};
use crate::raft::Group;
use crate::storage::StorageError;

impl LocalNode {
    /// Returns true if the replica may have been added by a catalog change that was lost in a rescue (a forced recovery
    /// from quorum loss). The catalog may since have given the same id to another replica.
    pub(super) fn is_forgotten_replica(&self, group: GroupId, replica: ReplicaId) -> bool {
        let is_known = self.view.group_record(group).is_some();
        self.view.cluster().is_some_and(|cluster| {
            cluster.is_skipped(replica.get(), |ids| ids.replica_id)
                || (is_known && cluster.is_from_before_rescue(replica.get()))
        })
    }

    /// Returns true if a shard move may already have been executed, although the catalog lists it as only planned
    /// because a rescue rolled the catalog back. Such a move must be completed rather than aborted. Returns false if
    /// the local replica still accepts writes to the shard, because the target group takes over a shard only after
    /// every source replica has stopped writing it.
    pub(super) fn is_in_doubt(&self, on: &MovingShard) -> bool {
        let handle = self.groups.directory().get(on.shard);
        let is_open = handle.is_some_and(|at| at.group().get() == on.moving.from_group && at.target().is_none());
        let cluster = self.view.cluster();
        if is_open || !cluster.is_some_and(|cluster| cluster.may_have_moved(on.moving.to_group)) {
            return false;
        }
        // Check the target group's term before checking for the shard. Once that group has applied an entry of its
        // current term, any adoption from before the rescue has either been applied or never will be.
        let is_current = self
            .groups
            .check(GroupId::new(on.moving.to_group), Group::has_applied_current_term);
        !(is_current && self.is_adopted(on) == Some(false))
    }

    /// Returns whether the shard is stored on this node under the move's target group, which may not be running yet.
    /// Returns `None` if the state cannot be read.
    pub(super) fn is_adopted(&self, on: &MovingShard) -> Option<bool> {
        let mut all = self.groups.state().shards().ok()?.into_iter();
        Some(all.any(|(shard, group, _)| shard == on.shard && group.get() == on.moving.to_group))
    }

    /// Returns true if the group, or one of its local shards, is missing from the catalog because a rescue rolled the
    /// catalog back.
    pub(super) fn holds_forgotten(&self, group: GroupId) -> bool {
        let cluster = self.view.cluster();
        let has_one = |shards: Vec<(ShardId, GroupId)>| shards.iter().any(|(_, owner)| *owner == group);
        cluster.is_some_and(|cluster| cluster.is_skipped(group.get(), |ids| ids.group_id))
            || self.forgotten_shards().map_or(true, has_one)
    }

    /// Returns the local shards, with their groups, whose stream or move was lost when a rescue rolled the catalog
    /// back. Includes groups that are not running.
    fn forgotten_shards(&self) -> Result<Vec<(ShardId, GroupId)>, StorageError> {
        let Some(cluster) = self.view.cluster().filter(|cluster| !cluster.skipped.is_empty()) else {
            return Ok(Vec::new());
        };
        let all = self.groups.state().shards()?.into_iter();
        let forgotten = all.filter(|(shard, group, record)| {
            let has_moved = self.view.group_record(*group).is_none()
                && self.view.owner_of(*shard).is_some_and(|owner| owner != *group)
                && ShardMachine::target_in(record).is_none();
            has_moved || cluster.is_skipped(shard.get(), |ids| ids.shard_id)
        });
        Ok(forgotten.map(|(shard, group, _)| (shard, group)).collect())
    }
}
