//! Splits a pooled group that is busy, or that leaves nodes unused. A shard that alone keeps its group busy gets a
//! dedicated group.
//!
//! One catalog entry creates a pooled group on the same nodes, and plans a move for every second shard. Leaders and
//! replicas are then balanced as usual. A node failure aborts the remaining moves, and they are not resumed.

use super::{GroupShape, NodeReport, Planner, Step};
use crate::wire::internal::v1::ChangeReason;
use crate::wire::v1::Placement;

/// No shard is isolated in a cluster with this many dedicated groups, because a shard never returns to its pool.
const DEDICATED_GROUPS_MAX: usize = 32;

impl Planner<'_> {
    /// Splits one group at a time, the largest first.
    pub(super) fn plan_pools(&mut self) {
        if self.has_moves || !crate::machine::migrate::accepts_splits(self.view.version) {
            return;
        }
        if let Some(step) = self.isolation() {
            self.has_moves = true;
            self.busy.extend(step.group());
            return self.act(step, "it keeps its group busy".to_owned());
        }
        let groups = self.view.groups.values().filter(|group| self.may_split(group));
        let candidates = groups.filter_map(|group| Some((group, self.reason_to_split(group)?)));
        if let Some((group, why)) = candidates.max_by_key(|(group, _)| group.shards) {
            // Replicas are balanced afterwards, so that no shard is copied twice.
            self.has_moves = true;
            if !self.is_handled(group.id) {
                self.act(Step::SplitGroup { group: group.id }, why.to_owned());
            }
        }
    }

    /// Returns the move of a shard that delays the other shards of its group.
    fn isolation(&self) -> Option<Step> {
        let groups = self.view.groups.values();
        if groups.clone().filter(|group| !group.pooled).count() >= DEDICATED_GROUPS_MAX {
            return None;
        }
        let mut movable = groups.filter(|group| !self.is_handled(group.id) && self.may_lose_shards(group));
        movable.find_map(|group| {
            let &(stream, shard) = self.leader_report(group)?.dominant.get(&group.id)?;
            Some(Step::SplitShard {
                stream,
                shard,
                from: group.id,
                reason: ChangeReason::Balance,
            })
        })
    }

    fn may_lose_shards(&self, group: &GroupShape) -> bool {
        group.pooled
            && group.formed
            && group.wanted > 1
            && group.shards > 1
            && !self.held.contains(&group.id)
            && group.replicas.iter().all(|replica| self.may_lead(replica.node))
            && self.unavailable_replica(group).is_none()
    }

    fn may_split(&self, group: &GroupShape) -> bool {
        let earlier = self.reports.splits.get(&group.id);
        self.may_lose_shards(group)
            && earlier.is_none_or(|(_, before)| group.shards < *before)
            && self.pool_has_room(group)
    }

    /// A pool can also be filled by the shards of one stream, or by aborted splits. It then grows to at most twice its
    /// size for a group with more than one and a half times its share, whose halves are closer to that share.
    fn pool_has_room(&self, group: &GroupShape) -> bool {
        let (pool, size) = (self.pool(group.wanted, group.placement.as_ref()), self.view.pool_size);
        let share = (pool.iter().sum::<u32>() as usize).div_ceil(size.max(1));
        pool.len() < size || (pool.len() < 2 * size && group.shards as usize > share + share.div_ceil(2))
    }

    /// Returns the number of shards in each group of a pool.
    fn pool(&self, replicas: u32, placement: Option<&Placement>) -> Vec<u32> {
        let alike =
            |group: &&GroupShape| group.pooled && group.wanted == replicas && group.placement.as_ref() == placement;
        self.view
            .groups
            .values()
            .filter(alike)
            .map(|group| group.shards)
            .collect()
    }

    fn reason_to_split(&self, group: &GroupShape) -> Option<&'static str> {
        let active = self.nodes.values().filter(|node| self.is_active(node.id));
        if active
            .filter(|node| node.allowed_by(group.placement.as_ref()).is_ok())
            .count()
            > group.wanted as usize
        {
            return Some("its shards can use more nodes");
        }
        let is_busy = self.leader_report(group)?.busy.contains(&group.id);
        is_busy.then_some("it is busy")
    }

    fn leader_report(&self, group: &GroupShape) -> Option<&NodeReport> {
        let leader = group.replica(self.reports.groups.get(&group.id)?.leader)?;
        self.reports.nodes.get(&leader.node)
    }
}
