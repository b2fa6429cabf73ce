//! Prepares a mirror that is missing some replacements for a forced promotion.

use std::ops::Range;

use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::machine::shard::timers::push_sequence;
use crate::model::{Sequence, Term};

/// Number of a shard's newest sequences whose publishes may still be retried. It bounds the work of a promotion.
const RETRIED_SEQUENCES_MAX: u64 = 100_000;

impl ShardMachine {
    /// Forgets the messages that arrived as deleted after the last complete state. Their replacements may never arrive, so
    /// a retry must not be acknowledged as a duplicate.
    pub(in crate::machine::shard) fn forget_unreplaced(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
    ) -> Result<(), ViewError> {
        let oldest = Sequence::new(self.tail().get().saturating_sub(RETRIED_SEQUENCES_MAX));
        let deleted = self.deleted_from(view, self.confirmations().complete_tail.max(oldest))?;
        if !deleted.is_empty() {
            self.dedup.forget_messages(sink, &self.config, &deleted);
            self.dedup.write_producers(sink, level, self.store.tail(), Term::new(0));
        }
        Ok(())
    }

    /// Returns the deleted messages from the sequence `from` on, as ascending ranges.
    fn deleted_from(&self, view: &dyn ShardView, from: Sequence) -> Result<Vec<Range<u64>>, ViewError> {
        let start = from.max(self.floor()).get();
        let mut holes = Vec::new();
        let mut end = self.tail().get();
        while end > start
            && let Some((base, offsets)) = view.holes_at_or_before(self.shard(), Sequence::new(end - 1))?
        {
            holes.extend(offsets.iter().rev().map(|offset| base.get() + u64::from(*offset)));
            end = base.get();
        }
        let mut deleted = Vec::new();
        let retained_holes = holes.into_iter().rev().filter(|hole| *hole >= start);
        for sequence in (from.get()..start).chain(retained_holes) {
            push_sequence(&mut deleted, sequence);
        }
        Ok(deleted)
    }
}
