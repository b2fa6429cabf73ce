//! Salvage: turns a damaged data block in a table of batches into damage that is confined to single batches.
//!
//! RocksDB cannot compact or drop such a table, and stops accepting writes once a compaction has read the block. The block
//! is therefore replaced while the store is being opened, when no reader can see an intermediate state:
//!
//! 1. The thread that finds the damage creates `state/salvage/N.request`, and the node restarts.
//! 2. Before RocksDB opens, the table is copied to `N.original`, and its damaged blocks are replaced with empty blocks.
//! 3. The records of those blocks that pass their own CRC are written again. Retained sequences that are left without a
//!    batch get a [marker](markers).
//! 4. `state/` is flushed, and both files are deleted. After a crash, steps 2 to 4 are repeated from the copy.
//!
//! A salvage needs free space for the copy of the table. Keys are prefix-compressed, so one damaged key or length can
//! cost up to 16 batches. The search for missing batches can read whole shards. A blob file that the block referred to
//! stays on disk until all older blob files are deleted.

mod file;
mod markers;
mod records;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

use super::parity::{self, Parity};
use super::scrub::Scrubbed;
use crate::datadir::identity::sync_dir;
use crate::error::{Area, StorageError};
use crate::fault::{self, Fault};
use crate::keys::Key;
use crate::shared::read_error;
use crate::state::StateDb;
use file::Table;

const SALVAGE_DIR: &str = "salvage";
/// A salvage checks up to this many other tables, so that widespread damage does not cost one restart per table.
const EXTRA_TABLES_MAX: usize = 64;

/// Tracks whether the store must be reopened to salvage a table.
#[derive(Debug, Default)]
pub(crate) struct Salvage {
    /// The path of `state/`.
    pub dir: OnceLock<PathBuf>,
    pub parity: OnceLock<Arc<Parity>>,
    /// The number of errors that the pending salvage will resolve.
    pub errors: AtomicU64,
    is_needed: watch::Sender<bool>,
}

impl Salvage {
    /// Repairs the table that an error message names from its parity, and returns whether that succeeded. The store must
    /// then be reopened, because the error may have stopped a replica or a compaction.
    pub fn repair(&self, error: &str) -> bool {
        let is_repaired = self.parity.get().is_some_and(|parity| parity.repair_table(error));
        self.errors.fetch_add(is_repaired.into(), Ordering::Relaxed);
        if is_repaired && !self.is_needed.send_replace(true) {
            tracing::error!(
                error,
                "a damaged table was read before its repair; the node will restart"
            );
        }
        is_repaired
    }

    /// Requests a salvage of the table that an error message names. Returns `false` if that cannot help.
    pub fn request(&self, error: &str) -> bool {
        let (Some(dir), Some((before, _))) = (self.dir.get(), error.rsplit_once(".sst")) else {
            return false;
        };
        let number = before.rsplit('/').next().unwrap_or(before);
        let is_requested = request(dir, number).unwrap_or(false);
        self.errors.fetch_add(is_requested.into(), Ordering::Relaxed);
        if is_requested && !self.is_needed.send_replace(true) {
            tracing::error!(error, "damaged table block found; the node will restart to salvage it");
        }
        is_requested
    }
}

fn table_path(dir: &Path, number: &str) -> PathBuf {
    dir.join(format!("{number}.sst"))
}

fn salvage_path(dir: &Path, number: &str, extension: &str) -> PathBuf {
    dir.join(SALVAGE_DIR).join(format!("{number}.{extension}"))
}

fn request(dir: &Path, number: &str) -> io::Result<bool> {
    let path = salvage_path(dir, number, "request");
    if !path.try_exists()? {
        let table = Table::open(&table_path(dir, number))?;
        let last_key = table.blocks.last().and_then(|block| Key::decode(&block.last_key));
        if !matches!(last_key, Some(Key::Batch(..))) || table.damaged_blocks()?.is_empty() {
            return Ok(false);
        }
        fs::create_dir_all(dir.join(SALVAGE_DIR))?;
        File::create(path)?;
    }
    Ok(true)
}

/// Returns the names, without the suffix, of the files that have that suffix.
fn list(dir: &Path, suffix: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    if dir.try_exists()? {
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            names.extend(name.to_string_lossy().strip_suffix(suffix).map(str::to_owned));
        }
    }
    Ok(names)
}

/// Returns the numbers of the tables in `dir` that wait for a salvage.
pub(crate) fn requested(dir: &Path) -> io::Result<Vec<String>> {
    list(&dir.join(SALVAGE_DIR), ".request")
}

/// Empties the damaged blocks of the requested tables, and returns the numbers of those tables. RocksDB must be closed.
pub(crate) fn prepare(dir: &Path) -> Result<Vec<String>, StorageError> {
    let failed = |error| table_error(dir, &error);
    if requested(dir).map_err(failed)?.is_empty() {
        return Ok(Vec::new());
    }
    for number in list(dir, ".sst").map_err(failed)?.iter().take(EXTRA_TABLES_MAX) {
        // The file may be the incomplete output of a compaction.
        let _ = request(dir, number);
    }
    for number in requested(dir).map_err(failed)? {
        prepare_table(dir, &number).map_err(|error| table_error(&table_path(dir, &number), &error))?;
    }
    requested(dir).map_err(failed)
}

