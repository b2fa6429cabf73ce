//! Registration, draining and removal of nodes, and cluster-wide settings.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::feature::Feature;

use super::{FIRST_META_REPLICA, MetaMachine, MetaOutcome, MetaRejection};
use crate::machine::placement::Settings;
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::limits::{META_VOTERS_MAX, NODES_MAX, NODES_REMEMBERED_MAX, PLACEMENT_TAGS_MAX, REPLICAS_MAX};
use crate::model::{GroupId, NodeId};
use crate::wire::internal::v1::{self as pb, NodeState};
use crate::wire::spec;

type Outcome = Result<MetaOutcome, MetaRejection>;

/// Bounds of `replace_after`. The minimum leaves time for a restart. A node that will be offline for longer than the
/// maximum of 30 days can be put into maintenance.
const REPLACE_AFTER_MIN_US: u64 = 1_000_000;
const REPLACE_AFTER_MAX_US: u64 = 30 * 24 * 3_600 * 1_000_000;
/// Upper bound for the number of replicas that may move to or from one node concurrently.
const MOVES_PER_NODE_MAX: u32 = 64;

/// Converts a stored cluster version to the effective version. Records written before cluster versions existed store 0,
/// which means version 1.
fn version(recorded: u32) -> u32 {
    recorded.max(1)
}

impl MetaMachine {
    /// Returns the active cluster version.
    pub fn cluster_version(&self) -> u32 {
        version(self.cluster.as_ref().map_or(0, |cluster| cluster.cluster_version))
    }

    /// Returns the nodes that have not been removed.
    pub fn present_nodes(&self) -> impl Iterator<Item = &Arc<pb::NodeRecord>> {
        self.nodes.values().filter(|node| node.state() != NodeState::Removed)
    }

    /// Returns a node, even if it is removed.
    pub fn node(&self, id: NodeId) -> Option<&Arc<pb::NodeRecord>> {
        self.nodes.get(&id)
    }

    pub(super) fn put_node(&mut self, sink: &mut dyn ShardSink, node: pb::NodeRecord) -> Arc<pb::NodeRecord> {
        use prost::Message;
        sink.put_meta(MetaKind::Node, &node.node_id.to_be_bytes(), &node.encode_to_vec());
        let node = Arc::new(node);
        self.nodes.insert(NodeId::new(node.node_id), node.clone());
        node
    }

    pub(super) fn register_node(&mut self, sink: &mut dyn ShardSink, time_us: u64, node: &pb::RegisterNode) -> Outcome {
        // Fields that the node leaves empty keep their values.
        let known = self
            .nodes
            .get(&NodeId::new(node.node_id))
            .map(|known| (**known).clone());
        let known = known.unwrap_or_default();
        self.join_node(
            sink,
            time_us,
            &pb::JoinNode {
                node_id: node.node_id,
                name: node.name.clone(),
                store_id: known.store_id,
                incarnation: node.incarnation,
                peer_address: known.peer_address,
                client_address: node.client_address.clone(),
                zone: known.zone,
                tags: known.tags,
                cluster_version_max: known.cluster_version_max,
                binary_version: known.binary_version,
                gateway_address: known.gateway_address,
                ..pb::JoinNode::default()
            },
        )
    }

