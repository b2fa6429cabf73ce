//! Resolves the conflicts between a mirror's local consumers and those of its origin when the mirror is promoted, so that
//! the shard deletes no message that the origin retains for a consumer.

use crate::machine::consumer::ConsumerState;
use crate::machine::port::ShardSink;
use crate::machine::shard::ShardMachine;
use crate::model::Sequence;
use crate::wire::consumer_spec::may_start_late;
use crate::wire::v1::RetentionPolicy;

impl ShardMachine {
    /// Removes the local consumers of a work queue that would take the jobs of a standby consumer.
    pub(in crate::machine::shard) fn drop_overlapping(&mut self, sink: &mut dyn ShardSink) {
        if self.config.retention() != RetentionPolicy::WorkQueue {
            return;
        }
        let local = self.consumers().filter(|(_, state)| !state.is_standby());
        let overlapping = local.filter(|(_, state)| {
            let other = self.consumers.first_overlap(state.consumer());
            other.is_some_and(ConsumerState::is_standby)
        });
        for id in Vec::from_iter(overlapping.map(|(id, _)| id)) {
            self.drop_standby(sink, id);
        }
    }

    /// Resets each local consumer of an interest stream that replaces one of the origin's, but may have skipped its
    /// messages. Returns whether there is one. A planned promotion has already compared their positions.
    pub(in crate::machine::shard) fn rewind_namesakes(&mut self, sink: &mut dyn ShardSink) -> bool {
        let is_forced = self.config.awaits_consumers;
        if !is_forced || self.config.retention() != RetentionPolicy::Interest {
            return false;
        }
        let namesakes = self.consumers.values().filter(|state| state.shadowed().is_some());
        let late = namesakes
            .map(ConsumerState::consumer)
            .filter(|record| may_start_late(record));
        let late = Vec::from_iter(late.cloned());
        let has_late = !late.is_empty();
        if self.config.shard_index > 0 {
            // The shard receives the reset from the first one before it resumes interest retention.
            return has_late;
        }
        for mut record in late {
            if record.created_starts.is_empty() {
                record.created_starts = record.starts.clone();
                record.created_before_epoch = record.starts_before_epoch;
            }
            record.starts.fill(Sequence::FIRST.get());
            record.revision += 1;
            record.reset_revision = record.revision;
            sink.drop_consumer(self.store.shard(), record.id);
            if let Some(state) = self.consumers.get_mut(record.id) {
                state.reset(record, self.store.floor());
            }
        }
        has_late
    }
}
