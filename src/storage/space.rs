//! Measures free space, and refuses writes early when it is low.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::error::Area;
use super::metric_names as names;
use super::shared::Shared;
use super::state::StateDb;

/// Bytes on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    /// Free on the file system, for an unprivileged process, less what was accepted since it was measured.
    pub free: u64,
    /// Size of the file system.
    pub total: u64,
    /// Publishes are to be refused as not processed.
    pub low: bool,
    /// How long `low` has been set.
    pub low_for: Duration,
    /// The free space that resets `low`.
    pub needed: u64,
    /// Held by both databases.
    pub held: u64,
    /// Estimate of the live part of it.
    pub live_estimate: u64,
}

/// One published byte may take up to this many on disk before space is released: WAL, blob file, flushed log.
const BYTES_PER_ACCEPTED_BYTE: u64 = 2;

/// Latest measurements.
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

    /// The state now, counting what was accepted since the last measurement.
    pub fn read(&self, min_free: u64, shared: &Shared) -> Space {
        let accepted = shared.accepted_bytes.load(Ordering::Relaxed);
        let free = self
            .free
            .load(Ordering::Relaxed)
            .saturating_sub(accepted.saturating_mul(BYTES_PER_ACCEPTED_BYTE));
        // Once space is low, a quarter more has to be free to reset that, to avoid flapping.
        let again = min_free.saturating_add(min_free / 4);
        let was_low = self.low.load(Ordering::Relaxed);
        let low = free < if was_low { again } else { min_free };
        if low != self.low.swap(low, Ordering::Relaxed) {
            metrics::gauge!(names::SPACE_LOW).set(if low { 1.0 } else { 0.0 });
            *self.low_at.lock() = low.then(Instant::now);
            if low {
                tracing::warn!(free, min_free, "little space left: publishes are refused");
            } else {
                tracing::info!(free, min_free, "there is space again");
            }
        }
        Space {
            free,
            total: self.total.load(Ordering::Relaxed),
            low,
            low_for: match low {
                true => self.low_at.lock().map_or(Duration::ZERO, |at| at.elapsed()),
                false => Duration::ZERO,
            },
            needed: if low { again } else { min_free },
            held: self.held.load(Ordering::Relaxed),
            live_estimate: self.live.load(Ordering::Relaxed),
        }
    }
}

impl StateDb {
    /// The state of the disk space. Cheap.
    pub fn space(&self) -> Space {
        self.0.meter.read(self.0.min_free_bytes, &self.0.shared)
    }

    /// The bytes that can be written before publishes are refused for lack of space.
    pub fn room(&self) -> std::io::Result<u64> {
        Ok(self.free()?.saturating_sub(self.0.min_free_bytes))
    }

    /// The same for a state that replaces one that is here: also part of what publishes may not use. Otherwise a replica without room
    /// could never learn what was removed. Two such states may come at a time, and half of `min_free` stays for the log.
    pub fn room_to_catch_up(&self) -> std::io::Result<u64> {
        Ok(self.room()?.max(self.free()?.saturating_sub(self.reserve()) / 2))
    }

    /// The free bytes that snapshots leave to the log.
    pub fn reserve(&self) -> u64 {
        self.0.min_free_bytes / 2
    }

    /// Free bytes of the file system.
    pub fn free(&self) -> std::io::Result<u64> {
        Ok(file_system_space(self.0.db.path())?.0)
    }
}

/// The bytes of both databases in a data directory, and the free bytes beside it. Blocks briefly.
pub fn held_and_free(dir: &Path) -> std::io::Result<(u64, u64)> {
    let mut held = 0;
    for area in [Area::Log, Area::State] {
        for entry in std::fs::read_dir(dir.join(area.as_str()))? {
            match entry?.metadata() {
                Ok(file) => held += file.len(),
                // Open databases remove files.
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
    }
    Ok((held, file_system_space(dir)?.0))
}

/// Free and total bytes of the file system that holds `dir`.
#[allow(unsafe_code)]
fn file_system_space(dir: &Path) -> std::io::Result<(u64, u64)> {
    let path = CString::new(dir.as_os_str().as_bytes())?;
    let mut stat = std::mem::MaybeUninit::<libc::statvfs>::zeroed();
    // There is no safe binding in the dependencies: a path that ends in zero and a buffer of the right type.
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
    fn once_low_it_takes_a_quarter_more_to_be_well_again() {
        let (meter, shared) = (SpaceMeter::default(), Shared::new());
        let low = |free: u64, accepted: u64| {
            meter.free.store(free, Ordering::Relaxed);
            shared.accepted_bytes.store(accepted, Ordering::Relaxed);
            meter.read(1000, &shared).low
        };
        assert!(!low(1000, 0));
        assert!(low(1000, 1), "what was accepted counts before it is measured");
        assert!(low(1000, 0));
        assert!(low(1249, 0));
        assert!(!low(1250, 0));
        assert!(!low(1001, 0));
        assert!(low(0, u64::MAX));
    }
}
