//! Assigns shards to groups, and groups to nodes.
//!
//! While groups are being filled, the shards of one stream alternate between them. The stream then uses a multiple of
//! its number of nodes, because four equal groups would give one of three nodes half of the work.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::cluster::ClusterState;
use super::dedicated::{DedicatedLoad, limit_reached};
use super::group_table::GroupTable;
use super::node_table::NodeTable;
use super::stream_table::StreamTable;
use super::{MetaMachine, MetaRejection};
use crate::machine::migrate::FrozenRule;
use crate::machine::placement::{
    NodeShape, Nodes, Request, may_have_changed, place, pool_size, voters_after, voters_of, wanted_replicas,
};
use crate::machine::port::ShardSink;
use crate::model::{GroupId, NodeId};
use crate::wire::internal::v1::{self as pb, NodeState};
use crate::wire::v1::StreamSpec;

/// Number of shards per group from which a pool grows regardless of its load. This bounds the moves of a split.
pub(super) const FILLED_GROUP_SHARDS: u32 = 128;

/// Nodes and replicas that must not receive new shards, as reported by the node that proposed the command.
#[derive(Clone, Copy)]
pub(super) struct Unavailable<'a> {
    /// Nodes that cannot be reached.
    pub nodes: &'a [u64],
    /// Replicas that have stopped.
    pub replicas: &'a [u64],
}

/// Creates and deletes the groups that hold the streams' shards.
pub(super) struct Placer<'a> {
    pub cluster: &'a ClusterState,
    pub nodes: &'a NodeTable,
    pub groups: &'a mut GroupTable,
    pub streams: &'a StreamTable,
}

impl MetaMachine {
    pub(super) fn placer(&mut self) -> Placer<'_> {
        Placer {
            cluster: &self.cluster,
            nodes: &self.nodes,
            groups: &mut self.groups,
            streams: &self.streams,
        }
    }
}

impl GroupTable {
    /// Places a replica on `node`, the cluster's first node, for each shared Raft group that has no replica yet.
    pub fn give_pool_to(&mut self, sink: &mut dyn ShardSink, cluster: &mut pb::ClusterRecord, node: NodeId) {
        let unplaced: Vec<pb::GroupRecord> = self
            .iter()
            .filter(|group| group.pooled && group.replicas.is_empty())
            .map(|group| pb::GroupRecord::clone(group))
            .collect();
        for mut group in unplaced {
            group.replicas = new_replicas(cluster, &[node]);
            self.put(sink, group);
        }
    }

    /// Decrements the shard counts of the Raft groups that held a permanently deleted stream, and removes its dedicated
    /// groups.
    pub fn release_shards(&mut self, sink: &mut dyn ShardSink, placements: &[pb::ShardPlacement]) {
        let mut counts: BTreeMap<GroupId, u32> = BTreeMap::new();
        for placement in placements {
            *counts.entry(GroupId::new(placement.group_id)).or_default() += 1;
        }
        for (id, count) in counts {
            let Some(group) = self.get(id) else { continue };
            let mut group = pb::GroupRecord::clone(group);
            group.shards = group.shards.saturating_sub(count);
            if group.shards == 0 && !group.pooled {
                self.delete(sink, id);
            } else {
                self.put(sink, group);
            }
        }
    }

    /// Updates the desired replica count and placement of the stream's dedicated groups. Shared groups are left
    /// unchanged, because the planner moves the stream's shards out of them instead.
    pub fn retarget(&mut self, sink: &mut dyn ShardSink, stream: &pb::StreamRecord, spec: &StreamSpec) {
        for place in &stream.shards {
            let group_id = place.moving.as_ref().map_or(place.group_id, |moving| moving.to_group);
            let Some(group) = self.get(GroupId::new(group_id)) else {
                continue;
            };
            let differs = wanted_replicas(group) != spec.replicas || group.placement != spec.placement;
            if group.pooled || !differs {
                continue;
            }
            let group = pb::GroupRecord {
                replica_count: spec.replicas,
                placement: spec.placement.clone(),
                ..pb::GroupRecord::clone(group)
            };
            self.put(sink, group);
        }
    }
}

