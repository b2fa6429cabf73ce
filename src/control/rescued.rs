//! Data on this node that the catalog has forgotten in a rescue. That the catalog does not list it is no reason to delete it.

use super::Control;
use crate::model::{GroupId, ReplicaId, ShardId};
use crate::storage::StorageError;

impl Control {
    /// Whether a replica was added by a change that the catalog has forgotten.
    pub(super) fn is_forgotten_replica(&self, replica: ReplicaId) -> bool {
        let cluster = self.view.cluster();
        cluster.is_some_and(|cluster| cluster.is_skipped(replica.get(), |ids| ids.replica_id))
    }

    /// Whether the catalog has forgotten a group, or a shard that it has here.
    pub(super) fn holds_forgotten(&self, group: GroupId) -> bool {
        let cluster = self.view.cluster();
        let has_one = |shards: Vec<(ShardId, GroupId)>| shards.iter().any(|(_, owner)| *owner == group);
        cluster.is_some_and(|cluster| cluster.is_skipped(group.get(), |ids| ids.group_id))
            || self.forgotten_shards().map_or(true, has_one)
    }

    /// The shards of forgotten streams on this node's disk, with their groups, whether or not these run.
    pub(super) fn forgotten_shards(&self) -> Result<Vec<(ShardId, GroupId)>, StorageError> {
        let Some(cluster) = self.view.cluster().filter(|cluster| !cluster.skipped.is_empty()) else {
            return Ok(Vec::new());
        };
        let all = self.groups.state().shards()?.into_iter();
        let forgotten = all.filter(|(shard, ..)| cluster.is_skipped(shard.get(), |ids| ids.shard_id));
        Ok(forgotten.map(|(shard, group, _)| (shard, group)).collect())
    }
}
