//! The placement planner.
//!
//! One planner decides all changes, so that repair, scaling, draining, balancing and shard moves never conflict.
//! [`plan`] is a pure function. It takes the catalog, the reports of nodes and leaders, and the current time, and
//! returns a list of actions with their reasons. Repeatedly planning and executing the actions converges to a stable
//! state.
//!
//! In order of priority, the planner handles: the catalog's own group, shard moves in progress, lost replicas, replica
//! counts, drained nodes, placement constraints, shards that must leave a pooled group, leaders, zone spread, and load.
//! A group has at most one change at a time.

mod action;
mod balance;
mod catalog;
mod groups;
mod headroom;
mod leaders;
mod moves;
mod pools;
mod report;

use std::collections::{BTreeMap, BTreeSet};

pub use crate::machine::placement::{
    Choice, ClusterShape, GroupShape, NodeShape, Nodes, Request, Settings, Verdict, VerdictKind, place,
};
use crate::model::{GroupId, NodeId, TimeUs};
use crate::wire::internal::v1::NodeState;
pub use action::{Action, Step};
pub use report::{GroupReport, LIVENESS_TIMEOUT_US, MetaReport, NodeReport, Reports};

/// Returns the next actions in order of priority.
///
/// A blocked action includes the reason why it cannot run. All other actions can run concurrently. It is safe to plan
/// again while they run, because each action names the version (epoch) of the group's membership that it was planned
/// from.
pub fn plan(view: &ClusterShape, reports: &Reports, now: TimeUs) -> Vec<Action> {
    let mut planner = Planner::new(view, reports, now);
    planner.plan_meta();
    planner.plan_moves();
    planner.plan_groups();
    planner.plan_splits();
    planner.plan_leaders();
    planner.plan_pools();
    planner.plan_balance();
    planner.actions
}

/// Working state of one planning run.
struct Planner<'a> {
    view: &'a ClusterShape,
    reports: &'a Reports,
    /// The nodes with their liveness, and with the load they will have once all running and planned changes complete.
    nodes: Nodes,
    /// Nodes that were removed or have been offline for longer than `replace_after`. Includes nodes in maintenance; see
    /// `is_lost`.
    gone: BTreeSet<NodeId>,
    /// Number of replicas that are moving to or from each node.
    moving: BTreeMap<NodeId, u32>,
    /// Groups with a running or planned membership change.
    busy: BTreeSet<GroupId>,
    /// Groups whose membership change is blocked. Their leadership can still be transferred.
    held: BTreeSet<GroupId>,
    /// True if any replica is moving or needs to move.
    has_moves: bool,
    actions: Vec<Action>,
}

impl<'a> Planner<'a> {
    fn new(view: &'a ClusterShape, reports: &'a Reports, now: TimeUs) -> Self {
        let mut nodes = view.nodes.clone();
        let mut gone = BTreeSet::new();
        for node in nodes.values_mut() {
            let report = reports.nodes.get(&node.id);
            node.replicas = 0;
            node.leaders = 0;
            node.bytes = report.map_or(0, |report| report.bytes);
            node.live = node.state != NodeState::Removed && reports.is_live(node.id, now);
            let silent_us = now.get().saturating_sub(reports.last_seen(node.id).get());
            // A live node is never considered gone, however short `replace_after` is. Otherwise its replicas would be
            // rebuilt on the same node.
            if node.state == NodeState::Removed || (!node.live && silent_us > view.settings.replace_after_us) {
                gone.insert(node.id);
            }
        }
        let mut moving: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut busy = BTreeSet::new();
        for group in view.groups.values() {
            for id in group.nodes_after() {
                if let Some(node) = nodes.get_mut(&id) {
                    node.replicas += 1;
                }
            }
            let leader = reports
                .groups
                .get(&group.id)
                .and_then(|report| group.replica(report.leader));
            if let Some(node) = leader.and_then(|leader| nodes.get_mut(&leader.node)) {
                node.leaders += 1;
            }
            if let Some(change) = &group.change {
                busy.insert(group.id);
                // A membership change in a leaderless group makes no progress, so it does not count towards its nodes'
                // limit of concurrent moves.
                if !reports.groups.contains_key(&group.id) {
                    continue;
                }
                for id in change.add.iter().chain(&change.remove) {
                    if let Some(replica) = group.replica(*id) {
                        *moving.entry(replica.node).or_default() += 1;
                    }
                }
            }
        }
        for moving in &view.moves {
            busy.extend([moving.from, moving.to]);
        }
        Self {
            // A membership change in a leaderless group does not block balancing either.
            has_moves: busy.iter().any(|group| reports.groups.contains_key(group)),
            view,
            reports,
            nodes,
            gone,
            moving,
            busy,
            held: BTreeSet::new(),
            actions: Vec::new(),
        }
    }

