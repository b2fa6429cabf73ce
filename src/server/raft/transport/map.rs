//! Maps replicas to nodes and addresses. Raft knows only replica IDs, so locations can change without a membership
//! change.

use std::collections::{BTreeMap, HashMap, HashSet};

use parking_lot::RwLock;
use tokio::sync::watch;

use crate::model::{NodeId, ReplicaId};

#[derive(Debug, Default)]
struct Table {
    replicas: HashMap<ReplicaId, NodeId>,
    /// `host:port` of the node's peer listener.
    nodes: BTreeMap<NodeId, String>,
    names: HashMap<NodeId, String>,
    /// Nodes that have permanently left the cluster.
    removed: HashSet<NodeId>,
    /// Nodes that were discovered at a new address, as (recorded address, discovered address).
    moved: HashMap<NodeId, (String, String)>,
}

/// Maps replica IDs to node IDs, and node IDs to addresses. The control plane keeps it in sync with the catalog.
#[derive(Debug)]
pub struct PeerMap {
    table: RwLock<Table>,
    changed: watch::Sender<u64>,
}

impl Default for PeerMap {
    fn default() -> Self {
        Self {
            table: RwLock::default(),
            changed: watch::Sender::new(0),
        }
    }
}

impl PeerMap {
    fn change(&self, change: impl FnOnce(&mut Table)) {
        change(&mut self.table.write());
        self.changed.send_modify(|n| *n += 1);
    }

    /// Sets a node's `host:port` address. A session to its previous address is reconnected.
    pub fn set_node(&self, node: NodeId, address: impl Into<String>) {
        let address = address.into();
        if self.address(node).as_ref() != Some(&address) {
            self.change(|t| {
                t.nodes.insert(node, address);
            });
        }
    }

    /// Records that the node was discovered at `address`. This overrides the address given to
    /// [`set_node`](Self::set_node), until `set_node` is called with a different address.
    pub fn set_moved(&self, node: NodeId, address: &str) {
        self.change(|t| {
            if let Some(known) = t.nodes.get(&node) {
                t.moved.insert(node, (known.clone(), address.to_owned()));
            }
        });
    }

    /// Forgets the address from [`set_moved`](Self::set_moved) if it equals `address`. Called when the node no longer
    /// responds there, so that the next connection tries the address from the catalog again.
    pub fn clear_moved(&self, node: NodeId, address: &str) {
        let is_it = |t: &Table| t.moved.get(&node).is_some_and(|(_, to)| to == address);
        if is_it(&self.table.read()) {
            self.change(|t| drop(t.moved.remove(&node)));
        }
    }

    /// Removes a node, which closes the session to it.
    pub fn remove_node(&self, node: NodeId) {
        self.change(|t| {
            t.nodes.remove(&node);
        });
    }

    /// Sets the node that hosts a replica.
    pub fn set_replica(&self, replica: ReplicaId, node: NodeId) {
        if self.node_of(replica) != Some(node) {
            self.change(|t| {
                t.replicas.insert(replica, node);
            });
        }
    }

    /// Replaces all nodes and replicas.
    pub fn replace(
        &self,
        nodes: impl IntoIterator<Item = (NodeId, String)>,
        replicas: impl IntoIterator<Item = (ReplicaId, NodeId)>,
    ) {
        let (replicas, nodes) = (replicas.into_iter().collect(), nodes.into_iter().collect());
        self.change(|t| {
            t.replicas = replicas;
            t.nodes = nodes;
        });
    }

    /// Marks nodes as permanently removed from the cluster. Their messages are rejected, and the sessions to them are closed.
    pub fn set_removed(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.change(|t| t.removed.extend(nodes));
    }

    /// Replaces the names by which errors refer to nodes.
    pub fn set_names(&self, names: impl IntoIterator<Item = (NodeId, String)>) {
        let names = names.into_iter().collect();
        self.table.write().names = names;
    }

    /// Returns the node's name, or its ID if the name is unknown.
    pub fn name(&self, node: NodeId) -> String {
        let name = self.table.read().names.get(&node).cloned();
        name.unwrap_or_else(|| node.to_string())
    }

    /// Returns whether the node has permanently left the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.table.read().removed.contains(&node)
    }

    /// Returns the node that hosts a replica.
    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.table.read().replicas.get(&replica).copied()
    }

    /// Returns the node's current address.
    pub fn address(&self, node: NodeId) -> Option<String> {
        let table = self.table.read();
        let known = table.nodes.get(&node).filter(|_| !table.removed.contains(&node))?;
        let moved = table.moved.get(&node).filter(|(from, _)| from == known);
        Some(moved.map_or(known, |(_, to)| to).clone())
    }

    /// Returns a receiver that is notified when an address or location changes.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovered_address_applies_until_recorded_address_changes() {
        let (map, node) = (PeerMap::default(), NodeId::new(2));
        let address = || map.address(node);
        map.set_moved(node, "unknown:1");
        assert_eq!(address(), None);
        map.set_node(node, "old:1");
        map.set_moved(node, "found:1");
        assert_eq!(address().as_deref(), Some("found:1"));
        // The catalog does not have the new address yet.
        map.replace([(node, "old:1".to_owned())], []);
        assert_eq!(address().as_deref(), Some("found:1"));
        map.clear_moved(node, "old:1");
        assert_eq!(address().as_deref(), Some("found:1"));
        map.clear_moved(node, "found:1");
        assert_eq!(address().as_deref(), Some("old:1"));
        map.set_moved(node, "found:1");
        map.replace([(node, "new:1".to_owned())], []);
        assert_eq!(address().as_deref(), Some("new:1"));
    }
}
