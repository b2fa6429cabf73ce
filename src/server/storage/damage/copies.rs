//! Replaces a damaged batch with another replica's copy.
//!
//! The state machine rewrites a batch as its messages are deleted, so replicas at different log indexes can hold different
//! versions. A repair must restore exactly the local version, or later entries would compute different sizes. A batch is
//! rewritten only by an entry that adds to its holes, so the number of holes identifies the version. An outline is valid
//! only where the local replica has applied the offload. Its version is the generation in which its object was written.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rocksdb::WriteBatch;

use super::BatchId;
use crate::engine;
use crate::error::{Area, StorageError};
use crate::format::envelope::{self, Body};
use crate::format::offsets;
use crate::format::record::{FRAME_BYTES, corrupt, take_u64};
use crate::keys::Key;
use crate::model::batch::BatchView;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::state::StateDb;
use crate::wire::outline::{self, is_outline};

/// Memory limit of [`PreviousVersions`].
pub(crate) const PREVIOUS_BYTES_MAX: usize = 16 << 20;
/// Time for which a previous version is kept.
const PREVIOUS_AGE_MAX: Duration = Duration::from_secs(10);
/// The subject of the placeholder for an erased record.
pub(super) const ERASED_SUBJECT: &[u8] = b"-";

/// One replica's copy of a batch.
#[derive(Debug, Clone, Default)]
pub struct BatchCopy {
    /// The encoded record. Its checksum also covers the shard and the sequence.
    pub record: Bytes,
    /// The number of deleted messages. For an outline, the generation of the shard's offloaded range instead.
    pub holes: u64,
    /// If the batch has been trimmed, its holes may be gone, so `holes` is only a lower bound.
    pub is_trimmed: bool,
}

/// The batches that recent deletions have read, oldest first, each with its number of holes before the deletion. A replica
/// that finds damage while it applies the same entry needs that version.
#[derive(Debug, Default)]
pub(crate) struct PreviousVersions {
    batches: VecDeque<(Instant, BatchId, u64, StoredBatch)>,
    bytes: usize,
}

/// Returns the approximate memory that a kept batch uses.
pub(crate) fn weight(batch: &StoredBatch) -> usize {
    batch.batch.len() + size_of_val(&batch.rejected[..]) + 256
}

impl PreviousVersions {
    pub fn push(&mut self, id: BatchId, holes: u64, batch: StoredBatch) {
        self.bytes += weight(&batch);
        self.batches.push_back((Instant::now(), id, holes, batch));
        self.expire();
    }

    /// Drops the outlines of a shard, because they may have been rewritten.
    pub fn forget_outlines(&mut self, shard: ShardId) {
        self.batches
            .retain(|(_, id, _, batch)| id.shard != shard || !is_outline(&batch.batch));
        self.bytes = self.batches.iter().map(|(.., batch)| weight(batch)).sum();
    }

    fn expire(&mut self) {
        while let Some((at, _, _, oldest)) = self.batches.front()
            && (self.bytes > PREVIOUS_BYTES_MAX || at.elapsed() > PREVIOUS_AGE_MAX)
        {
            self.bytes -= weight(oldest);
            self.batches.pop_front();
        }
        if self.batches.is_empty() {
            self.batches.shrink_to_fit();
        }
    }
}

/// Returns whether every erased record of a batch is among `holes`. A rewrite always erases a newly deleted record, so
/// this proves that the batch has not been rewritten since it had those holes.
fn erases_only(batch: &StoredBatch, holes: &[u32]) -> bool {
    let is_deleted = |position| {
        let offset = batch
            .sequence_of(position)
            .map(|sequence| sequence.since(batch.base) as u32);
        offset.is_none_or(|offset| holes.binary_search(&offset).is_ok())
    };
    BatchView::trusted(batch.batch.clone()).is_ok_and(|view| {
        view.briefs()
            .all(|brief| brief.is_ok_and(|brief| brief.subject != ERASED_SUBJECT || is_deleted(brief.position)))
    })
}

impl StateDb {
    /// Frees the previous versions of batches that other replicas are unlikely to need.
    pub fn expire_previous_versions(&self) {
        self.0.shared.previous_versions.lock().expire();
    }

    /// Returns the holes of a batch even if it has been trimmed.
    pub fn stored_holes(&self, batch: BatchId) -> Result<Vec<u32>, StorageError> {
        let key = Key::Holes(batch.shard, batch.base).encode();
        let Some(value) = self.get(&key)? else {
            return Ok(Vec::new());
        };
        offsets::decode(&value, offsets::OFFSETS_MAX).ok_or_else(|| corrupt(Area::State, &key, "bad offsets"))
    }

