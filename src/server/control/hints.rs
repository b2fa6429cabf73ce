//! Supplies the Raft transport with node addresses and replica locations.
//!
//! These normally come from the catalog. At startup, before the catalog is loaded, they come from the hints file in the
//! data directory, which is rewritten whenever they change.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::view::View;
use crate::base::blocking::run_blocking;
use crate::model::{NodeId, ReplicaId};
use crate::raft::transport::{KnownPeer, PeerMap, PeerMemory};
use crate::storage::{ClusterHints, PeerHint, SeenStore};
use crate::wire::internal as pb;

/// Delay before retrying a failed write of the hints file.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Maintains the hints file, which stores the peers' addresses for the next start of the node.
pub struct HintsKeeper {
    dir: PathBuf,
    hints: Mutex<ClusterHints>,
    changed: Notify,
}

impl HintsKeeper {
    /// `hints` must be the current content of the hints file in `dir`.
    pub fn new(dir: PathBuf, hints: ClusterHints) -> Arc<Self> {
        Arc::new(Self {
            dir,
            hints: Mutex::new(hints),
            changed: Notify::new(),
        })
    }

    /// Gives the Raft transport the node addresses that were last saved in the hints file.
    pub fn seed(&self, map: &PeerMap) {
        for peer in &self.hints.lock().peers {
            if !peer.address.is_empty() {
                map.set_node(peer.node, peer.address.clone());
            }
            if let Some(replica) = peer.meta_replica {
                map.set_replica(replica, peer.node);
            }
        }
    }

    /// Passes the catalog's node names and addresses to the Raft transport, and saves the addresses for the next start,
    /// until cancelled.
    pub async fn run(self: Arc<Self>, view: Arc<View>, map: Arc<PeerMap>, token: CancellationToken) {
        let mut changes = view.watch();
        let mut published = None;
        let mut written = self.hints.lock().clone();
        loop {
            changes.borrow_and_update();
            if view.cluster().is_some() {
                let nodes = view.nodes().into_iter();
                map.set_names(nodes.map(|node| (NodeId::new(node.node_id), node.name)));
                let now = routes(&view);
                if published.as_ref() != Some(&now) {
                    self.update_from_view(&view);
                    let (nodes, replicas) = now.clone();
                    map.replace(nodes, replicas);
                    published = Some(now);
                    let removed = view
                        .nodes()
                        .into_iter()
                        .filter(|node| node.state() == pb::NodeState::Removed);
                    map.set_removed(removed.map(|node| NodeId::new(node.node_id)));
                }
            }
            let hints = self.hints.lock().clone();
            let mut failed = false;
            if hints != written {
                let (dir, copy) = (self.dir.clone(), hints.clone());
                match run_blocking(move || copy.store(&dir)).await {
                    Ok(Ok(())) => written = hints,
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "cannot write the cluster hints file; retrying");
                        failed = true;
                    }
                    // The runtime is shutting down.
                    Err(_) => return,
                }
            }
            tokio::select! {
                () = token.cancelled() => return,
                _ = changes.changed() => {}
                () = self.changed.notified() => {}
                () = tokio::time::sleep(WRITE_RETRY_DELAY), if failed => {}
            }
        }
    }

    fn update_from_view(&self, view: &View) {
        let mut hints = self.hints.lock();
        // Find this node's entry by the catalog replica id that was saved last. If the catalog has replaced that
        // replica since, the new id is recorded below.
        let is_own = |peer: &&PeerHint| peer.meta_replica == Some(hints.meta_replica);
        let own = hints.peers.iter().find(is_own).map(|peer| peer.node);
        for node in view.nodes() {
            let id = NodeId::new(node.node_id);
            if node.state() == pb::NodeState::Removed {
                hints.peers.retain(|peer| peer.node != id);
                continue;
            }
            let peer = entry(&mut hints.peers, id);
            if !node.peer_address.is_empty() {
                peer.address = node.peer_address;
            }
            if node.meta_replica_id != 0 {
                let replica = ReplicaId::new(node.meta_replica_id);
                peer.meta_replica = Some(replica);
                if own == Some(id) {
                    hints.meta_replica = replica;
                }
            }
        }
    }
}

fn entry(peers: &mut Vec<PeerHint>, node: NodeId) -> &mut PeerHint {
    let at = match peers.binary_search_by_key(&node, |peer| peer.node) {
        Ok(at) => at,
        Err(at) => {
            let new = PeerHint {
                node,
                address: String::new(),
                meta_replica: None,
                seen: None,
            };
            peers.insert(at, new);
            at
        }
    };
    &mut peers[at]
}

type Routes = (BTreeMap<NodeId, String>, BTreeMap<ReplicaId, NodeId>);

/// Returns the address of each node and the node of each replica.
fn routes(view: &View) -> Routes {
    let (mut nodes, mut replicas) = Routes::default();
    for node in view.nodes() {
        if node.state() == pb::NodeState::Removed {
            continue;
        }
        let id = NodeId::new(node.node_id);
        if !node.peer_address.is_empty() {
            nodes.insert(id, node.peer_address);
        }
        if node.meta_replica_id != 0 {
            replicas.insert(ReplicaId::new(node.meta_replica_id), id);
        }
    }
    for group in view.groups() {
        replicas.extend(group.replicas);
    }
    (nodes, replicas)
}

impl PeerMemory for HintsKeeper {
    fn load(&self) -> Vec<KnownPeer> {
        let hints = self.hints.lock();
        let seen = hints.peers.iter().filter_map(|peer| {
            let seen = peer.seen?;
            Some(KnownPeer {
                node: peer.node,
                store_id: seen.store_id,
                incarnation: seen.incarnation,
                start: seen.start,
            })
        });
        seen.collect()
    }

    fn remember(&self, peer: KnownPeer) {
        let seen = Some(SeenStore {
            store_id: peer.store_id,
            incarnation: peer.incarnation,
            start: peer.start,
        });
        entry(&mut self.hints.lock().peers, peer.node).seen = seen;
        self.changed.notify_one();
    }
}
