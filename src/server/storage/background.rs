//! Background threads that flush `state/` and measure free space.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rocksdb::{DB, FlushOptions};

use super::options::StoreOptions;
use super::shared::Shared;
use super::space::SpaceMeter;
use super::state::StateDb;

/// Flushes `state/` when a size-triggered flush is requested, or periodically if it has unflushed writes.
pub(super) fn run_flusher(state: &StateDb, interval: Duration, min_bytes: usize) {
    let mut last = Instant::now();
    while state.0.flush.wait_until_due(last, interval, min_bytes) {
        last = Instant::now();
        if let Err(error) = state.flush() {
            tracing::error!(%error, "flushing state/ failed; the flusher has stopped");
            return;
        }
    }
}

/// Shutdown signal for the threads that measure free space and reclaim disk space.
#[derive(Debug, Default)]
pub(super) struct StopSignal {
    closing: Mutex<bool>,
    changed: Condvar,
}

impl StopSignal {
    pub fn close(&self) {
        *self.closing.lock() = true;
        self.changed.notify_all();
    }

    /// Sleeps for `time` or until shutdown. Returns `true` on shutdown.
    pub fn wait(&self, time: Duration) -> bool {
        let mut closing = self.closing.lock();
        if !*closing {
            self.changed.wait_for(&mut closing, time);
        }
        *closing
    }

    pub fn is_closing(&self) -> bool {
        *self.closing.lock()
    }
}

/// Flushes the log's write buffer if the thread that writes the log has requested it.
pub(super) fn flush_log(db: &DB, shared: &Shared) {
    if shared.flush_log.swap(false, Ordering::Relaxed) {
        let mut options = FlushOptions::default();
        options.set_wait(false);
        if let Err(error) = db.flush_opt(&options) {
            tracing::warn!(%error, "could not start flushing the log's write buffer");
        }
    }
}

/// Measures free space periodically, and flushes the log on request. This has its own thread because the reclaim thread
/// can be busy with long compactions.
pub(super) fn run_space(db: &DB, meter: &SpaceMeter, shared: &Shared, opts: &StoreOptions, stop: &StopSignal) {
    loop {
        flush_log(db, shared);
        if let Err(error) = meter.measure(&opts.dir, shared) {
            tracing::warn!(%error, "could not measure free space");
        }
        meter.read(opts.min_free_bytes, shared);
        if stop.wait(opts.space_interval) {
            return;
        }
    }
}
