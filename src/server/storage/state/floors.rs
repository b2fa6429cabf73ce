//! Tracks where each shard's retained data starts. Retention only raises this position, called the *floor*. Data below
//! the floor is hidden immediately, and physically deleted after the new floor has been flushed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use crate::model::{Sequence, ShardId};

/// The positions at which a shard's retained messages and retained message IDs start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Floors {
    /// First sequence of the first retained batch. Raised by `drop_batches`.
    pub batches: Sequence,
    /// Sequence of the first retained block of message IDs. Raised by `drop_ids`.
    pub ids: Sequence,
}

/// The start of the retained data, by shard. Shards from which retention has never removed anything are absent.
pub type FloorTable = HashMap<ShardId, Floors>;

/// The start of each shard's retained data, as of the last flush. Only data before these positions may be physically
/// deleted, because a crash undoes later removals.
///
/// The table is replaced as a whole, so a compaction can hold a consistent copy through an `Arc`.
#[derive(Debug, Default)]
pub struct DurableFloors(RwLock<Arc<FloorTable>>);

impl DurableFloors {
    /// Returns a consistent copy of the table.
    pub fn snapshot(&self) -> Arc<FloorTable> {
        self.0.read().clone()
    }

    /// Replaces the table with the positions that a completed flush has made durable.
    pub fn advance(&self, captured: FloorTable) {
        *self.0.write() = Arc::new(captured);
    }

    /// Removes a dropped shard from the table. The shard may be recreated with earlier sequences, and the old entry
    /// would then cause live data to be deleted.
    pub fn forget(&self, shard: ShardId) {
        let mut table = self.0.write();
        if table.contains_key(&shard) {
            Arc::make_mut(&mut table).remove(&shard);
        }
    }
}

/// Tracks the start of each shard's retained data (its floor), both as last applied and as last flushed.
#[derive(Debug)]
pub struct FloorTracker {
    /// The start of each shard's retained data, including unflushed changes.
    applied: RwLock<FloorTable>,
    /// The start of each shard's retained data, as of the last flush. Shared with the compaction filter.
    durable: Arc<DurableFloors>,
    /// Number of snapshot exports that currently hold a [`FloorPin`].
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

    /// Initializes both the current and the flushed positions from the values on disk.
    pub fn load(&self, floors: FloorTable) {
        self.durable.advance(floors.clone());
        *self.applied.write() = floors;
    }

    /// Returns the start of a shard's retained data, which is zero if retention has never removed anything.
    pub fn get(&self, shard: ShardId) -> Floors {
        self.applied.read().get(&shard).copied().unwrap_or_default()
    }

    pub fn set(&self, shard: ShardId, floors: Floors) {
        self.applied.write().insert(shard, floors);
    }

    /// Stops tracking a dropped shard.
    pub fn remove(&self, shard: ShardId) {
        // Hold the lock throughout, so that a concurrent `mark_durable` cannot add the shard back to the flushed
        // positions.
        let mut applied = self.applied.write();
        applied.remove(&shard);
        self.durable.forget(shard);
    }

    /// Returns the start of each shard's retained data as of the last flush.
    pub fn durable(&self) -> Arc<FloorTable> {
        self.durable.snapshot()
    }

    /// Returns whether retention has removed data that cannot be physically deleted until the next flush.
    pub fn has_pending(&self) -> bool {
        *self.applied.read() != *self.durable.snapshot()
    }

    /// Returns a copy of each shard's first retained positions. Call this at the start of a flush, and pass the result
    /// to `mark_durable` afterwards.
    pub fn capture(&self) -> FloorTable {
        self.applied.read().clone()
    }

    /// Records that a flush has made the `captured` positions durable, which allows older data to be deleted. Does
    /// nothing while a snapshot export is in progress.
    pub fn mark_durable(&self, captured: FloorTable) {
        if self.is_pinned() {
            return;
        }
        // A shard that was dropped during the flush must not get its old positions back.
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

    /// Prevents newly removed data from being physically deleted until the returned guard is dropped.
    ///
    /// A snapshot export needs this, because the compaction filter ignores RocksDB snapshots and would delete records
    /// that the export has yet to read.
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
