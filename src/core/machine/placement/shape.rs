//! The view of the cluster that placement works with, derived from the catalog's records.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_protocol::feature::Feature;

use super::choose::{VerdictKind, allows};
use crate::model::limits::META_VOTERS_MAX;
use crate::model::{GroupId, NodeId, ReplicaId, ShardId, StreamId};
use crate::wire::internal::v1::{self as pb, ChangeReason, MoveStep, NodeState, ReplicaRole};
use crate::wire::spec::REPLICAS_DEFAULT;
use crate::wire::v1::{Placement, StreamSpec, StreamState};

/// All nodes by ID.
pub type Nodes = BTreeMap<NodeId, NodeShape>;

/// The placement properties of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeShape {
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    pub tags: BTreeMap<String, String>,
    pub state: NodeState,
    /// Whether the node is in maintenance: it hands off its leaderships but keeps its replicas.
    pub leaders_only: bool,
    pub meta_replica: Option<ReplicaId>,
    /// Whether the node is reachable, according to status reports. Defaults to true if no reports are available.
    pub live: bool,
    /// Number of data group replicas on the node, including learners.
    pub replicas: u32,
    /// Number of groups that the node leads, according to status reports.
    pub leaders: u32,
    /// Size of the node's replica data, according to status reports.
    pub bytes: u64,
}

impl NodeShape {
    /// Reads a node's properties from its catalog record. The load is zero, and the node is assumed to be live.
    pub fn of(record: &pb::NodeRecord) -> Self {
        Self {
            id: NodeId::new(record.node_id),
            name: record.name.clone(),
            zone: record.zone.clone(),
            tags: record.tags.clone(),
            state: record.state(),
            leaders_only: record.leaders_only,
            meta_replica: (record.meta_replica_id != 0).then(|| ReplicaId::new(record.meta_replica_id)),
            live: true,
            replicas: 0,
            leaders: 0,
            bytes: 0,
        }
    }

    /// Checks that `placement` allows this node, regardless of the node's state.
    pub fn allowed_by(&self, placement: Option<&Placement>) -> Result<(), VerdictKind> {
        allows(placement, self)
    }
}

/// The nodes that keep replicas: those that are active or in maintenance, whether or not they are online.
pub struct Hosts(Vec<NodeShape>);

impl Hosts {
    pub fn among<'a>(nodes: impl IntoIterator<Item = &'a pb::NodeRecord>) -> Self {
        let keeps_replicas = |node: &&pb::NodeRecord| node.state() == NodeState::Active || node.leaders_only;
        Self(nodes.into_iter().filter(keeps_replicas).map(NodeShape::of).collect())
    }

    /// Returns the number of replicas that a stream needs on these nodes.
    pub fn replicas_for(&self, spec: &StreamSpec) -> u32 {
        if spec.target_replicas == 0 {
            return spec.replicas;
        }
        let allowed = self
            .0
            .iter()
            .filter(|node| node.allowed_by(spec.placement.as_ref()).is_ok());
        allowed.take(spec.target_replicas as usize).count().max(1) as u32
    }

    /// Returns the number of replicas for a stream that has `current` replicas and keeps its placement.
    ///
    /// A node that `holds` a replica still counts after its zone or tags have changed, so a wrong label cannot lower the
    /// stream's durability. The planner moves that replica when the placement allows another node.
    pub fn replicas_for_existing(&self, spec: &StreamSpec, current: u32, holds: impl Fn(NodeId) -> bool) -> u32 {
        let (needed, limit) = (self.replicas_for(spec), current.min(spec.target_replicas));
        if needed >= limit {
            return needed;
        }
        let is_counted = |node: &&NodeShape| node.allowed_by(spec.placement.as_ref()).is_ok() || holds(node.id);
        needed.max(self.0.iter().filter(is_counted).take(limit as usize).count() as u32)
    }
}

/// Returns the number of groups to which a pool grows.
pub(in crate::machine) fn pool_size<'a>(
    cluster: &pb::ClusterRecord,
    groups: impl Iterator<Item = &'a pb::GroupRecord>,
) -> usize {
    let is_plain = |group: &&pb::GroupRecord| group.pooled && wanted_replicas(group) == 1 && group.placement.is_none();
    match cluster.pool_size {
        0 => groups.filter(is_plain).count(),
        size => size as usize,
    }
}

/// A replica of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaShape {
    pub id: ReplicaId,
    pub node: NodeId,
    pub role: ReplicaRole,
    pub caught_up: bool,
}

/// A membership change in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeShape {
    pub reason: ChangeReason,
    pub add: BTreeSet<ReplicaId>,
    pub remove: BTreeSet<ReplicaId>,
    /// Whether all new replicas have caught up. If so, the joint-consensus change may have started.
    pub ready: bool,
}

