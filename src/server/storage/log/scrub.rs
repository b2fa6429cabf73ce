//! Verifies `log/` in small steps while it is being written.
//!
//! | Damage | Reaction |
//! |---|---|
//! | WAL | The write buffer has the same data, so a flush repairs it. |
//! | Body in a payload file | `state/` is flushed, so that the entry can be purged before anything reads it. |
//! | Table | It counts as damage to the node, because the next compaction or restart would fail. |

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};

use rocksdb::ReadOptions;

use super::LogDb;
use super::bodies::EntryRecord;
use super::wal_check::{self, BLOCK, HEADER};
use crate::error::{Area, StorageError};
use crate::keys::{self, KeyRange};
use crate::model::LogIndex;
use crate::shared::read_error;
use crate::{Scrubbed, StateDb, metric_names};

/// The cost at which a step ends. A multiple of the WAL's block size.
const STEP_BYTES: u64 = 16 * BLOCK as u64;
/// Each record costs at least this many bytes, so that a limit on the rate also limits the CPU time.
const RECORD_BYTES_MIN: u64 = 512;

enum Part {
    Wal(PathBuf, Range<u64>),
    Records(KeyRange),
}

/// One pass over the data that the log held when the pass began.
pub struct LogScrub {
    log: LogDb,
    remaining: Vec<Part>,
}

impl LogDb {
    /// Begins a pass.
    pub fn scrub(&self) -> Result<LogScrub, StorageError> {
        // Votes and markers sort after all entries.
        let mut remaining = vec![Part::Records((keys::all_entries().1, vec![u8::MAX; 32]))];
        for (group, log) in self.0.groups.lock().iter() {
            if let Some(first) = log.meta().first {
                let end = LogIndex::new(log.end_exclusive());
                remaining.push(Part::Records(keys::entries_of(*group, first, Some(end))));
            }
        }
        let files = wal_check::wal_files(self.0.db.path()).map_err(|error| StorageError::Engine {
            what: "listing the write-ahead log",
            detail: error.to_string(),
        })?;
        for path in files {
            // If the file is inaccessible, its first step reports that.
            let bytes = super::zero_fill::written_len(&path).unwrap_or(STEP_BYTES);
            remaining.push(Part::Wal(path, 0..bytes));
        }
        Ok(LogScrub {
            log: self.clone(),
            remaining,
        })
    }
}

impl LogScrub {
    /// Runs one step, or returns `None` if the pass is complete. The pass can continue after an error.
    pub fn step(&mut self, state: &StateDb) -> Option<Result<Scrubbed, StorageError>> {
        Some(match self.remaining.pop()? {
            Part::Wal(path, range) => self.scrub_wal(path, range),
            Part::Records(range) => self.scrub_records(range, state),
        })
    }

    fn scrub_wal(&mut self, path: PathBuf, range: Range<u64>) -> Result<Scrubbed, StorageError> {
        let (log, bytes) = (&*self.log.0, STEP_BYTES.min(range.end - range.start));
        let next = range.start + bytes;
        match verify_wal(&path, range.start, bytes as usize) {
            Ok(()) if next < range.end => self.remaining.push(Part::Wal(path, next..range.end)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(file = %path.display(), %error, "the write-ahead log is unreadable; replacing it from memory");
                if error.kind() == io::ErrorKind::InvalidData {
                    metrics::counter!(metric_names::DAMAGE_FOUND, "area" => Area::Log.as_str()).increment(1);
                }
                log.shared.check()?;
                log.db.flush().map_err(|e| log.shared.poison("flushing the log", e))?;
            }
            // The file is verified, or a flush has deleted it.
            Ok(()) | Err(_) => {}
        }
        Ok(Scrubbed { bytes, cost: bytes })
    }

    fn scrub_records(&mut self, (from, to): KeyRange, state: &StateDb) -> Result<Scrubbed, StorageError> {
        let (log, mut done) = (&*self.log.0, Scrubbed::default());
        let (payload, mut options) = (log.payload.reader(Area::Log), ReadOptions::default());
        options.fill_cache(false);
        options.set_iterate_upper_bound(to.clone());
        let mut iter = log.db.raw_iterator_opt(options);
        iter.seek(from);
        while let Some((key, value)) = iter.item() {
            if done.cost >= STEP_BYTES {
                self.remaining.push(Part::Records((key.to_vec(), to)));
                break;
            }
            // Votes and markers have the same frame as an inline entry.
            let record = log.shared.track_damage(EntryRecord::decode(key, value))?;
            if let Err(error) = record.read(&payload) {
                state.flush()?;
                return Err(error);
            }
            done.bytes += record.bytes() as u64;
            done.cost += RECORD_BYTES_MIN.max(record.bytes() as u64);
            iter.next();
        }
        let status = iter
            .status()
            .map_err(|e| read_error(Area::Log, "verifying records", &e));
        log.shared.track_damage(status).map(|()| done)
    }
}

/// Verifies the records that start within `bytes` of the block boundary `from`. Later records may still be incomplete.
fn verify_wal(path: &Path, from: u64, bytes: usize) -> io::Result<()> {
    let (mut file, mut data) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(from))?;
    file.take(STEP_BYTES).read_to_end(&mut data)?;
    for (start, block) in (0..bytes).step_by(BLOCK).zip(data.chunks(BLOCK)) {
        let mut at = 0;
        while start + at < bytes && at + HEADER <= block.len() {
            let (_, content) =
                wal_check::parse(&block[at..]).map_err(|what| io::Error::new(io::ErrorKind::InvalidData, what))?;
            at += HEADER + content.len();
        }
    }
    Ok(())
}
