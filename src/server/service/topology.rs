//! Describes the cluster's nodes and leaders to clients, so that they can pick the best node.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::broker::{Broker, ShardAccess};
use crate::control::view::ShardPlace;
use crate::model::{NodeId, micros};
use crate::wire::{internal as pb, v1};

/// Static information about the node.
#[derive(Clone)]
pub struct NodeInfo {
    pub node_name: String,
    pub node_id: u64,
    pub incarnation: u64,
    pub started_us: u64,
    /// The key that signs console sessions. All nodes of a cluster must have the same one.
    pub session_secret: [u8; 32],
}

/// Builds the node lists and leader hints in responses.
pub(super) struct Topology {
    pub broker: Arc<Broker>,
    pub node_info: NodeInfo,
}

impl Topology {
    /// Returns all nodes that have not been removed.
    pub fn nodes(&self) -> Vec<v1::ServerNode> {
        let nodes = self.broker.view().nodes().into_iter();
        nodes
            .filter(|node| node.state() != pb::NodeState::Removed)
            .map(|node| v1::ServerNode {
                node_id: node.node_id,
                name: node.name,
                client_address: node.client_address,
                zone: node.zone,
            })
            .collect()
    }

    /// Returns the leader of a shard and its client address, if known.
    pub fn leader_of(&self, place: &ShardPlace) -> Option<v1::ShardLeader> {
        let node = self.broker.leader_of(place.group)?;
        Some(v1::ShardLeader {
            shard: place.index,
            node_id: node.get(),
            address: self.broker.view().client_address(node)?,
        })
    }

    /// Returns the leader of a shard if it is another node.
    pub fn other_leader_of(&self, place: &ShardPlace) -> Option<v1::ShardLeader> {
        let node = self.broker.leader_of(place.group)?;
        if node.get() == self.node_info.node_id {
            return None;
        }
        self.leader_of(place)
    }

    /// Returns the client address of another node that leads more than half of these shards.
    pub fn other_majority_leader(&self, places: &[ShardPlace]) -> Option<String> {
        let mut led: BTreeMap<NodeId, usize> = BTreeMap::new();
        for node in places.iter().filter_map(|place| self.broker.leader_of(place.group)) {
            *led.entry(node).or_default() += 1;
        }
        led.remove(&NodeId::new(self.node_info.node_id));
        let (node, _) = led.into_iter().find(|(_, shards)| *shards > places.len() / 2)?;
        self.broker.view().client_address(node)
    }

    /// Returns the client addresses of the other nodes, ordered by how many of these shards they lead.
    pub fn other_addresses(&self, places: &[ShardPlace]) -> Vec<String> {
        let view = self.broker.view();
        let nodes = view.nodes().into_iter().filter(|node| {
            let present = node.state() != pb::NodeState::Removed && !node.client_address.is_empty();
            present && node.node_id != self.node_info.node_id
        });
        let leaders: Vec<u64> = places
            .iter()
            .filter_map(|place| self.broker.leader_of(place.group))
            .map(NodeId::get)
            .collect();
        let mut nodes: Vec<_> = nodes.collect();
        nodes.sort_by_key(|node| std::cmp::Reverse(leaders.iter().filter(|id| **id == node.node_id).count()));
        nodes.into_iter().map(|node| node.client_address).collect()
    }

    /// Returns the freshness of the replica that serves a read with local consistency.
    pub fn freshness(&self, access: &ShardAccess) -> Option<v1::Freshness> {
        let (node, fresh) = self.broker.replicas().freshness(access)?;
        let stream = self.broker.view().stream_of(access.place.shard);
        Some(v1::Freshness {
            written_in: stream
                .as_ref()
                .and_then(|stream| stream.lags_behind())
                .unwrap_or_default()
                .to_owned(),
            shard: access.place.index,
            node_id: node.get(),
            node_name: self.broker.view().node_name(node),
            tail: access.positions().tail.get(),
            heard_ago_us: fresh.last_contact.map(micros),
            unapplied_entries: fresh.unapplied,
            missing_bytes: fresh.lag_bytes,
        })
    }
}
