//! Derives the options of the store from the configuration.
//!
//! `node.scale` does not enlarge the write buffers, because larger buffers would lengthen flushes and crash recovery.

use super::config::Config;
use crate::storage::StoreOptions;

pub(super) fn store_options(config: &Config) -> StoreOptions {
    let storage = &config.storage;
    StoreOptions {
        dir: config.node.data_dir.clone(),
        log_write_buffer_bytes: storage.log_write_buffer.as_usize(),
        state_write_buffer_bytes: storage.state_write_buffer.as_usize(),
        block_cache_bytes: storage.block_cache.as_usize(),
        background_jobs: StoreOptions::default().background_jobs * config.node.scale as u16,
        flush_interval: storage.flush_interval,
        flush_min_bytes: storage.flush_min.as_usize(),
        min_free_bytes: storage.min_free.0,
        commit_batch_bytes_max: storage.commit_batch_max.as_usize(),
        commit_on_caller: tokio::runtime::Handle::current().metrics().num_workers() > 1,
        threads: true,
        min_blob_bytes: storage.min_blob.0,
        // Reclaiming part of a file needs space for a copy of the rest, even on a full disk.
        blob_file_bytes: storage.blob_file.0.min((storage.min_free.0 / 4).max(4 << 20)),
        space_interval: storage.space_interval,
        reclaim_interval: storage.reclaim_interval,
        garbage_ratio_max: storage.garbage_ratio_max,
        garbage_min_bytes: storage.garbage_min.0,
        payload_min_bytes: storage.payload_min.as_usize(),
    }
}
