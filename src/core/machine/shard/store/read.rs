//! Reads batches and retained messages, including the writes of the current log entry.

use std::ops::Range;

use super::MessageStore;
use crate::machine::port::{ShardView, ViewError};
use crate::machine::shard::budget::WorkBudget;
use crate::model::batch::{BatchView, RecordView};
use crate::model::subject::Filter;
use crate::model::{Sequence, StoredBatch};

/// The progress of the search for the messages to keep.
pub(crate) enum Keep {
    /// The messages below this sequence should be deleted.
    Below(Sequence),
    /// The search reached the work limit. It must still find `remaining` messages to keep, before the sequence `below`.
    Unfinished { remaining: u64, below: Sequence },
}

impl MessageStore {
    /// Returns the last batch that starts at or before `sequence`, including batches written by the current log entry.
    /// For an offloaded batch, the result is its skeleton.
    pub fn batch_at_or_before(
        &self,
        view: &dyn ShardView,
        sequence: Sequence,
    ) -> Result<Option<StoredBatch>, ViewError> {
        let at = self.written.batches.partition_point(|batch| batch.base <= sequence);
        let batch = match at.checked_sub(1) {
            Some(at) => Some(self.written.batches[at].clone()),
            None => view.batch_at_or_before(self.shard, sequence)?,
        };
        let batch = batch.map(|record| self.expand(record, sequence)).transpose()?;
        Ok(batch.map(|batch| self.written.replaced.get(&batch.base).cloned().unwrap_or(batch)))
    }

    /// Returns the batch that contains a retained sequence.
    pub fn batch_at(&self, view: &dyn ShardView, sequence: Sequence) -> Result<StoredBatch, ViewError> {
        match self.batch_at_or_before(view, sequence)? {
            Some(batch) if batch.end() > sequence => Ok(batch),
            Some(_) | None => Err(ViewError(format!(
                "shard {}: sequence {sequence} is retained, but no batch holds it",
                self.shard
            ))),
        }
    }

    /// Returns the batch whose first sequence is `base`. The batch must have retained messages.
    pub(super) fn batch_with(&self, view: &dyn ShardView, base: Sequence) -> Result<StoredBatch, ViewError> {
        if let Some(batch) = self.written.replaced.get(&base) {
            return Ok(batch.clone());
        }
        let missing = || ViewError(format!("shard {}: the batch at {base} is missing", self.shard));
        view.batch(self.shard, base)?.ok_or_else(missing)
    }

    /// Returns the offsets of the deleted messages in the batch whose first sequence is `base`, including deletions by
    /// the current log entry.
    pub fn holes(&self, view: &dyn ShardView, base: Sequence) -> Result<Vec<u32>, ViewError> {
        if let Some(holes) = self.written.holes.get(&base) {
            return Ok(holes.clone());
        }
        let Some(holes) = self.recent_holes.get(base) else {
            return view.holes(self.shard, base);
        };
        view.record_holes(self.shard, base, &holes);
        Ok(holes)
    }

    pub fn open(&self, batch: &StoredBatch) -> Result<BatchView, ViewError> {
        BatchView::trusted(batch.batch.clone()).map_err(|error| self.damaged(batch, error))
    }

    pub fn damaged(&self, batch: &StoredBatch, why: impl std::fmt::Display) -> ViewError {
        ViewError(format!(
            "shard {}: the stored batch at {} is damaged: {why}",
            self.shard, batch.base
        ))
    }

    /// Calls `each` with the sequence, size and subject of each retained message of `batch` in `from..to`, in ascending
    /// order.
    pub fn retained(
        &self,
        view: &dyn ShardView,
        batch: &StoredBatch,
        from: Sequence,
        to: Sequence,
        mut each: impl FnMut(Sequence, u32, &str),
    ) -> Result<(), ViewError> {
        let holes = if self.has_holes() {
            self.holes(view, batch.base)?
        } else {
            vec![]
        };
        let mut holes = holes.into_iter().peekable();
        let mut rejected = batch.rejected.iter().copied().peekable();
        let mut offset = 0;
        for brief in self.open(batch)?.briefs() {
            let brief = brief.map_err(|error| self.damaged(batch, error))?;
            if rejected.next_if_eq(&brief.position).is_some() {
                continue;
            }
            let here = offset;
            offset += 1;
            let sequence = batch.base.plus(u64::from(here));
            if holes.next_if_eq(&here).is_some() || sequence < from || sequence >= to {
                continue;
            }
            let subject = std::str::from_utf8(brief.subject).map_err(|error| self.damaged(batch, error))?;
            each(sequence, brief.size, subject);
        }
        Ok(())
    }

