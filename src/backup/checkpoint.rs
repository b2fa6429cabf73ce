//! The progress of a run, from which the next run continues after an interruption.
//!
//! A checkpoint holds each shard's segments so far, and the cursor at their end. It is written periodically, and when a
//! run fails or is stopped. The next run uses it like a previous manifest, unless another run has completed since.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Error;
use super::manifest::{self, RunId, ShardBackup};
use super::store::Store;

/// Followed by the backup's name. A run is allowed to delete only below `leases/`.
pub(super) const KEY_PREFIX: &str = "leases/checkpoint-";
/// Follows `STREAM_ID/SHARD` in the entry of a full copy that will replace the shard's segments.
pub(super) const RECOPY_SUFFIX: &str = "/recopy";
/// The checkpoint is written after this many new bytes, so that small runs write none.
const INTERVAL_BYTES_MIN: u64 = 1 << 20;
/// The interval is also at least this multiple of the checkpoint's size, which grows with the backup.
const INTERVAL_FACTOR: u64 = 20;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PartialRun {
    /// The newest complete run when this one started. Any later run makes the checkpoint obsolete.
    pub(super) previous: Option<String>,
    pub(super) full: bool,
    /// By `STREAM_ID/SHARD`. Each continuation refers to the end of the shard's segments.
    pub(super) shards: BTreeMap<String, ShardBackup>,
}

impl PartialRun {
    /// Returns `None` if the checkpoint is damaged or obsolete.
    pub(super) fn decode(store: &Store, key: &str, stored: Bytes, newest: Option<&RunId>) -> Option<Self> {
        let run: Self = manifest::decode(key, &store.unseal(key, stored).ok()?).ok()?;
        (run.previous.as_ref() == newest.map(|id| &id.run)).then_some(run)
    }
}

pub(super) struct Checkpoint<'a> {
    store: &'a Store,
    key: String,
    run: Mutex<PartialRun>,
    exists: AtomicBool,
    unsaved_bytes: AtomicU64,
    /// The size of the last write. Locked during a write.
    saved_size: tokio::sync::Mutex<u64>,
}

impl<'a> Checkpoint<'a> {
    pub(super) fn new(store: &'a Store, name: &str) -> Self {
        Checkpoint {
            store,
            key: format!("{KEY_PREFIX}{name}{}", store.suffix()),
            run: Mutex::default(),
            exists: AtomicBool::new(false),
            unsaved_bytes: AtomicU64::new(0),
            saved_size: tokio::sync::Mutex::new(0),
        }
    }

    /// Reads the progress of an interrupted run that started after the run `newest`.
    pub(super) async fn load(&self, newest: Option<&RunId>) -> Result<Option<PartialRun>, Error> {
        let text = self.store.get(&self.key).await?;
        self.exists.store(text.is_some(), Ordering::Relaxed);
        Ok(text.and_then(|text| PartialRun::decode(self.store, &self.key, text, newest)))
    }

    pub(super) async fn start(&self, mut run: PartialRun) -> Result<(), Error> {
        run.shards.values_mut().for_each(|shard| shard.new_bytes = 0);
        let is_full = run.full;
        *self.run.lock() = run;
        if is_full {
            // The next run must continue this one as a full run, however early it is interrupted.
            self.save_after(|_| 0).await?;
        }
        Ok(())
    }

    /// Reads or changes a shard's progress in memory.
    pub(super) fn shard<T>(&self, directory: &str, access: impl FnOnce(&mut ShardBackup) -> T) -> T {
        access(self.run.lock().shards.entry(directory.to_owned()).or_default())
    }

    /// Records that a segment of this size was added, and writes the checkpoint if it is due.
    pub(super) async fn advance(&self, bytes: u64) -> Result<(), Error> {
        self.unsaved_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.save_after(|size| INTERVAL_BYTES_MIN.max(size * INTERVAL_FACTOR))
            .await
    }

    /// Writes the checkpoint if it is missing a segment.
    pub(super) async fn flush(&self) -> Result<(), Error> {
        self.save_after(|_| 1).await
    }

    async fn save_after(&self, interval: fn(u64) -> u64) -> Result<(), Error> {
        let mut size = self.saved_size.lock().await;
        let unsaved = self.unsaved_bytes.load(Ordering::Relaxed);
        if unsaved >= interval(*size) {
            let text = manifest::encode(&*self.run.lock(), manifest::FIRST_FORMAT);
            *size = text.len() as u64;
            self.exists.store(true, Ordering::Relaxed);
            self.store.put(&self.key, self.store.seal(&self.key, text)).await?;
            self.unsaved_bytes.fetch_sub(unsaved, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(super) async fn delete(&self) -> Result<(), Error> {
        if self.exists.load(Ordering::Relaxed) {
            self.store.delete(&self.key).await?;
        }
        Ok(())
    }
}
