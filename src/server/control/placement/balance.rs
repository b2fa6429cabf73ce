//! Balances replicas across zones and nodes when no other replica change is in progress.
//!
//! Each move makes either a group's replica counts per zone or the replica counts per node more even: it reduces the
//! sum of their squares. Balancing therefore terminates and never reverses a move.

use std::collections::BTreeMap;

use super::{Planner, Request, place};
use crate::machine::placement::{GroupShape, ReplicaShape};
use crate::model::NodeId;
use crate::wire::internal::v1::ChangeReason;

/// Two nodes whose replica counts differ by at most this number are always considered balanced.
const MIN_IMBALANCE_TOLERANCE: u32 = 2;
/// Two nodes are also considered balanced if their replica counts differ by at most the mean count per node divided by
/// this value.
const IMBALANCE_TOLERANCE_DIVISOR: u32 = 10;
/// Maximum number of pairs of source and target node that are considered for one replica move. The most imbalanced
/// pairs are considered first.
const PAIRS_MAX: usize = 64;

impl Planner<'_> {
    pub(super) fn plan_balance(&mut self) {
        if self.has_moves {
            return;
        }
        self.spread_across_zones();
        if self.has_moves {
            return;
        }
        while self.balance_one_replica() {}
    }

    /// Returns true if the group's replicas may be moved for balance. Excludes groups with a replica on a node in
    /// maintenance, because that node is expected to return with its data. Also excludes groups with a single copy of
    /// their data, because balance alone does not justify moving the only copy.
    fn may_balance(&self, group: &GroupShape) -> bool {
        let is_only_copy = group.shards > 0 && group.voters().count() < 2;
        !is_only_copy && !self.is_handled(group.id) && !group.voters().any(|replica| self.in_maintenance(replica.node))
    }

    fn zone(&self, node: NodeId) -> &str {
        self.nodes.get(&node).map_or("", |node| node.zone.as_str())
    }

    /// Counts a group's voters per zone, excluding one replica.
    fn zones_without(&self, group: &GroupShape, without: &ReplicaShape) -> BTreeMap<&str, u32> {
        let mut zones = BTreeMap::new();
        for replica in group.voters().filter(|replica| replica.id != without.id) {
            *zones.entry(self.zone(replica.node)).or_default() += 1;
        }
        zones
    }

    /// Moves replicas that share a zone to a zone with fewer replicas of the group.
    fn spread_across_zones(&mut self) {
        let view = self.view;
        for group in view.groups.values() {
            if !self.may_balance(group) {
                continue;
            }
            let full = self.nodes_at_move_limit();
            let mut found = None;
            for replica in group.voters().filter(|replica| !full.contains_key(&replica.node)) {
                let zones = self.zones_without(group, replica);
                let here = zones.get(self.zone(replica.node)).copied().unwrap_or(0);
                if here == 0 {
                    continue;
                }
                let mut exclude = self.excluded(group);
                exclude.insert(replica.node, "the replica is moving away from it".into());
                let request = Request {
                    replicas: 1,
                    holding: group.voters().filter(|r| r.id != replica.id).map(|r| r.node).collect(),
                    placement: group.placement.as_ref(),
                    exclude,
                    ..Request::default()
                };
                let Some(node) = place(&self.nodes, &request).nodes.first().copied() else {
                    continue;
                };
                let there = zones.get(self.zone(node)).copied().unwrap_or(0);
                if there < here {
                    found = Some((
                        replica,
                        node,
                        format!("zone {:?} holds {} of its replicas", self.zone(replica.node), here + 1),
                    ));
                    break;
                }
            }
            let Some((replica, node, why)) = found else { continue };
            let health = self.health(group);
            if health.blocker().is_some() {
                continue;
            }
            self.change(&health, vec![node], vec![replica.id], ChangeReason::Balance, why, None);
            self.busy.insert(group.id);
        }
    }

    /// Moves one replica from a heavily loaded node to a lightly loaded one. Returns false if no move is possible.
    fn balance_one_replica(&mut self) -> bool {
        let full = self.nodes_at_move_limit();
        let mut nodes: Vec<(u32, NodeId)> = self
            .nodes
            .values()
            .filter(|node| self.is_active(node.id) && !full.contains_key(&node.id))
            .map(|node| (node.replicas, node.id))
            .collect();
        nodes.sort_unstable();
        let sum: u32 = nodes.iter().map(|(replicas, _)| replicas).sum();
        let mean = sum.checked_div(nodes.len() as u32).unwrap_or(0);
        let uneven = MIN_IMBALANCE_TOLERANCE.max(mean / IMBALANCE_TOLERANCE_DIVISOR);
        let mut pairs = Vec::new();
        for (most, from) in nodes.iter().rev() {
            for (least, to) in nodes.iter().take_while(|(least, _)| least + uneven < *most) {
                pairs.push((std::cmp::Reverse(most - least), *from, *to, *most, *least));
            }
        }
        pairs.sort_unstable();
        pairs.truncate(PAIRS_MAX);
        let view = self.view;
        let mut on: BTreeMap<NodeId, Vec<&GroupShape>> = BTreeMap::new();
        for group in view.groups.values().filter(|group| self.may_balance(group)) {
            for replica in group.voters() {
                on.entry(replica.node).or_default().push(group);
            }
        }
        for (_, from, to, most, least) in pairs {
            let here = on.get(&from).map_or(&[][..], Vec::as_slice);
            let fits = |group: &&&GroupShape| self.may_move(group, from, to);
            // Prefer followers, which can move without a leadership transfer.
            let leads = |group: &GroupShape| {
                let leader = self.reports.groups.get(&group.id).map(|report| report.leader);
                group
                    .voters()
                    .any(|replica| replica.node == from && Some(replica.id) == leader)
            };
            let Some(group) = here
                .iter()
                .filter(fits)
                .min_by_key(|group| (leads(group), group.id))
                .copied()
            else {
                continue;
            };
            let Some(replica) = group.voters().find(|replica| replica.node == from) else {
                continue;
            };
            let why = format!(
                "{} holds {most} replicas, {} holds {least}",
                self.name(from),
                self.name(to)
            );
            let health = self.health(group);
            self.change(&health, vec![to], vec![replica.id], ChangeReason::Balance, why, None);
            self.busy.insert(group.id);
            return true;
        }
        false
    }

    /// Returns true if the group's replica can move between the two nodes without worsening the zone spread. A
    /// group with an offline or lagging replica stays in place, because it depends on all of its other replicas.
    fn may_move(&self, group: &GroupShape, from: NodeId, to: NodeId) -> bool {
        let Some(replica) = group.voters().find(|replica| replica.node == from) else {
            return false;
        };
        let allowed = self
            .nodes
            .get(&to)
            .is_some_and(|node| node.allowed_by(group.placement.as_ref()).is_ok());
        if !allowed
            || self.reports.is_out_of_space(to, group.id)
            || group.leaving.contains(&to)
            || group.nodes_after().any(|node| node == to)
            || self.health(group).blocker().is_some()
            || self.unavailable_replica(group).is_some()
        {
            return false;
        }
        let zones = self.zones_without(group, replica);
        let count = |node| zones.get(self.zone(node)).copied().unwrap_or(0);
        count(to) <= count(from)
    }
}
