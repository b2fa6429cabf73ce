//! Counts the messages that were deleted before a consumer received them, and passes the sequences that never had one.

use super::{ConsumerState, Finished};
use crate::machine::Epochs;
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

    /// Moves the consumer past the gap of a recovery, if it has reached one. Returns its position.
    pub fn pass_gaps(&mut self, epochs: &Epochs) -> u64 {
        let next = epochs.after_gaps(self.next);
        if let Some(committed) = self.committed.as_mut().filter(|committed| committed.next == self.next) {
            committed.next = next;
        }
        self.next = next;
        next
    }

    /// Returns the sequence at which claims must stop, because they would need many rounds to cross a gap. The keys of a
    /// keyed consumer cover a gap in one round.
    pub fn end_before_gap(&self, epochs: &Epochs, floor: Sequence, tail: Sequence) -> Sequence {
        let first = self.next.max(floor.get());
        match epochs.gaps().find(|gap| gap.end > first) {
            Some(gap) if !self.is_keyed() => tail.min(Sequence::new(gap.start.max(first))),
            Some(_) | None => tail,
        }
    }

    /// Adds the messages that were deleted before their delivery to the `skipped` count. Does nothing for a filtered
    /// consumer, because it cannot tell whether a deleted message matched its filters.
    pub fn count_skipped(&mut self, done: &Finished) {
        if !self.has_filters() {
            self.skipped += done.undeliverable;
        }
    }
}

impl Finished {
    /// Corrects the count of deleted messages for sequences that never had a message.
    pub fn exclude_unused(&mut self, count: u64) {
        self.undeliverable = self.undeliverable.saturating_sub(count);
    }
}
