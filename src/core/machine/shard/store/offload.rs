//! Replaces batches with [outlines](outline). Holes and the subject index keep referring to the original batches.

use bytes::Bytes;

use super::MessageStore;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::{ShardMachine, UpdateOutcome};
use crate::model::{Sequence, StoredBatch};
use crate::wire::{internal as pb, outline};

impl ShardMachine {
    pub fn offloaded(&self) -> pb::Offloaded {
        self.store.offloaded
    }

    /// Adopts a segment if it continues the offloaded range, or if only trimmed messages lie in between. Reads no batch.
    ///
    /// The sweep relies on the rejection of every segment that starts before the end of that range.
    pub fn apply_offload(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        offload: &pb::Offload,
    ) -> Result<UpdateOutcome, ViewError> {
        let mut records: Vec<_> = offload.outlines.iter().map(pb::MirroredBatch::to_stored).collect();
        let (store, losses) = (&mut self.store, self.resync.unwrap_or_default().losses);
        let end = Sequence::new(store.offloaded.end);
        let segment = outline::span(&records).filter(|segment| {
            (end..=end.max(store.floor)).contains(&segment.start)
                && store.floor < segment.end
                && segment.end <= store.tail
        });
        let Some(segment) = segment.filter(|_| offload.losses == losses && !self.config.counters) else {
            return Ok(UpdateOutcome::Stale);
        };
        // A frame that is partly trimmed stays local, because storage may already hide its first key.
        records.retain(|record| record.base >= store.floor);
        let first = records.first().map_or(segment.end, |record| record.base);
        for record in &mut records {
            store.offloaded.bytes += store.retained_bytes(view, record)?;
            // A slice of the log entry would be stored as a pointer, and would keep the entry's payload file.
            record.batch = Bytes::copy_from_slice(&record.batch);
        }
        if end <= store.floor {
            store.offloaded.first = first.get();
        }
        store.offloaded.end = segment.end.get();
        if first < segment.end {
            sink.replace_range(store.shard, first..segment.end, &records);
        }
        self.write(sink);
        Ok(UpdateOutcome::Applied)
    }
}

impl MessageStore {
    fn retained_bytes(&self, view: &dyn ShardView, record: &StoredBatch) -> Result<u64, ViewError> {
        let damaged = |error| self.damaged(record, error);
        let last = view.holes_at_or_before(self.shard, Sequence::new(record.end().get() - 1))?;
        if last.is_none_or(|(base, _)| base < record.base) {
            return Ok(outline::parse(record).map_err(damaged)?.message_bytes);
        }
        let mut bytes = 0;
        for batch in outline::skeletons(record).map_err(damaged)?.iter() {
            self.retained(view, batch, batch.base, batch.end(), |_, size, _| {
                bytes += u64::from(size)
            })?;
        }
        Ok(bytes)
    }

    /// If `record` is an outline, returns the skeleton of its last batch that starts at or before `sequence`.
    pub(super) fn expand(&self, record: StoredBatch, sequence: Sequence) -> Result<StoredBatch, ViewError> {
        if !outline::is_outline(&record.batch) {
            return Ok(record);
        }
        let batches = outline::skeletons(&record).map_err(|error| self.damaged(&record, error))?;
        Ok(batches[batches.partition_point(|batch| batch.base <= sequence) - 1].clone())
    }

    /// Returns the first sequence of the stored record that holds the batch at `base`.
    pub(super) fn record_base(&self, view: &dyn ShardView, base: Sequence) -> Result<Sequence, ViewError> {
        if !self.offloaded.contains(base) {
            return Ok(base);
        }
        let missing = || {
            ViewError(format!(
                "shard {}: the outline of sequence {base} is missing",
                self.shard
            ))
        };
        Ok(view.batch_at_or_before(self.shard, base)?.ok_or_else(missing)?.base)
    }

    /// Drops the records from the oldest one, which holds the batch at `start`, up to the record at `to`.
    pub(super) fn drop_records(&mut self, sink: &mut dyn ShardSink, start: Sequence, to: Sequence) {
        let offloaded = &mut self.offloaded;
        let start = if offloaded.contains(start) {
            Sequence::new(offloaded.first)
        } else {
            start
        };
        if start < to {
            sink.drop_batches(self.shard, start, to);
        }
        offloaded.first = to.get().clamp(offloaded.first, offloaded.end);
        if offloaded.first == offloaded.end {
            offloaded.bytes = 0;
        }
    }
}