    pub(super) fn join_node(&mut self, sink: &mut dyn ShardSink, time_us: u64, join: &pb::JoinNode) -> Outcome {
        self.check_join(join)?;
        let id = NodeId::new(join.node_id);
        let known = self.nodes.get(&id);
        let or = |given: &String, known: Option<&String>| {
            if given.is_empty() {
                known.cloned().unwrap_or_default()
            } else {
                given.clone()
            }
        };
        let mut record = pb::NodeRecord {
            node_id: join.node_id,
            name: join.name.clone(),
            incarnation: join.incarnation,
            client_address: join.client_address.clone(),
            store_id: or(&join.store_id, known.map(|known| &known.store_id)),
            peer_address: or(&join.peer_address, known.map(|known| &known.peer_address)),
            zone: join.zone.clone(),
            tags: join.tags.clone(),
            state: known.map_or(NodeState::Active, |known| known.state()) as i32,
            meta_replica_id: known.map_or(0, |known| known.meta_replica_id),
            registered_us: known.map_or(time_us, |known| known.registered_us),
            restarted_us: match known {
                Some(known) if known.incarnation == join.incarnation => known.restarted_us,
                Some(_) | None => time_us,
            },
            cluster_version_max: join.cluster_version_max,
            binary_version: join.binary_version.clone(),
            state_since_us: known.map_or(time_us, |known| known.state_since_us),
            leaders_only: known.is_some_and(|known| known.leaders_only),
            gateway_address: join.gateway_address.clone(),
        };
        if let Some(known) = known
            && **known == record
            && (self.cluster.is_none() || record.meta_replica_id != 0)
        {
            return Ok(MetaOutcome::NodeRegistered {
                node: known.clone(),
                changed: false,
            });
        }
        let Some(cluster) = &self.cluster else {
            let node = self.put_node(sink, record);
            return Ok(MetaOutcome::NodeRegistered { node, changed: true });
        };
        let mut cluster = pb::ClusterRecord::clone(cluster);
        // Existing nodes that have no catalog replica get one before the new node does, so that they receive the lower
        // replica IDs.
        if !self.nodes.contains_key(&id) {
            self.give_meta_replicas(sink, &mut cluster);
        }
        give_meta_replica(&mut cluster, &mut record);
        let node = self.put_node(sink, record);
        self.give_pool_to(sink, &mut cluster, id);
        self.put_cluster(sink, cluster);
        Ok(MetaOutcome::NodeRegistered { node, changed: true })
    }

    /// Assigns a catalog replica to every node that has none.
    pub(super) fn give_meta_replicas(&mut self, sink: &mut dyn ShardSink, cluster: &mut pb::ClusterRecord) {
        let missing: Vec<pb::NodeRecord> = self
            .present_nodes()
            .filter(|node| node.meta_replica_id == 0)
            .map(|node| pb::NodeRecord::clone(node))
            .collect();
        for mut node in missing {
            give_meta_replica(cluster, &mut node);
            self.put_node(sink, node);
        }
    }

    fn check_join(&self, join: &pb::JoinNode) -> Result<(), MetaRejection> {
        let bad = |why: String| MetaRejection::BadNode { why };
        if join.node_id == 0 {
            return Err(bad("its id is 0".into()));
        }
        if join.tags.len() > PLACEMENT_TAGS_MAX {
            return Err(bad(format!(
                "it has {} tags; at most {PLACEMENT_TAGS_MAX} are allowed",
                join.tags.len()
            )));
        }
        let labels = join
            .tags
            .iter()
            .flat_map(|(key, value)| [("tags", key), ("tags", value)]);
        let zone = (!join.zone.is_empty()).then_some(("zone", &join.zone));
        for (field, label) in labels.chain(zone) {
            spec::check_label(field, label).map_err(|error| bad(error.to_string()))?;
        }
        let now = self.cluster_version();
        // A node that reports no version predates cluster versions.
        if version(join.cluster_version_max) < now {
            return Err(MetaRejection::NodeTooOld {
                name: join.name.clone(),
                knows: version(join.cluster_version_max),
                now,
            });
        }
        let known = self.nodes.get(&NodeId::new(join.node_id));
        if let Some(known) = known {
            if known.state() == NodeState::Removed {
                return Err(MetaRejection::NodeRemoved {
                    name: known.name.clone(),
                    node_id: join.node_id,
                });
            }
            let both_known = !known.store_id.is_empty() && !join.store_id.is_empty();
            if both_known && known.store_id != join.store_id {
                return Err(MetaRejection::OtherStore {
                    node_id: join.node_id,
                    known: known.store_id.clone(),
                    found: join.store_id.clone(),
                });
            }
            if known.incarnation > join.incarnation {
                return Err(MetaRejection::StaleIncarnation {
                    node_id: join.node_id,
                    known: known.incarnation,
                });
            }
        }
        let mut others = self.nodes.values().filter(|node| node.node_id != join.node_id);
        if let Some(same) = others.find(|node| !join.store_id.is_empty() && node.store_id == join.store_id) {
            return Err(MetaRejection::StoreTaken {
                store_id: join.store_id.clone(),
                node_id: same.node_id,
            });
        }
        let mut others = self.present_nodes().filter(|node| node.node_id != join.node_id);
        if let Some(other) = others.find(|node| node.name == join.name) {
            return Err(MetaRejection::NodeNameTaken {
                name: join.name.clone(),
                node_id: other.node_id,
            });
        }
        let too_many = |what, max: usize| MetaRejection::TooMany { what, max: max as u64 };
        if known.is_none() && self.present_nodes().count() >= NODES_MAX {
            return Err(too_many("nodes", NODES_MAX));
        }
        if known.is_none() && self.nodes.len() >= NODES_REMEMBERED_MAX {
            return Err(too_many("nodes, removed ones counted,", NODES_REMEMBERED_MAX));
        }
        Ok(())
    }

