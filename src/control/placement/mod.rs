//! Placement: one plan for all changes, so that healing, scaling, draining, balancing and the moves of shards never
//! conflict. [`plan`] is pure: from the catalog's shape, the reports of nodes and leaders, and the time it computes
//! actions with their reasons. Applied repeatedly, it reaches a stable state.
//!
//! Order of precedence: the meta group, shards that are being moved, lost replicas, replica counts, drained nodes, the
//! placement that streams ask for, shards to be split out, leaders, spread, load. A group does one thing at a time.

mod action;
mod balance;
mod groups;
mod leaders;
mod meta;
mod moves;
mod report;

use std::collections::{BTreeMap, BTreeSet};

pub use crate::machine::placement::{
    Choice, ClusterShape, GroupShape, NodeShape, Nodes, Request, Settings, Verdict, VerdictKind, place,
};
use crate::model::{GroupId, NodeId, TimeUs};
use crate::wire::internal::v1::NodeState;
pub use action::{Action, Step};
pub use report::{GroupReport, LIVE_FOR_US, MetaReport, NodeReport, Reports};

/// The current actions, in order of precedence. A blocked action gives the reason; the others can all be done at once.
/// Planning again while they are being done is harmless: each carries the epoch that it was planned from.
pub fn plan(view: &ClusterShape, reports: &Reports, now: TimeUs) -> Vec<Action> {
    let mut planner = Planner::new(view, reports, now);
    planner.plan_meta();
    planner.plan_moves();
    planner.plan_groups();
    planner.plan_splits();
    planner.plan_leaders();
    planner.plan_balance();
    planner.actions
}

/// The cluster, with the reports and the decisions so far.
struct Planner<'a> {
    view: &'a ClusterShape,
    reports: &'a Reports,
    /// With liveness, and with what will be on each node when everything under way or decided is done.
    nodes: Nodes,
    /// Nodes that are gone for good, as far as is known; those in maintenance may come back (see `is_lost`).
    gone: BTreeSet<NodeId>,
    /// Replicas that come to or leave each node.
    moving: BTreeMap<NodeId, u32>,
    /// Groups with a change under way or decided.
    busy: BTreeSet<GroupId>,
    /// Groups that need something that is not available now. Their leaders may still change.
    held: BTreeSet<GroupId>,
    /// Some replica is being moved, or has to be.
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
            let silent_us = now.get().saturating_sub(reports.heard_of(node.id).get());
            // A live node is not gone, however short `replace_after` is: its replicas would be rebuilt on the same
            // node.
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
                // A change in a group without a leader makes no progress, and occupies no slot.
                let goes_on = reports.groups.contains_key(&group.id);
                for id in change.add.iter().chain(&change.remove).filter(|_| goes_on) {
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
            // Nor does it hold up the others.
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

    /// Whether the group's replicas are already dealt with in this plan.
    fn is_taken(&self, group: GroupId) -> bool {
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

    /// Whether only leaders are drained from a node.
    fn in_maintenance(&self, node: NodeId) -> bool {
        let is = |node: &NodeShape| node.state == NodeState::Draining && node.leaders_only;
        self.nodes.get(&node).is_some_and(is)
    }

    /// Whether a node's replicas have to be rebuilt elsewhere. A node in maintenance is waited for, however long it
    /// takes: its operator wants no copies of its data.
    fn is_lost(&self, node: NodeId) -> bool {
        self.gone.contains(&node) && !self.in_maintenance(node)
    }

    /// Why leaders leave a node: it is drained, or else its disk is full.
    fn why_it_leaves(&self, node: NodeId) -> String {
        let name = self.name(node);
        match (self.is_active(node), self.in_maintenance(node)) {
            (true, _) => format!("{name} has little space left"),
            (false, true) => format!("{name} is in maintenance"),
            (false, false) => format!("{name} is drained"),
        }
    }

    /// "name (#3)".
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

    /// Nodes that cannot take a replica of the group now, whatever the reason for it.
    fn excluded(&self, group: &GroupShape) -> BTreeMap<NodeId, String> {
        let mut excluded = self.taken(group);
        let nodes = self.nodes.keys();
        let small = nodes.filter(|id| self.reports.lacks_room(**id, group.id));
        excluded.extend(small.map(|id| (*id, "it has no space for what the group holds".to_string())));
        excluded
    }

    /// Nodes that cannot take a replica of the group until something else is finished.
    fn taken(&self, group: &GroupShape) -> BTreeMap<NodeId, String> {
        let leaving = group.leaving.iter();
        let mut excluded = self.full();
        excluded.extend(leaving.map(|id| (*id, "its former replica of the group is not yet set aside".to_string())));
        excluded
    }

    /// Nodes that have as many replicas under way as they may.
    fn full(&self) -> BTreeMap<NodeId, String> {
        let max = self.view.settings.moves_per_node_max;
        self.moving
            .iter()
            .filter(|(_, count)| **count >= max)
            .map(|(id, count)| (*id, format!("{count} replicas are on their way to or from it")))
            .collect()
    }
}
