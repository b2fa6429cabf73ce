//! Frees the disk space of payload files.
//!
//! A pass estimates the live bytes of each file, and selects the files that have none. If too much garbage remains, it
//! also selects the emptiest files. The estimates only guide this selection. Each selected file is then *evacuated*:
//! every log entry and batch that still points to it is rewritten into RocksDB. The file is unlinked after `state/` has
//! been flushed and all earlier readers have finished.
//!
//! Each rewrite of a batch locks out other writers and checks the pointer again, so it cannot restore a batch that was
//! erased or dropped in the meantime. With mixed retention, the surviving batches are written a second time, and then
//! belong to blob files. Nothing is rewritten during a snapshot export.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::references::Reference;
use super::{PayloadFiles, file};
use crate::background::StopSignal;
use crate::error::StorageError;
use crate::log::LogDb;
use crate::metric_names as names;
use crate::state::StateDb;

/// Time per pass for rescans that find no new garbage. The next pass continues with the other files.
const FRUITLESS_SCAN_TIME_LIMIT: Duration = Duration::from_millis(100);
/// Number of references per file that every pass checks.
const SAMPLES_MAX: usize = 4;

/// Limits on the garbage that may remain, and on the work to remove it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GarbageLimits {
    pub ratio_max: f64,
    pub bytes_min: u64,
    /// Maximum number of live bytes that a pass rewrites.
    pub moved_bytes_max: u64,
}

/// The result of the last scan of a file's references.
#[derive(Debug, Default)]
struct Usage {
    live_bytes: u64,
    /// The oldest live batch of each of the file's largest shards. A trim or drop affects that batch first.
    samples: Vec<Reference>,
    /// The state's deletion counter before the scan.
    deletions: u64,
    /// Whether the file was unpinned before the scan, so that its live bytes can only decrease.
    is_final: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub file: u64,
    pub bytes: u64,
    pub live_bytes: u64,
}

/// State that is kept between passes. None of it is persisted.
#[derive(Default)]
pub(crate) struct PayloadReclaim {
    usage: BTreeMap<u64, Usage>,
    /// The number and size of the newest file at the previous pass.
    newest: Option<(u64, u64)>,
    /// Evacuated files, oldest first, each with the epoch of the last readers that may need it.
    evacuated: VecDeque<(u64, Weak<()>)>,
    /// Estimated size of the garbage after the last pass.
    pub garbage_bytes: u64,
}

impl PayloadReclaim {
    pub fn step(
        &mut self,
        (log, state): (&LogDb, &StateDb),
        limits: GarbageLimits,
        stop: &StopSignal,
    ) -> Result<(), StorageError> {
        let files = &*state.0.payload;
        let mut sizes = files.sizes();
        // Skip a file that is still growing, because the log may not list its latest bodies yet.
        let newest = sizes.last_key_value().map(|(file, bytes)| (*file, *bytes));
        if std::mem::replace(&mut self.newest, newest) != newest {
            sizes.pop_last();
        }
        let awaiting_unlink: u64 = self.evacuated.iter().filter_map(|(file, _)| sizes.remove(file)).sum();
        // Query the log first, because an entry is applied before it is purged.
        let in_log = log.payload_bytes();
        self.update_usage(state, &sizes, stop);
        let candidates = sizes.iter().filter_map(|(&file, &size)| {
            let bytes = size.saturating_sub(file::HEADER_BYTES as u64);
            let live = self.usage.get(&file)?.live_bytes + in_log.get(&file).unwrap_or(&0);
            let live_bytes = live.min(bytes);
            Some(Candidate {
                file,
                bytes,
                live_bytes,
            })
        });
        let candidates: Vec<_> = candidates.collect();
        self.garbage_bytes = awaiting_unlink + candidates.iter().map(Candidate::garbage_bytes).sum::<u64>();
        // Free the empty files first, because rewriting the others needs time and space.
        let (empty, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|file| file.live_bytes == 0);
        self.reclaim((log, state), &empty, stop)?;
        // A snapshot export delays the unlink, so rewriting would only use more space.
        if state.0.floors.is_pinned() {
            return Ok(());
        }
        let emptiest = emptiest(others, limits);
        if !emptiest.is_empty() {
            metrics::counter!(names::RECLAIM_PASSES).increment(1);
        }
        self.reclaim((log, state), &emptiest, stop)
    }

    /// Rescans the files that may have changed, least recently scanned first.
    fn update_usage(&mut self, state: &StateDb, sizes: &BTreeMap<u64, u64>, stop: &StopSignal) {
        let deletions = state.0.garbage.deletions.load(Ordering::Acquire);
        let mut files: Vec<u64> = sizes.keys().copied().collect();
        files.sort_by_key(|file| self.usage.get(file).map(|usage| usage.deletions));
        let mut fruitless = Duration::ZERO;
        for file in files.into_iter().take_while(|_| !stop.is_closing()) {
            let known = self.usage.get(&file).filter(|usage| usage.is_final);
            if let Some(known) = known {
                let samples_live = || known.samples.iter().all(|one| state.is_live(one).unwrap_or(false));
                if known.deletions == deletions || (fruitless >= FRUITLESS_SCAN_TIME_LIMIT && samples_live()) {
                    continue;
                }
            }
            let (started, is_final) = (Instant::now(), !state.0.payload.is_pinned(file));
            match state.live_references(file) {
                Ok(live) => {
                    let usage = Usage::of(&live, deletions, is_final);
                    if known.is_some_and(|known| known.live_bytes == usage.live_bytes) {
                        fruitless += started.elapsed();
                    }
                    self.usage.insert(file, usage);
                }
                Err(error) => tracing::warn!(file = file::name(file), %error, "cannot scan a payload file; will retry"),
            }
        }
    }

