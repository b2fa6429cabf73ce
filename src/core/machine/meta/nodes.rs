//! Registration, draining and removal of nodes, and the cluster version that they support.
//!
//! Maintenance has no time limit, because any limit would be too short for some repairs. A node in maintenance can
//! still win an election, since it may have the longest log. The planner then moves the leadership away again.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;

use super::cluster::{ClusterState, version};
use super::commit::{Applied, Commit};
use super::group_table::GroupTable;
use super::node_table::NodeTable;
use super::{FIRST_META_REPLICA, MetaMachine, MetaOutcome, MetaRejection};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::NodeId;
use crate::model::limits::{NODES_MAX, NODES_REMEMBERED_MAX, PLACEMENT_TAGS_MAX};
use crate::wire::internal::v1::{self as pb, NodeState};
use crate::wire::spec;

impl NodeTable {
    pub fn register(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &ClusterState,
        groups: &mut GroupTable,
        time_us: u64,
        node: &pb::RegisterNode,
    ) -> Applied {
        // Fields that the node leaves empty keep their values.
        let known = self.get(NodeId::new(node.node_id)).map(|known| (**known).clone());
        let known = known.unwrap_or_default();
        self.join(
            sink,
            cluster,
            groups,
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

    pub fn join(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &ClusterState,
        groups: &mut GroupTable,
        time_us: u64,
        join: &pb::JoinNode,
    ) -> Applied {
        self.check_join(cluster, join)?;
        let id = NodeId::new(join.node_id);
        let known = self.get(id);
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
            && (cluster.get().is_none() || record.meta_replica_id != 0)
        {
            return Ok(Commit::Done(MetaOutcome::NodeRegistered {
                node: known.clone(),
                changed: false,
            }));
        }
        let Some(cluster) = cluster.get() else {
            let node = self.put(sink, record);
            return Ok(Commit::Done(MetaOutcome::NodeRegistered { node, changed: true }));
        };
        let mut cluster = pb::ClusterRecord::clone(cluster);
        // Existing nodes that have no catalog replica get one before the new node does, so that they receive the lower
        // replica IDs.
        if self.get(id).is_none() {
            self.give_meta_replicas(sink, &mut cluster);
        }
        give_meta_replica(&mut cluster, &mut record);
        let node = self.put(sink, record);
        groups.give_pool_to(sink, &mut cluster, id);
        Ok(Commit::Record(
            cluster,
            MetaOutcome::NodeRegistered { node, changed: true },
        ))
    }

    /// Assigns a catalog replica to every node that has none.
    pub fn give_meta_replicas(&mut self, sink: &mut dyn ShardSink, cluster: &mut pb::ClusterRecord) {
        let missing: Vec<pb::NodeRecord> = self
            .present()
            .filter(|node| node.meta_replica_id == 0)
            .map(|node| pb::NodeRecord::clone(node))
            .collect();
        for mut node in missing {
            give_meta_replica(cluster, &mut node);
            self.put(sink, node);
        }
    }

    fn check_join(&self, cluster: &ClusterState, join: &pb::JoinNode) -> Result<(), MetaRejection> {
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
        let now = cluster.version();
        // A node that reports no version predates cluster versions.
        if version(join.cluster_version_max) < now {
            return Err(MetaRejection::NodeTooOld {
                name: join.name.clone(),
                knows: version(join.cluster_version_max),
                now,
            });
        }
        let known = self.get(NodeId::new(join.node_id));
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
        let mut others = self.iter().filter(|node| node.node_id != join.node_id);
        if let Some(same) = others.find(|node| !join.store_id.is_empty() && node.store_id == join.store_id) {
            return Err(MetaRejection::StoreTaken {
                store_id: join.store_id.clone(),
                node_id: same.node_id,
            });
        }
        let mut others = self.present().filter(|node| node.node_id != join.node_id);
        if let Some(other) = others.find(|node| node.name == join.name) {
            return Err(MetaRejection::NodeNameTaken {
                name: join.name.clone(),
                node_id: other.node_id,
            });
        }
        let too_many = |what, max: usize| MetaRejection::TooMany { what, max: max as u64 };
        if known.is_none() && self.present().count() >= NODES_MAX {
            return Err(too_many("nodes", NODES_MAX));
        }
        if known.is_none() && self.iter().len() >= NODES_REMEMBERED_MAX {
            return Err(too_many("nodes, removed ones counted,", NODES_REMEMBERED_MAX));
        }
        Ok(())
    }

    /// Checks that every node supports a cluster version.
    pub fn check_version_supported(&self, asked: u32) -> Result<(), MetaRejection> {
        let old: Vec<&str> = self
            .present()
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

    pub fn replace_meta_replica(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &ClusterState,
        replace: &pb::ReplaceMetaReplica,
    ) -> Applied {
        let mut cluster = cluster.edit()?;
        let mut node = self.edit(replace.node_id)?;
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
        let node = self.put(sink, node);
        Ok(Commit::Record(cluster, MetaOutcome::NodeChanged(node)))
    }
}

impl MetaMachine {
    pub(super) fn drain_node(&mut self, sink: &mut dyn ShardSink, time_us: u64, drain: &pb::DrainNode) -> Applied {
        let drained = self.set_node_state(sink, time_us, drain.node_id, NodeState::Draining, drain.leaders_only)?;
        let outcome = self.commit(sink, drained);
        if !drain.leaders_only
            && self.cluster.has(FrozenRule::DropUnplaceableGroups)
            && let Some(cluster) = self.placer().drop_unplaceable_groups(sink)
        {
            return Ok(Commit::Record(cluster, outcome));
        }
        Ok(Commit::Done(outcome))
    }

    /// Switches a node between active, draining, and maintenance (`leaders_only`).
    pub(super) fn set_node_state(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        node_id: u64,
        state: NodeState,
        leaders_only: bool,
    ) -> Applied {
        let mut node = self.nodes.edit(node_id)?;
        self.cluster.initialised()?;
        if node.state() == state && node.leaders_only == leaders_only {
            return Ok(Commit::Done(MetaOutcome::NodeChanged(Arc::new(node))));
        }
        if leaders_only {
            self.quorum().check_maintenance(&node)?;
        }
        node.state = state as i32;
        node.leaders_only = leaders_only;
        node.state_since_us = time_us;
        let node = self.nodes.put(sink, node);
        Ok(Commit::Revision(MetaOutcome::NodeChanged(node)))
    }

    pub(super) fn remove_node(&mut self, sink: &mut dyn ShardSink, time_us: u64, remove: &pb::RemoveNode) -> Applied {
        let mut cluster = self.cluster.edit()?;
        // The removal is a retry if the node is already removed.
        if let Some(node) = self.nodes.get(NodeId::new(remove.node_id))
            && node.state() == NodeState::Removed
        {
            return Ok(Commit::Done(MetaOutcome::NodeChanged(node.clone())));
        }
        let node = self.nodes.edit(remove.node_id)?;
        self.nodes.check_meta_replica_removal(
            &cluster,
            &node,
            &remove.unreachable_nodes,
            remove.meta_voters.as_ref(),
        )?;
        self.quorum().check_replica_removal(&node, remove)?;
        let node = self.retire_node(sink, &mut cluster, node, time_us);
        self.placer()
            .replace_lost_pool(sink, &mut cluster, &remove.unreachable_nodes, None);
        Ok(Commit::Record(cluster, MetaOutcome::NodeChanged(node)))
    }

    /// Marks a node as removed. The caller must write the modified `cluster`.
    pub(super) fn retire_node(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &mut pb::ClusterRecord,
        mut node: pb::NodeRecord,
        time_us: u64,
    ) -> Arc<pb::NodeRecord> {
        if let Some(meta) = &mut cluster.meta {
            meta.voters.retain(|id| *id != node.meta_replica_id);
            meta.learners.retain(|id| *id != node.meta_replica_id);
            meta.epoch += 1;
        }
        node.state = NodeState::Removed as i32;
        node.leaders_only = false;
        node.state_since_us = time_us;
        node.meta_replica_id = 0;
        let node = self.nodes.put(sink, node);
        self.groups.forget_node(sink, node.node_id);
        node
    }

    pub(super) fn set_cluster_version(&mut self, sink: &mut dyn ShardSink, set: &pb::SetClusterVersion) -> Applied {
        let now = self.cluster.version();
        let cluster = self.cluster.initialised()?;
        if set.version < now {
            return Err(MetaRejection::VersionDown {
                asked: set.version,
                now,
            });
        }
        self.nodes.check_version_supported(set.version)?;
        if set.version == now {
            return Ok(Commit::Done(MetaOutcome::ClusterChanged(cluster.clone())));
        }
        let mut cluster = pb::ClusterRecord::clone(cluster);
        self.convert_old_records(sink, set.version);
        let is_activated = |feature: Feature| !feature.is_active(now) && feature.is_active(set.version);
        if is_activated(Feature::RejectingQueues) {
            self.stop_dropping_jobs(sink);
        }
        if is_activated(Feature::AutomaticReplicas) {
            self.add_replica_targets(sink, &mut cluster, &set.one_replica);
        }
        cluster.cluster_version = set.version;
        Ok(Commit::Cluster(cluster))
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
