//! Reclaims the disk space of trimmed data and dropped shards.
//!
//! Removing old messages (a trim) only advances the first retained sequence. Dropping a shard only writes range
//! tombstones. Once that change is durable, this task frees the space. Every few seconds it does the following:
//!
//! 1. Deletes the trimmed batches with one range tombstone per shard, regardless of the number of trims.
//! 2. Compacts the tombstoned ranges, which turns their blobs into garbage. This is cheap, because the tables hold only
//!    a few bytes per batch. A blob file with no live batches is deleted outright, so nothing is rewritten if all
//!    streams have the same retention.
//! 3. Collects blob garbage if there is too much, which happens when files mix shards with different retention. The live
//!    batches of the emptiest files are rewritten. See [`blobs`](super::blobs).
//! 4. Compacts a shard's index if much of it is stale or the shard was dropped.
//! 5. Deletes or rewrites payload files. See [`payload::reclaim`](super::payload::reclaim).
//!
//! RocksDB would not do this work on its own once writes stop, for example on a full disk.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rocksdb::{BottommostLevelCompaction, CompactOptions, Range, ReadOptions};

use super::background::StopSignal;
use super::engine;
use super::error::StorageError;
use super::format::envelope;
use super::keys;
use super::log::LogDb;
use super::log::wal_check::wal_files;
use super::metric_names as names;
use super::options::StoreOptions;
use super::payload::reclaim::{Candidate, GarbageLimits, emptiest};
use super::snapshot::stage::STAGED_IDLE_TIMEOUT;
use super::space::SpaceMeter;
use super::state::StateDb;
use crate::model::{Sequence, ShardId};
use crate::state::floors::FloorTable;

/// Maximum number of shards to compact individually. Larger sets are compacted as a single range.
const RANGES_MAX: usize = 16;
/// Maximum number of live bytes that one garbage collection pass rewrites.
const MOVED_BYTES_MAX: u64 = 4 << 30;
/// Minimum index size for which a shard gets its own compaction.
const INDEX_BYTES_MIN: u64 = 1 << 20;
/// An idle `log/` is flushed once its WAL exceeds this size. Most entries have been purged by then, so the flush frees
/// the WAL. The table files of `log/` are also compacted if they exceed this size.
const IDLE_WAL_BYTES: u64 = 16 << 20;
/// After compacting the key ranges of removed messages, the next compaction waits this many times as long as the last
/// one took.
const COMPACT_PAUSE_FACTOR: u32 = 9;
/// After a garbage collection of blob files, the next collection waits this many times as long as the last one took.
const COLLECT_PAUSE_FACTOR: u32 = 2;
/// A blob file can outlive its collection, because it has an unreadable batch or a reader's snapshot refers to it. The
/// delay before the next attempt doubles between these limits.
const COLLECT_RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const COLLECT_RETRY_DELAY_MAX: Duration = Duration::from_hours(1);
/// Below this write rate, the allowed share of garbage in blob files is multiplied by `QUIET_SHARE`. Collecting earlier
/// is affordable then, because rewriting live data does not slow clients down.
const QUIET_BYTES_PER_SECOND: f64 = (4 << 20) as f64;
const QUIET_SHARE: f64 = 1.0 / 3.0;
/// Allowed share of garbage while space is low, unless collecting all garbage would end the shortage.
const LOW_SPACE_RATIO_MAX: f64 = 0.01;
/// Interval between passes while space is low and each pass deletes files. The free space limits how much one pass can
/// rewrite, so reclaiming can take several passes.
const LOW_SPACE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between passes while less than twice the required space is free.
const SHORT_SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// While batches are being offloaded, a pass starts early after this many bytes have been written.
const OFFLOADING_PASS_BYTES: u64 = 256 << 20;
/// Time without writes after which the log counts as idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// RocksDB property for the total size of a column family's tables.
const TABLE_BYTES: &str = "rocksdb.total-sst-files-size";

/// One blob file, as RocksDB lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlobFile {
    pub number: u64,
    pub total_bytes: u64,
    pub garbage_bytes: u64,
}

