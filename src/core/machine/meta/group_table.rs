//! The catalog's records of data groups.

use std::collections::btree_map::{BTreeMap, Values};
use std::sync::Arc;

use prost::Message;

use super::node_table::NodeTable;
use super::{MetaRejection, decode};
use crate::machine::LoadError;
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::GroupId;
use crate::wire::internal::v1 as pb;

/// The Raft groups other than the catalog's own.
#[derive(Debug, Default)]
pub(super) struct GroupTable {
    by_id: BTreeMap<GroupId, Arc<pb::GroupRecord>>,
    /// The groups that the current change has deleted. Empty between changes.
    deleted: Vec<GroupId>,
}

impl GroupTable {
    pub fn load(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let group: Arc<pb::GroupRecord> = decode("a group", bytes)?;
        self.by_id.insert(GroupId::new(group.group_id), group);
        Ok(())
    }

    pub fn put(&mut self, sink: &mut dyn ShardSink, group: pb::GroupRecord) -> Arc<pb::GroupRecord> {
        sink.put_meta(MetaKind::Group, &group.group_id.to_be_bytes(), &group.encode_to_vec());
        let group = Arc::new(group);
        self.by_id.insert(GroupId::new(group.group_id), group.clone());
        group
    }

    /// Deletes a group's record. Its tombstone is written with the cluster record, at the end of the change.
    pub fn delete(&mut self, sink: &mut dyn ShardSink, id: GroupId) {
        self.by_id.remove(&id);
        sink.drop_meta(MetaKind::Group, &id.get().to_be_bytes());
        self.deleted.push(id);
    }

    /// Returns the groups that the current change has deleted, and forgets them.
    pub fn take_deleted(&mut self) -> Vec<GroupId> {
        std::mem::take(&mut self.deleted)
    }

    pub fn get(&self, id: GroupId) -> Option<&Arc<pb::GroupRecord>> {
        self.by_id.get(&id)
    }

    /// Returns all groups in ID order.
    pub fn iter(&self) -> Values<'_, GroupId, Arc<pb::GroupRecord>> {
        self.by_id.values()
    }

    pub fn ids(&self) -> impl Iterator<Item = GroupId> {
        self.by_id.keys().copied()
    }

    /// Returns a copy of a group for a command to change.
    pub fn edit(&self, group_id: u64) -> Result<pb::GroupRecord, MetaRejection> {
        match self.get(GroupId::new(group_id)) {
            Some(group) => Ok(pb::GroupRecord::clone(group)),
            None => Err(MetaRejection::GroupNotFound { group_id }),
        }
    }

    /// Returns false if the group has permanently lost its quorum.
    pub fn can_apply(&self, nodes: &NodeTable, group: GroupId) -> bool {
        self.get(group).is_none_or(|group| !nodes.has_lost(group))
    }

    /// Stops waiting for a removed node to confirm the removal of its former replicas, because it never will.
    pub fn forget_node(&mut self, sink: &mut dyn ShardSink, node_id: u64) {
        let waiting: Vec<pb::GroupRecord> = self
            .iter()
            .filter(|group| group.removed.iter().any(|replica| replica.node_id == node_id))
            .map(|group| pb::GroupRecord::clone(group))
            .collect();
        for mut group in waiting {
            group.removed.retain(|replica| replica.node_id != node_id);
            self.put(sink, group);
        }
    }
}
