//! Plans leadership transfers.
//!
//! Leadership moves off drained nodes and nodes with a full disk immediately. Otherwise leaders are balanced, so that
//! the number of groups led by each node differs by at most one, as far as replica placement allows. Within that
//! rule, the shards of pooled groups are spread too. A group is left out of balancing while one of its voters is offline
//! or catching up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Planner, Step};
use crate::machine::placement::{GroupShape, ReplicaShape};
use crate::model::{GroupId, NodeId, ReplicaId};

/// Maximum number of leadership transfers that one plan makes to balance leaders.
const TRANSFERS_MAX: usize = 16;

/// A possible leadership transfer: the group, its current leader, and the target replica.
type Transfer = (GroupId, ReplicaId, ReplicaId);
/// Possible leadership transfers, indexed by source node and target node.
type Edges = BTreeMap<NodeId, BTreeMap<NodeId, Vec<Transfer>>>;

impl Planner<'_> {
    /// Chooses the next leader: a live, caught-up voter on the active node that leads the fewest groups.
    pub(super) fn successor(&self, group: &GroupShape, leader: ReplicaId, except: &[ReplicaId]) -> Option<ReplicaId> {
        self.candidates(group, leader)
            .filter(|(id, node)| !except.contains(id) && self.may_lead(*node))
            .min_by_key(|(id, node)| (self.nodes.get(node).map(|node| node.leaders), *id))
            .map(|(id, _)| id)
    }

    /// Chooses a successor for a leader that is being removed. If no voter on an active node qualifies, falls back to a
    /// voter on a drained node.
    ///
    /// There is no fallback if the leader's own node is active, because leadership would be transferred straight back
    /// from the drained node, in an endless loop. In that case the replacement replica must be added first.
    pub(super) fn any_successor(
        &self,
        group: &GroupShape,
        leader: ReplicaId,
        except: &[ReplicaId],
    ) -> Option<ReplicaId> {
        let is_active = group.replica(leader).is_some_and(|leader| self.is_active(leader.node));
        let mut candidates = self
            .candidates(group, leader)
            .filter(|(id, _)| !is_active && !except.contains(id));
        let successor = self.successor(group, leader, except);
        successor.or_else(|| Some(candidates.next()?.0))
    }

    /// Returns true if the node may receive leadership.
    pub(super) fn may_lead(&self, node: NodeId) -> bool {
        let stopping = self.reports.nodes.get(&node).is_some_and(|report| report.stopping);
        self.is_active(node) && !stopping && !self.reports.is_full(node)
    }

    fn candidates(&self, group: &GroupShape, leader: ReplicaId) -> impl Iterator<Item = (ReplicaId, NodeId)> {
        let current = self.reports.groups.get(&group.id).map(|report| &report.current);
        group
            .voters()
            .filter(move |replica| replica.id != leader && current.is_some_and(|ids| ids.contains(&replica.id)))
            .filter(|replica| self.is_live(replica.node) && !self.reports.is_damaged(replica.node, replica.id))
            .map(|replica| (replica.id, replica.node))
    }

    /// Updates the per-node leader counts for a planned transfer.
    pub(super) fn move_leader(&mut self, group: &GroupShape, from: ReplicaId, to: ReplicaId) {
        let node_of = |id: ReplicaId| group.replica(id).map(|replica| replica.node);
        if let Some(node) = node_of(from).and_then(|id| self.nodes.get_mut(&id)) {
            node.leaders = node.leaders.saturating_sub(1);
        }
        if let Some(node) = node_of(to).and_then(|id| self.nodes.get_mut(&id)) {
            node.leaders += 1;
        }
    }

    /// Reports that leadership must move but no voter can take it.
    pub(super) fn no_candidate(&mut self, group: GroupId, why: String) {
        let blocked = "no other voter can lead: all are offline, lagging, or on drained nodes".to_string();
        self.blocked(Step::Hold { group, no_node: false }, why, blocked);
    }

    fn leader_of(&self, group: &GroupShape) -> Option<(ReplicaId, NodeId)> {
        let leader = self.reports.groups.get(&group.id)?.leader;
        let replica = group.voters().find(|replica| replica.id == leader)?;
        Some((leader, replica.node))
    }

    pub(super) fn plan_leaders(&mut self) {
        self.evict_leaders();
        self.balance_leaders();
    }

    /// Moves leadership off drained nodes, ahead of any other change to the group. Also moves leadership off nodes with
    /// a full disk, because they reject publishes to the groups that they lead.
    fn evict_leaders(&mut self) {
        let view = self.view;
        for group in view.groups.values() {
            let handed_over = |action: &super::Action| {
                matches!(action.step, Step::TransferLeader { .. }) && action.step.group() == Some(group.id)
            };
            let Some((from, node)) = self.leader_of(group) else {
                continue;
            };
            let joint = group.change.as_ref().is_some_and(|change| change.ready);
            let is_full = self.reports.is_full(node);
            let may_stay = self.is_active(node) && !is_full;
            if may_stay || !self.is_live(node) || joint || self.actions.iter().any(handed_over) {
                continue;
            }
            let why = self.leader_eviction_reason(node);
            let Some(to) = self.successor(group, from, &[]) else {
                // If the replica must also move, `relocate` reports why that is blocked.
                if self.in_maintenance(node) && group.voters().count() > 1 {
                    self.no_candidate(group.id, why);
                }
                continue;
            };
            self.move_leader(group, from, to);
            let group = group.id;
            // Postpone the group's other planned changes to the next round.
            self.actions
                .retain(|action| action.step.group() != Some(group) || action.blocked.is_some());
            self.act(Step::TransferLeader { group, from, to }, why);
            self.busy.insert(group);
        }
    }

    /// Plans transfers from a node to another node that leads at least two fewer groups. If no direct transfer is
    /// possible, uses a chain of transfers through intermediate nodes. Each chain reduces the sum of squares of the
    /// per-node leader counts, so balancing terminates.
    fn balance_leaders(&mut self) {
        let view = self.view;
        let mut edges = Edges::new();
        // Skip groups with an offline or lagging voter. That voter may soon be a candidate for leadership, and needs
        // the current leader in order to catch up. Lost voters do not cause a group to be skipped.
        let is_whole = |group: &GroupShape| {
            let current = self.reports.groups.get(&group.id).map(|report| &report.current);
            let is_there = |id: &ReplicaId| current.is_some_and(|ids| ids.contains(id));
            let mut voters = group.voters();
            let is_lost =
                |voter: &ReplicaShape| self.gone.contains(&voter.node) || self.reports.is_damaged(voter.node, voter.id);
            voters.all(|voter| is_there(&voter.id) || is_lost(voter))
        };
        // Do not revert a recently requested transfer.
        let ordered = |group: &GroupShape| {
            let mut reports = self.reports.nodes.values();
            reports.any(|report| report.recently_transferred.contains(&group.id))
        };
        for group in view
            .groups
            .values()
            .filter(|group| !self.busy.contains(&group.id) && !ordered(group) && is_whole(group))
        {
            let Some((leader, from)) = self.leader_of(group) else {
                continue;
            };
            if !self.is_active(from) {
                continue;
            }
            for (candidate, to) in self.candidates(group, leader).filter(|(_, to)| self.may_lead(*to)) {
                let ways = edges.entry(from).or_default().entry(to).or_default();
                ways.push((group.id, leader, candidate));
            }
        }
        let mut moved: BTreeSet<GroupId> = BTreeSet::new();
        while moved.len() < TRANSFERS_MAX {
            let Some(path) = self.leader_path(&edges, &moved) else {
                break;
            };
            for transfer in path {
                moved.insert(transfer.0);
                self.transfer(transfer, |from, to| format!("{from} leads more groups than {to}"));
            }
        }
        if moved.is_empty() {
            for transfer in self.shard_exchange(&edges).unwrap_or_default() {
                self.transfer(transfer, |from, to| {
                    format!("{from} and {to} lead uneven numbers of shards")
                });
            }
        }
    }

    /// Plans a transfer. `why` receives the names of the two nodes.
    fn transfer(&mut self, (group, from, to): Transfer, why: fn(&str, &str) -> String) {
        let view = self.view;
        let Some(shape) = view.groups.get(&group) else { return };
        let name_of = |id| self.name(shape.replica(id).map_or(NodeId::new(0), |replica| replica.node));
        let why = why(&name_of(from), &name_of(to));
        self.move_leader(shape, from, to);
        self.busy.insert(group);
        self.act(Step::TransferLeader { group, from, to }, why);
    }

    /// Finds a transfer or a swap that relieves a node which leads over 1.5 times as many pooled shards as another. It
    /// keeps the leader counts as even as they are, and reduces the sum of squares of the shard counts.
    fn shard_exchange(&self, edges: &Edges) -> Option<Vec<Transfer>> {
        let is_counted = |group: &&GroupShape| group.pooled && group.wanted > 1 && group.shards > 0;
        let mut led = BTreeMap::<NodeId, u32>::new();
        for group in self.view.groups.values().filter(is_counted) {
            if let Some((_, node)) = self.leader_of(group) {
                *led.entry(node).or_default() += group.shards;
            }
        }
        let leaders = |id| self.nodes.get(&id).map_or(0, |node| node.leaders);
        let ways = |from, to| {
            let ways = edges
                .get(&from)
                .and_then(|targets| targets.get(&to))
                .into_iter()
                .flatten();
            ways.filter_map(|way| Some((*way, self.view.groups.get(&way.0).filter(is_counted)?.shards)))
        };
        for (&from, &more) in &led {
            for &to in edges.get(&from).into_iter().flat_map(BTreeMap::keys) {
                let fewer = led.get(&to).copied().unwrap_or(0);
                if more <= fewer + fewer / 2 {
                    continue;
                }
                let evens_out = |shards| (1..more - fewer).contains(&shards);
                for (way, shards) in ways(from, to) {
                    if leaders(from) > leaders(to) && evens_out(shards) {
                        return Some(vec![way]);
                    }
                    if let Some((back, _)) = ways(to, from).find(|(_, back)| evens_out(shards.saturating_sub(*back))) {
                        return Some(vec![way, back]);
                    }
                }
            }
        }
        None
    }

    /// Uses breadth-first search to find a chain of leadership transfers from a node to another node that leads at
    /// least two fewer groups.
    fn leader_path(&self, edges: &Edges, moved: &BTreeSet<GroupId>) -> Option<Vec<Transfer>> {
        let leaders = |id: &NodeId| self.nodes.get(id).map_or(0, |node| node.leaders);
        let mut starts: Vec<NodeId> = edges.keys().copied().collect();
        starts.sort_by_key(|id| (std::cmp::Reverse(leaders(id)), *id));
        for start in starts {
            let mut came: BTreeMap<NodeId, (NodeId, Transfer)> = BTreeMap::new();
            let mut todo = VecDeque::from([start]);
            let mut best: Option<(u32, usize, NodeId)> = None;
            let mut reached = 0;
            while let Some(node) = todo.pop_front() {
                reached += 1;
                if leaders(&node) + 2 <= leaders(&start) {
                    let found = (leaders(&node), reached, node);
                    best = Some(best.map_or(found, |best| best.min(found)));
                }
                for (next, ways) in edges.get(&node).into_iter().flatten() {
                    if *next == start || came.contains_key(next) {
                        continue;
                    }
                    let Some(way) = ways.iter().find(|(group, _, _)| !moved.contains(group)) else {
                        continue;
                    };
                    came.insert(*next, (node, *way));
                    todo.push_back(*next);
                }
            }
            let Some((_, _, mut at)) = best else { continue };
            let mut path = Vec::new();
            while let Some((before, way)) = came.get(&at) {
                path.push(*way);
                at = *before;
            }
            path.reverse();
            return Some(path);
        }
        None
    }
}
