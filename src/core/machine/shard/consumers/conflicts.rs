//! Resolves the conflicts between a mirror's local consumers and those of its origin, so that a promoted shard deletes no
//! message that the origin retains for a consumer. An *original* is a consumer of the origin whose name a local one has.

use crate::machine::consumer::ConsumerState;
use crate::machine::port::ShardSink;
use crate::machine::shard::ShardMachine;
use crate::wire::counterpart::{may_start_late, retains_as_much};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;

impl ShardMachine {
    /// Removes the local consumers that must yield to those of the origin at a promotion.
    pub(in crate::machine::shard) fn resolve_conflicts(&mut self, sink: &mut dyn ShardSink) {
        // A restored original can overlap further local consumers.
        loop {
            let local = self.consumers().filter(|(_, state)| !state.is_standby());
            let yielding = local.filter(|(_, state)| self.takes_jobs(state) || self.retains_less(state));
            let ids = Vec::from_iter(yielding.map(|(id, _)| id));
            if ids.is_empty() {
                return;
            }
            for id in ids {
                let original = self.original_of(id).cloned();
                self.drop_standby(sink, id);
                self.restore_original(sink, original);
            }
        }
    }

    /// Returns whether a local consumer of a work queue overlaps a standby consumer.
    fn takes_jobs(&self, local: &ConsumerState) -> bool {
        self.config.retention() == RetentionPolicy::WorkQueue
            && self
                .consumers
                .first_overlap(local.consumer())
                .is_some_and(ConsumerState::is_standby)
    }

    /// Returns whether a local consumer may retain fewer messages than its original.
    fn retains_less(&self, local: &ConsumerState) -> bool {
        let local = local.consumer();
        let original = self.original_of(local.id).and_then(|original| original.spec.as_ref());
        let Some((ours, theirs)) = local.spec.as_ref().zip(original) else {
            return false;
        };
        // The current settings show neither what earlier ones have skipped, nor how much of a timeout is left.
        if local.revision > 1 || ours.inactive_us.is_some() {
            return true;
        }
        // A planned promotion has already compared their positions.
        let is_forced = self.config.awaits_consumers;
        !retains_as_much(ours, theirs) || (is_forced && may_start_late(local))
    }

    pub(super) fn original_of(&self, local: u64) -> Option<&pb::ConsumerRecord> {
        self.consumers.get(local)?.shadowed()?.record.as_ref()
    }

    /// Makes an original a standby consumer. It needs every retained message until its position is imported.
    pub(super) fn restore_original(&mut self, sink: &mut dyn ShardSink, original: Option<pb::ConsumerRecord>) {
        let Some(original) = original else { return };
        let id = original.id;
        let mut state = ConsumerState::new(original, self.store.floor());
        state.set_standby(true);
        self.consumers.insert(state);
        self.write_consumer(sink, id);
        if self.consumers.forget_removal(id) {
            self.write(sink);
        }
    }
}
