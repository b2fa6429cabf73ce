//! Resolves the conflicts between a mirror's local consumers and those of its origin when the mirror is promoted, so that
//! the shard deletes no message that the origin retains for a consumer.

use crate::machine::consumer::ConsumerState;
use crate::machine::port::ShardSink;
use crate::machine::shard::ShardMachine;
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
}
