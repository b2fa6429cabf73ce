//! Opens the two RocksDB instances. The table explains every option that is set.
//!
//! | option | log/ | state/ | why |
//! |---|---|---|---|
//! | WAL | on, synced per write | off | state/ is rebuilt by re-applying the log |
//! | `wal_recovery_mode` | absolute | – | the default stops at the first bad record and silently drops synced entries and votes after it; `wal_check` has already truncated any unsynced tail, so no other error is acceptable |
//! | `recycle_log_file_num` | 0 | – | recycled files force the tolerant mode |
//! | `track_and_verify_wals_in_manifest` | on | off | detects a closed WAL that is missing or truncated |
//! | `track_and_verify_wals` (options string) | on | off | each WAL names its predecessor, which detects a truncated MANIFEST |
//! | `avoid_flush_during_recovery` (options string) | on | – | opening must not write data from a log that has not been verified |
//! | `avoid_flush_during_shutdown` (options string) | on | on | shutdown and crash recover the same way; `Store::close` flushes state/ itself |
//! | `reuse_manifest_on_open` (options string) | off | off | each open writes a new manifest, because a manifest whose fsync failed can be readable without being on disk |
//! | `best_efforts_recovery` (options string) | – | after an interrupted snapshot install | see `OpenMode::BestEffort` |
//! | `paranoid_checks`, `force_consistency_checks` | on | on | the defaults, set explicitly |
//! | `write_buffer_size` × `max_write_buffer_number` | 128 MiB × 2 | 16 MiB × 2 per family | see `StoreOptions` |
//! | `level0_slowdown/stop`, pending compaction limits | off | off | a stalled write would block votes; admission control applies backpressure earlier |
//! | `level0_file_num_compaction_trigger` | 4 | 4 | flushed entries are soon purged, so merging four files drops most of them |
//! | compression | none | lz4 for the index, none for batches | entries and batches are compressed by producers |
//! | families | default | default (index), `batches`; `atomic_flush` | blob garbage collection does not rewrite the index, and the index's compaction filter does not read blobs; both families are flushed atomically |
//! | blob files | off | `batches`: at or above `min_blob_bytes` | batches are written once and never by compaction |
//! | blob garbage collection | – | off | an unreadable blob would stop the database; `Reclaim` moves the live batches itself |
//! | `max_open_files` | -1 | -1 | every table is opened, and its footer checked, at open |
//! | `bytes_per_sync`, `strict_bytes_per_sync` (options string) | 1 MiB, on | 1 MiB, on | a flush or compaction waits for the disk after each MiB, so an fsync of the log never queues behind a whole file |
//! | mmap reads and writes | off | off | fault injection can intercept all I/O |
//! | `memtable_insert_with_hint_prefix_extractor` (options string) | by group | by kind and shard | successive keys with the same prefix are adjacent, so each insert can start from the previous position |
//! | `max_background_jobs` | 2 | 2 or more | the smallest supported machine has two cores; `log/` is rarely flushed |
//! | `keep_log_file_num`, `max_log_file_size` | 2, 4 MiB | 2, 4 MiB | RocksDB's own text logs stay small |
//!
//! RocksDB's rate limiter is not used, because it would need to know the disk's bandwidth, and its waits follow the
//! wall clock.

use std::ffi::{CStr, CString};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, CompactionDecision, DB, DBCompressionType, DBRecoveryMode,
    Options, WriteBatch, WriteOptions,
};

use super::error::Area;
use super::format::offsets;
use super::format::record::unframe;
use super::keys::Key;
use super::options::StoreOptions;
use super::state::floors::{DurableFloors, FloorTable};

/// The column family of `state/` that holds batches.
pub const BATCHES: &str = "batches";

fn base_options(string: &str) -> Result<Options, rocksdb::Error> {
    // The crate has no setters for these options, so RocksDB parses them from a string.
    let mut o = Options::default().get_options_from_string(format!(
        "{string};reuse_manifest_on_open=false;strict_bytes_per_sync=true"
    ))?;
    o.set_bytes_per_sync(1 << 20);
    o.set_paranoid_checks(true);
    o.set_max_open_files(-1);
    o.set_max_background_jobs(2);
    o.set_allow_mmap_reads(false);
    o.set_allow_mmap_writes(false);
    o.set_keep_log_file_num(2);
    o.set_max_log_file_size(4 << 20);
    o.set_recycle_log_file_num(0);
    o.set_stats_dump_period_sec(0);
    o.set_stats_persist_period_sec(0);
    // `StateDb::flush` depends on this value: with two buffers, a manual flush first waits for a running flush. With
    // more, RocksDB 11.8 can mistake the end of the running flush for the end of the manual one.
    o.set_max_write_buffer_number(2);
    o.set_level_zero_file_num_compaction_trigger(4);
    o.set_level_zero_slowdown_writes_trigger(1 << 20);
    o.set_level_zero_stop_writes_trigger(1 << 20);
    o.set_soft_pending_compaction_bytes_limit(0);
    o.set_hard_pending_compaction_bytes_limit(0);
    o.set_compression_type(DBCompressionType::None);
    // Five levels are enough: most state is in blob files, and log entries are short-lived.
    o.set_num_levels(5);
    Ok(o)
}