/// The background task that reclaims disk space.
pub(super) struct Reclaim {
    log: LogDb,
    state: StateDb,
    opts: StoreOptions,
    stop: Arc<StopSignal>,
    /// Each shard's first retained sequence at the time its index was last compacted.
    indexed: HashMap<ShardId, Sequence>,
    /// Shards whose removed batches are not compacted yet.
    pending: HashSet<ShardId>,
    /// Whether the range tombstones from before the last restart have been compacted.
    leftovers_compacted: bool,
    /// Whether free space is low.
    is_low: bool,
    /// Time since which removed batches have been waiting for a flush. They can be physically deleted only after it.
    waiting_since: Option<Instant>,
    /// The floors at the previous pass, which need not be examined again.
    seen_floors: Arc<FloorTable>,
    /// Earliest time of the next compaction.
    compact_not_before: Instant,
    collect_not_before: Instant,
    /// Blob files that have been collected, each with the time of the last attempt and the delay before the next.
    collected: HashMap<u64, (Instant, Duration)>,
    /// The total bytes written to the log, and the time when that total last changed.
    log_seen: (u64, Instant),
    log_flushed: u64,
    /// The total bytes written to the log as of the previous reclamation pass, and the time of that pass.
    last_step: (u64, Instant),
}

impl Reclaim {
    pub fn new(log: LogDb, state: StateDb, opts: StoreOptions, stop: Arc<StopSignal>) -> Reclaim {
        Reclaim {
            log,
            state,
            opts,
            stop,
            indexed: HashMap::new(),
            pending: HashSet::new(),
            leftovers_compacted: false,
            is_low: false,
            waiting_since: None,
            seen_floors: Arc::default(),
            compact_not_before: Instant::now(),
            collect_not_before: Instant::now(),
            collected: HashMap::new(),
            log_seen: (0, Instant::now()),
            log_flushed: 0,
            last_step: (0, Instant::now()),
        }
    }

    /// Returns whether the write rate since the previous reclamation pass was low.
    fn is_quiet(&mut self) -> bool {
        let (written, now) = (self.log.0.written.load(Ordering::Relaxed), Instant::now());
        let (before, then) = std::mem::replace(&mut self.last_step, (written, now));
        let seconds = now.saturating_duration_since(then).as_secs_f64().max(0.1);
        (written.saturating_sub(before) as f64) < seconds * QUIET_BYTES_PER_SECOND
    }

    /// Runs reclamation passes until the store is closed.
    pub fn run(mut self, meter: &SpaceMeter) {
        let mut deleted_files = false;
        loop {
            measure(&self.log, &self.state, meter);
            // When space is low, delete staged snapshot data instead of keeping it for reuse.
            let is_low = self.state.space().low;
            self.state
                .sweep_incoming(if is_low { Duration::ZERO } else { STAGED_IDLE_TIMEOUT });
            let interval = if is_low && deleted_files {
                LOW_SPACE_INTERVAL.min(self.opts.reclaim_interval)
            } else {
                self.interval()
            };
            if self.wait(interval) {
                return;
            }
            let files_before = is_low.then(|| self.data_files());
            if let Err(error) = self.step() {
                if matches!(error, StorageError::Poisoned(_)) {
                    return;
                }
                tracing::warn!(%error, "failed to reclaim trimmed space; will retry");
            }
            deleted_files = files_before.is_some_and(|(blobs, payloads)| {
                let (blobs_now, payloads_now) = self.data_files();
                !blobs.is_subset(&blobs_now) || !payloads.is_subset(&payloads_now)
            });
        }
    }

    /// Waits for the next pass, and returns whether the store is closing. The disk of a tiered stream is sized for its local
    /// limit, so the garbage must not grow with the write rate.
    fn wait(&self, mut left: Duration) -> bool {
        loop {
            if self.stop.wait(left.min(SHORT_SPACE_INTERVAL)) {
                return true;
            }
            left = left.saturating_sub(SHORT_SPACE_INTERVAL);
            let written = self
                .log
                .0
                .written
                .load(Ordering::Relaxed)
                .saturating_sub(self.last_step.0);
            if left.is_zero() || (written >= OFFLOADING_PASS_BYTES && !self.state.0.garbage.replaced.lock().is_empty())
            {
                return false;
            }
        }
    }