impl Placer<'_> {
    /// Assigns the shards of a stream, from the index `first` on, to groups and updates the groups' shard counts.
    ///
    /// Each shard goes to the least loaded shared group with the same replica count and placement, or to a new group if
    /// the stream is dedicated. A new group has fewer replicas if there are too few nodes. The caller must write the modified
    /// `cluster`.
    pub fn place_shards(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &mut pb::ClusterRecord,
        (spec, first): (&StreamSpec, u32),
        absent: Unavailable<'_>,
    ) -> Result<Vec<pb::ShardPlacement>, MetaRejection> {
        let mut builder = GroupBuilder {
            placer: self,
            spec,
            absent,
            nodes: None,
            dedicated: if spec.dedicated { self.dedicated_load() } else { None },
        };
        let mut chosen: BTreeMap<GroupId, pb::GroupRecord> = BTreeMap::new();
        if !spec.dedicated {
            chosen = builder.pool(cluster);
        }
        // Filled groups are uneven, so the least loaded one could get all shards of the stream.
        let (alternates, mut own) = (builder.fills_groups(), BTreeMap::<GroupId, u32>::new());
        let width = builder.even_width(chosen.len());
        let mut placements = Vec::with_capacity(spec.shards as usize);
        for index in first..spec.shards {
            let group_id = if spec.dedicated {
                let group = builder.create_group(cluster, false);
                let is_incomplete = group.replicas.len() < spec.replicas as usize;
                let exceeds_limit = |load: &DedicatedLoad| is_incomplete || !load.fits(self.nodes.present().count());
                if builder.dedicated.as_ref().is_some_and(exceeds_limit) {
                    return Err(limit_reached());
                }
                let id = GroupId::new(group.group_id);
                chosen.insert(id, group);
                id
            } else {
                chosen
                    .iter()
                    .filter(|(id, _)| own.len() < width || own.contains_key(id))
                    .min_by_key(|(id, group)| (own.get(*id), group.shards))
                    .map(|(id, _)| *id)
                    .expect("the pool has a group")
            };
            let group = chosen.get_mut(&group_id).expect("just chosen");
            group.shards += 1;
            if alternates {
                *own.entry(group_id).or_default() += 1;
            }
            placements.push(pb::ShardPlacement {
                index,
                shard_id: cluster.next_shard_id,
                group_id: group_id.get(),
                is_pending: first > 0,
                ..pb::ShardPlacement::default()
            });
            cluster.next_shard_id += 1;
        }
        for (id, group) in chosen {
            if self.groups.get(id).is_none_or(|known| **known != group) {
                self.groups.put(sink, group);
            }
        }
        Ok(placements)
    }
}

impl NodeTable {
    /// Checks that new groups of a stream get all their replicas, and have a quorum.
    pub fn check_creatable(
        &self,
        cluster: &ClusterState,
        spec: &StreamSpec,
        unreachable: &[u64],
    ) -> Result<(), MetaRejection> {
        let all_online = self.check_enough(spec, unreachable, true);
        if !cluster.has(FrozenRule::DegradedCreation) {
            return all_online;
        }
        let quorum = StreamSpec {
            replicas: spec.replicas / 2 + 1,
            placement: spec.placement.clone(),
            ..StreamSpec::default()
        };
        let degraded = self
            .check_enough(spec, &[], true)
            .and(self.check_enough(&quorum, unreachable, true));
        degraded.or(all_online)
    }

    /// Checks that there are enough live nodes for a stream's replicas.
    pub fn check_enough(
        &self,
        spec: &StreamSpec,
        unreachable: &[u64],
        or_in_maintenance: bool,
    ) -> Result<(), MetaRejection> {
        let live = |node: &&Arc<pb::NodeRecord>| !unreachable.contains(&node.node_id);
        let allowed = |node: &&Arc<pb::NodeRecord>| {
            let takes = node.state() == NodeState::Active || (or_in_maintenance && node.leaders_only);
            takes && NodeShape::of(node).allowed_by(spec.placement.as_ref()).is_ok()
        };
        let usable = self.present().filter(live).filter(allowed).count() as u32;
        if spec.replicas > usable {
            return Err(MetaRejection::NotEnoughNodes {
                wanted: spec.replicas,
                nodes: self.present().count() as u32,
                live: self.present().filter(live).count() as u32,
                usable,
            });
        }
        Ok(())
    }
}

/// Creates groups for one stream.
struct GroupBuilder<'a> {
    placer: &'a Placer<'a>,
    spec: &'a StreamSpec,
    absent: Unavailable<'a>,
    /// The nodes with their replica counts, including the groups created so far. Computed only when a group must be
    /// created.
    nodes: Option<Nodes>,
    /// The per-node counts of dedicated replicas, including the groups created so far. `None` if no limit applies to
    /// this stream.
    dedicated: Option<DedicatedLoad>,
}

