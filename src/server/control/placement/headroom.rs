//! Keeps the first copies of a group from filling a disk.
//!
//! A node accepts any snapshot that fits. An upgrade or a new node makes every group with one replica grow, so that rule
//! alone would leave no space for publishes.

use super::{GroupShape, Planner, Step};
use crate::model::{GroupId, NodeId};

/// A node keeps one part in this many of its space for messages free.
const FREE_PART: u64 = 5;

impl Planner<'_> {
    /// Returns the size of a group that has one voter, or 0 for any other.
    fn sole_copy_bytes(&self, group: GroupId) -> u64 {
        let reports = self.reports.nodes.values();
        let sizes = reports.filter_map(|report| report.sole_copies.get(&group));
        sizes.copied().max().unwrap_or(0)
    }

    /// Returns the size of the first copies that a node is receiving, or will receive under this plan.
    fn incoming_bytes(&self, node: NodeId) -> u64 {
        let is_receiving = |group: &&GroupShape| {
            let added = group.change.iter().flat_map(|change| &change.add);
            added
                .filter_map(|id| group.replica(*id))
                .any(|replica| replica.node == node)
        };
        let running = self.view.groups.values().filter(is_receiving).map(|group| group.id);
        let planned = self.actions.iter().filter_map(|action| {
            let Step::ChangeReplicas { group, add, .. } = &action.step else {
                return None;
            };
            add.contains(&node).then_some(*group)
        });
        running.chain(planned).map(|group| self.sole_copy_bytes(group)).sum()
    }

    /// Returns the nodes that a further replica of a group with one voter would leave with too little free space.
    pub(super) fn without_headroom(&self, group: &GroupShape) -> Vec<(NodeId, String)> {
        let bytes = self.sole_copy_bytes(group.id);
        if bytes == 0 {
            return Vec::new();
        }
        let tight = self.reports.nodes.iter().filter(|(node, report)| {
            report.available_bytes.is_some_and(|available| {
                let kept_free = available.saturating_add(report.bytes) / FREE_PART;
                available < kept_free + self.incoming_bytes(**node) + bytes
            })
        });
        let why = "the group's data would leave less than a fifth of its disk space free";
        tight.map(|(node, _)| (*node, why.to_owned())).collect()
    }
}
