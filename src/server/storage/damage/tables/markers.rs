//! Markers: records that stand for the batches that were lost with a table block.
//!
//! A marker is not a valid record, so it is reported, repaired and deleted like any other unreadable batch. It covers the
//! sequences up to the next record. Those can belong to several batches, whose boundaries the other replicas reveal.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use mainstem_core::wire::internal as pb;
use prost::Message as _;

use crate::damage::BatchId;
use crate::damage::copies::ERASED_SUBJECT;
use crate::engine;
use crate::error::{Area, StorageError};
use crate::format::record::{MARKER, corrupt};
use crate::format::{envelope, offsets};
use crate::keys::{self, Key};
use crate::model::batch::BatchView;
use crate::model::limits::BATCH_RECORDS_MAX;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::shared::read_error;
use crate::state::StateDb;
use crate::wire::outline::is_outline;

/// The state machine never rewrites a smaller batch.
const REWRITTEN_BYTES_MIN: usize = 128;

/// Returns whether a batch still contains some of its `holes` deleted messages, and is large enough to be rewritten.
fn could_shrink(batch: &StoredBatch, holes: usize) -> bool {
    let erased = BatchView::trusted(batch.batch.clone()).map_or(0, |view| {
        let briefs = view.briefs().map_while(Result::ok);
        briefs.filter(|brief| brief.subject == ERASED_SUBJECT).count()
    });
    !is_outline(&batch.batch) && batch.batch.len() >= REWRITTEN_BYTES_MIN && erased < holes + batch.rejected.len()
}

impl StateDb {
    pub(crate) fn decoded_shard(&self, shard: ShardId) -> Result<Option<pb::ShardRecord>, StorageError> {
        let decoded = self.shard_record(shard)?.map(|(_, raw)| pb::ShardRecord::decode(raw));
        decoded
            .transpose()
            .map_err(|e| corrupt(Area::State, &Key::Shard(shard).encode(), e.to_string()))
    }

    pub(super) fn put_record(&self, id: BatchId, record: &[u8]) -> Result<(), StorageError> {
        let inner = &*self.0;
        inner.shared.check()?;
        let written = inner
            .db
            .put_cf_opt(inner.batches(), id.key(), record, &engine::unlogged());
        written.map_err(|e| inner.shared.poison("writing state/", e))?;
        self.record_write(record.len(), 0);
        Ok(())
    }

    fn put_marker(&self, id: BatchId, survivor: &[u8]) -> Result<(), StorageError> {
        self.put_record(id, &[MARKER, survivor].concat())?;
        self.list_damaged(id, &corrupt(Area::State, &id.key(), "its table block was damaged"));
        Ok(())
    }

    /// Returns the first of `bases` that has a record, readable or not. Fails if a table is unreadable.
    fn probe(&self, shard: ShardId, bases: impl Iterator<Item = u64>) -> Result<Option<Sequence>, StorageError> {
        for base in bases.map(Sequence::new) {
            match self.0.db.get_pinned_cf(self.0.batches(), envelope::key(shard, base)) {
                Ok(None) => {}
                Err(e) if e.to_string().contains(".sst") => return Err(read_error(Area::State, "reading a batch", &e)),
                Ok(Some(_)) | Err(_) => return Ok(Some(base)),
            }
        }
        Ok(None)
    }

    /// Returns the base of the last retained record at or before `id`, readable or not.
    pub(crate) fn base_at_or_before(&self, id: BatchId) -> Result<Option<Sequence>, StorageError> {
        let mut cursor = self.batch_cursor(id.shard, 0);
        cursor.iter.seek_for_prev(id.key());
        match cursor.iter.key().and_then(Key::decode) {
            Some(Key::Batch(_, base)) => Ok(Some(base)),
            _ if cursor.iter.status().is_ok() => Ok(None),
            _ => self.probe(id.shard, (self.batch_floor(id.shard).get()..=id.base.get()).rev()),
        }
    }

