//! Tracks free disk space, so that publishes can be rejected before the disk is full.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::error::Area;
use super::metric_names as names;
use super::payload::{self, PAYLOAD_DIR};
use super::shared::Shared;
use super::state::StateDb;

/// Disk usage of a store. All sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    /// Space available to an unprivileged process, minus an estimate for the writes since the last measurement.
    pub free: u64,
    /// Size of the file system.
    pub total: u64,
    /// Whether free space is below the threshold for accepting publishes.
    pub low: bool,
    /// How long `low` has been set.
    pub low_for: Duration,
    /// Free space required for `low` to be cleared.
    pub needed: u64,
    /// Size of both databases and the payload files.
    pub held: u64,
    /// Estimated size of the live data within `held`.
    pub live_estimate: u64,
}

/// Estimated disk usage per byte written, before any space is reclaimed. Accounts for the WAL, blob files and flushed
/// log tables.
const BYTES_PER_ACCEPTED_BYTE: u64 = 2;

/// The latest measurements of disk usage.
#[derive(Debug, Default)]
pub(super) struct SpaceMeter {
    free: AtomicU64,
    total: AtomicU64,
    low: AtomicBool,
    /// When space last became low.
    low_at: Mutex<Option<Instant>>,
    pub held: AtomicU64,
    pub live: AtomicU64,
}

impl SpaceMeter {
    /// Measures the file system.
    pub fn measure(&self, dir: &Path, shared: &Shared) -> std::io::Result<()> {
        let (free, total) = file_system_space(dir)?;
        shared.accepted_bytes.store(0, Ordering::Relaxed);
        self.free.store(free, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
        metrics::gauge!(names::SPACE_FREE_BYTES).set(free as f64);
        Ok(())
    }

    /// Returns the current usage, adjusted for the writes since the last measurement.
    pub fn read(&self, min_free: u64, shared: &Shared) -> Space {
        let accepted = shared.accepted_bytes.load(Ordering::Relaxed);
        let free = self
            .free
            .load(Ordering::Relaxed)
            .saturating_sub(accepted.saturating_mul(BYTES_PER_ACCEPTED_BYTE));
        // Hysteresis: once space is low, it takes 25% more than the threshold to recover.
        let again = min_free.saturating_add(min_free / 4);
        let was_low = self.low.load(Ordering::Relaxed);
        let low = free < if was_low { again } else { min_free };
        if low != self.low.swap(low, Ordering::Relaxed) {
            metrics::gauge!(names::SPACE_LOW).set(if low { 1.0 } else { 0.0 });
            *self.low_at.lock() = low.then(Instant::now);
            if low {
                tracing::warn!(free, min_free, "free disk space is low; publishes may be rejected");
            } else {
                tracing::info!(free, min_free, "free disk space has recovered");
            }
        }
        Space {
            free,
            total: self.total.load(Ordering::Relaxed),
            low,
            low_for: if low {
                self.low_at.lock().map_or(Duration::ZERO, |at| at.elapsed())
            } else {
                Duration::ZERO
            },
            needed: if low { again } else { min_free },
            held: self.held.load(Ordering::Relaxed),
            live_estimate: self.live.load(Ordering::Relaxed),
        }
    }
}

impl StateDb {
    /// Returns the current disk usage without any I/O.
    pub fn space(&self) -> Space {
        self.0.meter.read(self.0.min_free_bytes, &self.0.shared)
    }

    /// Returns the number of bytes that can be written before space becomes low.
    pub fn available_bytes(&self) -> std::io::Result<u64> {
        Ok(self.free()?.saturating_sub(self.0.min_free_bytes))
    }

    /// Returns the number of bytes available to a snapshot that replaces an existing replica's state.
    ///
    /// This snapshot may use part of `min_free_bytes`, the space that publishes must leave free. Otherwise a replica
    /// with a full disk could never catch up on the deletions that would free its space. Half of `min_free_bytes`
    /// remains for the log. The rest is halved, because two snapshots can be received concurrently.
    ///
    /// A snapshot that is smaller than the state that it replaces (`frees_space`) may also use the log's part.
    pub fn catch_up_bytes(&self, frees_space: bool) -> std::io::Result<u64> {
        let free = self.free()?;
        let kept = if frees_space {
            self.reserve().min(free / 4)
        } else {
            self.reserve()
        };
        Ok(self.available_bytes()?.max(free.saturating_sub(kept) / 2))
    }

    /// Returns the free space that replicated messages must leave for deletions and for a restart.
    pub fn reserve(&self) -> u64 {
        self.0.min_free_bytes / 2
    }

    /// Measures the free space of the file system.
    pub fn free(&self) -> std::io::Result<u64> {
        Ok(file_system_space(self.0.db.path())?.0)
    }
}

/// Returns the size of the databases and payload files, and the free space of their file system. Blocks briefly.
pub fn held_and_free(dir: &Path) -> std::io::Result<(u64, u64)> {
    let mut held = payload::file::list(&dir.join(PAYLOAD_DIR))?.values().sum();
    for area in [Area::Log, Area::State] {
        for entry in std::fs::read_dir(dir.join(area.as_str()))? {
            match entry?.metadata() {
                Ok(file) => held += file.len(),
                // An open database can delete files during the scan.
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
    }
    Ok((held, file_system_space(dir)?.0))
}

/// Free and total bytes of the file system that holds `dir`.
// rustix bypasses libc, where the fault-injection library limits the free space.
#[allow(unsafe_code)]
fn file_system_space(dir: &Path) -> std::io::Result<(u64, u64)> {
    let path = CString::new(dir.as_os_str().as_bytes())?;
    let mut stat = std::mem::MaybeUninit::<libc::statvfs>::zeroed();
    // SAFETY: `path` is NUL-terminated and `stat` is a valid buffer.
    let stat = unsafe {
        if libc::statvfs(path.as_ptr(), stat.as_mut_ptr()) != 0 {
            return Err(std::io::Error::last_os_error());
        }
        stat.assume_init()
    };
    let block = stat.f_frsize;
    Ok((stat.f_bavail.saturating_mul(block), stat.f_blocks.saturating_mul(block)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_has_hysteresis() {
        let (meter, shared) = (SpaceMeter::default(), Shared::new());
        let low = |free: u64, accepted: u64| {
            meter.free.store(free, Ordering::Relaxed);
            shared.accepted_bytes.store(accepted, Ordering::Relaxed);
            meter.read(1000, &shared).low
        };
        assert!(!low(1000, 0));
        assert!(low(1000, 1), "writes count before the next measurement");
        assert!(low(1000, 0));
        assert!(low(1249, 0));
        assert!(!low(1250, 0));
        assert!(!low(1001, 0));
        assert!(low(0, u64::MAX));
    }
}
