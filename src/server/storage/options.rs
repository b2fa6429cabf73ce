//! Storage settings. The defaults keep a node's memory use under 700 MiB.

use std::path::PathBuf;
use std::time::Duration;

/// Settings of a [`super::Store`].
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// The data directory. Created if it is missing.
    pub dir: PathBuf,
    /// Size of one write buffer of `log/`, which has at most two. This should be several times
    /// `state_write_buffer_bytes`, so that most log entries are purged before they are flushed. The ratio of the two
    /// sizes determines write amplification.
    pub log_write_buffer_bytes: usize,
    /// Size of one write buffer of `state/`, which has at most two per column family. A full buffer triggers a flush.
    pub state_write_buffer_bytes: usize,
    /// Size of the RocksDB block cache, which both databases share.
    pub block_cache_bytes: usize,
    /// Maximum number of concurrent flushes and compactions of `state/`.
    pub background_jobs: u16,
    /// Maximum time between flushes of `state/` while it has unflushed writes, so that an idle group's log can be
    /// purged. The interval is 60 times longer if less than `flush_min_bytes` has been written.
    pub flush_interval: Duration,
    /// A periodic flush is postponed while fewer than this many bytes are unflushed, to avoid tiny files.
    pub flush_min_bytes: usize,
    /// Free space below which `Space::low` is set, so that publishes are rejected.
    pub min_free_bytes: u64,
    /// Maximum number of request bytes in one group commit. A larger request is written on its own.
    pub commit_batch_bytes_max: usize,
    /// Allows a caller to write and fsync a single small append inline while fsyncs are fast. This blocks the calling
    /// thread, so enable it only if other threads can take over that thread's tasks.
    pub commit_on_caller: bool,
    /// Whether the store runs its own background threads. Deterministic simulations disable this. The owner must then
    /// call [`commit_waiting`](super::Store::commit_waiting), flush `state/`, and explicitly measure and reclaim space.
    pub threads: bool,
    /// Values in `state/` of at least this size are stored in blob files, which compaction does not rewrite.
    /// Smaller entries and batches are never stored in payload files either.
    pub min_blob_bytes: u64,
    /// A blob or payload file is closed at this size.
    pub blob_file_bytes: u64,
    /// How often free space is measured.
    pub space_interval: Duration,
    /// Minimum interval between passes that free the disk space of removed messages.
    pub reclaim_interval: Duration,
    /// Blob and payload files are garbage collected when deleted data exceeds this fraction of their total size.
    pub garbage_ratio_max: f64,
    /// Minimum bytes of deleted data in blob or payload files for which garbage collection runs.
    pub garbage_min_bytes: u64,
    /// A group commit uses a payload file, which costs a second fsync, only if its large entries add up to this size.
    /// The threshold rises in proportion on a disk with slow fsyncs, unless the load is sustained.
    pub payload_min_bytes: usize,
}

const MIB: usize = 1 << 20;

impl Default for StoreOptions {
    fn default() -> Self {
        StoreOptions {
            dir: PathBuf::new(),
            log_write_buffer_bytes: 128 * MIB,
            state_write_buffer_bytes: 16 * MIB,
            block_cache_bytes: 64 * MIB,
            background_jobs: 2,
            flush_interval: Duration::from_secs(5),
            flush_min_bytes: MIB,
            min_free_bytes: 512 * MIB as u64,
            commit_batch_bytes_max: 8 * MIB,
            commit_on_caller: true,
            threads: true,
            min_blob_bytes: 1024,
            blob_file_bytes: 64 * MIB as u64,
            space_interval: Duration::from_millis(250),
            reclaim_interval: Duration::from_secs(10),
            garbage_ratio_max: 0.2,
            garbage_min_bytes: 16 * MIB as u64,
            payload_min_bytes: 192 << 10,
        }
    }
}

impl StoreOptions {
    /// Returns the default options for the data directory `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        StoreOptions {
            dir: dir.into(),
            ..StoreOptions::default()
        }
    }
}