    /// Returns the time between passes, which is shorter if space could otherwise become low in between.
    fn interval(&self) -> Duration {
        let (space, usual) = (self.state.space(), self.opts.reclaim_interval);
        if space.free / 2 < space.needed {
            usual.min(SHORT_SPACE_INTERVAL)
        } else {
            usual
        }
    }

    /// Returns the numbers of the blob files and of the payload files.
    fn data_files(&self) -> (BTreeSet<u64>, BTreeSet<u64>) {
        let blobs = blob_files(&self.state).iter().map(|file| file.number).collect();
        (blobs, self.state.0.payload.sizes().into_keys().collect())
    }

    /// Runs one reclamation pass.
    pub fn step(&mut self) -> Result<(), StorageError> {
        let quiet = self.is_quiet();
        self.is_low = self.state.space().low;
        self.flush_waiting_trims()?;
        self.remove_trimmed()?;
        let may_compact = crate::datadir::rebuild::may_compact(&self.opts.dir);
        if may_compact && !self.leftovers_compacted {
            self.compact_left_over();
            self.leftovers_compacted = true;
        }
        let garbage = &self.state.0.garbage;
        let is_waiting =
            !self.pending.is_empty() || !garbage.dropped.lock().is_empty() || !garbage.replaced.lock().is_empty();
        if may_compact && is_waiting && !self.stop.is_closing() && Instant::now() >= self.compact_not_before {
            let started = Instant::now();
            self.compact_removed()?;
            self.compact_not_before = Instant::now() + started.elapsed() * COMPACT_PAUSE_FACTOR;
        }
        if may_compact && !self.stop.is_closing() && (self.is_low || Instant::now() >= self.collect_not_before) {
            let started = Instant::now();
            self.collect_garbage(quiet)?;
            self.collect_not_before = Instant::now() + started.elapsed() * COLLECT_PAUSE_FACTOR;
        }
        if !self.stop.is_closing() {
            if may_compact {
                self.compact_indexes();
            }
            self.shorten_idle_log();
        }
        let limits = self.garbage_limits(quiet);
        let mut payload = self.state.0.garbage.payload.lock();
        payload.step((&self.log, &self.state), limits, &self.stop)
    }

    /// Returns the durable floors that have changed since the previous call.
    fn moved_floors(&mut self) -> FloorTable {
        let seen = std::mem::replace(&mut self.seen_floors, self.state.0.floors.durable());
        let all = self.seen_floors.iter().map(|(shard, floors)| (*shard, *floors));
        all.filter(|(shard, floors)| seen.get(shard) != Some(floors)).collect()
    }

    /// Returns the size of the garbage in these blob files and in all payload files.
    fn garbage_bytes(&self, blobs: &[BlobFile]) -> u64 {
        let in_blobs: u64 = blobs.iter().map(|file| file.garbage_bytes).sum();
        in_blobs + self.state.0.garbage.payload.lock().garbage_bytes
    }

    fn garbage_limits(&self, quiet: bool) -> GarbageLimits {
        let space = self.state.space();
        let (ratio_max, bytes_min) = if !space.low {
            let share = if quiet { QUIET_SHARE } else { 1.0 };
            (self.opts.garbage_ratio_max * share, self.opts.garbage_min_bytes)
        } else if space.free + self.garbage_bytes(&blob_files(&self.state)) >= space.needed {
            (0.0, 0)
        } else {
            (
                LOW_SPACE_RATIO_MAX.min(self.opts.garbage_ratio_max),
                self.opts.garbage_min_bytes,
            )
        };
        GarbageLimits {
            ratio_max,
            bytes_min,
            // Use at most half of the free space, because rewritten data exists twice during the pass.
            moved_bytes_max: self.state.free().map_or(0, |free| MOVED_BYTES_MAX.min(free / 2)),
        }
    }

    /// Flushes `state/` if removed batches have been waiting for a flush, which must precede their physical deletion.
    /// At a low write rate, the next periodic flush may be minutes away.
    fn flush_waiting_trims(&mut self) -> Result<(), StorageError> {
        let waiting = self.state.0.floors.has_pending();
        match self.waiting_since {
            _ if !waiting => self.waiting_since = None,
            None => self.waiting_since = Some(Instant::now()),
            Some(since) if since.elapsed() >= self.interval() => {
                self.waiting_since = None;
                self.state.flush()?;
            }
            Some(_) => {}
        }
        Ok(())
    }

