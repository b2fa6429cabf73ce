//! Applies consumer commands to a shard, and deletes the messages that consumers no longer need.
//!
//! The first shard of a stream holds the authoritative list of the stream's consumers.

mod cleanup;
mod standby;
pub(crate) mod table;

use std::ops::Range;

use bytes::Bytes;

use super::ShardMachine;
use super::lookup::cache::MessageLocation;
use super::retention::purge::AffectedBatch;
use super::retention::trim::{Rule, WorkBudget};
use crate::machine::LoadError;
use crate::machine::consumer::{Consumed, ConsumerState, Finished};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;
pub use standby::IMPORT_PARTS_MAX;
pub use table::ConsumerConflict;

impl ShardMachine {
    /// Loads the shard's consumers from their stored records, which must be sorted by consumer ID and record number.
    pub fn with_consumers(mut self, records: &[((u64, u64), Bytes)]) -> Result<Self, LoadError> {
        for records in records.chunk_by(|((one, _), _), ((other, _), _)| one == other) {
            let Some(((id, _), _)) = records.first() else { continue };
            let parts = records.iter().map(|((_, part), record)| (*part, record.as_ref()));
            self.consumers.insert(ConsumerState::load(*id, parts)?);
        }
        Ok(self)
    }

    /// Returns the ID and state of each consumer.
    pub fn consumers(&self) -> impl Iterator<Item = (u64, &ConsumerState)> {
        self.consumers.values().map(|state| (state.consumer().id, state))
    }

    pub fn consumer(&self, id: u64) -> Option<&ConsumerState> {
        self.consumers.get(id)
    }

    /// Creates or updates a consumer.
    pub fn apply_set_consumer(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        set: &pb::SetConsumer,
    ) -> Result<Result<(), ConsumerConflict>, ViewError> {
        let consumer = set.consumer.clone().unwrap_or_default();
        if self.consumers.was_removed(consumer.id) {
            return Ok(Err(ConsumerConflict::Removed));
        }
        if self.config.shard_index == 0
            && let Some(conflict) = self.consumers.conflict_of(&consumer, self.config.retention())
        {
            return Ok(Err(conflict));
        }
        // If two consumers have the same name, one of them was removed. This command may be the stale one, so only the
        // first shard knows which. The existing consumer is therefore replaced only if the command names it in
        // `replaces`.
        let same_name = self.consumers.same_name(&consumer);
        let mut may_free = same_name.is_some();
        if let Some(other) = same_name.cloned() {
            if other.id != set.replaces {
                return Ok(Err(ConsumerConflict::Exists(Box::new(other))));
            }
            self.drop_consumer(sink, other.id);
        }
        let (id, shard) = (consumer.id, self.shard);
        // If this shard was lagging at a forced promotion, the start can lie among the new writer's messages.
        let latest = self.epochs.start(consumer.starts_before_epoch).unwrap_or(self.tail);
        let begin = match set.next {
            0 => self.tail,
            next => Sequence::new(next).min(latest).clamp(self.floor, self.tail),
        };
        match self.consumers.get_mut(id) {
            // This revision or a newer one was already applied, so there is nothing to do.
            Some(state) if state.consumer().revision >= consumer.revision => return Ok(Ok(())),
            // The consumer was reset, and this shard has not applied the reset yet. The reset can arrive with any later
            // update.
            Some(state) if state.consumer().reset_revision < consumer.reset_revision => {
                sink.drop_consumer(shard, id);
                state.reset(consumer, begin);
                state.add_earlier(set, self.floor);
                may_free = true;
            }
            Some(state) => state.update(consumer),
            None => {
                let mut state = ConsumerState::new(consumer, begin);
                state.add_earlier(set, self.floor);
                self.consumers.insert(state);
            }
        }
        self.write_consumer(sink, id);
        if may_free {
            self.clean_up_if_interest(view, sink)?;
        }
        Ok(Ok(()))
    }

    /// Removes a consumer and deletes the messages that were retained only for it.
    pub fn apply_remove_consumer(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        id: u64,
    ) -> Result<bool, ViewError> {
        let existed = self.drop_consumer(sink, id);
        if existed {
            self.clean_up_if_interest(view, sink)?;
        }
        Ok(existed)
    }

    /// Deletes a consumer's state and remembers its removal. Returns whether the consumer existed.
    fn drop_consumer(&mut self, sink: &mut dyn ShardSink, id: u64) -> bool {
        if self.consumers.record_removal(id) {
            self.write(sink);
        }
        let existed = self.consumers.remove(id);
        if existed {
            sink.drop_consumer(self.shard, id);
        }
        existed
    }

