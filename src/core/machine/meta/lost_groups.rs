//! Deletes pooled Raft groups that hold no shards, if they have permanently lost their quorum or would block a drain.
//!
//! A single-replica group is replaced by a new group on another node, so that the pool keeps its size. Groups with more
//! replicas are not replaced until a stream needs them.

use std::sync::Arc;

use super::MetaRejection;
use super::commit::{Applied, Commit};
use super::place::{Placer, new_replicas, node_shapes};
use crate::machine::migrate::FrozenRule;
use crate::machine::placement::{NodeShape, Request, is_lost, place, wanted_replicas};
use crate::machine::port::ShardSink;
use crate::model::{GroupId, NodeId};
use crate::wire::internal::v1::{self as pb, NodeState};

/// The number of these groups is the target size of every pool, so a deleted one would never be created again.
fn sets_pool_size(group: &pb::GroupRecord) -> bool {
    wanted_replicas(group) == 1 && group.placement.is_none()
}

impl Placer<'_> {
    fn is_unused_pool_group(&self, group: &pb::GroupRecord) -> bool {
        group.pooled && group.shards == 0 && self.streams.moves().shard_in(GroupId::new(group.group_id)).is_none()
    }

    /// Deletes the unused groups that have lost their quorum to node removals alone. A group that sets the pool size
    /// stays for now if no node can host its replacement.
    ///
    /// If `among` is given, only the groups of those shards are considered. The caller must write the modified
    /// `cluster`.
    pub fn replace_lost_pool(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &mut pb::ClusterRecord,
        unreachable: &[u64],
        among: Option<&[pb::ShardPlacement]>,
    ) {
        let lost: Vec<Arc<pb::GroupRecord>> = self
            .groups
            .iter()
            .filter(|group| self.is_unused_pool_group(group) && self.nodes.has_lost(group))
            .filter(|group| among.is_none_or(|among| among.iter().any(|p| p.group_id == group.group_id)))
            .cloned()
            .collect();
        for group in lost {
            let node = self.replacement_node(&group, unreachable);
            let needs_replacement = if self.cluster.has(FrozenRule::StablePoolSize) {
                sets_pool_size(&group)
            } else {
                wanted_replicas(&group) == 1
            };
            if node.is_some() || !needs_replacement {
                self.replace_pool_group(sink, cluster, &group, node);
            }
        }
    }

    /// Deletes the unused groups that need more nodes than remain after the current drains, such as the former group of
    /// a stream with five replicas. Their replicas could never leave the drained nodes.
    ///
    /// Returns the cluster record to store, if any group was deleted.
    pub fn drop_unplaceable_groups(&mut self, sink: &mut dyn ShardSink) -> Option<pb::ClusterRecord> {
        let remaining: Vec<NodeShape> = self
            .nodes
            .present()
            .filter(|node| node.state() == NodeState::Active || node.leaders_only)
            .map(|node| NodeShape::of(node))
            .collect();
        let fits = |group: &pb::GroupRecord| {
            let allowed = remaining
                .iter()
                .filter(|node| node.allowed_by(group.placement.as_ref()).is_ok());
            allowed.count() >= wanted_replicas(group) as usize
        };
        let unplaceable: Vec<Arc<pb::GroupRecord>> = self
            .groups
            .iter()
            .filter(|group| self.is_unused_pool_group(group) && !sets_pool_size(group) && !fits(group))
            .cloned()
            .collect();
        if unplaceable.is_empty() {
            return None;
        }
        let mut cluster = self.cluster.edit().ok()?;
        for group in unplaceable {
            self.replace_pool_group(sink, &mut cluster, &group, None);
        }
        Some(cluster)
    }

    /// Deletes an unused group that has lost its quorum partly to unrecoverable replicas, which the catalog does not
    /// record.
    pub fn drop_lost_group(&mut self, sink: &mut dyn ShardSink, lost: &pb::DropLostGroup) -> Applied {
        let mut cluster = self.cluster.edit()?;
        let group = self.groups.edit(lost.group_id)?;
        let rejected = |why: &str| MetaRejection::BadChange {
            why: format!("group {} {why}", group.group_id),
        };
        if !self.is_unused_pool_group(&group) {
            return Err(rejected("is in use"));
        }
        let is_gone = |replica: &pb::ReplicaRecord| {
            lost.unrecoverable_replicas.contains(&replica.replica_id) || self.nodes.is_on_removed_node(replica)
        };
        if !is_lost(&group, is_gone) {
            return Err(rejected("has not lost its quorum"));
        }
        let node = self.replacement_node(&group, &lost.unreachable_nodes);
        if node.is_none() && sets_pool_size(&group) && self.cluster.has(FrozenRule::StablePoolSize) {
            return Err(rejected("has no node for its replacement"));
        }
        self.replace_pool_group(sink, &mut cluster, &group, node);
        Ok(Commit::Cluster(cluster))
    }

    /// Chooses the node for a group's replacement. Returns `None` if it needs no replacement or no node is eligible.
    fn replacement_node(&self, group: &pb::GroupRecord, unreachable: &[u64]) -> Option<NodeId> {
        if wanted_replicas(group) != 1 {
            return None;
        }
        let request = Request {
            replicas: 1,
            placement: group.placement.as_ref(),
            ..Request::default()
        };
        place(&node_shapes(self, unreachable), &request).nodes.pop()
    }

    /// Deletes a group, and creates its replacement if `node` is given.
    fn replace_pool_group(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &mut pb::ClusterRecord,
        group: &pb::GroupRecord,
        node: Option<NodeId>,
    ) {
        self.groups.delete(sink, GroupId::new(group.group_id));
        cluster.pool_groups.retain(|id| *id != group.group_id);
        let Some(node) = node else { return };
        let successor = pb::GroupRecord {
            group_id: cluster.next_group_id,
            pooled: true,
            replicas: new_replicas(cluster, &[node]),
            replica_count: 1,
            placement: group.placement.clone(),
            ..pb::GroupRecord::default()
        };
        cluster.next_group_id += 1;
        cluster.pool_groups.push(successor.group_id);
        self.groups.put(sink, successor);
    }
}
