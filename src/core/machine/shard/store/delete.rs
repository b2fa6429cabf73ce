//! Deletes messages anywhere in a shard, by recording their offsets as holes in their batches.

use std::ops::Range;

use super::MessageStore;
use super::trim::Rule;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::budget::WorkBudget;
use crate::machine::shard::lookup::cache::MessageLocation;
use crate::model::subject::Filter;
use crate::model::{Sequence, StoredBatch};
use crate::wire::internal::v1 as pb;

/// A batch from which messages are deleted.
#[derive(Clone, Copy)]
enum AffectedBatch<'a> {
    Read(&'a StoredBatch),
    /// A batch that has not been read from storage: its first sequence, and its original number of messages.
    Known(Sequence, u64),
}

impl MessageStore {
    /// Deletes all messages in `ranges`. There is no work limit, because no later command would finish the deletion.
    ///
    /// Dropping batches whose messages were all deleted earlier may be left to later expiry commands.
    pub fn delete_ranges(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        ranges: Vec<Range<u64>>,
    ) -> Result<(), ViewError> {
        self.delete_located(view, sink, ranges, &[])
    }

    /// Deletes the messages that rollups have replaced. The batches of the messages in `located` are not read.
    pub fn delete_replaced(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        gone: Vec<Range<u64>>,
        mut located: Vec<MessageLocation>,
    ) -> Result<(), ViewError> {
        located.sort_unstable_by_key(|last| last.sequence);
        located.iter().for_each(|last| self.last_messages.forget(last.sequence));
        self.delete_located(view, sink, gone, &located)
    }

    /// Like [`delete_ranges`](Self::delete_ranges), but avoids reading the batches of the messages in `known`, which
    /// must be in ascending order.
    pub(super) fn delete_located(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        mut ranges: Vec<Range<u64>>,
        known: &[MessageLocation],
    ) -> Result<(), ViewError> {
        ranges.sort_unstable_by_key(|range| range.start);
        let mut work = self.budget_to_completion();
        let mut others = Vec::new();
        for range in ranges {
            let (from, to) = (
                Sequence::new(range.start).max(self.floor),
                Sequence::new(range.end).min(self.tail),
            );
            if from >= to || self.messages == 0 {
                continue;
            }
            if from == self.floor {
                self.trim(view, sink, Rule::Done(to), &mut work)?;
            } else {
                others.push(from..to);
            }
        }
        others.retain(|range| range.end > self.floor);
        if self.messages == 0 {
            return Ok(());
        }
        let Some(first) = others.first() else {
            return Ok(());
        };
        let start = self.head_base(view, &mut work)?;
        let mut at = first.start.max(self.floor);
        let mut left = others.as_slice();
        let mut is_head_changed = false;
        while let Some(last) = left.last() {
            let (base, end) = match located_in_first_batch(left, known) {
                Some((batch, messages)) => {
                    let place = AffectedBatch::Known(batch.batch, u64::from(batch.stored));
                    self.delete_in(view, sink, place, messages, work.level())?;
                    (batch.batch, batch.batch_end())
                }
                None => {
                    let batch = self.batch_at(view, at)?;
                    let mut found = self.matching(view, &batch, None, at, last.end)?;
                    found.retain(|(offset, _)| {
                        let sequence = batch.base.plus(u64::from(*offset));
                        let place = left.partition_point(|range| range.end <= sequence);
                        left.get(place).is_some_and(|range| range.start <= sequence)
                    });
                    self.mark_deleted(view, sink, &batch, found, &mut Vec::new(), work.level())?;
                    (batch.base, batch.end())
                }
            };
            is_head_changed |= base == start;
            left = &left[left.partition_point(|range| range.end <= end)..];
            at = left.first().map_or(at, |range| range.start.max(end));
        }
        if is_head_changed {
            self.forget_head();
        }
        self.settle(view, &mut work)?;
        self.drop_below_floor(view, sink, start)?;
        Ok(())
    }

    /// Marks the matching messages in `range` as deleted and appends their sequences to `gone` in ascending order.
    /// Returns the sequence at which to continue if the work limit was reached.
    pub fn delete_matching(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        filter: &Filter,
        range: Range<Sequence>,
        work: &mut WorkBudget,
        gone: &mut Vec<Sequence>,
    ) -> Result<Option<Sequence>, ViewError> {
        if self.messages == 0 {
            return Ok(None);
        }
        let start = self.head_base(view, work)?;
        let Range { start: mut at, end: to } = range;
        while at < to && !work.is_spent() {
            let batch = self.batch_at(view, at)?;
            work.add(&batch);
            let matching = self.matching(view, &batch, Some(filter), at, to)?;
            at = batch.end();
            self.mark_deleted(view, sink, &batch, matching, gone, work.level())?;
        }
        self.forget_head();
        self.settle(view, work)?;
        self.drop_below_floor(view, sink, start)?;
        Ok((at < to || self.is_unsettled()).then_some(at))
    }