/// A data group.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupShape {
    pub id: GroupId,
    pub pooled: bool,
    pub formed: bool,
    pub epoch: u64,
    pub replicas: Vec<ReplicaShape>,
    /// The desired number of voters.
    pub wanted: u32,
    pub placement: Option<Placement>,
    pub change: Option<ChangeShape>,
    pub shards: u32,
    pub log_floor: u64,
    /// Nodes that have not yet confirmed the removal of their former replica of this group. Until they do, they cannot
    /// take a new replica of the group.
    pub leaving: BTreeSet<NodeId>,
}

impl GroupShape {
    pub fn of(record: &pb::GroupRecord) -> Self {
        let replicas: Vec<ReplicaShape> = record
            .replicas
            .iter()
            .map(|replica| ReplicaShape {
                id: ReplicaId::new(replica.replica_id),
                node: NodeId::new(replica.node_id),
                role: replica.role(),
                caught_up: replica.caught_up,
            })
            .collect();
        let ids = |raw: &[u64]| raw.iter().map(|id| ReplicaId::new(*id)).collect();
        Self {
            id: GroupId::new(record.group_id),
            pooled: record.pooled,
            formed: record.formed,
            epoch: record.epoch,
            wanted: wanted_replicas(record),
            placement: record.placement.clone(),
            change: record.change.as_ref().map(|change| ChangeShape {
                reason: change.reason(),
                add: ids(&change.add),
                remove: ids(&change.remove),
                ready: change.ready,
            }),
            shards: record.shards,
            log_floor: record.log_floor,
            leaving: record
                .removed
                .iter()
                .map(|replica| NodeId::new(replica.node_id))
                .collect(),
            replicas,
        }
    }

    /// Returns the voters in the order in which they were created.
    pub fn voters(&self) -> impl Iterator<Item = &ReplicaShape> {
        self.replicas
            .iter()
            .filter(|replica| replica.role == ReplicaRole::Voter)
    }

    pub fn replica(&self, id: ReplicaId) -> Option<&ReplicaShape> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// Returns the nodes that will hold the group once the current membership change completes.
    pub fn nodes_after(&self) -> impl Iterator<Item = NodeId> {
        let goes = |id: &ReplicaId| self.change.as_ref().is_some_and(|change| change.remove.contains(id));
        self.replicas
            .iter()
            .filter(move |replica| !goes(&replica.id))
            .map(|replica| replica.node)
    }
}

/// Returns the voters of a group.
pub fn voters_of(record: &pb::GroupRecord) -> impl Iterator<Item = &pb::ReplicaRecord> {
    let votes = |replica: &&pb::ReplicaRecord| replica.role() == ReplicaRole::Voter;
    record.replicas.iter().filter(votes)
}

/// Returns the voters that the group will have once the current membership change completes.
pub fn voters_after(record: &pb::GroupRecord) -> impl Iterator<Item = &pb::ReplicaRecord> {
    let (add, remove) = match &record.change {
        Some(change) => (&change.add[..], &change.remove[..]),
        None => Default::default(),
    };
    record.replicas.iter().filter(move |replica| {
        let votes = replica.role() == ReplicaRole::Voter || add.contains(&replica.replica_id);
        votes && !remove.contains(&replica.replica_id)
    })
}

/// Returns whether the group may already have committed its membership change. The catalog cannot know for certain
/// until the group's leader reports the result.
pub fn may_have_changed(record: &pb::GroupRecord) -> bool {
    record.change.as_ref().is_some_and(|change| change.ready)
}

/// Returns whether a group has permanently lost its quorum, meaning that `is_gone` holds for at least half of its
/// voters.
pub fn is_lost(record: &pb::GroupRecord, is_gone: impl Fn(&pb::ReplicaRecord) -> bool) -> bool {
    let voters = voters_of(record).count();
    let gone = voters_of(record).filter(|replica| is_gone(replica));
    voters > 0 && gone.count() * 2 >= voters
}

/// Returns the desired number of voters.
pub(in crate::machine) fn wanted_replicas(record: &pb::GroupRecord) -> u32 {
    match record.replica_count {
        // Records from single-node releases have no replica count.
        0 => record.replicas.len() as u32,
        count => count,
    }
}

/// A shard that is being moved from one group to another.
#[derive(Debug, Clone, PartialEq)]
pub struct MoveShape {
    pub stream: StreamId,
    pub shard: ShardId,
    pub from: GroupId,
    pub to: GroupId,
    pub record: pb::ShardMove,
}

impl MoveShape {
    pub fn step(&self) -> MoveStep {
        self.record.step()
    }
}

/// A shard that must leave its shared group because its stream is dedicated, or needs a different replica count or
/// placement.
#[derive(Debug, Clone, PartialEq)]
pub struct SplitShape {
    pub stream: StreamId,
    pub name: String,
    pub shard: ShardId,
    pub group: GroupId,
    pub wanted: u32,
    pub placement: Option<Placement>,
}

/// The membership of the catalog group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MetaShape {
    pub voters: BTreeSet<ReplicaId>,
    pub learners: BTreeSet<ReplicaId>,
    pub epoch: u64,
}

