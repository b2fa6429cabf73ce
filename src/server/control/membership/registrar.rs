//! Registers a joining node in the catalog once it has proved that it holds the cluster token.

use crate::catalog::Catalog;
use crate::integrity::Integrity;
use crate::local::LocalNode;
use crate::machine::{MetaOutcome, MetaRejection};
use crate::model::{GroupId, NodeId};
use crate::wire::internal as pb;
use crate::{AdminError, Control, unexpected_response};

/// Maximum number of attempts to assign a node id when concurrent joins conflict.
const ATTEMPTS_MAX: usize = 16;

/// Adds joining nodes to the catalog.
pub(super) struct Registrar<'a> {
    local: &'a LocalNode,
    catalog: &'a Catalog,
    integrity: &'a Integrity,
}

impl<'a> Registrar<'a> {
    pub(super) fn new(control: &'a Control) -> Self {
        Self {
            local: &control.local,
            catalog: &control.catalog,
            integrity: control.integrity(),
        }
    }

    /// Removes the member that `join` replaces: it has the same name and peer address, has another store, and is
    /// offline. Any other member with that name stays, so the join then fails because the name is taken.
    pub(super) async fn remove_predecessor(&self, join: &pb::JoinNode) -> Result<(), AdminError> {
        self.catalog.barrier().await?;
        let links = self.local.peers.as_ref().map(|peers| peers.links()).unwrap_or_default();
        let is_online =
            |id: u64| id == self.local.facts.node.get() || links.iter().any(|link| link.up && link.node.get() == id);
        let predecessor = self.local.view.nodes().into_iter().find(|node| {
            node.state() != pb::NodeState::Removed
                && node.name == join.name
                && node.peer_address == join.peer_address
                && node.store_id != join.store_id
                && !is_online(node.node_id)
        });
        match predecessor {
            Some(node) => {
                self.remove_previous_identity(node.node_id, &node.store_id, &join.store_id)
                    .await
            }
            None => Ok(()),
        }
    }

    /// Fails until every group that a damaged node shares with other nodes has been verified on one of them.
    pub(super) async fn require_verified_copies(&self, node_id: u64) -> Result<(), AdminError> {
        let view = &self.local.view;
        let is_present = |id| {
            let node = view.node(NodeId::new(id));
            node.is_some_and(|node| node.state() != pb::NodeState::Removed)
        };
        if !is_present(node_id) {
            return Ok(());
        }
        // The removal rejects the loss of an only copy, with advice for that case.
        let shared = view.group_records().into_iter().filter(|group| {
            let mut nodes = group.replicas.iter().map(|replica| replica.node_id);
            group.shards > 0 && nodes.clone().any(|id| id == node_id) && nodes.any(|id| id != node_id && is_present(id))
        });
        let groups = shared.map(|group| group.group_id).chain([GroupId::META.get()]);
        let unverified = self
            .integrity
            .unverified_elsewhere(NodeId::new(node_id), groups.collect());
        match unverified.await.first() {
            None => Ok(()),
            Some(group) => Err(AdminError::NotReady(format!(
                "the node keeps its data until another node has verified its copy of {}; start any offline nodes, \
                 and run `mainstem cluster verify`",
                GroupId::new(*group)
            ))),
        }
    }

    /// Removes the previous identity of a node whose data is corrupt or lost, so that its replicas never vote again and
    /// are replaced. Like any removal, this fails if a group would lose its quorum.
    pub(super) async fn remove_previous_identity(
        &self,
        node_id: u64,
        store_id: &str,
        successor: &str,
    ) -> Result<(), AdminError> {
        if node_id == 0 {
            return Ok(());
        }
        self.catalog.barrier().await?;
        let nodes = self.local.view.nodes();
        let known = nodes
            .iter()
            .find(|node| node.node_id == node_id && node.store_id == store_id);
        let Some(former) = known.filter(|node| node.state() != pb::NodeState::Removed) else {
            return Ok(());
        };
        if successor == store_id {
            return Err(AdminError::NotReady(
                "the new store id is the same as the previous one".into(),
            ));
        }
        let links = self.local.peers.as_ref().map(|peers| peers.links()).unwrap_or_default();
        let down = links.iter().filter(|link| !link.up).map(|link| link.node.get());
        let remove = pb::RemoveNode {
            node_id,
            force: true,
            accept_loss: false,
            unreachable_nodes: down.collect(),
            // Protect removed streams that can still be restored, because no operator has accepted their loss.
            keep_removed: true,
            // The catalog leader fills in the remaining fields.
            ..pb::RemoveNode::default()
        };
        let op = pb::meta_command::Op::RemoveNode(remove);
        let outcome = self.catalog.propose_meta(String::new(), op).await?;
        if let MetaOutcome::Rejected(refused) = outcome {
            return Err(AdminError::Refused(refused));
        }
        if !matches!(outcome, MetaOutcome::NodeChanged(_)) {
            return Err(unexpected_response());
        }
        tracing::warn!(
            node = former.name,
            "a node with lost or corrupt data is rejoining as a new node; its replicas will be rebuilt"
        );
        Ok(())
    }