fn table(cache: &Cache) -> BlockBasedOptions {
    let mut t = BlockBasedOptions::default();
    t.set_block_cache(cache);
    t.set_format_version(6);
    t.set_block_size(16 << 10);
    t
}

/// Opens `log/`. Pass `create` only when initializing a new data directory.
pub fn open_log(dir: &Path, opts: &StoreOptions, cache: &Cache, create: bool) -> Result<DB, rocksdb::Error> {
    open_with_retries(|| open_log_once(dir, opts, cache, create))
}

fn open_log_once(dir: &Path, opts: &StoreOptions, cache: &Cache, create: bool) -> Result<DB, rocksdb::Error> {
    let mut o = base_options(
        "track_and_verify_wals=true;avoid_flush_during_recovery=true;avoid_flush_during_shutdown=true;\
         memtable_insert_with_hint_prefix_extractor=fixed:9;force_consistency_checks=true;enforce_write_buffer_manager_during_recovery=false",
    )?;
    o.create_if_missing(create);
    o.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
    o.set_track_and_verify_wals_in_manifest(true);
    o.set_write_buffer_size(opts.log_write_buffer_bytes);
    // There is only one writer, so concurrent writes gain nothing. Disabling them also keeps each batch in its own WAL
    // record.
    o.set_allow_concurrent_memtable_write(false);
    o.set_enable_pipelined_write(false);
    o.set_target_file_size_base(64 << 20);
    o.set_max_bytes_for_level_base(512 << 20);
    o.set_block_based_table_factory(&table(cache));
    DB::open(&o, dir)
}

/// How to open `state/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Create the database, for a new directory.
    Create,
    Open,
    /// Roll back to the newest state for which all files exist, discarding later changes.
    BestEffort,
    /// Change nothing, and open each table only when it is read.
    ReadOnly,
}

/// Opens `state/`.
pub fn open_state(
    dir: &Path,
    opts: &StoreOptions,
    cache: &Cache,
    floors: &Arc<DurableFloors>,
    mode: OpenMode,
) -> Result<DB, rocksdb::Error> {
    open_with_retries(|| open_state_once(dir, opts, cache, floors, mode))
}

fn open_state_once(
    dir: &Path,
    opts: &StoreOptions,
    cache: &Cache,
    floors: &Arc<DurableFloors>,
    mode: OpenMode,
) -> Result<DB, rocksdb::Error> {
    let string = "avoid_flush_during_shutdown=true;force_consistency_checks=true";
    let mut db = base_options(match mode {
        OpenMode::Create | OpenMode::Open => string,
        OpenMode::ReadOnly => "skip_stats_update_on_db_open=true",
        OpenMode::BestEffort => {
            "avoid_flush_during_shutdown=true;force_consistency_checks=true;best_efforts_recovery=true"
        }
    })?;
    db.create_if_missing(mode == OpenMode::Create);
    db.create_missing_column_families(mode == OpenMode::Create);
    db.set_atomic_flush(true);
    db.set_max_background_jobs(opts.background_jobs.into());

    let family = format!("{string};memtable_insert_with_hint_prefix_extractor=fixed:9");
    let may_compact = dir.parent().is_none_or(crate::datadir::rebuild::may_compact);
    let mut index = base_options(&family)?;
    index.set_disable_auto_compactions(!may_compact);
    index.set_write_buffer_size(opts.state_write_buffer_bytes);
    index.set_compression_type(DBCompressionType::Lz4);
    index.set_target_file_size_base(16 << 20);
    index.set_max_bytes_for_level_base(64 << 20);
    index.set_compaction_filter_factory(StaleFilterFactory {
        name: CString::new("mainstem.stale").expect("no zero byte"),
        floors: floors.clone(),
    });
    let mut t = table(cache);
    t.set_bloom_filter(10.0, false);
    index.set_block_based_table_factory(&t);

    let mut batches = base_options(&family)?;
    batches.set_write_buffer_size(opts.state_write_buffer_bytes);
    batches.set_enable_blob_files(true);
    batches.set_min_blob_size(opts.min_blob_bytes);
    batches.set_blob_file_size(opts.blob_file_bytes);
    batches.set_enable_blob_gc(false);
    batches.set_target_file_size_base(16 << 20);
    batches.set_max_bytes_for_level_base(128 << 20);
    // A compaction could delete the blob files that a salvage has yet to read.
    let is_salvaging = crate::damage::tables::requested(dir).is_ok_and(|all| !all.is_empty());
    batches.set_disable_auto_compactions(is_salvaging || !may_compact);
    batches.set_block_based_table_factory(&table(cache));

    let families = [
        ColumnFamilyDescriptor::new("default", index),
        ColumnFamilyDescriptor::new(BATCHES, batches),
    ];
    if mode == OpenMode::ReadOnly {
        db.set_paranoid_checks(false);
        db.set_max_open_files(256);
        return DB::open_cf_descriptors_read_only(&db, dir, families, false);
    }
    DB::open_cf_descriptors(&db, dir, families)
}

