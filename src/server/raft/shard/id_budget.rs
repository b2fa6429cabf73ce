//! Limits the message IDs that the shards of a node keep in memory.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counts the message IDs of all replicas on a node.
#[derive(Debug, Default)]
pub struct IdBudget {
    /// The maximum number of IDs, or 0 for no limit.
    limit: AtomicU64,
    ids: AtomicU64,
    /// The number of shards that hold IDs.
    shards: AtomicU64,
}

impl IdBudget {
    pub fn set_limit(&self, limit: u32) {
        self.limit.store(u64::from(limit), Relaxed);
    }

    /// Records a change in the number of IDs of one shard.
    pub(super) fn update(&self, before: u64, after: u64) {
        if before != after {
            self.ids.fetch_add(after.wrapping_sub(before), Relaxed);
            self.shards.fetch_add(after.min(1).wrapping_sub(before.min(1)), Relaxed);
        }
    }

    /// Returns each shard's equal share of the limit if the node has reached it. Shards below their share keep accepting
    /// IDs, so that one busy stream cannot block the buckets and locks of others.
    pub fn share(&self) -> Option<u32> {
        let limit = self.limit.load(Relaxed);
        (limit > 0 && self.ids.load(Relaxed) >= limit).then(|| (limit / self.shards.load(Relaxed).max(1)).max(1) as u32)
    }
}
