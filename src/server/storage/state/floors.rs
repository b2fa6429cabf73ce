//! Trim floors. A shard's floors identify the first batch and the first message ID block that it retains.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;

use crate::model::{Sequence, ShardId};

/// The floors of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Floors {
    /// Base sequence of the first retained batch. Raised by `drop_batches`.
    pub batches: Sequence,
    /// Key of the first retained message ID block. Raised by `drop_ids`.
    pub ids: Sequence,
}

/// The floors of every shard that has been trimmed.
pub type FloorTable = HashMap<ShardId, Floors>;

/// The floors that have been flushed to disk. Data may be physically removed only below these floors.
///
/// The table is replaced as a whole, so a compaction can hold a consistent copy through an `Arc`.
#[derive(Debug, Default)]
pub struct DurableFloors(RwLock<Arc<FloorTable>>);

impl DurableFloors {
    /// Returns the current durable floors.
    pub fn snapshot(&self) -> Arc<FloorTable> {
        self.0.read().clone()
    }

    /// Publishes the floors that were captured at the start of a flush, once that flush has completed.
    pub fn advance(&self, captured: FloorTable) {
        *self.0.write() = Arc::new(captured);
    }

    /// Removes a dropped shard. The shard may be recreated with a lower floor, so the old floor must not delete its
    /// data.
    pub fn forget(&self, shard: ShardId) {
        let mut table = self.0.write();
        if table.contains_key(&shard) {
            Arc::make_mut(&mut table).remove(&shard);
        }
    }
}
