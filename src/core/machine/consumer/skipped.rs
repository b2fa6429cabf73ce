//! Counts the messages that were deleted before a consumer received them.

use super::{ConsumerState, Finished};
use crate::model::Sequence;

impl ConsumerState {
    /// The number of sequences below `floor` that were never delivered.
    pub(super) fn undelivered_below(&self, floor: Sequence) -> u64 {
        let runs = self.runs.from(0).take_while(|(first, _)| *first < floor.get());
        let new = runs.filter(|(_, run)| run.is_new());
        let claimed: u64 = new.map(|(first, run)| run.count.min(floor.get() - first)).sum();
        claimed + floor.get().saturating_sub(self.next)
    }

    /// Adds an entry's undeliverable messages to the count. Does nothing for a filtered consumer: the subjects of deleted messages are
    /// unknown.
    pub fn count_skipped(&mut self, done: &Finished) {
        if !self.has_filters() {
            self.skipped += done.undeliverable;
        }
    }
}