    fn remove_trimmed(&mut self) -> Result<(), StorageError> {
        let inner = &*self.state.0;
        let floors = inner.floors.durable();
        for shard in floors.keys() {
            // Hold the exclusive write lock, because the shard could otherwise be dropped and recreated concurrently.
            let _gate = inner.garbage.gate.write();
            let to = self.state.durable_floor(*shard);
            let mut removed = inner.garbage.removed.lock();
            let from = Sequence::new(removed.get(shard).copied().unwrap_or(0));
            if to <= from {
                continue;
            }
            let (start, end) = (envelope::key(*shard, from), envelope::key(*shard, to));
            if !self.any_batch(&start, &end) {
                removed.insert(*shard, to.get());
                continue;
            }
            inner
                .db
                .delete_range_cf_opt(inner.batches(), &start, &end, &engine::unlogged())
                .map_err(|e| inner.shared.poison("removing trimmed batches", e))?;
            removed.insert(*shard, to.get());
            self.pending.insert(*shard);
        }
        Ok(())
    }

    fn any_batch(&self, start: &[u8], end: &[u8]) -> bool {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        let mut iter = self.state.0.db.raw_iterator_cf_opt(self.state.0.batches(), options);
        iter.seek(start);
        // If the range cannot be read, assume that it has batches. Deleting an empty range is harmless.
        iter.valid() || iter.status().is_err()
    }

    /// Compacts range tombstones that may have been left behind before the last restart.
    fn compact_left_over(&self) {
        let inner = &*self.state.0;
        for file in inner.db.live_files().unwrap_or_default() {
            let holds_deletions = file.column_family_name == engine::BATCHES && file.num_deletions > 0;
            if holds_deletions && !self.stop.is_closing() {
                inner
                    .db
                    .compact_range_cf_opt(inner.batches(), file.start_key, file.end_key, &non_exclusive());
            }
        }
    }

    fn compact_removed(&mut self) -> Result<(), StorageError> {
        let inner = &*self.state.0;
        let mut pending = std::mem::take(&mut self.pending);
        let dropped = std::mem::take(&mut *inner.garbage.dropped.lock());
        // Compaction keeps data that a snapshot export is reading, so it must be repeated after the export.
        let is_held = inner.floors.is_pinned();
        let replaced = if is_held {
            HashMap::new()
        } else {
            std::mem::take(&mut *inner.garbage.replaced.lock())
        };
        // The range deletions must be in tables before a compaction can use them.
        self.state.flush()?;
        self.compact_dropped_indexes(&dropped);
        if is_held {
            self.pending.clone_from(&pending);
            inner.garbage.dropped.lock().extend(&dropped);
        }
        pending.extend(&dropped);
        let options = non_exclusive();
        if pending.len() + replaced.len() > RANGES_MAX {
            inner
                .db
                .compact_range_cf_opt(inner.batches(), None::<&[u8]>, None::<&[u8]>, &options);
        } else {
            let trimmed = pending.into_iter().map(|shard| {
                let to = inner.garbage.removed.lock().get(&shard).copied().unwrap_or(u64::MAX);
                (shard, Sequence::new(0)..Sequence::new(to))
            });
            for (shard, sequences) in trimmed.chain(replaced) {
                let range = (
                    envelope::key(shard, sequences.start),
                    envelope::key(shard, sequences.end),
                );
                inner
                    .db
                    .compact_range_cf_opt(inner.batches(), Some(range.0), Some(range.1), &options);
            }
        }
        Ok(())
    }

    /// Compacts the indexes of dropped shards. Small ones are left to the next regular compaction.
    fn compact_dropped_indexes(&self, dropped: &BTreeSet<ShardId>) {
        let inner = &*self.state.0;
        let parts: [fn(ShardId) -> keys::KeyRange; 2] = [|shard| keys::postings_of(shard, b""), keys::ids_of];
        for part in parts {
            let ranges: Vec<_> = dropped.iter().map(|shard| part(*shard)).collect();
            let queried: Vec<_> = ranges.iter().map(|(from, to)| Range::new(from, to)).collect();
            let sizes = inner.db.get_approximate_sizes(&queried);
            let large: Vec<_> = ranges
                .iter()
                .zip(&sizes)
                .filter(|(_, size)| **size >= INDEX_BYTES_MIN)
                .collect();
            let all: u64 = sizes.iter().sum();
            match (large.len(), ranges.first(), ranges.last()) {
                // If no range is large, or too many are, compact them all as one range, including the keys between
                // them.
                (0 | RANGES_MAX.., Some((from, _)), Some((_, to))) if all >= INDEX_BYTES_MIN => {
                    inner.db.compact_range_opt(Some(from), Some(to), &non_exclusive());
                }
                _ => large.iter().for_each(|((from, to), _)| {
                    inner.db.compact_range_opt(Some(from), Some(to), &non_exclusive());
                }),
            }
        }
    }

