//! Counts the messages that were deleted before a consumer received them.

use super::{ConsumerState, Finished};
use crate::model::Sequence;

impl ConsumerState {
    /// Returns the number of messages that were never delivered and are below `floor`, the shard's first retained
    /// sequence.
    pub(super) fn undelivered_below(&self, floor: Sequence) -> u64 {
        let runs = self.runs.from(0).take_while(|(first, _)| *first < floor.get());
        let new = runs.filter(|(_, run)| run.is_new());
        let claimed: u64 = new.map(|(first, run)| run.count.min(floor.get() - first)).sum();
        claimed + floor.get().saturating_sub(self.next)
    }

    /// Adds the messages that were deleted before their delivery to the `skipped` count. Does nothing for a filtered
    /// consumer, because it cannot tell whether a deleted message matched its filters.
    pub fn count_skipped(&mut self, done: &Finished) {
        if !self.has_filters() {
            self.skipped += done.undeliverable;
        }
    }
}
