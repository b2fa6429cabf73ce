//! Chooses the node for a publish session: the one that leads most of the stream's shards.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::wire::v1;

/// Minimum time between two moves of the session to another node.
const MOVE_INTERVAL_MIN: Duration = Duration::from_secs(3);

/// The leaders of the stream's shards, as far as the server has reported them.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    /// The node that serves the session.
    session_node: u64,
    by_shard: BTreeMap<u32, v1::ShardLeader>,
    /// Whether leaders have changed since the session's node was last found to be the best.
    needs_check: bool,
    /// When `better_node` last returned an address.
    suggested: Option<Instant>,
}

impl Leaders {
    pub(super) fn opened(&mut self, opened: &v1::PublishOpened) {
        self.session_node = opened.node_id;
        self.update(opened.leaders.clone());
    }

    pub(super) fn update(&mut self, leaders: Vec<v1::ShardLeader>) {
        self.needs_check |= !leaders.is_empty();
        self.by_shard.extend(leaders.into_iter().map(|l| (l.shard, l)));
    }

    /// Returns the address of the node that leads the most shards, if it leads more than the session's node and no move
    /// was suggested recently.
    pub(super) fn better_node(&mut self, now: Instant) -> Option<&str> {
        // Usually no leader has changed.
        if !self.needs_check {
            return None;
        }
        if self
            .suggested
            .is_some_and(|at| now.saturating_duration_since(at) < MOVE_INTERVAL_MIN)
        {
            return None;
        }
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        for leader in self.by_shard.values() {
            *counts.entry(leader.node_id).or_default() += 1;
        }
        let led_here = counts.get(&self.session_node).copied().unwrap_or(0);
        let (node, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        if count <= led_here {
            self.needs_check = false;
            return None;
        }
        self.suggested = Some(now);
        let leader = self.by_shard.values().find(|l| l.node_id == node)?;
        Some(&leader.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announce(leaders: &mut Leaders, shards: &[(u32, u64)]) {
        let leads = shards.iter().map(|&(shard, node_id)| v1::ShardLeader {
            shard,
            node_id,
            address: format!("n{node_id}"),
        });
        leaders.update(leads.collect());
    }

    #[test]
    fn session_moves_to_majority_leader_with_rate_limit() {
        let now = Instant::now();
        let mut leaders = Leaders::default();
        announce(&mut leaders, &[(0, 2), (1, 2)]);
        leaders.opened(&v1::PublishOpened {
            node_id: 1,
            ..v1::PublishOpened::default()
        });
        assert_eq!(leaders.better_node(now), Some("n2"));
        assert_eq!(
            leaders.better_node(now + MOVE_INTERVAL_MIN / 2),
            None,
            "a move was suggested too recently"
        );
        // On a tie, the session stays until the leaders change again.
        announce(&mut leaders, &[(1, 1)]);
        assert_eq!(leaders.better_node(now + MOVE_INTERVAL_MIN), None);
        announce(&mut leaders, &[(2, 3), (3, 3)]);
        assert_eq!(leaders.better_node(now + MOVE_INTERVAL_MIN), Some("n3"));
    }
}