fn prepare_table(dir: &Path, number: &str) -> io::Result<()> {
    let (path, original) = (table_path(dir, number), salvage_path(dir, number, "original"));
    match (path.try_exists()?, original.try_exists()?) {
        // A compaction has replaced the table without reading the block from disk.
        (false, false) => return fs::remove_file(salvage_path(dir, number, "request")),
        (false, true) => return Ok(()),
        (true, false) => {
            let partial = salvage_path(dir, number, "tmp");
            fs::copy(&path, &partial)?;
            File::open(&partial)?.sync_all()?;
            fs::rename(partial, &original)?;
        }
        (true, true) => {}
    }
    sync_dir(&dir.join(SALVAGE_DIR))?;
    sync_dir(dir)?;
    parity::forget(&path)?;
    Table::open(&original)?.clear_damaged_blocks(&File::options().write(true).open(path)?)
}

fn table_error(path: &Path, error: &io::Error) -> StorageError {
    let (key, detail) = (path.display().to_string(), error.to_string());
    if error.kind() == io::ErrorKind::InvalidData || fault::of_read(error) == Fault::Damage {
        let (area, kind) = (Area::State, "file");
        StorageError::Corrupt {
            area,
            kind,
            key,
            detail,
        }
    } else {
        let (what, detail) = ("accessing a table", format!("{key}: {detail}"));
        StorageError::Engine { what, detail }
    }
}

impl StateDb {
    /// Returns a channel whose value becomes `true` when the store must be reopened to salvage a damaged table.
    pub fn needs_salvage(&self) -> watch::Receiver<bool> {
        self.0.shared.salvage.is_needed.subscribe()
    }

    /// Completes the salvage of the tables that [`prepare`] has returned.
    pub(crate) fn salvage(&self, numbers: &[String]) -> Result<(), StorageError> {
        if numbers.is_empty() {
            return Ok(());
        }
        let (dir, live, mut unknown) = (self.0.db.path(), self.live_tables()?, Vec::new());
        for number in numbers {
            let table = live.iter().find(|table| table.name == format!("/{number}.sst"));
            let first_key = table.and_then(|table| table.start_key.as_deref()).unwrap_or_default();
            self.restore_records(&salvage_path(dir, number, "original"), first_key, &mut unknown)?;
        }
        self.mark_missing(&unknown)?;
        // Flush twice, because a corrupt last manifest record is treated as a torn write and dropped.
        self.flush()?;
        self.flush()?;
        for number in numbers {
            for extension in ["original", "request"] {
                fs::remove_file(salvage_path(dir, number, extension))
                    .and_then(|()| sync_dir(&dir.join(SALVAGE_DIR)))
                    .map_err(|error| table_error(dir, &error))?;
            }
            tracing::warn!(table = %number, "damaged table salvaged");
        }
        self.0.shared.salvage.is_needed.send_replace(false);
        self.0.shared.salvage.errors.store(0, Ordering::Relaxed);
        if !dir.parent().is_none_or(crate::datadir::rebuild::may_compact) {
            return Ok(());
        }
        let enabled = self
            .0
            .db
            .set_options_cf(self.0.batches(), &[("disable_auto_compactions", "false")]);
        enabled.map_err(|e| read_error(Area::State, "enabling compactions", &e))
    }

    fn live_tables(&self) -> Result<Vec<rocksdb::LiveFile>, StorageError> {
        let listed = self.0.db.live_files();
        listed.map_err(|e| read_error(Area::State, "listing tables", &e))
    }

    /// Returns the file names of all tables.
    pub fn tables(&self) -> Result<Vec<String>, StorageError> {
        Ok(self.live_tables()?.into_iter().map(|table| table.name).collect())
    }

    /// Verifies every block of a table, bypassing the block cache, and repairs it from its parity if necessary.
    pub fn scrub_table(&self, name: &str) -> Result<Scrubbed, StorageError> {
        let path = self.0.db.path().join(name.trim_start_matches('/'));
        let verify = || -> io::Result<u64> {
            if !Table::open(&path)?.damaged_blocks()?.is_empty() {
                return Err(file::invalid("a data block"));
            }
            Ok(fs::metadata(&path)?.len())
        };
        let parity = self.0.shared.salvage.parity.get();
        let repair = || parity.is_some_and(|parity| parity.repair_table(&path.to_string_lossy()));
        match verify().or_else(|error| if repair() { verify() } else { Err(error) }) {
            Ok(bytes) => Ok(Scrubbed { bytes, cost: bytes }),
            // A compaction has replaced the table.
            Err(_) if !self.tables()?.iter().any(|live| live == name) => Ok(Scrubbed::default()),
            Err(error) => self.0.shared.track_damage(Err(table_error(&path, &error))),
        }
    }
}