    fn collect_garbage(&mut self, quiet: bool) -> Result<(), StorageError> {
        let files = blob_files(&self.state);
        metrics::gauge!(names::BLOB_GARBAGE_BYTES).set(self.garbage_bytes(&files) as f64);
        // A snapshot export retains the old files, so rewriting would only use more space.
        if self.state.0.floors.is_pinned() {
            return Ok(());
        }
        self.collected
            .retain(|number, _| files.binary_search_by_key(number, |file| file.number).is_ok());
        let is_due = |file: &&BlobFile| {
            self.collected
                .get(&file.number)
                .is_none_or(|(at, delay)| at.elapsed() >= *delay)
        };
        let candidates = files.iter().filter(is_due).map(|file| Candidate {
            file: file.number,
            bytes: file.total_bytes,
            live_bytes: file.total_bytes - file.garbage_bytes,
        });
        let limits = self.garbage_limits(quiet);
        let selected = emptiest(candidates.collect(), limits);
        if selected.is_empty() {
            return Ok(());
        }
        let mut moved = 0;
        for Candidate { file, live_bytes, .. } in selected {
            if self.stop.is_closing() || moved + live_bytes > limits.moved_bytes_max {
                break;
            }
            // One unreadable file must not keep the others from being freed.
            if let Err(error) = self.state.evacuate_blob_file(file, &mut moved) {
                self.state.0.shared.check()?;
                tracing::warn!(file, %error, "cannot reclaim a blob file; will retry");
            }
            let delay = self
                .collected
                .get(&file)
                .map_or(COLLECT_RETRY_DELAY_MIN, |(_, delay)| *delay * 2);
            self.collected
                .insert(file, (Instant::now(), delay.min(COLLECT_RETRY_DELAY_MAX)));
        }
        self.state.flush()?;
        let inner = &*self.state.0;
        let mut options = non_exclusive();
        // The last level can hold old versions that a snapshot needed during an earlier compaction.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        inner
            .db
            .compact_range_cf_opt(inner.batches(), None::<&[u8]>, None::<&[u8]>, &options);
        metrics::counter!(names::RECLAIM_PASSES).increment(1);
        Ok(())
    }

    fn compact_indexes(&mut self) {
        let moved = self.moved_floors();
        let inner = &*self.state.0;
        for (shard, floors) in &moved {
            let last = self.indexed.get(shard).copied().unwrap_or(Sequence::new(0));
            let stale = floors.batches.since(last);
            let live = self.last_base(*shard).since(floors.batches);
            if stale <= live / 2 {
                continue;
            }
            let (from, to) = keys::postings_of(*shard, b"");
            let bytes = inner.db.get_approximate_sizes(&[Range::new(&from, &to)]);
            if bytes.iter().sum::<u64>() >= INDEX_BYTES_MIN {
                inner.db.compact_range(Some(&from), Some(&to));
            }
            self.indexed.insert(*shard, floors.batches);
            if self.stop.is_closing() {
                return;
            }
        }
    }

    fn last_base(&self, shard: ShardId) -> Sequence {
        let (from, to) = keys::batches_of(shard);
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        let mut iter = self.state.0.db.raw_iterator_cf_opt(self.state.0.batches(), options);
        iter.seek_to_last();
        match iter.key().and_then(keys::Key::decode) {
            Some(keys::Key::Batch(_, base)) => base,
            _ => Sequence::new(0),
        }
    }