impl GroupBuilder<'_> {
    /// Returns the shared groups that the stream may use.
    ///
    /// The *pool* consists of the shared groups with the stream's replica count and placement. More groups are created
    /// while the pool is below its target size and has fewer groups with room than the stream has shards.
    fn pool(&mut self, cluster: &mut pb::ClusterRecord) -> BTreeMap<GroupId, pb::GroupRecord> {
        let alike = |group: &pb::GroupRecord| {
            group.pooled && wanted_replicas(group) == self.spec.replicas && group.placement == self.spec.placement
        };
        let groups = || self.placer.groups.iter();
        let target = pool_size(cluster, groups().map(|group| &**group)).max(1);
        let mut size = groups().filter(|group| alike(group)).count();
        // A group that has lost its quorum gets no new shards.
        let mut pool: BTreeMap<GroupId, pb::GroupRecord> = groups()
            .filter(|group| alike(group) && self.has_quorum(group))
            .map(|group| (GroupId::new(group.group_id), pb::GroupRecord::clone(group)))
            .collect();
        let filled = if self.fills_groups() { FILLED_GROUP_SHARDS } else { 1 };
        let mut free = pool.values().filter(|group| group.shards < filled).count() as u32;
        let wanted = self.spec.shards.min(self.even_width(target) as u32);
        while pool.is_empty() || (size < target && free < wanted) {
            let group = self.create_group(cluster, true);
            cluster.pool_groups.push(group.group_id);
            pool.insert(GroupId::new(group.group_id), group);
            size += 1;
            free += 1;
        }
        pool
    }

    /// Returns whether another group would only be on the same nodes, where it would need its own rounds of replication.
    fn fills_groups(&self) -> bool {
        let (nodes, spec) = (self.placer.nodes.present(), self.spec);
        let eligible = nodes.filter(|node| NodeShape::of(node).allowed_by(spec.placement.as_ref()).is_ok());
        self.placer.cluster.has(FrozenRule::GroupSplits)
            && spec.replicas > 1
            && eligible.count() <= spec.replicas as usize
    }

    /// Returns how many of `groups` the stream may use, so that each of its nodes can lead the same number.
    fn even_width(&self, groups: usize) -> usize {
        let nodes = self.spec.replicas as usize;
        if self.placer.cluster.has(FrozenRule::EvenShards) && groups > nodes && self.fills_groups() {
            groups - groups % nodes
        } else {
            groups
        }
    }

    fn has_quorum(&self, group: &pb::GroupRecord) -> bool {
        let is_live = |replica: &&pb::ReplicaRecord| {
            !self.absent.nodes.contains(&replica.node_id)
                && !self.absent.replicas.contains(&replica.replica_id)
                && !self.placer.nodes.is_on_removed_node(replica)
        };
        let is_changing = self.placer.cluster.has(FrozenRule::PendingVoters) && may_have_changed(group);
        voters_of(group).filter(is_live).count() > voters_of(group).count() / 2
            && (!is_changing || voters_after(group).filter(is_live).count() > voters_after(group).count() / 2)
    }

    /// Creates a group on the most suitable nodes.
    fn create_group(&mut self, cluster: &mut pb::ClusterRecord, pooled: bool) -> pb::GroupRecord {
        let nodes = self
            .nodes
            .get_or_insert_with(|| node_shapes(self.placer, self.absent.nodes));
        let full = self.dedicated.iter().flat_map(DedicatedLoad::full_nodes);
        let request = Request {
            replicas: self.spec.replicas,
            placement: self.spec.placement.as_ref(),
            exclude: full
                .map(|node| (node, "it has too many dedicated groups".into()))
                .collect(),
            or_in_maintenance: true,
            ..Request::default()
        };
        let mut chosen = place(nodes, &request).nodes;
        let has_quorum = chosen.len() as u32 > request.replicas / 2;
        if has_quorum
            && chosen.len() < request.replicas as usize
            && self.placer.cluster.has(FrozenRule::DegradedCreation)
        {
            // The remaining replicas go to offline nodes, and catch up when those return.
            let mut all = nodes.clone();
            all.values_mut().for_each(|node| node.live = true);
            let rest = Request {
                replicas: request.replicas - chosen.len() as u32,
                holding: chosen.clone(),
                ..request
            };
            chosen.extend(place(&all, &rest).nodes);
        }
        for id in &chosen {
            if let Some(node) = nodes.get_mut(id) {
                node.replicas += 1;
            }
            if let Some(load) = &mut self.dedicated {
                load.add(*id);
            }
        }
        let group_id = cluster.next_group_id;
        cluster.next_group_id += 1;
        pb::GroupRecord {
            group_id,
            pooled,
            replicas: new_replicas(cluster, &chosen),
            replica_count: self.spec.replicas,
            placement: self.spec.placement.clone(),
            ..pb::GroupRecord::default()
        }
    }
}

pub(super) fn node_shapes(placer: &Placer<'_>, unreachable: &[u64]) -> Nodes {
    let mut nodes: Nodes = placer
        .nodes
        .present()
        .map(|record| {
            let mut node = NodeShape::of(record);
            node.live = !unreachable.contains(&record.node_id);
            (node.id, node)
        })
        .collect();
    for replica in placer.groups.iter().flat_map(|group| &group.replicas) {
        if let Some(node) = nodes.get_mut(&NodeId::new(replica.node_id)) {
            node.replicas += 1;
        }
    }
    nodes
}

/// Creates new voters, one on each of these nodes.
pub(super) fn new_replicas(cluster: &mut pb::ClusterRecord, nodes: &[NodeId]) -> Vec<pb::ReplicaRecord> {
    nodes
        .iter()
        .map(|node| {
            let replica_id = cluster.next_replica_id;
            cluster.next_replica_id += 1;
            pb::ReplicaRecord {
                replica_id,
                node_id: node.get(),
                ..pb::ReplicaRecord::default()
            }
        })
        .collect()
}