    /// Returns the offset and size of each retained message of `batch` in `from..to` that matches `filter`, in
    /// ascending order.
    pub(super) fn matching(
        &self,
        view: &dyn ShardView,
        batch: &StoredBatch,
        filter: Option<&Filter>,
        from: Sequence,
        to: Sequence,
    ) -> Result<Vec<(u32, u32)>, ViewError> {
        let mut found = Vec::new();
        self.retained(view, batch, from, to, |sequence, size, subject| {
            if filter.is_none_or(|filter| filter.matches(subject)) {
                found.push((sequence.since(batch.base) as u32, size));
            }
        })?;
        Ok(found)
    }

    /// Returns the retained messages in the disjoint `ranges` for which `matches` holds, as single-message ranges. Each
    /// batch is read only once.
    pub fn select(
        &self,
        view: &dyn ShardView,
        ranges: Vec<Range<u64>>,
        matches: impl Fn(&Range<u64>, &str) -> bool,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        let retained = |range: Range<u64>| range.start.max(self.floor.get())..range.end.min(self.tail.get());
        let mut ranges: Vec<_> = ranges
            .into_iter()
            .map(retained)
            .filter(|range| !range.is_empty())
            .collect();
        ranges.sort_unstable_by_key(|range| range.start);
        let (mut left, mut at, mut found) = (&ranges[..], 0, Vec::new());
        while let Some(first) = left.first() {
            let from = Sequence::new(first.start.max(at));
            let batch = self.batch_at(view, from)?;
            self.retained(view, &batch, from, batch.end(), |sequence, _, subject| {
                let message = sequence.get()..sequence.get() + 1;
                let range = left.get(left.partition_point(|range| range.end <= message.start));
                if range.is_some_and(|range| range.start <= message.start) && matches(&message, subject) {
                    found.push(message);
                }
            })?;
            at = batch.end().get();
            left = &left[left.partition_point(|range| range.end <= at)..];
        }
        Ok(found)
    }

    /// Decodes the `(offset, length)` pairs of a timer into sequence ranges, omitting messages that have been trimmed.
    pub fn retained_of(&self, first: Sequence, runs: &[u32]) -> Vec<Range<u64>> {
        let range = |&[offset, length]: &[u32; 2]| {
            let start = first.get() + u64::from(offset);
            start.max(self.floor.get())..(start + u64::from(length)).min(self.tail.get())
        };
        let ranges = runs.as_chunks().0.iter().map(range);
        ranges.filter(|range| !range.is_empty()).collect()
    }

    /// Calls `each` with every retained message in `ranges`. The ranges must be ascending and must not start before the
    /// first retained sequence.
    pub fn each_record(
        &self,
        view: &dyn ShardView,
        ranges: &[Range<u64>],
        work: &mut WorkBudget,
        mut each: impl FnMut(Sequence, &RecordView<'_>),
    ) -> Result<(), ViewError> {
        let (mut left, mut at) = (ranges, 0);
        while let Some(range) = left.first() {
            let batch = self.batch_at(view, Sequence::new(range.start.max(at)))?;
            work.add(&batch);
            let holes = self.holes(view, batch.base)?;
            for record in self.open(&batch)?.records() {
                let record = record.map_err(|error| self.damaged(&batch, error))?;
                let Some(sequence) = batch.sequence_of(record.position) else {
                    continue;
                };
                let place = left.partition_point(|range| range.end <= sequence.get());
                let is_in = left.get(place).is_some_and(|range| range.start <= sequence.get());
                if is_in && holes.binary_search(&(sequence.since(batch.base) as u32)).is_err() {
                    each(sequence, &record);
                }
            }
            at = batch.end().get();
            left = &left[left.partition_point(|range| range.end <= at)..];
        }
        Ok(())
    }

    /// Finds the sequence below which a purge must delete in order to keep the last `keep` matching messages before
    /// `below`.
    pub fn find_kept(
        &self,
        view: &dyn ShardView,
        filter: Option<&Filter>,
        below: Sequence,
        keep: u64,
        work: &mut WorkBudget,
    ) -> Result<Keep, ViewError> {
        if filter.is_none() && !self.has_holes() {
            let retained = below.since(self.floor);
            return Ok(Keep::Below(self.floor.plus(retained.saturating_sub(keep))));
        }
        let mut at = below;
        let mut remaining = keep;
        while remaining > 0 && at > self.floor {
            if work.is_spent() {
                return Ok(Keep::Unfinished { remaining, below: at });
            }
            let batch = self.batch_at(view, Sequence::new(at.get() - 1))?;
            work.add(&batch);
            let matching = self.matching(view, &batch, filter, self.floor, at)?;
            if matching.len() as u64 >= remaining {
                let index = matching.len() - remaining as usize;
                return Ok(Keep::Below(batch.base.plus(u64::from(matching[index].0))));
            }
            remaining -= matching.len() as u64;
            at = batch.base;
        }
        // With `keep` 0, everything is purged. With fewer than `keep` matching messages, nothing is.
        Ok(Keep::Below(if keep == 0 { below } else { self.floor }))
    }
}
