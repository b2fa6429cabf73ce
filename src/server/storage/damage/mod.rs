//! Damage that is confined to one batch.
//!
//! A batch that cannot be read, whether it is corrupt or the read failed, is listed here until it is readable again or has
//! been deleted. Unlike damage to the log or the index, it does not affect the rest of the store. The list is saved as a
//! hint, so that a restarted node checks those batches first.
//!
//! These cases are not confined, and need a rebuild of the node unless the parity repairs them:
//!
//! - A corrupt table of the log or the index, and corrupt metadata in any table.
//! - A table that is missing or truncated, or that returns an I/O error.
//! - A corrupt payload that is read as the body of a log entry, before that entry is purged.

pub(super) mod copies;
pub(super) mod parity;
pub(super) mod scrub;
pub(super) mod tables;

use std::collections::BTreeSet;
use std::{fs, io};

use tokio::sync::watch;

use crate::datadir::identity::write_atomically;
use crate::error::{Area, StorageError};
use crate::fault::Fault;
use crate::format::envelope;
use crate::metric_names;
use crate::model::limits::BATCH_RECORDS_MAX;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::shared::read_error;
use crate::state::StateDb;

/// The `kind` of a corruption error that is confined to one batch.
pub(super) const KIND: &str = "messages of";
/// Maximum number of listed batches. Further ones are listed when they are found again after a repair.
const LISTED_MAX: usize = 100_000;
/// The saved list in `state/`, with the shard and the first sequence of one batch per line.
const LIST_FILE: &str = "DAMAGED_BATCHES";

/// Identifies a stored batch by its shard and its first sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId {
    pub shard: ShardId,
    pub base: Sequence,
}

impl BatchId {
    pub(crate) fn key(self) -> Vec<u8> {
        envelope::key(self.shard, self.base)
    }
}

impl StateDb {
    /// Subscribes to the list of unreadable batches. Do not read the store while the list is borrowed.
    pub fn damaged_batches(&self) -> watch::Receiver<BTreeSet<BatchId>> {
        self.0.shared.damaged_batches.subscribe()
    }

    /// Returns whether a batch of the shard is known to be unreadable.
    pub fn has_damaged_batch(&self, shard: ShardId) -> bool {
        let (listed, base) = (self.0.shared.damaged_batches.borrow(), Sequence::new(0));
        listed
            .range(BatchId { shard, base }..)
            .next()
            .is_some_and(|first| first.shard == shard)
    }