/// The cluster's settings, with defaults applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Maximum number of catalog voters. Always odd.
    pub meta_voters_max: u32,
    /// How long a node may be offline before its replicas are rebuilt on other nodes, in microseconds.
    pub replace_after_us: u64,
    /// Maximum number of replicas that may move to or from one node concurrently.
    pub moves_per_node_max: u32,
    /// Number of replicas of a new stream that specifies none, once the cluster has that many nodes.
    pub default_replicas: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            meta_voters_max: META_VOTERS_MAX,
            replace_after_us: 300_000_000,
            moves_per_node_max: 2,
            default_replicas: REPLICAS_DEFAULT,
        }
    }
}

impl Settings {
    /// Reads the settings from the cluster record.
    pub fn of(cluster: &pb::ClusterRecord) -> Self {
        let default = Self::default();
        let Some(set) = &cluster.settings else { return default };
        let or = |value: u32, default: u32| if value == 0 { default } else { value };
        Self {
            meta_voters_max: or(set.meta_voters_max, default.meta_voters_max),
            replace_after_us: match set.replace_after_us {
                0 => default.replace_after_us,
                us => us,
            },
            moves_per_node_max: or(set.moves_per_node_max, default.moves_per_node_max),
            default_replicas: match set.default_replicas {
                // Earlier versions stored their default, which is indistinguishable from an explicit value.
                1 if !Feature::AutomaticReplicas.is_active(cluster.cluster_version) => default.default_replicas,
                replicas => or(replicas, default.default_replicas),
            },
        }
    }
}

/// The placement properties of the whole cluster.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ClusterShape {
    pub nodes: Nodes,
    pub groups: BTreeMap<GroupId, GroupShape>,
    pub moves: Vec<MoveShape>,
    pub splits: Vec<SplitShape>,
    pub meta: MetaShape,
    pub settings: Settings,
    /// The number of groups to which a pool grows.
    pub pool_size: usize,
    /// The active cluster version.
    pub version: u32,
}

impl ClusterShape {
    /// Builds the placement view of the cluster from the catalog's records.
    pub fn of<'a>(
        cluster: &pb::ClusterRecord,
        nodes: impl IntoIterator<Item = &'a pb::NodeRecord>,
        groups: impl IntoIterator<Item = &'a pb::GroupRecord>,
        streams: impl IntoIterator<Item = &'a pb::StreamRecord>,
    ) -> Self {
        let meta = cluster.meta.clone().unwrap_or_default();
        let ids = |raw: &[u64]| raw.iter().map(|id| ReplicaId::new(*id)).collect();
        let groups = Vec::from_iter(groups);
        let mut shape = Self {
            pool_size: pool_size(cluster, groups.iter().copied()),
            nodes: nodes
                .into_iter()
                .map(|node| (NodeId::new(node.node_id), NodeShape::of(node)))
                .collect(),
            groups: groups
                .into_iter()
                .map(|group| (GroupId::new(group.group_id), GroupShape::of(group)))
                .collect(),
            moves: Vec::new(),
            splits: Vec::new(),
            meta: MetaShape {
                voters: ids(&meta.voters),
                learners: ids(&meta.learners),
                epoch: meta.epoch,
            },
            settings: Settings::of(cluster),
            version: cluster.cluster_version,
        };
        for replica in shape.groups.values().flat_map(|group| &group.replicas) {
            if let Some(node) = shape.nodes.get_mut(&replica.node) {
                node.replicas += 1;
            }
        }
        for stream in streams {
            shape.add_shards(stream);
        }
        shape.moves.sort_by_key(|moving| moving.shard);
        shape.splits.sort_by_key(|split| split.shard);
        shape
    }

    fn add_shards(&mut self, stream: &pb::StreamRecord) {
        let (Some(spec), Some(id)) = (&stream.spec, StreamId::parse(&stream.stream_id)) else {
            return;
        };
        for place in &stream.shards {
            let (shard, group) = (ShardId::new(place.shard_id), GroupId::new(place.group_id));
            if let Some(record) = &place.moving {
                self.moves.push(MoveShape {
                    stream: id,
                    shard,
                    from: GroupId::new(record.from_group),
                    to: GroupId::new(record.to_group),
                    record: *record,
                });
                continue;
            }
            let Some(now) = self.groups.get(&group) else { continue };
            let differs = spec.dedicated || now.wanted != spec.replicas || now.placement != spec.placement;
            if stream.state() == StreamState::Active && now.pooled && differs {
                self.splits.push(SplitShape {
                    stream: id,
                    name: spec.name.clone(),
                    shard,
                    group,
                    wanted: spec.replicas,
                    placement: spec.placement.clone(),
                });
            }
        }
    }

    /// Returns the moves whose source or target is `group`.
    pub fn moves_of(&self, group: GroupId) -> impl Iterator<Item = &MoveShape> {
        self.moves
            .iter()
            .filter(move |moving| moving.from == group || moving.to == group)
    }
}
