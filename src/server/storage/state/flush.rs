//! Flushing `state/`, which is the only way its contents become durable.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::StateDb;
use crate::engine;
use crate::error::StorageError;
use crate::format::record::frame;
use crate::keys::Key;
use crate::metric_names as names;

/// Factor by which the flush interval grows while fewer than `flush_min_bytes` are unflushed. Each flush creates a
/// file, and postponing a small flush keeps only a small part of the log from being purged.
const IDLE_INTERVALS: u32 = 60;

/// Commands for the flusher thread.
#[derive(Debug, Default)]
struct Signal {
    wanted: bool,
    closing: bool,
}

/// Tracks unflushed writes, decides when a flush is due, and serializes flushes.
pub(crate) struct FlushControl {
    /// Bytes written since the last flush started.
    dirty_bytes: AtomicUsize,
    buffer_bytes: usize,
    /// A flush is requested when this many bytes are unflushed.
    flush_at_bytes: AtomicUsize,
    /// Held during a flush. Contains the number of flushes so far.
    running: Mutex<u64>,
    completed: watch::Sender<u64>,
    signal: Mutex<Signal>,
    signal_changed: Condvar,
}

impl FlushControl {
    pub(super) fn new(buffer_bytes: usize) -> Self {
        Self {
            dirty_bytes: AtomicUsize::new(0),
            buffer_bytes,
            flush_at_bytes: AtomicUsize::new(buffer_bytes),
            running: Mutex::new(0),
            completed: watch::Sender::new(0),
            signal: Mutex::default(),
            signal_changed: Condvar::new(),
        }
    }

    /// Restores the flush counter that the previous run stored.
    pub(super) fn set_generation(&self, generation: u64) {
        *self.running.lock() = generation;
    }

    /// Accounts for a write, and wakes the flusher if the write buffer is now full.
    pub(super) fn add_dirty(&self, bytes: usize) {
        let before = self.dirty_bytes.fetch_add(bytes, Ordering::Relaxed);
        let flush_at = self.flush_at_bytes.load(Ordering::Relaxed);
        if before < flush_at && before + bytes >= flush_at {
            self.signal.lock().wanted = true;
            self.signal_changed.notify_all();
        }
    }

    fn dirty_bytes(&self) -> usize {
        self.dirty_bytes.load(Ordering::Relaxed)
    }

    /// Blocks until a flush is due by size, or by time since `last_flush`. Returns `false` on shutdown.
    pub fn wait_until_due(&self, last_flush: Instant, interval: Duration, min_bytes: usize) -> bool {
        // Replicas write the same bytes. Different thresholds make them flush at different times, so that the others
        // can form a quorum.
        let flush_at = rand::random_range(self.buffer_bytes / 4 * 3..=self.buffer_bytes);
        self.flush_at_bytes.store(flush_at, Ordering::Relaxed);
        loop {
            let mut signal = self.signal.lock();
            signal.wanted |= self.dirty_bytes() >= flush_at;
            if !signal.closing && !signal.wanted {
                self.signal_changed.wait_for(&mut signal, interval);
            }
            if signal.closing {
                return false;
            }
            let dirty = self.dirty_bytes();
            let delay = if dirty >= min_bytes {
                interval
            } else {
                interval * IDLE_INTERVALS
            };
            if signal.wanted || (dirty > 0 && last_flush.elapsed() >= delay) {
                signal.wanted = false;
                return true;
            }
        }
    }

    /// Stops the flusher thread.
    pub fn close(&self) {
        self.signal.lock().closing = true;
        self.signal_changed.notify_all();
    }
}

impl StateDb {
    /// Makes all previous writes durable. Blocks, so do not call it from an async task.
    ///
    /// Afterwards, the Raft logs may be purged up to the flushed applied indexes, and data that retention had removed
    /// may be physically deleted.
    pub fn flush(&self) -> Result<(), StorageError> {
        let inner = &*self.0;
        let mut generation = inner.flush.running.lock();
        inner.shared.check()?;
        let started = Instant::now();
        let applied = inner.applied.lock().clone();
        let floors = inner.floors.capture();
        inner.flush.dirty_bytes.store(0, Ordering::Relaxed);
        *generation += 1;
        // Write a record first, so that the write buffer is not empty. RocksDB could otherwise return while an earlier
        // flush is still running.
        let key = Key::Flush.encode();
        let value = frame(&key, 8, |out| out.extend_from_slice(&generation.to_le_bytes()));
        let families = [inner.index(), inner.batches()];
        inner
            .db
            .put_opt(&key, value, &engine::unlogged())
            .and_then(|()| inner.db.flush_cfs_opt(&families, &rocksdb::FlushOptions::default()))
            .map_err(|e| inner.shared.poison("flushing state/", e))?;
        if crate::base::blocking::runs_in_place() {
            // The files of a simulation must not depend on the timing of RocksDB's threads.
            let compacted = inner.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default());
            compacted.map_err(|e| inner.shared.poison("compacting state/", e))?;
        }
        inner.floors.mark_durable(floors);
        *inner.durable_applied.write() = applied;
        metrics::histogram!(names::STATE_FLUSH_SECONDS).record(started.elapsed());
        inner.flush.completed.send_replace(*generation);
        Ok(())
    }

    /// Returns a channel that is notified after each flush, when `durable_applied` may have advanced.
    pub fn flush_generation(&self) -> watch::Receiver<u64> {
        self.0.flush.completed.subscribe()
    }

    /// Returns the number of bytes written since the last flush started.
    pub fn dirty_bytes(&self) -> usize {
        self.0.flush.dirty_bytes()
    }

    /// Returns whether writes are at risk of stalling, because the second write buffer is filling while the first is
    /// being flushed. Once both are full, every write blocks.
    pub fn may_stall(&self) -> bool {
        let flush = &self.0.flush;
        flush.dirty_bytes() >= flush.buffer_bytes / 4 && flush.running.is_locked()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_at_which_a_flush_starts_varies() {
        let control = FlushControl::new(4_000);
        control.add_dirty(4_000);
        let next = |_| {
            assert!(control.wait_until_due(Instant::now(), Duration::from_secs(60), 0));
            control.flush_at_bytes.load(Ordering::Relaxed)
        };
        let sizes = std::collections::BTreeSet::from_iter((0..20).map(next));
        assert!(sizes.len() > 1 && sizes.iter().all(|size| (3_000..=4_000).contains(size)));
    }
}