    pub(super) fn present_node(&self, node_id: u64) -> Result<pb::NodeRecord, MetaRejection> {
        match self.nodes.get(&NodeId::new(node_id)) {
            None => Err(MetaRejection::NodeNotFound { node_id }),
            Some(node) if node.state() == NodeState::Removed => Err(MetaRejection::NodeRemoved {
                name: node.name.clone(),
                node_id,
            }),
            Some(node) => Ok(pb::NodeRecord::clone(node)),
        }
    }

    pub(super) fn drain_node(&mut self, sink: &mut dyn ShardSink, time_us: u64, drain: &pb::DrainNode) -> Outcome {
        let outcome = self.set_node_state(sink, time_us, drain.node_id, NodeState::Draining, drain.leaders_only)?;
        if !drain.leaders_only && Feature::DropUnplaceableGroups.is_active(self.cluster_version()) {
            self.drop_unplaceable_groups(sink);
        }
        Ok(outcome)
    }

    pub(super) fn undrain_node(&mut self, sink: &mut dyn ShardSink, time_us: u64, node_id: u64) -> Outcome {
        self.set_node_state(sink, time_us, node_id, NodeState::Active, false)
    }

    /// Switches a node between active, draining, and maintenance (`leaders_only`).
    fn set_node_state(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        node_id: u64,
        state: NodeState,
        leaders_only: bool,
    ) -> Outcome {
        let mut node = self.present_node(node_id)?;
        if self.cluster.is_none() {
            return Err(MetaRejection::NotInitialised);
        }
        if node.state() == state && node.leaders_only == leaders_only {
            return Ok(MetaOutcome::NodeChanged(Arc::new(node)));
        }
        if leaders_only {
            self.check_maintenance(&node)?;
        }
        node.state = state as i32;
        node.leaders_only = leaders_only;
        node.state_since_us = time_us;
        let node = self.put_node(sink, node);
        self.raise_revision(sink);
        Ok(MetaOutcome::NodeChanged(node))
    }

    pub(super) fn remove_node(&mut self, sink: &mut dyn ShardSink, time_us: u64, remove: &pb::RemoveNode) -> Outcome {
        let Some(cluster) = &self.cluster else {
            return Err(MetaRejection::NotInitialised);
        };
        let mut cluster = pb::ClusterRecord::clone(cluster);
        let mut node = match self.present_node(remove.node_id) {
            Ok(node) => node,
            // The removal is a retry, and the node is already removed.
            Err(MetaRejection::NodeRemoved { .. }) => {
                let node = self.nodes[&NodeId::new(remove.node_id)].clone();
                return Ok(MetaOutcome::NodeChanged(node));
            }
            Err(other) => return Err(other),
        };
        self.check_meta_replica_removal(&cluster, &node, &remove.unreachable_nodes, remove.meta_voters.as_ref())?;
        self.check_replica_removal(&node, remove)?;
        if let Some(meta) = &mut cluster.meta {
            meta.voters.retain(|id| *id != node.meta_replica_id);
            meta.learners.retain(|id| *id != node.meta_replica_id);
            meta.epoch += 1;
        }
        node.state = NodeState::Removed as i32;
        node.leaders_only = false;
        node.state_since_us = time_us;
        node.meta_replica_id = 0;
        let node = self.put_node(sink, node);
        // Stop waiting for this node to confirm the removal of its former replicas, because it never will.
        let waiting: Vec<GroupId> = self
            .groups
            .iter()
            .filter(|(_, group)| group.removed.iter().any(|replica| replica.node_id == node.node_id))
            .map(|(id, _)| *id)
            .collect();
        for id in waiting {
            let mut group = pb::GroupRecord::clone(&self.groups[&id]);
            group.removed.retain(|replica| replica.node_id != node.node_id);
            self.put_group(sink, group);
        }
        self.replace_lost_pool(sink, &mut cluster, &remove.unreachable_nodes, None);
        self.put_cluster(sink, cluster);
        Ok(MetaOutcome::NodeChanged(node))
    }

