//! Applies consumer commands to a shard, and deletes the messages that consumers no longer need.
//!
//! The first shard of a stream holds the authoritative list of the stream's consumers.

mod conflicts;
mod definitions;
mod finished;
mod standby;
pub(crate) mod table;
mod version6;
mod versions;

use std::ops::Range;

use bytes::Bytes;

use super::ShardMachine;
use super::budget::WorkBudget;
use crate::machine::LoadError;
use crate::machine::advisories::{ADVISORY_QUEUE_ID, AdvisoryQueue};
use crate::machine::consumer::{Consumed, ConsumerState, Finished};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;
pub use conflicts::yielding_consumers;
pub use standby::IMPORT_PARTS_MAX;
pub use table::ConsumerConflict;
pub use version6::{ListedConsumers, LostChanges};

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
        if FrozenRule::SkippedCount.is_active(level) && !has_schedules && !revisits {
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
            RetentionPolicy::Interest => FrozenRule::SuspendedInterest,
            RetentionPolicy::Unspecified | RetentionPolicy::Limits | RetentionPolicy::WorkQueue => {
                FrozenRule::CompleteCopies
            }
        };
        self.config.shard_index > 0 && feature.is_active(level)
    }

    pub(super) fn set_awaits_consumers(&mut self, awaits: bool) {
        self.config.awaits_consumers = awaits;
        self.retention.update_bounds(&self.config);
    }

    /// Resumes the deletions that a forced promotion has suspended.
    fn resume_deletions(&mut self, sink: &mut dyn ShardSink, level: u32, revision: u64) {
        if !self.config.consumer_wait().can_end() || revision != self.revision.get() {
            return;
        }
        if self.config.retention() == RetentionPolicy::Interest && !self.config.follows {
            let epoch_start = self.mirror.epoch_start();
            // Replacing a scan of the inherited messages would enforce the size limits too early.
            let level = FrozenRule::SuspendedInterest.version();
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
        self.begin_count(level);
        self.config.consumers_predate_promotion = false;
        self.retention.resume_limits_if_clean();
        self.write(sink);
    }

    /// Starts the Kafka groups without an offset at the first message. A recovery or a forced promotion may have lost their first commit, and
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
        let mut work = self.store.budget(FrozenRule::UniformWorkLimit.version());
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
