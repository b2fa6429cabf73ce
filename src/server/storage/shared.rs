//! State shared by all parts of an open store: the fatal error (if any), detected corruption, and write accounting.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::damage::copies::PreviousVersions;
use super::damage::tables::Salvage;
use super::damage::{self, BatchId};
use super::error::{Area, Poison, StorageError};
use super::fault::{self, Fault};
use super::metric_names;

/// Corruption that was detected at run time.
#[derive(Debug, Clone)]
pub struct DamageReport {
    pub area: Area,
    pub what: String,
    pub found_at: SystemTime,
}

/// Maximum number of corruption reports to keep. Further reports are only counted.
const REPORTS_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Shared {
    /// Set as soon as a fatal error occurs, so that no further write begins.
    is_stopped: AtomicBool,
    /// Set after the damage that caused the error is recorded, so that a caller that gets the error can find its cause.
    poison: OnceLock<Poison>,
    poison_tx: watch::Sender<Option<Poison>>,
    damage: Mutex<Vec<DamageReport>>,
    damage_found: AtomicU64,
    last_damage: Mutex<Option<Instant>>,
    /// Unreadable batches. They do not count as corruption of the store.
    pub damaged_batches: watch::Sender<BTreeSet<BatchId>>,
    pub salvage: Salvage,
    pub previous_versions: Mutex<PreviousVersions>,
    /// Bytes written to either database since free space was last measured.
    pub accepted_bytes: AtomicU64,
    /// Requests a flush of the log's write buffer, because too many range tombstones have accumulated in it. The
    /// committer leaves the flush to another thread, because RocksDB blocks even a flush with `wait = false` until the
    /// previous one completes.
    pub flush_log: AtomicBool,
}

impl Shared {
    pub fn new() -> Self {
        Shared {
            is_stopped: AtomicBool::new(false),
            poison: OnceLock::new(),
            poison_tx: watch::Sender::new(None),
            damage: Mutex::new(Vec::new()),
            damage_found: AtomicU64::new(0),
            last_damage: Mutex::new(None),
            damaged_batches: watch::Sender::default(),
            salvage: Salvage::default(),
            previous_versions: Mutex::default(),
            accepted_bytes: AtomicU64::new(0),
            flush_log: AtomicBool::new(false),
        }
    }

    /// Stops the store permanently. Only the first error is kept.
    pub fn poison(&self, what: &'static str, detail: impl std::fmt::Display) -> Poison {
        self.is_stopped.store(true, Ordering::SeqCst);
        let poison = self.poison.get_or_init(|| {
            let detail = detail.to_string();
            let poison = Poison { what, detail };
            if poison.fault() == Fault::Damage {
                let area = if what.contains("log") { Area::Log } else { Area::State };
                self.record_damage(area, format!("{what} failed: {}", poison.detail));
            }
            poison
        });
        let first = self.poison_tx.send_if_modified(|p| {
            let first = p.is_none();
            if first {
                *p = Some(poison.clone());
            }
            first
        });
        if first {
            metrics::gauge!(metric_names::POISONED).set(1.0);
            tracing::error!(what = poison.what, detail = %poison.detail, "storage stopped after a fatal error");
        }
        poison.clone()
    }

    pub fn check(&self) -> Result<(), StorageError> {
        if self.is_stopped.load(Ordering::SeqCst) {
            return Err(StorageError::Poisoned(self.poison.wait().clone()));
        }
        Ok(())
    }

    pub fn poisoned(&self) -> watch::Receiver<Option<Poison>> {
        self.poison_tx.subscribe()
    }

    /// Records any corruption that `result` reports, and returns `result` unchanged.
    pub fn track_damage<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        if let Err(error) = &result {
            self.record_error(error);
        }
        result
    }

    pub fn record_error(&self, error: &StorageError) {
        let area = match error {
            StorageError::Corrupt { kind: damage::KIND, .. } => return,
            StorageError::Corrupt { area, .. } => *area,
            StorageError::Hole { .. } => Area::Log,
            StorageError::Purged { .. }
            | StorageError::Gap { .. }
            | StorageError::Quarantined(_)
            | StorageError::Busy(_)
            | StorageError::Poisoned(_)
            | StorageError::Closed
            | StorageError::Engine { .. } => return,
        };
        self.record_damage(area, error.to_string());
    }

    pub fn record_damage(&self, area: Area, what: String) {
        if self.salvage.repair(&what) {
            return;
        }
        metrics::counter!(metric_names::DAMAGE_FOUND, "area" => area.as_str()).increment(1);
        if matches!(area, Area::State) && self.salvage.request(&what) {
            return;
        }
        self.damage_found.fetch_add(1, Ordering::Relaxed);
        *self.last_damage.lock() = Some(Instant::now());
        let mut notes = self.damage.lock();
        if notes.len() < REPORTS_MAX && !notes.iter().any(|n| n.what == what) {
            tracing::error!(%area, what, "damaged data found");
            notes.push(DamageReport {
                area,
                what,
                found_at: SystemTime::now(),
            });
        }
    }

    pub fn damage_found(&self) -> u64 {
        self.damage_found.load(Ordering::Relaxed) + self.salvage.errors.load(Ordering::Relaxed)
    }

    pub fn last_damage(&self) -> Option<Instant> {
        *self.last_damage.lock()
    }

    pub fn first_damage(&self) -> Option<DamageReport> {
        self.damage.lock().first().cloned()
    }
}

/// Converts a RocksDB read error into either a corruption error or an I/O error.
pub(super) fn read_error(area: Area, what: &'static str, error: &rocksdb::Error) -> StorageError {
    let detail = error.to_string();
    match fault::of_engine(error) {
        Fault::Damage => StorageError::Corrupt {
            area,
            kind: "file",
            key: what.into(),
            detail,
        },
        Fault::System => StorageError::Engine { what, detail },
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    /// A node that fails to start chooses its exit code, and whether to restart, from the recorded damage.
    #[test]
    fn damage_is_recorded_before_its_error_is_visible() {
        let shared = Shared::new();
        thread::scope(|scope| {
            // Holding the lock delays the recording.
            let delay = shared.last_damage.lock();
            scope.spawn(|| shared.poison("writing the log", "Corruption: block checksum mismatch"));
            let observer = scope.spawn(|| {
                while shared.check().is_ok() {
                    thread::yield_now();
                }
                shared.first_damage()
            });
            thread::sleep(Duration::from_millis(100));
            drop(delay);
            assert!(observer.join().is_ok_and(|damage| damage.is_some()));
        });
    }
}