    /// Puts markers wherever a retained batch in the given key ranges is missing, or may be an outdated version.
    pub(super) fn mark_missing(&self, unknown: &[RangeInclusive<BatchId>]) -> Result<(), StorageError> {
        for (shard, _, _) in self.shards()? {
            let is_affected =
                |range: &&RangeInclusive<BatchId>| (range.start().shard..=range.end().shard).contains(&shard);
            let ranges: Vec<_> = unknown.iter().filter(is_affected).collect();
            if !ranges.is_empty()
                && let Some(record) = self.decoded_shard(shard)?
                && record.floor < record.tail
            {
                let mut gaps = Vec::new();
                for range in ranges {
                    self.find_gaps(shard, &record, range, &mut gaps)?;
                }
                for base in self.known_bases(shard, &record, &gaps)? {
                    if self.probe(shard, std::iter::once(base.get()))?.is_none() {
                        self.put_marker(BatchId { shard, base }, &[])?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Follows a shard's batches through `range`. They must be contiguous from the floor to the tail.
    fn find_gaps(
        &self,
        shard: ShardId,
        record: &pb::ShardRecord,
        range: &RangeInclusive<BatchId>,
        gaps: &mut Vec<Range<u64>>,
    ) -> Result<(), StorageError> {
        let floor = Sequence::new(record.floor);
        let mut id = BatchId { shard, base: floor }.max(*range.start());
        id.base = match self.base_at_or_before(id)? {
            Some(base) => base,
            None => self.first_base(shard, floor)?,
        };
        while id.base.get() < record.tail && (id <= *range.end() || id.base <= floor) {
            let Some(head) = self.batch_header(id) else {
                let next = self.probe(shard, id.base.get() + 1..record.tail)?;
                let end = next.map_or(record.tail, Sequence::get);
                gaps.push(id.base.get()..end);
                id.base = Sequence::new(end);
                continue;
            };
            // The block may have held a rewrite of this batch. The first rewrite is due when a quarter remains.
            let holes = self.stored_holes(id)?.len();
            if holes as u64 * 4 >= head.stored_count() * 3
                && let Ok(Some(batch)) = self.stored_batch(id)
                && could_shrink(&batch, holes)
            {
                let mut survivor = Vec::new();
                envelope::encode_into(&mut survivor, &id.key(), &batch);
                self.put_marker(id, &survivor)?;
            }
            id.base = head.end().max(id.base.plus(1));
        }
        Ok(())
    }

    /// Returns the base of a shard's missing first batch. This is an estimate if the shard has skipped sequences just
    /// before that batch, in which case the repair corrects it.
    fn first_base(&self, shard: ShardId, floor: Sequence) -> Result<Sequence, StorageError> {
        let trimmed = self.batch_floor(shard).max(Sequence::FIRST);
        Ok(match self.deletions(shard, trimmed, 1)?.first() {
            Some((base, _)) if *base <= floor => *base,
            _ if floor.since(trimmed) < BATCH_RECORDS_MAX as u64 => trimmed,
            _ => floor,
        })
    }

    /// Returns the sequences in `gaps` that need a marker. No marker covers more sequences than a batch can have, and
    /// every base that the index refers to gets its own marker.
    fn known_bases(
        &self,
        shard: ShardId,
        record: &pb::ShardRecord,
        gaps: &[Range<u64>],
    ) -> Result<BTreeSet<Sequence>, StorageError> {
        let mut bases = BTreeSet::new();
        for gap in gaps {
            bases.extend(gap.clone().step_by(BATCH_RECORDS_MAX).map(Sequence::new));
            let key = |base| Key::Holes(shard, Sequence::new(base)).encode();
            self.scan((key(gap.start), key(gap.end)), |key, _| {
                if let Some(Key::Holes(_, base)) = Key::decode(key) {
                    bases.insert(base);
                }
                Ok(true)
            })?;
        }
        let config = record.config.as_ref();
        let has_locations = config.is_none_or(|config| config.locates_messages());
        if has_locations && gaps.iter().any(|gap| gap.end - gap.start > 1) {
            self.scan(keys::postings_of(shard, b""), |key, payload| {
                if let Some(Key::Posting(_, _, first)) = Key::decode(key)
                    && let Some((_, Some(location))) = offsets::decode_located(payload, offsets::OFFSETS_MAX)
                {
                    let base = first.plus(location.batch_offset.into());
                    if base.get() > record.floor && gaps.iter().any(|gap| gap.contains(&base.get())) {
                        bases.insert(base);
                    }
                }
                Ok(true)
            })?;
        }
        Ok(bases)
    }

    /// Ends the unreadable batch `id` before `end`, and puts a marker for the remaining sequences that it covered. The
    /// caller must hold the write gate.
    pub(crate) fn mark_remainder(&self, id: BatchId, end: Sequence) -> Result<(), StorageError> {
        let rest = BatchId { base: end, ..id };
        if self.probe(id.shard, std::iter::once(end.get()))?.is_none()
            && let Some(base) = self.base_at_or_before(rest)?
            && self.batch_header(BatchId { base, ..id }).is_none()
            && self.retained(id.shard)?.contains(&end.get())
        {
            self.put_marker(rest, &[])?;
        }
        Ok(())
    }

    /// Returns the sequences from a shard's floor to its tail.
    pub(crate) fn retained(&self, shard: ShardId) -> Result<Range<u64>, StorageError> {
        let record = self.shard_record(shard)?;
        let record = record.and_then(|(_, raw)| pb::ShardRecord::decode(raw).ok());
        Ok(record.map_or(0..0, |record| record.floor..record.tail))
    }

    /// Durably splits an unreadable range of sequences, because it has only `count` sequences on another replica.
    pub fn split_unreadable(&self, id: BatchId, count: u32) -> Result<(), StorageError> {
        let gate = self.0.garbage.gate.write();
        self.mark_remainder(id, id.base.plus(count.into()))?;
        drop(gate);
        self.flush()
    }

    /// Returns whether the record at `id` must be an outline.
    pub(crate) fn is_offloaded(&self, id: BatchId) -> Result<bool, StorageError> {
        Ok(self.offloaded(id.shard)?.contains(id.base))
    }

    pub(crate) fn offloaded(&self, shard: crate::model::ShardId) -> Result<pb::Offloaded, StorageError> {
        let record = self.shard_record(shard)?;
        let offloaded = record.and_then(|(_, raw)| pb::ShardRecord::decode(raw).ok()?.offloaded);
        Ok(offloaded.unwrap_or_default())
    }

    /// Durably replaces a lost outline with one marker for each batch that the index refers to, because each of those needs
    /// its own holes. Returns `false` if there is nothing to split.
    pub fn split_lost_outline(&self, id: BatchId) -> Result<bool, StorageError> {
        let gate = self.0.garbage.gate.write();
        if !self.is_offloaded(id)? || self.stored_batch(id).is_ok() {
            return Ok(false);
        }
        let record = self.decoded_shard(id.shard)?.unwrap_or_default();
        let sequences = id.base.get()..self.batch_end(id).map_or(record.tail, Sequence::get);
        let mut bases = self.known_bases(id.shard, &record, &[sequences])?;
        bases.retain(|base| *base == id.base || base.get() > record.floor);
        if bases.len() <= 1 {
            return Ok(false);
        }
        for base in bases {
            self.put_marker(BatchId { base, ..id }, &[])?;
        }
        drop(gate);
        self.flush().map(|()| true)
    }

    /// Replaces a marker with the surviving version of its batch, if there is one. All versions have the same retained
    /// messages, but their sizes differ. Only a shard's sole replica may therefore do this.
    pub fn restore_survivor(&self, id: BatchId) -> Result<bool, StorageError> {
        let _gate = self.0.garbage.gate.write();
        let value = self.0.db.get_cf(self.0.batches(), id.key()).ok().flatten();
        match value.as_ref().and_then(|value| value.strip_prefix(MARKER)) {
            None | Some([]) => Ok(false),
            Some(record) => self.put_record(id, record).map(|()| !self.is_unreadable(id)),
        }
    }
}
