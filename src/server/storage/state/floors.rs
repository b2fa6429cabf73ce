//! Trim floors. A shard's floors identify the first batch and the first message ID block that it retains.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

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

/// Tracks each shard's floors from when they are applied until they are durable.
#[derive(Debug)]
pub struct FloorTracker {
    /// The current floors, including unflushed changes.
    applied: RwLock<FloorTable>,
    /// Shared with the compaction filter.
    durable: Arc<DurableFloors>,
    /// Number of live [`FloorPin`]s.
    pins: AtomicUsize,
}

impl FloorTracker {
    pub fn new(durable: Arc<DurableFloors>) -> Self {
        Self {
            applied: RwLock::default(),
            durable,
            pins: AtomicUsize::new(0),
        }
    }

    /// Sets the floors that were read from disk, which are durable by definition.
    pub fn load(&self, floors: FloorTable) {
        self.durable.advance(floors.clone());
        *self.applied.write() = floors;
    }

    /// Returns a shard's current floors, which are zero if it has never been trimmed.
    pub fn get(&self, shard: ShardId) -> Floors {
        self.applied.read().get(&shard).copied().unwrap_or_default()
    }

    pub fn set(&self, shard: ShardId, floors: Floors) {
        self.applied.write().insert(shard, floors);
    }

    /// Removes the floors of a dropped shard.
    pub fn remove(&self, shard: ShardId) {
        // Hold the lock throughout, so that a concurrent `mark_durable` cannot restore the durable floor.
        let mut applied = self.applied.write();
        applied.remove(&shard);
        self.durable.forget(shard);
    }

    /// Returns the durable floors of all shards.
    pub fn durable(&self) -> Arc<FloorTable> {
        self.durable.snapshot()
    }

    /// Returns whether any floor has changed since it was last made durable.
    pub fn has_pending(&self) -> bool {
        *self.applied.read() != *self.durable.snapshot()
    }

    /// Copies the current floors at the start of a flush.
    pub fn capture(&self) -> FloorTable {
        self.applied.read().clone()
    }

    /// Makes the `captured` floors durable after their flush has completed, unless the floors are pinned.
    pub fn mark_durable(&self, captured: FloorTable) {
        if self.is_pinned() {
            return;
        }
        // A shard that was dropped in the meantime must not get its old floor back.
        let applied = self.applied.read();
        let still_valid = captured.into_iter().filter_map(|(shard, captured)| {
            let current = applied.get(&shard)?;
            let floors = Floors {
                batches: captured.batches.min(current.batches),
                ids: captured.ids.min(current.ids),
            };
            Some((shard, floors))
        });
        self.durable.advance(still_valid.collect());
    }

    /// Stops the durable floors from advancing until the returned guard is dropped.
    ///
    /// A snapshot export needs this, because the compaction filter ignores RocksDB snapshots and would remove trimmed
    /// records that the export has yet to read.
    pub fn pin(&self) -> FloorPin<'_> {
        self.pins.fetch_add(1, Ordering::SeqCst);
        FloorPin(self)
    }

    /// Returns whether a snapshot export is in progress.
    pub fn is_pinned(&self) -> bool {
        self.pins.load(Ordering::SeqCst) > 0
    }
}

/// Guard returned by [`FloorTracker::pin`].
pub struct FloorPin<'a>(&'a FloorTracker);

impl Drop for FloorPin<'_> {
    fn drop(&mut self) {
        self.0.pins.fetch_sub(1, Ordering::SeqCst);
    }
}