    /// Saves the list of unreadable batches for [`recheck_saved_damage`](Self::recheck_saved_damage).
    pub fn save_damaged_batches(&self) -> Result<(), StorageError> {
        let line = |batch: &BatchId| format!("{} {}\n", batch.shard.get(), batch.base.get());
        let text: String = self.0.shared.damaged_batches.borrow().iter().map(line).collect();
        let saved = if text.is_empty() {
            fs::remove_file(self.0.db.path().join(LIST_FILE))
        } else {
            write_atomically(self.0.db.path(), LIST_FILE, &text)
        };
        match saved {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let (what, detail) = ("saving the list of damaged batches", error.to_string());
                Err(StorageError::Engine { what, detail })
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Lists the saved batches that are still unreadable. A missing or corrupt list only delays their detection.
    pub fn recheck_saved_damage(&self) {
        let text = fs::read_to_string(self.0.db.path().join(LIST_FILE)).unwrap_or_default();
        for (shard, base) in text.lines().filter_map(|line| line.split_once(' ')) {
            if let (Ok(shard), Ok(base)) = (shard.parse().map(ShardId::new), base.parse().map(Sequence::new)) {
                self.is_unreadable(BatchId { shard, base });
            }
        }
    }

    /// Reads a batch again, and updates the list. Returns `false` if the batch is readable or no longer retained.
    pub fn is_unreadable(&self, batch: BatchId) -> bool {
        match self.stored_batch(batch) {
            Err(error) if batch.base >= self.batch_floor(batch.shard) => {
                self.list_damaged(batch, &error);
                true
            }
            Ok(_) | Err(_) => {
                self.0
                    .shared
                    .damaged_batches
                    .send_if_modified(|listed| listed.remove(&batch));
                false
            }
        }
    }

    pub(crate) fn list_damaged(&self, batch: BatchId, error: &StorageError) {
        let insert = |listed: &mut BTreeSet<BatchId>| listed.len() < LISTED_MAX && listed.insert(batch);
        if self.0.shared.damaged_batches.send_if_modified(insert) {
            if error.fault() == Fault::Damage {
                metrics::counter!(metric_names::DAMAGE_FOUND, "area" => Area::State.as_str()).increment(1);
            }
            tracing::error!(shard = %batch.shard, sequence = %batch.base, %error, "damaged batch found");
        }
    }

    /// Records a failed read of the batch that holds `sequence`. Returns that batch and an error that names its
    /// sequences, or no batch if the damage is not confined to one.
    pub(crate) fn contain(
        &self,
        shard: ShardId,
        sequence: Sequence,
        error: StorageError,
    ) -> (Option<BatchId>, StorageError) {
        let batch = match self.locate(shard, sequence) {
            Ok(Some(batch)) => batch,
            // The batch has been deleted since the read.
            Ok(None) => {
                let (what, detail) = ("reading a batch", error.to_string());
                return (None, StorageError::Engine { what, detail });
            }
            Err(error) => {
                self.0.shared.record_error(&error);
                return (None, error);
            }
        };
        self.list_damaged(batch, &error);
        let key = match self.batch_end(batch) {
            Some(end) => format!("shard {shard}, sequences {} to {}", batch.base, end.get() - 1),
            None => format!("shard {shard}, from sequence {}", batch.base),
        };
        let error = if let StorageError::Corrupt {
            area,
            key: place,
            detail,
            ..
        } = error
        {
            let detail = format!("{place}: {detail}");
            StorageError::Corrupt {
                area,
                kind: KIND,
                key,
                detail,
            }
        } else {
            let (what, detail) = ("reading a batch", format!("{key}: {error}"));
            StorageError::Engine { what, detail }
        };
        (Some(batch), error)
    }

    /// Finds the batch that holds `sequence`, or else the first one. Fails if the table that lists it is unreadable,
    /// because overwriting a record does not repair a table.
    fn locate(&self, shard: ShardId, sequence: Sequence) -> Result<Option<BatchId>, StorageError> {
        let floor = self.batch_floor(shard).max(Sequence::FIRST);
        let sequence = sequence.max(floor);
        let mut cursor = self.batch_cursor(shard, 0);
        cursor.iter.seek_for_prev(envelope::key(shard, sequence));
        if !cursor.iter.valid() && cursor.iter.status().is_ok() {
            cursor.iter.seek_to_first();
        }
        let error = match cursor.head() {
            Ok(head) => return Ok(head.map(|(head, _)| BatchId { shard, base: head.base })),
            Err(error) => error,
        };
        // An iterator does not reveal the key of an unreadable blob.
        let Some(batch) = self.first_stored(shard, (floor.get()..=sequence.get()).rev()) else {
            return Err(error);
        };
        // No record has a key in this range, so the seek reads the tables but no blob.
        let mut options = rocksdb::ReadOptions::default();
        options.set_iterate_upper_bound(envelope::key(shard, batch.base.plus(1)));
        let mut tables = self.0.db.raw_iterator_cf_opt(self.0.batches(), options);
        tables.seek([batch.key(), vec![0]].concat());
        tables
            .status()
            .map_err(|e| read_error(Area::State, "reading batches", &e))?;
        if self.stored_batch(batch).is_ok() {
            // Either the batch has just been repaired, or the iterator fails for another reason.
            let mut cursor = self.batch_cursor(shard, 0);
            cursor.iter.seek_for_prev(envelope::key(shard, sequence));
            cursor.head()?;
        }
        Ok(Some(batch))
    }

    /// Returns the first of the consecutive `bases` that has a record, readable or not.
    fn first_stored(&self, shard: ShardId, bases: impl Iterator<Item = u64>) -> Option<BatchId> {
        let mut batches = bases
            .take(BATCH_RECORDS_MAX + 1)
            .map(Sequence::new)
            .map(|base| BatchId { shard, base });
        batches.find(|batch| !matches!(self.0.db.get_pinned_cf(self.0.batches(), batch.key()), Ok(None)))
    }

    /// Returns the sequence after a possibly unreadable batch, or `None` if that is the shard's tail.
    pub fn batch_end(&self, batch: BatchId) -> Option<Sequence> {
        if let Some(head) = self.batch_header(batch) {
            return Some(head.end());
        }
        let (mut cursor, next) = (self.batch_cursor(batch.shard, 0), batch.base.plus(1));
        cursor.iter.seek(envelope::key(batch.shard, next));
        match cursor.head() {
            Ok(head) => head.map(|(head, _)| head.base),
            Err(_) => self.first_stored(batch.shard, next.get()..).map(|next| next.base),
        }
    }

    /// Returns the header of a batch or, if that is unreadable too, the next readable header.
    pub fn nearest_header(&self, mut batch: BatchId) -> Option<StoredBatch> {
        loop {
            if let Some(head) = self.batch_header(batch) {
                return Some(head);
            }
            batch.base = self.batch_end(batch)?;
        }
    }

    fn batch_header(&self, batch: BatchId) -> Option<StoredBatch> {
        let key = batch.key();
        let value = self.0.db.get_pinned_cf(self.0.batches(), &key).ok()??;
        envelope::decode(&key, &value).ok().map(|(head, _)| head)
    }

    /// Reads a batch even if it has been trimmed, and records no damage.
    pub(crate) fn stored_batch(&self, batch: BatchId) -> Result<Option<StoredBatch>, StorageError> {
        let (payload, key) = (self.0.payload.reader(Area::State), batch.key());
        let found = self.0.db.get_pinned_cf(self.0.batches(), &key);
        let found = found.map_err(|e| read_error(Area::State, "reading a batch", &e))?;
        found.map(|value| payload.batch(&key, &value)).transpose()
    }
}