    /// Returns the best readable copy for a replica in which the batch has `holes` deleted messages.
    pub fn copy_of(&self, id: BatchId, holes: u64) -> Option<BatchCopy> {
        // An outline that is read later is at least as new.
        let generation = self.offloaded(id.shard).ok()?.generation;
        let copy = |batch: &StoredBatch, holes, is_trimmed| {
            let mut record = Vec::new();
            envelope::encode_into(&mut record, &id.key(), batch);
            BatchCopy {
                record: record.into(),
                holes: if is_outline(&batch.batch) { generation } else { holes },
                is_trimmed,
            }
        };
        let previous = (self.0.shared.previous_versions.lock().batches.iter())
            .find(|(_, kept, kept_holes, _)| *kept == id && *kept_holes >= holes)
            .cloned();
        if let Some((_, _, holes, batch)) = previous {
            return Some(copy(&batch, holes, false));
        }
        // The shard has no record, and no holes, while a snapshot is being installed.
        let count_holes = || {
            self.owner_of(id.shard).ok()??;
            Some(self.stored_holes(id).ok()?.len() as u64)
        };
        let holes = count_holes()?;
        let Some(batch) = self.stored_batch(id).ok()? else {
            // The other replica may have had to estimate the base of its first batch.
            let floor = Sequence::new(self.retained(id.shard).ok()?.start);
            let base = self.base_at_or_before(BatchId { base: floor, ..id }).ok()??;
            let is_estimate = id.base <= floor && base != id.base;
            return is_estimate.then(|| self.copy_of(BatchId { base, ..id }, 0))?;
        };
        let is_unchanged = count_holes()? == holes;
        is_unchanged.then(|| copy(&batch, holes, id.base < self.batch_floor(id.shard)))
    }

    /// Overwrites a batch with `copy`. Returns `false`, and changes nothing, if the copy is corrupt or another version.
    /// The repair is durable after the next flush.
    pub fn repair_batch(&self, damaged: BatchId, copy: &BatchCopy) -> Result<bool, StorageError> {
        let base = copy.record.get(FRAME_BYTES..).and_then(|mut rest| take_u64(&mut rest));
        let id = BatchId {
            base: base.map_or(damaged.base, Sequence::new),
            ..damaged
        };
        let (inner, key) = (&*self.0, id.key());
        let Ok((head, Body::Inline(bytes))) = envelope::decode(&key, &copy.record) else {
            return Ok(false);
        };
        let batch = StoredBatch {
            batch: copy.record.slice_ref(bytes),
            ..head
        };
        let holes = self.stored_holes(id)?;
        let is_same_version = is_outline(bytes)
            || (copy.holes == holes.len() as u64 && !copy.is_trimmed)
            || (copy.holes >= holes.len() as u64 && erases_only(&batch, &holes));
        if !is_same_version {
            return Ok(false);
        }
        // Flush first if the write could stall, because it blocks all other writers.
        if self.may_stall() {
            self.flush()?;
        }
        let _gate = inner.garbage.gate.write();
        let is_retained = self.owner_of(id.shard)?.is_some() && id.base >= self.batch_floor(id.shard);
        if !is_retained || self.stored_holes(id)? != holes || self.is_offloaded(id)? != is_outline(bytes) {
            return Ok(false);
        }
        // The copy must have been the current version both before and after the local replica's generation.
        let generation = self.offloaded(id.shard)?.generation;
        if is_outline(bytes) && !(outline::generation(&batch)..=copy.holes).contains(&generation) {
            return Ok(false);
        }
        let (floor, end) = (Sequence::new(self.retained(id.shard)?.start), batch.end());
        if id != damaged && !(id.base.max(damaged.base)..end).contains(&floor) {
            return Ok(false);
        }
        inner.shared.check()?;
        // The markers of a salvaged table can start or end within the batch, or extend beyond it.
        self.mark_remainder(id, end)?;
        let mut writes = WriteBatch::default();
        if id != damaged || self.batch_end(id).is_some_and(|next| next < end) {
            writes.delete_range_cf(inner.batches(), id.min(damaged).key(), envelope::key(id.shard, end));
        }
        writes.put_cf(inner.batches(), &key, &copy.record);
        let written = inner.db.write_opt(writes, &engine::unlogged());
        written.map_err(|e| inner.shared.poison("writing state/", e))?;
        self.record_write(copy.record.len(), 0);
        inner.garbage.deletions.fetch_add(1, Ordering::Release);
        inner
            .shared
            .damaged_batches
            .send_if_modified(|listed| listed.remove(&damaged));
        Ok(true)
    }
}
