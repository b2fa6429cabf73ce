//! Creates, changes and removes a shard's consumers, and decides where each one continues.

use super::table::ConsumerConflict;
use crate::machine::consumer::{ConsumerState, set_own_positions};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;

/// Returns whether a shard with the consumer `own` has nothing to learn from the record `new`.
fn is_current(own: &pb::ConsumerRecord, new: &pb::ConsumerRecord, set: &pb::SetConsumer) -> bool {
    // After a forced promotion, the first shard reuses the revision of a change that only other shards have received.
    let is_other_change = set.undoes_lost_changes && !own.is_same_change(new);
    own.revision > new.revision || (own.revision == new.revision && !is_other_change)
}

/// Where a consumer continues if its position is invalid under a new record.
pub(super) enum Restart {
    /// At the record's start position.
    Reset,
    /// At the position before a lost edit.
    Rewind(Sequence),
}

pub(super) fn restart_for(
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
    /// Creates or updates a consumer. The first shard returns the step that the other shards must follow.
    pub fn apply_set_consumer(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        set: &pb::SetConsumer,
    ) -> Result<Result<Option<pb::ConsumerSetStep>, ConsumerConflict>, ViewError> {
        let base = self.own_version();
        if set.complete_at_revision != 0 {
            self.resume_deletions(sink, level, set.complete_at_revision);
            return Ok(Ok(self.count_change(sink, level, base, false)));
        }
        if self.accepts_only_sets() {
            return Ok(Ok(None));
        }
        let consumer = set.consumer.clone().unwrap_or_default();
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
        if let Some(other) = self.consumers.same_name(&consumer)
            && other.id != set.replaces
            && !is_collected
        {
            return Ok(Err(ConsumerConflict::Exists(Box::new(other.clone()))));
        }
        let own = self.consumers.get(consumer.id);
        let is_change = is_collected || own.is_none_or(|own| !is_current(own.consumer(), &consumer, set));
        let restart = own.and_then(|own| restart_for(own, set, &consumer, self.config.retention()));
        if is_change && self.store_consumer(sink, set, consumer, restart) {
            self.clean_up_if_interest(view, sink)?;
        }
        Ok(Ok(self.count_change(sink, level, base, is_change)))
    }

    /// Stores the record of `set`, in place of any consumer with its name. Returns whether the shard may now have messages that no
    /// consumer needs.
    pub(super) fn store_consumer(
        &mut self,
        sink: &mut dyn ShardSink,
        set: &pb::SetConsumer,
        mut consumer: pb::ConsumerRecord,
        restart: Option<Restart>,
    ) -> bool {
        let namesake = self.consumers.same_name(&consumer).map(|other| other.id);
        let mut may_free = namesake.is_some();
        let mut hidden = None;
        if let Some(other) = namesake {
            if set.undoes_lost_changes && self.config.follows {
                hidden = self.hidden_by_replacing(other);
            }
            if hidden.as_ref().is_some_and(|hidden| hidden.id == other) {
                self.drop_state(sink, other);
            } else {
                self.drop_consumer(sink, other);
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
                if set.is_restored || state.consumer().created_us < self.config.recovery_mark {
                    state.commit_if_missing(self.store.floor());
                }
                self.consumers.insert(state);
            }
        }
        self.write_consumer(sink, id);
        may_free
    }

    /// Removes a consumer and deletes the messages that were retained only for it. Returns whether it existed, and in the first
    /// shard the step that the other shards must follow.
    pub fn apply_remove_consumer(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        id: u64,
    ) -> Result<(bool, Option<pb::ConsumerSetStep>), ViewError> {
        if self.accepts_only_sets() {
            return Ok((false, None));
        }
        let base = self.own_version();
        let original = self.original_behind(id);
        let existed = self.drop_consumer(sink, id);
        self.restore_original(sink, original);
        if existed {
            self.clean_up_if_interest(view, sink)?;
        }
        Ok((existed, self.count_change(sink, level, base, existed)))
    }

    /// Replaces a consumer's record with one that has other filters.
    pub(super) fn edit_filters(&mut self, consumer: pb::ConsumerRecord) {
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

    /// Deletes a consumer's state and remembers its removal. Returns whether the consumer existed.
    pub(super) fn drop_consumer(&mut self, sink: &mut dyn ShardSink, id: u64) -> bool {
        if self.consumers.record_removal(id) {
            self.write(sink);
        }
        self.drop_state(sink, id)
    }

    /// Deletes a consumer's state without remembering a removal. Returns whether the consumer existed.
    pub(super) fn drop_state(&mut self, sink: &mut dyn ShardSink, id: u64) -> bool {
        let existed = self.consumers.remove(id);
        if existed {
            sink.drop_consumer(self.store.shard(), id);
        }
        existed
    }

    /// Records that a consumer exists again, because a forced promotion or a recovery has discarded its removal.
    pub(super) fn forget_removal(&mut self, sink: &mut dyn ShardSink, id: u64) {
        if self.consumers.forget_removal(id) {
            self.write(sink);
        }
    }
}
