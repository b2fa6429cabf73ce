//! Applies consumer commands to a shard, and deletes the messages that consumers no longer need.
//!
//! The first shard of a stream holds the authoritative list of the stream's consumers.

mod conflicts;
mod finished;
mod recovery;
mod standby;
pub(crate) mod table;

use std::ops::Range;

use bytes::Bytes;
use mainstem_protocol::feature::Feature;

use super::ShardMachine;
use super::budget::WorkBudget;
use crate::machine::LoadError;
use crate::machine::advisories::{ADVISORY_QUEUE_ID, AdvisoryQueue};
use crate::machine::consumer::{Consumed, ConsumerState, Finished, set_own_positions};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;
pub use conflicts::yielding_consumers;
pub use recovery::{ListedConsumers, LostChanges};
pub use standby::IMPORT_PARTS_MAX;
pub use table::ConsumerConflict;

/// Returns whether a shard with the consumer `own` has nothing to learn from the record `new`.
fn is_current(own: &pb::ConsumerRecord, new: &pb::ConsumerRecord, set: &pb::SetConsumer) -> bool {
    // After a forced promotion, the first shard reuses the revision of a change that only other shards have received.
    let is_other_change = set.undoes_lost_changes && !own.is_same_change(new);
    own.revision > new.revision || (own.revision == new.revision && !is_other_change)
}

/// The consumers that a shard must receive after a forced promotion or a recovery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConsumerWait {
    #[default]
    None,
    /// A recovered first shard collects the changes that only the other shards have.
    Collecting,
    /// The shard adopts the consumers of the first shard.
    Adopting,
    /// The shard was demoted before it had adopted them, and does so after its next promotion.
    Deferred,
}

impl ConsumerWait {
    /// Returns whether the other shards can supply the consumers now.
    pub fn can_end(self) -> bool {
        matches!(self, Self::Collecting | Self::Adopting)
    }
}

impl pb::ShardConfig {
    pub fn consumer_wait(&self) -> ConsumerWait {
        if !self.awaits_consumers {
            ConsumerWait::None
        } else if self.shard_index == 0 {
            ConsumerWait::Collecting
        } else if self.follows && self.recovery_mark == 0 {
            ConsumerWait::Deferred
        } else {
            ConsumerWait::Adopting
        }
    }

    /// Returns whether this is a recovered first shard that has yet to receive the consumers of the other shards. Its own
    /// list must not be reported, because a missing consumer would count as deleted.
    pub fn collects_consumers(&self) -> bool {
        self.consumer_wait() == ConsumerWait::Collecting
    }
}

/// Where a consumer continues if its position is invalid under a new record.
enum Restart {
    /// At the record's start position.
    Reset,
    /// At the position before a lost edit.
    Rewind(Sequence),
}

fn restart_for(
    own: &ConsumerState,
    set: &pb::SetConsumer,
    new: &pb::ConsumerRecord,
    retention: RetentionPolicy,
) -> Option<Restart> {
    // A reset that the shard has missed can arrive with any later update.
    if own.consumer().misses_reset_of(new) {
        return Some(Restart::Reset);
    }
    if !set.undoes_lost_changes {
        return None;
    }
    let lost = own.consumer().first_edit_missing_in(new)?;
    // The new filters of a work queue may match jobs that the consumer had skipped before the lost edit.
    if retention == RetentionPolicy::WorkQueue {
        return Some(Restart::Reset);
    }
    Some(own.position_before(&lost).map_or(Restart::Reset, Restart::Rewind))
}

