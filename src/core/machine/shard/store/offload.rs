//! Replaces batches with [outlines](outline), and back. Holes and the subject index keep referring to the original batches.
//!
//! The state machine reads skeletons in place of batches, so all deletions have their usual results, and need no
//! coordination with an upload. A frame whose first batch was trimmed during the upload stays local.
//!
//! `Rewrite` replaces outlines with others that have the same sequences and skeletons, and `Recall` replaces the last
//! outlines with their batches. Each of these commands must have the shard's next generation. At most one of several
//! competing segments is therefore adopted, and the others are provably unused. A `Recall` without batches only
//! invalidates the pending uploads.
//!
//! There is one change to a skeleton. Releases without cluster version 7 padded tombstones, so compaction by key took
//! them for values. A sweep rewrites each such object once, and that command moves the scan for expired tombstones
//! back.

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
    /// The sweep relies on the rejection of every segment that starts before the end of that range, or has another generation.
    pub fn apply_offload(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        offload: &pb::Offload,
    ) -> Result<UpdateOutcome, ViewError> {
        let mut records = detached(&offload.outlines);
        let is_current =
            self.is_current(offload.losses) && offload.generation == self.store.offloaded.upload_generation;
        let store = &mut self.store;
        let end = Sequence::new(store.offloaded.end);
        let segment = outline::span(&records).filter(|segment| {
            (end..=end.max(store.floor)).contains(&segment.start)
                && store.floor < segment.end
                && segment.end <= store.tail
        });
        let (Some(segment), true) = (segment, is_current) else {
            return Ok(UpdateOutcome::Stale);
        };
        // A frame whose first batch is trimmed stays local, because storage may already hide its key.
        let has_head = |record: &StoredBatch| {
            let head = store.expand(record.clone(), store.floor);
            head.is_ok_and(|head| head.base == record.base && store.floor < head.end())
        };
        records.retain(|record| record.base >= store.floor || (offload.adopts_head && has_head(record)));
        let first = records.first().map_or(segment.end, |record| record.base);
        for record in &records {
            store.offloaded.bytes += store.retained_bytes(view, record)?;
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

    /// Points outlines to another object. Reads nothing, because the new skeletons have the same sizes, subjects and keys.
    pub fn apply_rewrite(&mut self, sink: &mut dyn ShardSink, rewrite: &pb::Rewrite) -> UpdateOutcome {
        let offloaded = self.store.offloaded;
        let mut records = detached(&rewrite.outlines);
        records.retain(|record| record.base.get() >= offloaded.first);
        let is_current = self.is_current(rewrite.losses) && rewrite.generation == offloaded.generation + 1;
        match outline::span(&records) {
            Some(sequences) if is_current && sequences.end.get() <= offloaded.end => {
                if rewrite.rescans_tombstones {
                    self.retention.rescan_markers(sequences.start);
                }
                sink.replace_range(self.store.shard, sequences, &records);
                self.store.offloaded.generation = rewrite.generation;
                self.write(sink);
                UpdateOutcome::Applied
            }
            Some(_) | None => UpdateOutcome::Stale,
        }
    }

    /// Replaces the last outlines with their batches, and invalidates every segment that has not been adopted.
    pub fn apply_recall(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        recall: &pb::Recall,
    ) -> Result<UpdateOutcome, ViewError> {
        let offloaded = self.store.offloaded;
        let mut batches = detached(&recall.batches);
        batches.retain(|batch| batch.base.get() >= offloaded.first);
        let is_last = outline::span(&batches).is_some_and(|sequences| sequences.end.get() == offloaded.end);
        let is_current = self.is_current(recall.losses) && recall.generation == offloaded.generation + 1;
        if !is_current || !(is_last || batches.is_empty()) {
            return Ok(UpdateOutcome::Stale);
        }
        if let Some(first) = batches.first()
            && recall.rescans_tombstones
        {
            self.retention.rescan_markers(first.base);
        }
        self.store.restore_batches(view, sink, &batches)?;
        self.store.offloaded.generation = recall.generation;
        self.store.offloaded.upload_generation = recall.generation;
        self.write(sink);
        Ok(UpdateOutcome::Applied)
    }

    /// Returns whether a command that was built after this number of losses can be applied.
    fn is_current(&self, losses: u64) -> bool {
        losses == self.resync.unwrap_or_default().losses && !self.config.counters
    }
}

/// Copies the records of a command. A slice of the log entry would be stored as a pointer, and would keep the entry's payload file.
fn detached(records: &[pb::MirroredBatch]) -> Vec<StoredBatch> {
    let copy = |record: &pb::MirroredBatch| StoredBatch {
        batch: Bytes::copy_from_slice(&record.batch),
        ..record.to_stored()
    };
    records.iter().map(copy).collect()
}

impl MessageStore {
    /// Stores the batches at the end of the offloaded range in place of their outlines.
    fn restore_batches(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        batches: &[StoredBatch],
    ) -> Result<(), ViewError> {
        let Some(sequences) = outline::span(batches) else {
            return Ok(());
        };
        let retained = &batches[batches.partition_point(|batch| batch.end() <= self.floor)..];
        let mut bytes = 0;
        for batch in retained {
            let from = batch.base.max(self.floor);
            self.retained(view, batch, from, batch.end(), |_, size, _| bytes += u64::from(size))?;
        }
        sink.replace_range(self.shard, sequences.clone(), batches);
        self.offloaded.bytes = self.offloaded.bytes.saturating_sub(bytes);
        self.offloaded.end = sequences.start.get();
        if self.offloaded.first == self.offloaded.end {
            // The next segment can start at the floor.
            self.offloaded = pb::Offloaded::default();
            let first_needed = retained.first().map_or(sequences.end, |batch| batch.base);
            self.drop_records(sink, sequences.start, first_needed);
        }
        Ok(())
    }

    fn retained_bytes(&self, view: &dyn ShardView, record: &StoredBatch) -> Result<u64, ViewError> {
        let damaged = |error| self.damaged(record, error);
        let last = view.holes_at_or_before(self.shard, Sequence::new(record.end().get() - 1))?;
        if record.base >= self.floor && last.is_none_or(|(base, _)| base < record.base) {
            return Ok(outline::parse(record).map_err(damaged)?.message_bytes);
        }
        let mut bytes = 0;
        for batch in outline::skeletons(record).map_err(damaged)?.iter() {
            self.retained(view, batch, batch.base.max(self.floor), batch.end(), |_, size, _| {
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