    /// Returns true if the group already has a running, planned or blocked membership change.
    fn is_handled(&self, group: GroupId) -> bool {
        self.busy.contains(&group) || self.held.contains(&group)
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.live)
    }

    fn is_active(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|node| node.live && node.state == NodeState::Active)
    }

    fn state(&self, node: NodeId) -> NodeState {
        self.nodes.get(&node).map_or(NodeState::Removed, |node| node.state)
    }

    /// Returns true if the node is in maintenance: it is drained of leadership only, and keeps its replicas.
    fn in_maintenance(&self, node: NodeId) -> bool {
        let is = |node: &NodeShape| node.state == NodeState::Draining && node.leaders_only;
        self.nodes.get(&node).is_some_and(is)
    }

    /// Returns true if the node's replicas must be rebuilt elsewhere. Never true for a node in maintenance, because the
    /// operator has asked that its data not be copied.
    fn is_lost(&self, node: NodeId) -> bool {
        self.gone.contains(&node) && !self.in_maintenance(node)
    }

    /// Describes why leadership must leave a node: it is drained, in maintenance, or low on disk space.
    fn leader_eviction_reason(&self, node: NodeId) -> String {
        let name = self.name(node);
        match (self.is_active(node), self.in_maintenance(node)) {
            (true, _) => format!("{name} is low on disk space"),
            (false, true) => format!("{name} is in maintenance"),
            (false, false) => format!("{name} is drained"),
        }
    }

    /// Formats a node as "name (#3)".
    fn name(&self, node: NodeId) -> String {
        match self.nodes.get(&node) {
            Some(shape) => format!("{} ({node})", shape.name),
            None => node.to_string(),
        }
    }

    fn act(&mut self, step: Step, why: String) {
        self.actions.push(Action {
            step,
            why,
            blocked: None,
        });
    }

    fn blocked(&mut self, step: Step, why: String, blocked: String) {
        self.actions.push(Action {
            step,
            why,
            blocked: Some(blocked),
        });
    }

    /// Returns the nodes that cannot receive a replica of the group now, each with the reason.
    fn excluded(&self, group: &GroupShape) -> BTreeMap<NodeId, String> {
        let mut excluded = self.temporarily_excluded(group);
        let nodes = self.nodes.keys();
        let small = nodes.filter(|id| self.reports.is_out_of_space(**id, group.id));
        excluded.extend(small.map(|id| {
            (
                *id,
                "it does not have enough free space for the group's data".to_string(),
            )
        }));
        excluded
    }

    /// Returns the nodes that cannot receive a replica of the group until another operation finishes.
    fn temporarily_excluded(&self, group: &GroupShape) -> BTreeMap<NodeId, String> {
        let leaving = group.leaving.iter();
        let mut excluded = self.nodes_at_move_limit();
        excluded.extend(leaving.map(|id| {
            (
                *id,
                "its previous replica of the group has not been deleted yet".to_string(),
            )
        }));
        excluded
    }

    /// Returns the nodes that have reached their limit of concurrent replica moves, `moves_per_node_max`.
    fn nodes_at_move_limit(&self) -> BTreeMap<NodeId, String> {
        let max = self.view.settings.moves_per_node_max;
        self.moving
            .iter()
            .filter(|(_, count)| **count >= max)
            .map(|(id, count)| (*id, format!("{count} replicas are already moving to or from it")))
            .collect()
    }
}