impl ShardMachine {
    /// Loads the shard's consumers from their stored records, which must be sorted by consumer ID and record number.
    pub fn with_consumers(mut self, records: &[((u64, u64), Bytes)]) -> Result<Self, LoadError> {
        for records in records.chunk_by(|((one, _), _), ((other, _), _)| one == other) {
            let Some(((id, _), _)) = records.first() else { continue };
            let parts = records.iter().map(|((_, part), record)| (*part, record.as_ref()));
            if *id == ADVISORY_QUEUE_ID {
                self.advisories = AdvisoryQueue::load(parts)?;
            } else {
                self.consumers.insert(ConsumerState::load(*id, parts)?);
            }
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

    /// Returns the IDs of the most recently removed consumers.
    pub fn removed_consumers(&self) -> &[u64] {
        self.consumers.removed()
    }

    /// Creates or updates a consumer.
    pub fn apply_set_consumer(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        set: &pb::SetConsumer,
    ) -> Result<Result<(), ConsumerConflict>, ViewError> {
        if set.complete_at_revision != 0 {
            self.resume_deletions(sink, set.complete_at_revision);
            return Ok(Ok(()));
        }
        let mut consumer = set.consumer.clone().unwrap_or_default();
        let is_collected = set.is_collected && self.config.collects_consumers();
        // Only cluster version 6 sets `undoes_lost_changes`.
        if is_collected || (set.undoes_lost_changes && set.replaces == consumer.id) {
            self.forget_removal(sink, consumer.id);
        }
        if self.consumers.was_removed(consumer.id) {
            return Ok(Err(ConsumerConflict::Removed));
        }
        // A collected record keeps its revision, because its edits refer to it.
        if self.config.shard_index == 0
            && !is_collected
            && let Some(conflict) = self.consumers.first_shard_conflict(&consumer, self.config.retention())
        {
            return Ok(Err(conflict));
        }
        // If two consumers have the same name, one of them was removed. This command may be the stale one, so only the
        // first shard knows which. The existing consumer is therefore replaced only if the command names it in
        // `replaces`.
        let same_name = self.consumers.same_name(&consumer);
        let mut may_free = same_name.is_some();
        let mut hidden = None;
        if let Some(other) = same_name.cloned() {
            if other.id != set.replaces && !is_collected {
                return Ok(Err(ConsumerConflict::Exists(Box::new(other))));
            }
            if set.undoes_lost_changes && self.config.follows {
                hidden = self.hidden_by_replacing(other.id);
            }
            if hidden.as_ref().is_some_and(|hidden| hidden.id == other.id) {
                self.drop_state(sink, other.id);
            } else {
                self.drop_consumer(sink, other.id);
            }
        }
        let (id, shard) = (consumer.id, self.store.shard());
        let latest = self.latest_start(&consumer, set);
        let begin = match set.next {
            0 => self.store.tail(),
            next => Sequence::new(next)
                .min(latest)
                .clamp(self.store.floor(), self.store.tail()),
        };
        let own = self.consumers.get(id);
        if !is_collected && own.is_some_and(|own| is_current(own.consumer(), &consumer, set)) {
            return Ok(Ok(()));
        }
        let restart = own.and_then(|own| restart_for(own, set, &consumer, self.config.retention()));
        let is_starting = own.is_none() || matches!(restart, Some(Restart::Reset));
        let has_last_per_subject = consumer.spec.as_ref().is_some_and(|spec| spec.last_per_subject);
        set_own_positions(&mut consumer, own);
        if is_starting && has_last_per_subject && set.undoes_lost_changes {
            // The consumer passes messages in favour of later ones, so a mirror needs those before it gets the position.
            self.note_replacements(self.tail().get());
            self.write(sink);
        }
        match (self.consumers.get_mut(id), restart) {
            (Some(_), Some(restart)) => {
                let (floor, tail) = (self.store.floor(), self.store.tail());
                sink.drop_consumer(shard, id);
                self.consumers.update_filters(id, |state| match restart {
                    Restart::Reset => {
                        state.reset(consumer, begin);
                        state.add_earlier(set, floor);
                    }
                    Restart::Rewind(position) => state.rewind(consumer, position.clamp(floor, tail)),
                });
                may_free = true;
            }
            (Some(state), None) if state.has_other_filters(&consumer) => {
                self.edit_filters(consumer);
                may_free = true;
            }
            (Some(state), None) => state.update(consumer),
            (None, _) => {
                let mut state = ConsumerState::new(consumer, begin);
                state.add_earlier(set, self.store.floor());
                state.set_shadowed(hidden);
                // See `commit_lost_offsets`.
                if state.consumer().created_us < self.config.recovery_mark {
                    state.commit_if_missing(self.store.floor());
                }
                self.consumers.insert(state);
            }
        }
        self.write_consumer(sink, id);
        if may_free {
            self.clean_up_if_interest(view, sink)?;
        }
        Ok(Ok(()))
    }

    /// Replaces a consumer's record with one that has other filters.
    fn edit_filters(&mut self, consumer: pb::ConsumerRecord) {
        self.consumers.update_filters(consumer.id, |state| {
            // A work queue retains only unprocessed messages. No other consumer may take those that this consumer has
            // skipped and now matches.
            if self.config.retention() == RetentionPolicy::WorkQueue {
                state.revisit(&consumer, self.store.floor());
            }
            state.update_filters(consumer);
        });
    }

    /// Returns the latest sequence at which a consumer may start. If this shard was lagging at a forced promotion, the
    /// recorded start can lie among the new writer's messages.
    fn latest_start(&self, consumer: &pb::ConsumerRecord, set: &pb::SetConsumer) -> Sequence {
        let (epochs, mark) = (self.mirror.epochs(), consumer.starts_before_epoch);
        let has_missed_epoch = mark != 0 && epochs.newest() != 0 && set.undoes_lost_changes;
        let latest = match epochs.start(mark) {
            Some(start) => start,
            None if has_missed_epoch => epochs.newest_start(),
            None => self.store.tail(),
        };
        let end = consumer.starts_in_epoch.and_then(|mark| epochs.end(mark));
        end.map_or(latest, |end| latest.min(Sequence::new(end)))
    }

    /// Removes a consumer and deletes the messages that were retained only for it.
    pub fn apply_remove_consumer(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        id: u64,
    ) -> Result<bool, ViewError> {
        let original = self.original_behind(id);
        let existed = self.drop_consumer(sink, id);
        self.restore_original(sink, original);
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
        self.drop_state(sink, id)
    }

    /// Deletes a consumer's state without remembering a removal. Returns whether the consumer existed.
    fn drop_state(&mut self, sink: &mut dyn ShardSink, id: u64) -> bool {
        let existed = self.consumers.remove(id);
        if existed {
            sink.drop_consumer(self.store.shard(), id);
        }
        existed
    }

    /// Records that a consumer exists again, because a forced promotion or a recovery has discarded its removal.
    fn forget_removal(&mut self, sink: &mut dyn ShardSink, id: u64) {
        if self.consumers.forget_removal(id) {
            self.write(sink);
        }
    }

    /// Applies a consumer's acks and assigns messages to the sessions that request them. Returns `None` if the consumer
    /// does not exist in this shard.
    ///
    /// With limits retention this must not read `view`, because a bundle may have pending writes for the shard.
    pub fn apply_consume(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        consume: &pb::Consume,
    ) -> Result<Option<Consumed>, ViewError> {
        let (floor, tail, has_schedules) = (self.store.floor(), self.store.tail(), self.has_schedules());
        let tail = self.confirmations().visible_tail(tail).max(floor);
        let Some(state) = self.consumers.get_mut(consume.consumer) else {
            return Ok(None);
        };
        if let Some(commit) = &consume.commit {
            let consumed = state.commit(commit, crate::model::TimeUs::new(consume.time_us), tail);
            self.write_consumer(sink, consume.consumer);
            return Ok(Some(consumed));
        }
        let consume = state.without_stale_matches(consume);
        let epochs = self.mirror.epochs();
        let first = state.pass_gaps(epochs);
        let (consumed, mut done) = state.consume(level, &consume, floor, state.end_before_gap(epochs, floor, tail));
        done.exclude_unused(epochs.unused_in(first..state.next()));
        state.pass_gaps(epochs);
        // Consumers also skip scheduled messages, which must not be reported as deleted before delivery. Nothing is
        // counted if the shard may contain any, or if the consumer may be revisiting messages that it has acknowledged.
        let revisits = state.consumer().filter_revision > 0 && self.config.retention() == RetentionPolicy::WorkQueue;
        if Feature::SkippedCount.is_active(level) && !has_schedules && !revisits {
            state.count_skipped(&done);
        }
        self.write_consumer(sink, consume.consumer);
        let Finished {
            acknowledged,
            passed,
            advisories,
            ..
        } = done;
        self.advisories.extend(sink, self.store.shard(), advisories);
        let gone = match self.config.retention() {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => Vec::new(),
            RetentionPolicy::WorkQueue => {
                self.consumers
                    .matching_consumer(view, &self.store, consume.consumer, acknowledged)?
            }
            RetentionPolicy::Interest => {
                self.consumers
                    .finished_by_all(view, &self.store, acknowledged.into_iter().chain(passed).collect())?
            }
        };
        if !gone.is_empty() && !self.keeps_unneeded() {
            self.delete_unneeded(view, sink, gone)?;
            self.write(sink);
        }
        Ok(Some(consumed))
    }

    /// Returns whether the shard keeps messages that its own consumers do not need, because there may be others.
    pub(super) fn keeps_unneeded(&self) -> bool {
        let has_interest = self.config.retention() == RetentionPolicy::Interest;
        self.config.follows || (has_interest && self.config.awaits_consumers)
    }

    /// Returns whether the shard must adopt the first shard's consumers after a forced promotion. Shards import their
    /// consumers independently, so they can disagree about any recent change, and about name conflicts.
    pub(super) fn may_miss_consumers(&self, level: u32) -> bool {
        let feature = match self.config.retention() {
            RetentionPolicy::Interest => Feature::SuspendedInterest,
            RetentionPolicy::Unspecified | RetentionPolicy::Limits | RetentionPolicy::WorkQueue => {
                Feature::CompleteCopies
            }
        };
        self.config.shard_index > 0 && feature.is_active(level)
    }

    pub(super) fn set_awaits_consumers(&mut self, awaits: bool) {
        self.config.awaits_consumers = awaits;
        self.retention.update_bounds(&self.config);
    }

    /// Resumes the deletions that a forced promotion has suspended.
    fn resume_deletions(&mut self, sink: &mut dyn ShardSink, revision: u64) {
        if !self.config.consumer_wait().can_end() || revision != self.revision.get() {
            return;
        }
        if self.config.retention() == RetentionPolicy::Interest && !self.config.follows {
            let epoch_start = self.mirror.epoch_start();
            // Replacing a scan of the inherited messages would enforce the size limits too early.
            let level = Feature::SuspendedInterest.version();
            if self.retention.is_scanning_inherited(epoch_start, level) && !self.retention.postpones_scan() {
                return;
            }
            // Without local consumers, the inherited messages are kept for the consumers of the previous writer.
            let first = if self.consumers.is_empty() {
                epoch_start
            } else {
                self.store.floor()
            };
            self.retention.schedule_scan_from(&self.store, first);
        }
        if self.config.collects_consumers() {
            self.commit_lost_offsets(sink);
        }
        self.set_awaits_consumers(false);
        self.config.consumers_predate_promotion = false;
        self.retention.resume_limits_if_clean();
        self.write(sink);
    }

    /// Starts the Kafka groups without an offset at the first message. A recovery may have lost their first commit, and
    /// `auto.offset.reset=latest` would then skip messages.
    pub(super) fn commit_lost_offsets(&mut self, sink: &mut dyn ShardSink) {
        let floor = self.store.floor();
        for id in Vec::from_iter(self.consumers().map(|(id, _)| id)) {
            if self
                .consumers
                .get_mut(id)
                .is_some_and(|state| state.commit_if_missing(floor))
            {
                self.write_consumer(sink, id);
            }
        }
    }

    pub(super) fn write_consumer(&mut self, sink: &mut dyn ShardSink, id: u64) {
        let shard = self.store.shard();
        if let Some(state) = self.consumers.get_mut(id) {
            state.write(|part, record| sink.put_consumer(shard, id, part, record.as_deref()));
        }
    }

    /// Deletes the newly published messages, from sequence `base` on, that match no consumer. Applies only to streams
    /// with interest retention, which keep messages only for their consumers.
    pub(super) fn drop_unwanted(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        base: Sequence,
    ) -> Result<(), ViewError> {
        let is_kept = self.config.retention() != RetentionPolicy::Interest || self.keeps_unneeded();
        if is_kept || self.consumers.unfiltered().next().is_some() {
            return Ok(());
        }
        let new = base.get()..self.store.tail().get();
        let gone = self.consumers.finished_by_all(view, &self.store, vec![new])?;
        self.delete_unneeded(view, sink, gone)
    }

    /// Starts a scan for deletable messages if the stream retains messages only until all consumers have acknowledged
    /// them.
    fn clean_up_if_interest(&mut self, view: &dyn ShardView, sink: &mut dyn ShardSink) -> Result<(), ViewError> {
        match self.config.retention() {
            RetentionPolicy::Interest => self.start_cleanup(view, sink),
            RetentionPolicy::Unspecified | RetentionPolicy::Limits | RetentionPolicy::WorkQueue => Ok(()),
        }
    }

    /// Starts a scan of the whole shard that deletes messages which no consumer needs any more. Later expiry commands
    /// continue the scan.
    pub(super) fn start_cleanup(&mut self, view: &dyn ShardView, sink: &mut dyn ShardSink) -> Result<(), ViewError> {
        if self.keeps_unneeded() {
            return Ok(());
        }
        self.retention.schedule_scan(&self.store);
        let mut work = self.store.budget(Feature::UniformWorkLimit.version());
        self.continue_cleanup(view, sink, &mut work)?;
        self.write(sink);
        Ok(())
    }

    /// Continues the scan for messages that no consumer needs, as far as the work budget allows.
    pub(super) fn continue_cleanup(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        work: &mut WorkBudget,
    ) -> Result<(), ViewError> {
        let epoch_start = self.mirror.epoch_start();
        let gone = self
            .retention
            .continue_scan(view, &self.store, &self.consumers, epoch_start, work)?;
        self.retention.resume_limits_if_clean();
        self.delete_unneeded(view, sink, gone)
    }

    /// Deletes messages that no consumer needs, except for scheduled messages and those that a source has yet to copy.
    fn delete_unneeded(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        ranges: Vec<Range<u64>>,
    ) -> Result<(), ViewError> {
        let ranges = self.holds.without_held(ranges);
        let ranges = self.schedules.without_scheduled(view, &self.store, ranges)?;
        self.store.delete_ranges(view, sink, ranges)
    }
}