    fn reclaim(
        &mut self,
        (log, state): (&LogDb, &StateDb),
        selected: &[Candidate],
        stop: &StopSignal,
    ) -> Result<(), StorageError> {
        let files = &*state.0.payload;
        let mut evacuated = Vec::new();
        for candidate in selected.iter().take_while(|_| !stop.is_closing()) {
            match evacuate(log, state, candidate.file) {
                Ok(true) => {
                    evacuated.push(candidate.file);
                    self.garbage_bytes -= candidate.garbage_bytes();
                }
                Ok(false) | Err(StorageError::Closed) => {}
                Err(error @ StorageError::Poisoned(_)) => return Err(error),
                // One unreadable file must not keep the others from being freed.
                Err(error) => {
                    tracing::warn!(file = file::name(candidate.file), %error, "cannot reclaim a payload file; will retry");
                }
            }
        }
        if !evacuated.is_empty() {
            // Readers that start from now on find no pointer to these files. Most earlier readers finish during the
            // flush, which ensures that a crash does not bring the pointers back.
            let epoch = Arc::downgrade(&std::mem::take(&mut *files.epoch.write()));
            state.forget_files(&evacuated)?;
            self.evacuated
                .extend(evacuated.into_iter().map(|file| (file, epoch.clone())));
        }
        self.unlink_unused(files)
    }

    /// Unlinks evacuated files in order, because a reader may also need the files that were evacuated after its epoch.
    fn unlink_unused(&mut self, files: &PayloadFiles) -> Result<(), StorageError> {
        while let Some(&(file, ref epoch)) = self.evacuated.front()
            && epoch.strong_count() == 0
        {
            self.evacuated.pop_front();
            self.usage.remove(&file);
            files.open.close(file);
            // The directory needs no fsync. A file that reappears has no references, and is reclaimed again.
            match std::fs::remove_file(files.path(file)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    let (what, detail) = ("deleting a payload file", format!("{}: {error}", file::name(file)));
                    return Err(StorageError::Engine { what, detail });
                }
                Ok(()) | Err(_) => drop(files.files.lock().remove(&file)),
            }
        }
        Ok(())
    }
}

/// Removes all pointers to a file. Returns `false` if the file is still pinned, so that a later pass must continue.
fn evacuate(log: &LogDb, state: &StateDb, file: u64) -> Result<bool, StorageError> {
    let files = &*state.0.payload;
    if files.is_pinned(file) {
        files.close(file);
        log.store_inline(file)?;
    }
    if files.is_pinned(file) {
        return Ok(false);
    }
    for reference in state.live_references(file)? {
        state.0.shared.track_damage(state.store_inline(&reference))?;
    }
    Ok(true)
}

impl Usage {
    fn of(live: &[Reference], deletions: u64, is_final: bool) -> Self {
        let mut shards = BTreeMap::new();
        for reference in live {
            shards.entry(reference.shard).or_insert((0, *reference)).0 += reference.bytes;
        }
        let mut shards: Vec<(u64, Reference)> = shards.into_values().collect();
        shards.sort_by_key(|(bytes, _)| Reverse(*bytes));
        Self {
            live_bytes: shards.iter().map(|(bytes, _)| bytes).sum(),
            samples: shards.iter().take(SAMPLES_MAX).map(|(_, oldest)| *oldest).collect(),
            deletions,
            is_final,
        }
    }
}

impl Candidate {
    fn garbage_bytes(&self) -> u64 {
        self.bytes - self.live_bytes
    }
}

/// If the files hold too much garbage, returns the emptiest ones whose removal reduces it to half of the limit.
pub(crate) fn emptiest(mut files: Vec<Candidate>, limits: GarbageLimits) -> Vec<Candidate> {
    let live: u64 = files.iter().map(|file| file.live_bytes).sum();
    let mut garbage: u64 = files.iter().map(Candidate::garbage_bytes).sum();
    let exceeds = |garbage: u64, ratio: f64| garbage as f64 > ratio * (live + garbage) as f64;
    if garbage < limits.bytes_min || !exceeds(garbage, limits.ratio_max) {
        return Vec::new();
    }
    files.sort_by_key(|file| file.live_bytes * 1_000 / file.bytes.max(1));
    let mut moved = 0;
    let needed = files.into_iter().take_while(|file| {
        moved += file.live_bytes;
        let is_needed = moved <= limits.moved_bytes_max && exceeds(garbage, limits.ratio_max / 2.0);
        garbage -= file.garbage_bytes();
        is_needed
    });
    needed.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_as_few_of_the_emptiest_files_as_necessary() {
        let select = |live: &[u64], moved_bytes_max| {
            let files = (0..).zip(live).map(|(file, &live_bytes)| Candidate {
                file,
                bytes: 1_000,
                live_bytes,
            });
            let limits = GarbageLimits {
                ratio_max: 0.2,
                bytes_min: 350,
                moved_bytes_max,
            };
            let selected = emptiest(files.collect(), limits);
            selected.iter().map(|file| file.file).collect::<Vec<_>>()
        };
        assert!(select(&[800, 810], 9_000).is_empty(), "below the ratio");
        assert!(select(&[700], 9_000).is_empty(), "below the minimum size");
        assert_eq!(select(&[990, 100, 990], 9_000), [1]);
        assert_eq!(select(&[500, 400, 300], 9_000), [2, 1, 0]);
        assert_eq!(select(&[500, 400, 300], 700), [2, 1]);
        assert_eq!(select(&[500, 400, 300], 699), [2]);
        assert!(select(&[500, 400, 300], 0).is_empty());
    }
}
