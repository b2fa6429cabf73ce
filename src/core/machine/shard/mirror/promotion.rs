//! Prepares a mirror that is missing some replacements for a forced promotion.
//!
//! The messages that arrived as deleted after the last complete state may never get their replacements. A retry of such a
//! message must not be acknowledged as a duplicate, here or in any later copy.
//!
//! The sequences since the last complete state are the shard's *lost backlog*, which feeds and backups carry to all
//! later copies.
//!
//! | Retry | Result |
//! |---|---|
//! | The ID of a deleted message among the examined sequences | The ID is forgotten, so the message is stored. |
//! | Such an ID in a counter, whose total may include the message | It fails with an unknown outcome. |
//! | Any older ID, or a producer's batch with a deleted message | It fails with an unknown outcome. |

use std::ops::Range;

use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::machine::shard::timers::push_sequence;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// Number of a backlog's newest sequences that a promotion examines. It bounds the work of that log entry.
const EXAMINED_SEQUENCES_MAX: u64 = 100_000;

impl pb::Backlog {
    /// Returns the sequences whose message IDs the promotion has kept, even if their messages were deleted.
    pub fn unexamined(&self) -> Range<u64> {
        self.from..self.upto.saturating_sub(EXAMINED_SEQUENCES_MAX)
    }
}

impl ShardMachine {
    /// Records the backlog as lost, and forgets the IDs of its newest deleted messages, so that a retry stores them.
    pub(in crate::machine::shard) fn forget_unreplaced(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
    ) -> Result<(), ViewError> {
        let backlog = pb::Backlog {
            from: self.replaced_tail().get(),
            upto: self.tail().get(),
        };
        // The origin's lost backlog can end beyond this copy, where new messages will be stored.
        if let Some(earlier) = self.confirmation.lost_backlog.take() {
            let upto = earlier.upto.min(backlog.upto);
            self.add_lost_backlog(pb::Backlog { upto, ..earlier });
        }
        self.add_lost_backlog(backlog);
        let oldest = backlog.from.max(backlog.unexamined().end);
        let deleted = self.deleted_from(view, Sequence::new(oldest))?;
        if !deleted.is_empty() {
            self.dedup.forget_messages(sink, &self.config, &deleted);
        }
        Ok(())
    }

    pub(super) fn add_lost_backlog(&mut self, new: pb::Backlog) {
        if new.from < new.upto {
            let all = self.confirmation.lost_backlog.get_or_insert(new);
            all.from = all.from.min(new.from);
            all.upto = all.upto.max(new.upto);
        }
    }

    /// Returns whether the ID of the message at `sequence` may belong to a lost message.
    pub(in crate::machine::shard) fn is_id_uncertain(&self, sequence: Sequence) -> bool {
        let backlog = self.confirmation.lost_backlog.unwrap_or_default();
        backlog.unexamined().contains(&sequence.get()) || self.dedup.ids().is_uncertain(sequence)
    }

    /// Returns whether the batch of `count` messages at `first` may have a message that is lost with its replacement.
    pub(in crate::machine::shard) fn may_be_lost(
        &self,
        view: &dyn ShardView,
        first: Sequence,
        count: u64,
    ) -> Result<bool, ViewError> {
        let backlog = self.confirmation.lost_backlog.unwrap_or_default();
        if count == 0 || !(backlog.from..backlog.upto).contains(&first.get()) {
            return Ok(false);
        }
        if first < self.floor() {
            return Ok(true);
        }
        let batch = self.store.batch_at(view, first)?;
        Ok(!self.store.holes(view, batch.base)?.is_empty())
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