    /// Frees the disk space of purged entries in an idle log. The log could otherwise keep up to two write buffers of
    /// purged entries in its WAL, and more in its table files. If space is low, this runs even if the log is not idle.
    fn shorten_idle_log(&mut self) {
        let written = self.log.0.written.load(Ordering::Relaxed);
        if written != self.log_seen.0 {
            self.log_seen = (written, Instant::now());
        }
        let is_idle = self.log_seen.1.elapsed() >= IDLE_TIMEOUT;
        if !(is_idle || self.is_low) || written - self.log_flushed < IDLE_WAL_BYTES {
            return;
        }
        self.log_flushed = written;
        let db = &self.log.0.db;
        if let Err(error) = db.flush() {
            self.log.0.shared.poison("flushing the log", error);
            return;
        }
        let tables = db.property_int_value(TABLE_BYTES).ok().flatten();
        if tables.is_some_and(|bytes| bytes >= IDLE_WAL_BYTES) {
            db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &non_exclusive());
        }
    }
}

/// Returns options for a manual compaction that does not block automatic compactions.
fn non_exclusive() -> CompactOptions {
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options
}

/// Lists the blob files of `state/`, oldest first. Parses a text listing, because RocksDB's numeric properties only
/// report totals.
pub(super) fn blob_files(state: &StateDb) -> Vec<BlobFile> {
    let inner = &*state.0;
    let listing = inner.db.property_value_cf(inner.batches(), "rocksdb.sstables");
    let Ok(Some(text)) = listing else {
        return Vec::new();
    };
    let mut files: Vec<BlobFile> = text.lines().filter_map(parse_blob_line).collect();
    files.sort_by_key(|f| f.number);
    files
}

fn parse_blob_line(line: &str) -> Option<BlobFile> {
    let field = |name: &str| -> Option<u64> {
        let at = line.find(name)? + name.len();
        let rest = line[at..].trim_start();
        let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse().ok()
    };
    Some(BlobFile {
        number: field("blob_file_number:")?,
        total_bytes: field("total_blob_bytes:")?,
        garbage_bytes: field("garbage_blob_bytes:")?,
    })
}

/// Measures the size of both databases and the payload files, and how much of it is live.
pub(super) fn measure(log: &LogDb, state: &StateDb, meter: &SpaceMeter) {
    let inner = &*state.0;
    let index = |name: &str| {
        inner
            .db
            .property_int_value_cf(inner.index(), name)
            .ok()
            .flatten()
            .unwrap_or(0)
    };
    let batches = |name: &str| {
        inner
            .db
            .property_int_value_cf(inner.batches(), name)
            .ok()
            .flatten()
            .unwrap_or(0)
    };
    let logs = |name: &str| log.0.db.property_int_value(name).ok().flatten().unwrap_or(0);
    let wal: u64 = wal_files(log.0.db.path())
        .unwrap_or_default()
        .iter()
        .filter_map(|f| std::fs::metadata(f).ok())
        .map(|m| m.len())
        .sum();
    const LIVE: &str = "rocksdb.estimate-live-data-size";
    let held =
        index(TABLE_BYTES) + batches(TABLE_BYTES) + batches("rocksdb.total-blob-file-size") + logs(TABLE_BYTES) + wal;
    // The estimate includes the live bytes in blob files.
    let live = index(LIVE) + batches(LIVE) + logs(LIVE);
    let payload: u64 = inner.payload.sizes().values().sum();
    let payload_live = payload.saturating_sub(inner.garbage.payload.lock().garbage_bytes);
    let (held, live) = (held + payload, live + payload_live);
    meter.held.store(held, Ordering::Relaxed);
    meter.live.store(live, Ordering::Relaxed);
    metrics::gauge!(names::SPACE_HELD_BYTES).set(held as f64);
    metrics::gauge!(names::SPACE_LIVE_BYTES).set(live as f64);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_blob_file_listing() {
        let line = "blob_file_number: 12 total_blob_count: 3 total_blob_bytes: 4096 checksum_method:  \
                    checksum_value:  linked_ssts: { 14 } garbage_blob_count: 1 garbage_blob_bytes: 1024";
        let want = BlobFile {
            number: 12,
            total_bytes: 4096,
            garbage_bytes: 1024,
        };
        assert_eq!(parse_blob_line(line), Some(want));
        assert_eq!(parse_blob_line("--- blob files --- version# 3 ---"), None);
    }
}
