//! Deletes the quarantined shards that an administrator has dropped.

use std::collections::BTreeSet;

use super::is_leader;
use crate::Control;
use crate::machine::ShardMachine;
use crate::model::{GroupId, ShardId};
use crate::storage::StorageError;
use crate::wire::internal as pb;

/// Deletes the local copies of the shards that have a tombstone.
pub(super) async fn delete_dropped_shards(control: &Control) {
    let Some(cluster) = control.local.view.cluster() else {
        return;
    };
    let dropped: Vec<(ShardId, GroupId)> = cluster.dropped_shards().collect();
    if dropped.is_empty() {
        return;
    }
    let stored = control.local.groups.stored_replicas();
    let stored: BTreeSet<GroupId> = stored.into_iter().map(|(group, _)| group).collect();
    for (shard, group) in dropped.into_iter().filter(|(_, group)| stored.contains(group)) {
        if control.local.view.group_record(group).is_some() {
            remove_through_log(control, shard, group).await;
        } else if let Err(error) = delete_locally(control, shard, group).await {
            tracing::warn!(%shard, %group, %error, "cannot delete a dropped shard yet");
        }
    }
}

/// Removes a shard from a group that the catalog lists. The leader proposes the removal, so that the replicas stay
/// identical. A shard that is sealed for a move is deleted by `resolve_sealed_shards` instead.
async fn remove_through_log(control: &Control, shard: ShardId, group: GroupId) {
    let handle = control.local.groups.directory().get(shard);
    let is_open = handle.is_some_and(|handle| handle.group() == group && handle.target().is_none());
    let led = control
        .local
        .groups
        .get(group)
        .filter(|group| is_leader(control, group));
    let Some(led) = led.filter(|_| is_open && control.local.view.owner_of(shard).is_none()) else {
        return;
    };
    let remove = pb::group_command::Op::RemoveShard(pb::RemoveShard { shard_id: shard.get() });
    match control.local.propose_shard(&led, remove).await {
        Ok(_) => tracing::info!(%shard, %group, "deleted a dropped shard"),
        Err(error) => tracing::debug!(%shard, %group, %error, "cannot delete a dropped shard; retrying"),
    }
}

/// Deletes a shard of a group that the catalog does not list, and deletes the replica with its last shard.
async fn delete_locally(control: &Control, shard: ShardId, group: GroupId) -> Result<(), StorageError> {
    let groups = &control.local.groups;
    if let Some((_, record)) = groups.state().shard_record(shard)?.filter(|(owner, _)| *owner == group) {
        // A live shard that is sealed for a move is still needed by the local replica of the target group.
        let target = ShardMachine::target_in(&record).filter(|target| groups.owner(*target).is_some());
        if target.is_some() && target == control.local.view.owner_of(shard) {
            return Ok(());
        }
        groups.delete_shard(group, shard).await?;
        tracing::info!(%shard, %group, "deleted a dropped shard");
    }
    // Unapplied entries may hold the only copy of another shard.
    if groups.unapplied_entries(group)? == 0 && groups.state().shards()?.iter().all(|(_, owner, _)| *owner != group) {
        groups.delete_replica(group).await?;
    }
    Ok(())
}
