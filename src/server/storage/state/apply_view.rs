//! The view of applied state that the state machine reads while it applies one log entry.
//!
//! An entry can look up thousands of subjects and batches, and opening a RocksDB iterator costs several times as much
//! as a seek. A shard does not change while an entry for it is applied, so the lookups of one entry share their
//! iterators and the lists of deleted records that they have decoded.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};

use super::StateDb;
use super::cursor::BatchCursor;
use super::read::decode_posting;
use crate::damage::BatchId;
use crate::damage::copies::{PREVIOUS_BYTES_MAX, weight};
use crate::error::StorageError;
use crate::format::envelope;
use crate::keys::{self, Key};
use crate::machine::port::{Posting, ShardState, ShardView, TimerEntry, TimerKind, ViewError};
use crate::model::{GroupId, Sequence, ShardId, StoredBatch, TimeUs};

/// Maximum number of deleted keys that a seek with the shared iterator may skip. That iterator is not bounded to one
/// subject, so it could run into the tombstones of any number of other subjects. At the limit, the lookup is repeated
/// with a bounded iterator.
const SKIPPED_KEYS_MAX: u64 = 16;
/// Maximum total number of offsets in the cached lists of deleted records.
const CACHED_OFFSETS_MAX: usize = 1 << 22;

/// A [`ShardView`] for applying one entry. It must be dropped before the entry's writes are committed.
pub struct ApplyView<'a> {
    db: &'a StateDb,
    postings: RefCell<Option<(ShardId, DBRawIterator<'a>)>>,
    batches: RefCell<Option<(ShardId, BatchCursor<'a>)>>,
    holes: RefCell<HashMap<(ShardId, Sequence), Vec<u32>>>,
    cached_offsets: Cell<usize>,
    /// The batches that the entry has read, as far as they fit in memory.
    read: RefCell<HashMap<BatchId, StoredBatch>>,
    read_bytes: Cell<usize>,
    unreadable: Cell<Option<BatchId>>,
}

impl ApplyView<'_> {
    /// Returns the batch that could not be read, if that is why the entry failed.
    pub fn unreadable(&self) -> Option<BatchId> {
        self.unreadable.get()
    }

    /// Briefly keeps the batches that the entry may have rewritten, for replicas that cannot read their own copies.
    pub fn keep_previous_versions(self) {
        let (holes, mut kept) = (self.holes.take(), self.db.0.shared.previous_versions.lock());
        for (id, batch) in self.read.take() {
            // A deletion always reads the holes of its batch.
            if let Some(holes) = holes.get(&(id.shard, id.base)) {
                kept.push(id, holes.len() as u64, batch);
            }
        }
    }

    fn record_read(
        &self,
        shard: ShardId,
        sequence: Sequence,
        read: Result<Option<StoredBatch>, StorageError>,
    ) -> Result<Option<StoredBatch>, ViewError> {
        if let Ok(Some(batch)) = &read
            && self.read_bytes.get() < PREVIOUS_BYTES_MAX
        {
            self.read_bytes.set(self.read_bytes.get() + weight(batch));
            self.read.borrow_mut().insert(
                BatchId {
                    shard,
                    base: batch.base,
                },
                batch.clone(),
            );
        }
        read.map_err(|error| {
            let (batch, error) = self.db.contain(shard, sequence, error);
            self.unreadable.set(batch);
            ViewError(error.to_string())
        })
    }
}

impl StateDb {
    /// Creates the view for applying one entry.
    pub fn apply_view(&self) -> ApplyView<'_> {
        ApplyView {
            db: self,
            postings: RefCell::default(),
            batches: RefCell::default(),
            holes: RefCell::default(),
            cached_offsets: Cell::new(0),
            read: RefCell::default(),
            read_bytes: Cell::new(0),
            unreadable: Cell::new(None),
        }
    }
}

/// Returns the cached iterator for a shard, opening it on first use.
fn shared<T>(slot: &mut Option<(ShardId, T)>, shard: ShardId, open: impl FnOnce() -> T) -> &mut T {
    slot.take_if(|(of, _)| *of != shard);
    &mut slot.get_or_insert_with(|| (shard, open())).1
}