    /// Registers a node in the catalog. A data directory (store) that the catalog already knows keeps its node id, and
    /// a new one is assigned a new id.
    pub(super) async fn admit_node(&self, mut join: pb::JoinNode) -> Result<pb::JoinAccepted, AdminError> {
        let mut refusal = None;
        for _ in 0..ATTEMPTS_MAX {
            self.catalog.barrier().await?;
            let nodes = self.local.view.nodes();
            // Wait until the founder is registered, so that its id cannot be assigned to a joining node.
            if !nodes.iter().any(|node| node.node_id == self.local.facts.node.get()) {
                return Err(AdminError::NotReady("the cluster is being founded".into()));
            }
            let own = nodes.iter().find(|node| node.store_id == join.store_id);
            if let Some(other) = own.filter(|own| self.is_cloned_store(own, &join)) {
                return Err(AdminError::Refused(MetaRejection::StoreTaken {
                    store_id: join.store_id,
                    node_id: other.node_id,
                }));
            }
            let highest = nodes.iter().map(|node| node.node_id).max().unwrap_or(0);
            let next_ids = self.local.view.cluster().unwrap_or_default().next_node_ids(highest);
            join.node_id = own.map_or(next_ids.start, |node| node.node_id);
            let op = pb::meta_command::Op::JoinNode(join.clone());
            let outcome = self.catalog.propose_meta(String::new(), op).await?;
            if let MetaOutcome::NodeRegistered { node, .. } = outcome {
                return Ok(self.accepted(&node));
            }
            let MetaOutcome::Rejected(refused) = outcome else {
                return Err(unexpected_response());
            };
            // Retry if another node took the id, or if this node was registered concurrently through another member.
            if !matches!(
                refused,
                MetaRejection::OtherStore { .. } | MetaRejection::StoreTaken { .. }
            ) {
                return Err(AdminError::Refused(refused));
            }
            refusal = Some(refused);
        }
        Err(refusal.map_or_else(unexpected_response, AdminError::Refused))
    }

    /// Returns true if a different machine presents the id of a known data directory (store), which happens when a disk
    /// image is cloned.
    ///
    /// A clone must be distinguished from the original node retrying its join under a new name or address. The original
    /// node has then never contacted a peer. It also has a higher incarnation (start count) than the catalog's record,
    /// unless it is being rebuilt and has not created its store yet.
    fn is_cloned_store(&self, known: &pb::NodeRecord, join: &pb::JoinNode) -> bool {
        let is_as_before = known.name == join.name && known.peer_address == join.peer_address;
        if is_as_before || known.state() == pb::NodeState::Removed {
            return false;
        }
        let mut seen = self.local.peers.iter().flat_map(|peers| peers.known());
        known.node_id == self.local.facts.node.get()
            || (1..=known.incarnation).contains(&join.incarnation)
            || seen.any(|peer| peer.node.get() == known.node_id)
    }

    fn accepted(&self, node: &pb::NodeRecord) -> pb::JoinAccepted {
        let peers = self
            .local
            .view
            .nodes()
            .into_iter()
            .filter(|other| other.node_id != node.node_id && other.state() != pb::NodeState::Removed)
            .map(|other| pb::JoinPeer {
                node_id: other.node_id,
                peer_address: other.peer_address,
                meta_replica_id: other.meta_replica_id,
            });
        pb::JoinAccepted {
            cluster_id: self
                .local
                .view
                .cluster()
                .map(|cluster| cluster.cluster_id)
                .unwrap_or_default(),
            node_id: node.node_id,
            meta_replica_id: node.meta_replica_id,
            peers: peers.collect(),
            token: String::new(),
        }
    }
}