    /// Checks that every node supports a cluster version.
    pub(super) fn check_version_supported(&self, asked: u32) -> Result<(), MetaRejection> {
        let old: Vec<&str> = self
            .present_nodes()
            .filter(|node| version(node.cluster_version_max) < asked)
            .map(|node| node.name.as_str())
            .collect();
        if !old.is_empty() {
            return Err(MetaRejection::VersionNotKnown {
                asked,
                nodes: old.join(", "),
            });
        }
        Ok(())
    }

    pub(super) fn set_cluster_version(&mut self, sink: &mut dyn ShardSink, set: &pb::SetClusterVersion) -> Outcome {
        let now = self.cluster_version();
        let Some(cluster) = &self.cluster else {
            return Err(MetaRejection::NotInitialised);
        };
        if set.version < now {
            return Err(MetaRejection::VersionDown {
                asked: set.version,
                now,
            });
        }
        self.check_version_supported(set.version)?;
        if set.version == now {
            return Ok(MetaOutcome::ClusterChanged(cluster.clone()));
        }
        let mut cluster = pb::ClusterRecord::clone(cluster);
        if !Feature::RevisionChecks.is_active(now) && Feature::RevisionChecks.is_active(set.version) {
            self.close_removed(sink);
        }
        if !Feature::Republish.is_active(now) && Feature::Republish.is_active(set.version) {
            self.remove_unchecked_republish(sink);
        }
        cluster.cluster_version = set.version;
        Ok(MetaOutcome::ClusterChanged(self.put_cluster(sink, cluster)))
    }

    pub(super) fn update_settings(&mut self, sink: &mut dyn ShardSink, update: &pb::UpdateSettings) -> Outcome {
        let Some(known) = &self.cluster else {
            return Err(MetaRejection::NotInitialised);
        };
        let bad = |why: String| Err(MetaRejection::BadSettings { why });
        let mut cluster = pb::ClusterRecord::clone(known);
        let settings = cluster.settings.get_or_insert_default();
        if let Some(voters) = update.meta_voters_max {
            if voters % 2 == 0 || voters > META_VOTERS_MAX {
                return bad(format!(
                    "meta_voters_max is {voters}; 1, 3 or {META_VOTERS_MAX} is allowed"
                ));
            }
            settings.meta_voters_max = voters;
        }
        if let Some(us) = update.replace_after_us {
            if !(REPLACE_AFTER_MIN_US..=REPLACE_AFTER_MAX_US).contains(&us) {
                let time = humantime::format_duration(Duration::from_micros(us));
                return bad(format!("replace_after is {time}; 1s to 30days is allowed"));
            }
            settings.replace_after_us = us;
        }
        if let Some(moves) = update.moves_per_node_max {
            if moves == 0 || moves > MOVES_PER_NODE_MAX {
                return bad(format!(
                    "moves_per_node_max is {moves}; 1-{MOVES_PER_NODE_MAX} is allowed"
                ));
            }
            settings.moves_per_node_max = moves;
        }
        // At an earlier version, some replicas may not know the field, so all of them must ignore it.
        if let Some(replicas) = update.default_replicas
            && Feature::DefaultReplicas.is_active(self.cluster_version())
        {
            if !(1..=REPLICAS_MAX).contains(&replicas) {
                return bad(format!("default_replicas is {replicas}; 1-{REPLICAS_MAX} is allowed"));
            }
            settings.default_replicas = replicas;
        }
        if known.settings.unwrap_or_default() == *settings {
            return Ok(MetaOutcome::ClusterChanged(known.clone()));
        }
        Ok(MetaOutcome::ClusterChanged(self.put_cluster(sink, cluster)))
    }

