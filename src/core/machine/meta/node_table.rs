//! The catalog's records of nodes.

use std::collections::btree_map::{BTreeMap, Values};
use std::sync::Arc;

use prost::Message;

use super::{MetaRejection, decode};
use crate::machine::LoadError;
use crate::machine::placement::is_lost;
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::NodeId;
use crate::wire::internal::v1::{self as pb, NodeState};

/// All nodes that have joined the cluster, including removed nodes.
#[derive(Debug, Default)]
pub(super) struct NodeTable {
    by_id: BTreeMap<NodeId, Arc<pb::NodeRecord>>,
}

impl NodeTable {
    pub fn load(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let node: Arc<pb::NodeRecord> = decode("a node", bytes)?;
        self.by_id.insert(NodeId::new(node.node_id), node);
        Ok(())
    }

    pub fn put(&mut self, sink: &mut dyn ShardSink, node: pb::NodeRecord) -> Arc<pb::NodeRecord> {
        sink.put_meta(MetaKind::Node, &node.node_id.to_be_bytes(), &node.encode_to_vec());
        let node = Arc::new(node);
        self.by_id.insert(NodeId::new(node.node_id), node.clone());
        node
    }

    pub fn get(&self, id: NodeId) -> Option<&Arc<pb::NodeRecord>> {
        self.by_id.get(&id)
    }

    /// Returns all nodes in ID order.
    pub fn iter(&self) -> Values<'_, NodeId, Arc<pb::NodeRecord>> {
        self.by_id.values()
    }

    /// Returns the nodes that have not been removed.
    pub fn present(&self) -> impl Iterator<Item = &Arc<pb::NodeRecord>> {
        self.iter().filter(|node| node.state() != NodeState::Removed)
    }

    /// Returns a copy of a node for a command to change. Fails if the node is removed.
    pub fn edit(&self, node_id: u64) -> Result<pb::NodeRecord, MetaRejection> {
        match self.get(NodeId::new(node_id)) {
            None => Err(MetaRejection::NodeNotFound { node_id }),
            Some(node) if node.state() == NodeState::Removed => Err(MetaRejection::NodeRemoved {
                name: node.name.clone(),
                node_id,
            }),
            Some(node) => Ok(pb::NodeRecord::clone(node)),
        }
    }

    pub fn is_on_removed_node(&self, replica: &pb::ReplicaRecord) -> bool {
        let node = self.get(NodeId::new(replica.node_id));
        node.is_none_or(|node| node.state() == NodeState::Removed)
    }

    /// Returns whether a group has permanently lost its quorum because the nodes of too many voters were removed.
    pub fn has_lost(&self, group: &pb::GroupRecord) -> bool {
        is_lost(group, |replica| self.is_on_removed_node(replica))
    }
}
