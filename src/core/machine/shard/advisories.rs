//! Access to a shard's [`AdvisoryQueue`].

use super::ShardMachine;
use crate::machine::advisories::AdvisoryQueue;
use crate::machine::port::ShardSink;

impl ShardMachine {
    pub fn advisories(&self) -> &AdvisoryQueue {
        &self.advisories
    }

    /// Removes the advisories whose numbers are below `until`, because the leader has stored them.
    pub fn apply_remove_advisories(&mut self, sink: &mut dyn ShardSink, until: u64) {
        self.advisories.remove_below(sink, self.store.shard(), until);
    }
}