    pub(super) fn set_meta_voters(&mut self, sink: &mut dyn ShardSink, set: &pb::SetMetaVoters) -> Outcome {
        let Some(cluster) = &self.cluster else {
            return Err(MetaRejection::NotInitialised);
        };
        let mut cluster = pb::ClusterRecord::clone(cluster);
        let meta = cluster.meta.get_or_insert_default();
        if meta.epoch != set.base_epoch {
            return Err(MetaRejection::StaleEpoch {
                what: "the catalog's membership".into(),
                actual: meta.epoch,
            });
        }
        let bad = |why: String| Err(MetaRejection::BadChange { why });
        let mut voters = set.voters.clone();
        voters.sort_unstable();
        voters.dedup();
        if voters.is_empty() || voters.len() > META_VOTERS_MAX as usize {
            return bad(format!(
                "the catalog would have {} voters; 1-{META_VOTERS_MAX} are allowed",
                voters.len()
            ));
        }
        let mut all: Vec<u64> = meta.voters.iter().chain(&meta.learners).copied().collect();
        all.sort_unstable();
        if let Some(unknown) = voters.iter().find(|id| !all.contains(id)) {
            return bad(format!("r{unknown} is not a replica of the catalog"));
        }
        let learners = all.into_iter().filter(|id| !voters.contains(id)).collect();
        if meta.voters != voters {
            meta.voters = voters;
            meta.learners = learners;
            meta.epoch += 1;
            self.put_cluster(sink, cluster);
        }
        let cluster = self.cluster.clone().expect("the cluster record was checked above");
        Ok(MetaOutcome::ClusterChanged(cluster))
    }

    pub(super) fn replace_meta_replica(
        &mut self,
        sink: &mut dyn ShardSink,
        replace: &pb::ReplaceMetaReplica,
    ) -> Outcome {
        let Some(cluster) = &self.cluster else {
            return Err(MetaRejection::NotInitialised);
        };
        let mut cluster = pb::ClusterRecord::clone(cluster);
        let mut node = self.present_node(replace.node_id)?;
        if node.meta_replica_id != replace.replica_id {
            return Err(MetaRejection::StaleEpoch {
                what: format!("the catalog replica of node {}", node.name),
                actual: node.meta_replica_id,
            });
        }
        // The replica being replaced counts as lost, so the remaining voters must form a quorum without it.
        self.check_meta_replica_removal(
            &cluster,
            &node,
            &replace.unreachable_nodes,
            replace.meta_voters.as_ref(),
        )?;
        if let Some(meta) = &mut cluster.meta {
            meta.voters.retain(|id| *id != replace.replica_id);
            meta.learners.retain(|id| *id != replace.replica_id);
        }
        node.meta_replica_id = 0;
        give_meta_replica(&mut cluster, &mut node);
        let node = self.put_node(sink, node);
        self.put_cluster(sink, cluster);
        Ok(MetaOutcome::NodeChanged(node))
    }
}

/// Assigns a catalog replica to a node that has none. The first node gets the founding replica, which is a voter. All
/// other replicas start as learners.
fn give_meta_replica(cluster: &mut pb::ClusterRecord, node: &mut pb::NodeRecord) {
    if node.meta_replica_id != 0 {
        return;
    }
    let meta = cluster.meta.get_or_insert_default();
    if meta.epoch == 0 {
        node.meta_replica_id = FIRST_META_REPLICA;
        meta.voters.push(node.meta_replica_id);
    } else {
        node.meta_replica_id = cluster.next_replica_id;
        cluster.next_replica_id += 1;
        meta.learners.push(node.meta_replica_id);
    }
    meta.epoch += 1;
}