    /// Applies the origin's deletions to the batches that are stored here.
    pub fn delete_mirrored(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        deleted: &[pb::DeletedRecords],
        work: &mut WorkBudget,
    ) -> Result<(), ViewError> {
        if deleted.is_empty() || self.messages == 0 {
            return Ok(());
        }
        let start = self.head_base(view, work)?;
        for deleted in deleted {
            if FrozenRule::CompleteCopies.is_active(work.level()) {
                self.delete_listed(view, sink, deleted, work)?;
                continue;
            }
            let base = Sequence::new(deleted.base);
            let batch = if base < self.tail {
                self.batch_at_or_before(view, base)?
            } else {
                None
            };
            let Some(batch) = batch.filter(|batch| batch.base == base && batch.end() > self.floor) else {
                continue;
            };
            work.add(&batch);
            let mut found = self.matching(view, &batch, None, self.floor, self.tail)?;
            found.retain(|(offset, _)| deleted.offsets.binary_search(offset).is_ok());
            self.mark_deleted(view, sink, &batch, found, &mut Vec::new(), work.level())?;
        }
        self.forget_head();
        self.settle(view, work)?;
        self.drop_below_floor(view, sink, start)?;
        Ok(())
    }

    /// Deletes the messages of one of the origin's batches. A placeholder there can span several local batches.
    fn delete_listed(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        deleted: &pb::DeletedRecords,
        work: &mut WorkBudget,
    ) -> Result<(), ViewError> {
        let base = Sequence::new(deleted.base);
        let listed = Vec::from_iter(deleted.offsets.iter().map(|offset| base.plus(u64::from(*offset))));
        let mut done = self.floor;
        for &sequence in &listed {
            if sequence < done || sequence >= self.tail {
                continue;
            }
            let batch = self.batch_at(view, sequence)?;
            work.add(&batch);
            done = batch.end();
            let mut found = self.matching(view, &batch, None, self.floor, self.tail)?;
            found.retain(|(offset, _)| listed.binary_search(&batch.base.plus(u64::from(*offset))).is_ok());
            self.mark_deleted(view, sink, &batch, found, &mut Vec::new(), work.level())?;
        }
        Ok(())
    }

    /// Marks messages of a batch as deleted and appends their sequences to `gone`. `messages` holds each message's
    /// offset in the batch and its size.
    fn mark_deleted(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        batch: &StoredBatch,
        messages: Vec<(u32, u32)>,
        gone: &mut Vec<Sequence>,
        level: u32,
    ) -> Result<(), ViewError> {
        for (offset, _) in &messages {
            let sequence = batch.base.plus(u64::from(*offset));
            self.last_messages.forget(sequence);
            gone.push(sequence);
        }
        self.delete_in(view, sink, AffectedBatch::Read(batch), messages, level)
    }

    /// Marks messages as deleted in a batch that may not have been read from storage. `messages` holds each message's
    /// offset in the batch and its size.
    fn delete_in(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        place: AffectedBatch<'_>,
        messages: Vec<(u32, u32)>,
        level: u32,
    ) -> Result<(), ViewError> {
        if messages.is_empty() {
            return Ok(());
        }
        let new = messages.len();
        let (base, all) = match place {
            AffectedBatch::Read(batch) => (batch.base, batch.stored_count()),
            AffectedBatch::Known(base, all) => (base, all),
        };
        // The new list of deleted offsets overwrites the stored list, so start from the stored one. It can include
        // offsets before the first retained sequence, which no longer matter.
        let mut holes = self.holes(view, base)?;
        for (offset, size) in messages {
            holes.push(offset);
            self.release(base, 1, size.into());
        }
        // The stable sort merges the two ascending parts in linear time.
        holes.sort();
        if FrozenRule::BatchErasure.is_active(level) && self.should_erase(base, all, &holes, new) {
            let level = level.max(self.written.level);
            match place {
                AffectedBatch::Read(batch) => self.erase(sink, batch, &holes, level)?,
                AffectedBatch::Known(..) => self.erase(sink, &self.batch_with(view, base)?, &holes, level)?,
            }
        }
        self.put_holes(sink, base, holes);
        Ok(())
    }
}

/// Returns the offset and size of each message to delete from the first affected batch, so that the batch need not be
/// read. Returns `None` unless `known` has the locations of all those messages.
fn located_in_first_batch(
    left: &[Range<Sequence>],
    known: &[MessageLocation],
) -> Option<(MessageLocation, Vec<(u32, u32)>)> {
    let start = left.first()?.start;
    let known = &known[known.partition_point(|last| last.sequence < start)..];
    let first = known.first()?;
    let left = &left[..left.partition_point(|range| range.start < first.batch_end())];
    let messages = left.iter().zip(known.get(..left.len())?).map(|(range, last)| {
        let is_it = range.start == last.sequence && range.end.since(range.start) == 1;
        is_it.then(|| (last.sequence.since(last.batch) as u32, last.size))
    });
    Some((*first, messages.collect::<Option<_>>()?))
}