    /// Applies a consumer's acks and assigns messages to the sessions that request them. Returns `None` if the consumer
    /// does not exist in this shard.
    pub fn apply_consume(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        consume: &pb::Consume,
    ) -> Result<Option<Consumed>, ViewError> {
        let (floor, tail, has_schedules) = (self.floor, self.tail, self.has_schedules());
        let Some(state) = self.consumers.get_mut(consume.consumer) else {
            return Ok(None);
        };
        let (consumed, done) = state.consume(level, consume, floor, tail);
        // Consumers also skip scheduled messages, which must not be reported as deleted before delivery. Nothing is
        // counted if the shard may contain any.
        if level >= 3 && !has_schedules {
            state.count_skipped(&done);
        }
        self.write_consumer(sink, consume.consumer);
        let Finished {
            acknowledged, passed, ..
        } = done;
        let gone = match self.config.retention() {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => Vec::new(),
            RetentionPolicy::WorkQueue => self.matching_consumer(view, consume.consumer, acknowledged)?,
            RetentionPolicy::Interest => {
                self.finished_by_all(view, acknowledged.into_iter().chain(passed).collect())?
            }
        };
        // Consumers of a mirror never delete messages.
        if !gone.is_empty() && !self.config.follows {
            let gone = self.without_scheduled(view, gone)?;
            self.delete_ranges(view, sink, gone)?;
            self.write(sink);
        }
        Ok(Some(consumed))
    }

    fn write_consumer(&mut self, sink: &mut dyn ShardSink, id: u64) {
        let shard = self.shard;
        if let Some(state) = self.consumers.get_mut(id) {
            state.write(|part, record| sink.put_consumer(shard, id, part, record.as_deref()));
        }
    }

    /// Returns the messages in `ranges` that no consumer needs. A consumer does not need a message that it has
    /// acknowledged or that does not match its filters.
    pub(super) fn finished_by_all(
        &self,
        view: &dyn ShardView,
        ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        let ranges = self.consumers.finished_by_unfiltered(ranges);
        if !self.consumers.has_filtered() {
            return Ok(ranges);
        }
        self.select(view, ranges, |message, subject| {
            let needs_it = |state: &ConsumerState| state.finished_in(message.clone()).is_empty();
            !self.consumers.any_filtered(subject, needs_it)
        })
    }

    /// Returns the messages in `range` that at least one matching consumer has acknowledged or skipped. The result may
    /// contain a message twice.
    pub(super) fn finished_by_any(
        &self,
        view: &dyn ShardView,
        range: Range<u64>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        let unfiltered = self.consumers.unfiltered();
        let mut done: Vec<_> = unfiltered.flat_map(|state| state.finished_in(range.clone())).collect();
        if self.consumers.has_filtered() {
            done.extend(self.select(view, vec![range], |message, subject| {
                let is_done = |state: &ConsumerState| !state.finished_in(message.clone()).is_empty();
                self.consumers.any_filtered(subject, is_done)
            })?);
        }
        Ok(done)
    }

    /// Returns the messages in `ranges` that match the consumer's filters. This is needed because an acknowledged range
    /// can include messages that do not match.
    fn matching_consumer(
        &self,
        view: &dyn ShardView,
        consumer: u64,
        ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        match self.consumers.get(consumer).filter(|state| state.has_filters()) {
            Some(state) => self.select(view, ranges, |_, subject| state.wants(subject)),
            None => Ok(ranges),
        }
    }

    /// Returns the retained messages in the disjoint `ranges` for which `matches` holds, as single-message ranges. Each
    /// batch is read only once.
    fn select(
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

    /// Deletes the newly published messages, from sequence `base` on, that match no consumer. Applies only to streams
    /// with interest retention, which keep messages only for their consumers.
    pub(super) fn drop_unwanted(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        base: Sequence,
    ) -> Result<(), ViewError> {
        let is_kept = self.config.retention() != RetentionPolicy::Interest || self.config.follows;
        if is_kept || self.consumers.unfiltered().next().is_some() {
            return Ok(());
        }
        let new = base.get()..self.tail.get();
        let gone = self.finished_by_all(view, vec![new])?;
        let gone = self.without_scheduled(view, gone)?;
        self.delete_ranges(view, sink, gone)
    }

    /// Deletes all messages in `ranges`. There is no work limit, because no later command would finish the deletion.
    ///
    /// Dropping batches whose messages were all deleted earlier may be left to later expiry commands.
    pub(super) fn delete_ranges(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        ranges: Vec<Range<u64>>,
    ) -> Result<(), ViewError> {
        self.delete_located(view, sink, ranges, &[])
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
        let mut work = WorkBudget::unlimited(&self.config);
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
        self.drop_below_floor(sink, start);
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
