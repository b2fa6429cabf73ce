//! The limit on dedicated Raft groups per node.
//!
//! A shard gets a dedicated group if its stream has the `dedicated` setting. It also gets one if an update changes the
//! stream's replica count or placement so that the shard's shared group no longer fits.
//!
//! The limit is checked when a stream is created or updated. It does not apply to the planner, because replacing a lost
//! replica matters more. A removed stream counts toward the limit until it is deleted from the catalog, so restoring a
//! stream never exceeds the limit.

use std::collections::BTreeMap;

use super::group_table::GroupTable;
use super::place::Placer;
use super::stream_table::StreamTable;
use super::{MetaRejection, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::machine::placement::{NodeShape, wanted_replicas};
use crate::model::limits::DEDICATED_GROUPS_PER_NODE_MAX;
use crate::model::{GroupId, NodeId};
use crate::wire::internal::v1::{self as pb, NodeState};
use crate::wire::v1::StreamSpec;

/// Counts the replicas of dedicated Raft groups per node, including groups that the planner has yet to create.
#[derive(Debug, Default)]
pub(super) struct DedicatedLoad {
    per_node: BTreeMap<NodeId, u32>,
    /// Replicas for which the planner has yet to choose a node.
    unplaced: u32,
}

impl DedicatedLoad {
    pub fn add(&mut self, node: NodeId) {
        *self.per_node.entry(node).or_default() += 1;
    }

    /// Returns the nodes that have reached the limit on dedicated Raft groups.
    pub fn full_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.per_node.keys().copied().filter(|node| self.free(*node) == 0)
    }

    /// Returns whether `nodes` nodes can hold all replicas of dedicated groups, including those not yet assigned to a
    /// node.
    pub fn fits(&self, nodes: usize) -> bool {
        self.unplaced == 0 || self.total() as usize <= nodes * DEDICATED_GROUPS_PER_NODE_MAX as usize
    }

    fn count(&self, node: NodeId) -> u32 {
        self.per_node.get(&node).copied().unwrap_or(0)
    }

    fn free(&self, node: NodeId) -> u32 {
        DEDICATED_GROUPS_PER_NODE_MAX.saturating_sub(self.count(node))
    }

    fn total(&self) -> u32 {
        self.per_node.values().sum::<u32>() + self.unplaced
    }
}

pub(super) fn limit_reached() -> MetaRejection {
    MetaRejection::TooManyGroups {
        max: DEDICATED_GROUPS_PER_NODE_MAX,
    }
}

impl Placer<'_> {
    /// Counts the replicas of dedicated groups per node. Returns `None` if the cluster version does not limit them.
    pub fn dedicated_load(&self) -> Option<DedicatedLoad> {
        (self.cluster.has(FrozenRule::DedicatedGroupLimit)).then(|| load_with(self.groups, self.streams, None))
    }

    /// Rejects a stream update that would exceed the limit on dedicated groups per node.
    pub fn check_dedicated_groups(&self, stream: &pb::StreamRecord, new: &StreamSpec) -> Result<(), MetaRejection> {
        let old = spec_of(stream);
        if old.replicas == new.replicas && old.placement == new.placement && old.dedicated == new.dedicated {
            return Ok(());
        }
        let Some(before) = self.dedicated_load() else {
            return Ok(());
        };
        let after = load_with(self.groups, self.streams, Some((&stream.stream_id, new)));
        let overloads_node = (after.per_node.iter())
            .any(|(node, count)| *count > DEDICATED_GROUPS_PER_NODE_MAX && *count > before.count(*node));
        let eligible = self.nodes.present().filter(|node| {
            node.state() == NodeState::Active && NodeShape::of(node).allowed_by(new.placement.as_ref()).is_ok()
        });
        let free: u32 = eligible.map(|node| after.free(NodeId::new(node.node_id))).sum();
        if overloads_node || (after.total() > before.total() && after.unplaced > free) {
            return Err(limit_reached());
        }
        Ok(())
    }
}

/// Counts the replicas of dedicated groups per node. `update` substitutes a new spec for the stream with the given
/// ID.
fn load_with(groups: &GroupTable, streams: &StreamTable, update: Option<(&str, &StreamSpec)>) -> DedicatedLoad {
    let mut load = DedicatedLoad::default();
    for stream in streams.iter() {
        let updated = update.filter(|(id, _)| *id == stream.stream_id);
        let spec = updated.map_or_else(|| spec_of(stream), |(_, spec)| spec);
        for shard in &stream.shards {
            let group_id = shard.moving.as_ref().map_or(shard.group_id, |moving| moving.to_group);
            let Some(group) = groups.get(GroupId::new(group_id)) else {
                continue;
            };
            let fits = wanted_replicas(group) == spec.replicas && group.placement == spec.placement;
            if group.pooled && fits && !spec.dedicated {
                continue;
            }
            // A shard that leaves a shared group first gets a dedicated group on the same nodes.
            for replica in &group.replicas {
                load.add(NodeId::new(replica.node_id));
            }
            load.unplaced += spec.replicas.saturating_sub(group.replicas.len() as u32);
        }
    }
    load
}