impl ShardView for ApplyView<'_> {
    fn batch_at_or_before(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        let mut slot = self.batches.borrow_mut();
        let cursor = shared(&mut slot, shard, || self.db.batch_cursor(shard, 0));
        cursor.iter.seek_for_prev(envelope::key(shard, sequence));
        self.record_read(shard, sequence, cursor.batch())
    }

    fn batch(&self, shard: ShardId, base: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        self.record_read(shard, base, self.db.retained_batch(shard, base))
    }

    fn batch_at_or_after(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        self.db.batch_at_or_after(shard, sequence)
    }

    fn holes(&self, shard: ShardId, base: Sequence) -> Result<Vec<u32>, ViewError> {
        let mut cache = self.holes.borrow_mut();
        if let Some(offsets) = cache.get(&(shard, base)) {
            return Ok(offsets.clone());
        }
        let offsets = self.db.holes(shard, base)?;
        if self.cached_offsets.get() < CACHED_OFFSETS_MAX {
            self.cached_offsets.set(self.cached_offsets.get() + offsets.len());
            cache.insert((shard, base), offsets.clone());
        }
        Ok(offsets)
    }

    fn record_holes(&self, shard: ShardId, base: Sequence, offsets: &[u32]) {
        self.holes
            .borrow_mut()
            .entry((shard, base))
            .or_insert_with(|| offsets.to_vec());
    }

    fn holes_at_or_before(
        &self,
        shard: ShardId,
        sequence: Sequence,
    ) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        self.db.holes_at_or_before(shard, sequence)
    }

    fn last_posting(&self, shard: ShardId, subject: &str) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        Ok(self.posting(shard, subject, None)?.map(Posting::into_offsets))
    }

    fn posting_before(
        &self,
        shard: ShardId,
        subject: &str,
        below: Sequence,
    ) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        Ok(self.posting(shard, subject, Some(below))?.map(Posting::into_offsets))
    }

    fn posting(&self, shard: ShardId, subject: &str, below: Option<Sequence>) -> Result<Option<Posting>, ViewError> {
        let Some(last) = below.map_or(Some(u64::MAX), |below| below.get().checked_sub(1)) else {
            return Ok(None);
        };
        let mut slot = self.postings.borrow_mut();
        let iter = shared(&mut slot, shard, || {
            let (from, to) = keys::postings_of(shard, b"");
            let mut options = ReadOptions::default();
            options.set_iterate_range(from..to);
            options.set_max_skippable_internal_keys(SKIPPED_KEYS_MAX);
            self.db.0.db.raw_iterator_opt(options)
        });
        let key_at = |base| Key::Posting(shard, subject.as_bytes(), base);
        // When iterating backwards through a subject's history, step from the previous index entry instead of seeking.
        if below.is_some_and(|below| iter.key().and_then(Key::decode) == Some(key_at(below))) {
            iter.prev();
        } else {
            iter.seek_for_prev(key_at(Sequence::new(last)).encode());
        }
        let Some((key, value)) = iter.item() else {
            // The skip limit was reached or the read failed. The bounded lookup handles both.
            return match iter.status() {
                Ok(()) => Ok(None),
                Err(_) => self.db.posting(shard, subject, below),
            };
        };
        match Key::decode(key) {
            Some(Key::Posting(_, found, _)) if found != subject.as_bytes() => Ok(None),
            Some(_) | None => self.db.view(decode_posting(key, value, self.db.batch_floor(shard))),
        }
    }

    fn subject_after(&self, shard: ShardId, prefix: &str, after: &str) -> Result<Option<String>, ViewError> {
        self.db.subject_after(shard, prefix, after)
    }

    fn due_from(
        &self,
        shard: ShardId,
        what: TimerKind,
        at: TimeUs,
        first: Sequence,
    ) -> Result<Option<TimerEntry>, ViewError> {
        self.db.due_from(shard, what, at, first)
    }

    fn shard_state(&self, shard: ShardId) -> Result<Option<ShardState>, ViewError> {
        self.db.shard_state(shard)
    }

    fn shard_summary(&self, shard: ShardId) -> Result<Option<(GroupId, Bytes)>, ViewError> {
        self.db.shard_summary(shard)
    }
}
