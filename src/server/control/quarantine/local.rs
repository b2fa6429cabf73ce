//! Finds the quarantined shards on this node.

use std::collections::BTreeMap;

use prost::Message as _;

use crate::local::LocalNode;
use crate::model::{GroupId, ReplicaId, ShardId};
use crate::reconcile::is_member;
use crate::storage::StorageError;
use crate::wire::v1::QuarantineCause;
use crate::wire::{internal as pb, v1};

/// The catalog's record of a local replica.
#[derive(Debug, Clone, Copy)]
enum ReplicaStatus {
    Listed,
    /// The replica or its group was deleted, and the reconciler deletes the data.
    Deleted,
    /// The group is listed, but a rescue may have lost the change that added the replica.
    UnknownReplica,
    /// The group is not listed, and its data must be kept.
    UnknownGroup,
}

impl LocalNode {
    /// Returns false if every quarantined shard on this node belongs to a running replica.
    pub(crate) fn may_have_stopped_shards(&self) -> bool {
        let is_unlisted = |group: GroupId| group != GroupId::META && self.view.group_record(group).is_none();
        self.view.cluster().is_some_and(|cluster| !cluster.skipped.is_empty())
            || self
                .groups
                .stored_replicas()
                .into_iter()
                .any(|(group, _)| is_unlisted(group))
    }

    /// Returns the quarantined shards on this node, in ID order. Reads the record of every stored shard.
    pub(crate) fn quarantined_shards(&self) -> Result<Vec<v1::QuarantinedShard>, StorageError> {
        let Some(cluster) = self.view.cluster() else {
            return Ok(Vec::new());
        };
        let mut statuses = BTreeMap::new();
        let mut found = Vec::new();
        for (shard, group, record) in self.groups.state().shards()? {
            // This node's copy of the catalog is behind its data.
            if shard.get() >= cluster.next_shard_id || group.get() >= cluster.next_group_id {
                continue;
            }
            let status = *statuses
                .entry(group)
                .or_insert_with(|| self.replica_status(&cluster, group));
            let Some(cause) = self.quarantine_cause(shard, group, status) else {
                continue;
            };
            // A shard with an undecodable record is still listed, so that it can be dropped.
            let record = pb::ShardRecord::decode(record).unwrap_or_default();
            let config = record.config.unwrap_or_default();
            let stream = self.view.stream_of(shard);
            let (namespace, stream_name) = stream.map(|stream| stream.key()).unwrap_or_default();
            found.push(v1::QuarantinedShard {
                shard_id: shard.get(),
                group_id: group.get(),
                node_id: self.facts.node.get(),
                node_name: self.facts.name.clone(),
                cause: cause.into(),
                stream_id: config.stream_id,
                index: config.shard_index,
                namespace,
                stream_name,
                messages: record.messages,
                bytes: record.bytes,
                floor: record.floor,
                tail: record.tail,
                last_time_us: record.last_time_us,
                unapplied_entries: self.groups.unapplied_entries(group)?,
                dropped: cluster.dropped_shards().any(|dropped| dropped == (shard, group)),
            });
        }
        Ok(found)
    }

    fn replica_status(&self, cluster: &pb::ClusterRecord, group: GroupId) -> ReplicaStatus {
        let is_former = |owner: &ReplicaId| !is_member(self, group, *owner);
        let former = self.groups.owner(group).filter(is_former);
        let is_forgotten = former.is_some_and(|owner| self.is_forgotten_replica(group, owner));
        if self.view.group_record(group).is_none() {
            if cluster.has_deleted_group(group) && !is_forgotten && !self.holds_forgotten(group) {
                ReplicaStatus::Deleted
            } else {
                ReplicaStatus::UnknownGroup
            }
        } else if is_forgotten {
            ReplicaStatus::UnknownReplica
        } else {
            ReplicaStatus::Listed
        }
    }

    fn quarantine_cause(&self, shard: ShardId, group: GroupId, status: ReplicaStatus) -> Option<QuarantineCause> {
        let has_stream = self.view.owner_of(shard).is_some();
        match status {
            ReplicaStatus::Deleted => None,
            ReplicaStatus::Listed if has_stream => None,
            ReplicaStatus::Listed => {
                // The group's next leader deletes the shards of deleted streams.
                let record = self.view.group_record(group);
                let is_deleted = record.is_some_and(|record| record.forgotten_shards.contains(&shard.get()));
                (!is_deleted).then_some(QuarantineCause::UnknownStream)
            }
            ReplicaStatus::UnknownReplica if has_stream => Some(QuarantineCause::UnknownReplica),
            ReplicaStatus::UnknownGroup if has_stream => Some(QuarantineCause::UnknownGroup),
            ReplicaStatus::UnknownReplica | ReplicaStatus::UnknownGroup => Some(QuarantineCause::UnknownStream),
        }
    }
}