/// Opens the index of `state/` read-only. Unlike a normal open, this does not delete files that are missing from the
/// manifest.
pub fn peek_state(dir: &Path, cache: &Cache) -> Result<DB, rocksdb::Error> {
    let mut o = base_options("skip_stats_update_on_db_open=true")?;
    o.set_max_open_files(64);
    o.set_block_based_table_factory(&table(cache));
    open_with_retries(|| DB::open_for_read_only(&o, dir, false))
}

/// Opens `log/` read-only. Damage in its WAL costs only the affected records.
pub fn peek_log(dir: &Path, cache: &Cache) -> Result<DB, rocksdb::Error> {
    let mut o = base_options("skip_stats_update_on_db_open=true")?;
    o.set_max_open_files(64);
    o.set_paranoid_checks(false);
    o.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
    o.set_block_based_table_factory(&table(cache));
    open_with_retries(|| DB::open_for_read_only(&o, dir, false))
}

/// Returns an empty write batch that holds a small log entry without reallocating.
pub fn write_batch() -> WriteBatch {
    WriteBatch::with_capacity_bytes(2 << 10)
}

/// Options for a write to `log/` that is fsynced before it returns.
pub fn synced() -> WriteOptions {
    let mut w = WriteOptions::default();
    w.set_sync(true);
    w
}

/// Options for a write to `state/`, which has no WAL.
pub fn unlogged() -> WriteOptions {
    let mut w = WriteOptions::default();
    w.disable_wal(true);
    w
}

/// A compaction filter that drops the index records of batches that retention has removed.
///
/// A record is dropped only once the removal has been flushed. A crash undoes an unflushed removal, and replaying the
/// Raft log must then find the same records as the first time.
struct StaleFilterFactory {
    name: CString,
    floors: Arc<DurableFloors>,
}

impl CompactionFilterFactory for StaleFilterFactory {
    type Filter = StaleFilter;

    fn create(&mut self, _context: CompactionFilterContext) -> StaleFilter {
        StaleFilter {
            name: self.name.clone(),
            floors: self.floors.snapshot(),
        }
    }

    fn name(&self) -> &CStr {
        &self.name
    }
}

struct StaleFilter {
    name: CString,
    floors: Arc<FloorTable>,
}

impl CompactionFilter for StaleFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if is_stale(&self.floors, key, value) {
            CompactionDecision::Remove
        } else {
            CompactionDecision::Keep
        }
    }

    fn name(&self) -> &CStr {
        &self.name
    }
}

/// Returns whether an index record refers only to messages before the shard's first retained batch. Reads hide such
/// records too, so dropping them in a compaction has no visible effect.
pub fn is_stale(floors: &FloorTable, key: &[u8], value: &[u8]) -> bool {
    let raw = key;
    let Some(key) = Key::decode(key) else {
        return false;
    };
    match key {
        // A subject index entry covers all batches of a log entry, so it can start before the first retained batch and
        // still list retained messages. An unreadable index entry is kept so that a later read reports it.
        Key::Posting(shard, _, at) => floors.get(&shard).is_some_and(|f| {
            let list = || offsets::decode(unframe(Area::State, raw, value).ok()?, offsets::OFFSETS_MAX);
            at < f.batches && list().is_some_and(|list| offsets::end(at, &list) <= f.batches)
        }),
        Key::Holes(shard, at) => floors.get(&shard).is_some_and(|f| at < f.batches),
        Key::Ids(shard, at) => floors.get(&shard).is_some_and(|f| at < f.ids),
        Key::Applied(_)
        | Key::Shard(_)
        | Key::Producer(..)
        | Key::Consumer(..)
        | Key::Due(..)
        | Key::Waiting(..)
        | Key::BatchFloor(_)
        | Key::IdFloor(_)
        | Key::Meta(..)
        | Key::Flush
        | Key::PayloadReference(..)
        | Key::Batch(..)
        | Key::Entry(..)
        | Key::Vote(_)
        | Key::Committed(_)
        | Key::Purged(_)
        | Key::First(_)
        | Key::Quarantine(_)
        | Key::Owner(_)
        | Key::Retired(_)
        | Key::BatchRecord => false,
    }
}

/// Delay between attempts to open a database.
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(10);
const OPEN_ATTEMPTS: u32 = 20;

/// Opens a database, retrying if RocksDB aborts the open. That can happen when the wall clock is set back, because
/// RocksDB's internal timer rejects a task that is due before the task that is currently running.
fn open_with_retries(open: impl Fn() -> Result<DB, rocksdb::Error>) -> Result<DB, rocksdb::Error> {
    for _ in 1..OPEN_ATTEMPTS {
        match open() {
            Err(error) if error.kind() == rocksdb::ErrorKind::Aborted => {
                tracing::warn!(%error, "RocksDB aborted the open; retrying");
                std::thread::sleep(OPEN_RETRY_DELAY);
            }
            opened => return opened,
        }
    }
    open()
}
