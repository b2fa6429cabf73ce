//! Undoes a reset or a filter edit that a forced promotion has lost, because it may have skipped messages.
//!
//! Each shard records the consumer's position before every edit; see [`crate::wire::consumer_history`].
//!
//! A shard with an edit that the first shard's record does not list returns to that position. It uses the consumer's
//! recorded start instead if it did not receive the edit directly after the previous revision, if the list no longer
//! reaches back to that edit, or if the stream is a work queue.

use super::{ConsumerState, offsets};
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// Replaces the positions in `new`, which come from the first shard, by those of the consumer's state `own`.
pub fn set_own_positions(new: &mut pb::ConsumerRecord, own: Option<&ConsumerState>) {
    let direct_successor = own
        .filter(|own| own.consumer.first_edit_missing_in(new).is_none())
        .map(|own| (own.consumer.revision + 1, own.first_unfinished()));
    for edit in &mut new.edits {
        let known = own.and_then(|own| own.consumer.edit_at(edit.revision));
        edit.position = match (known, direct_successor) {
            (Some(known), _) if known.token == edit.token => known.position,
            (_, Some((revision, position))) if revision == edit.revision => position,
            _ => 0,
        };
    }
}

impl ConsumerState {
    pub(super) fn is_kafka_group(&self) -> bool {
        !self.spec().kafka_group.is_empty()
    }

    /// Returns the first sequence that is unread, pending or a dead letter.
    fn first_unfinished(&self) -> u64 {
        if self.is_kafka_group() && self.committed.is_none() {
            return Sequence::FIRST.get();
        }
        let unfinished = self.runs.first().into_iter().chain(self.deferred.first());
        unfinished.fold(self.next, u64::min)
    }

    /// Limits the recorded positions to the current one. An imported position can lie beyond the shard's messages.
    pub(super) fn cap_edit_positions(&mut self) {
        let current = self.first_unfinished();
        for edit in &mut self.consumer.edits {
            edit.position = edit.position.min(current);
        }
    }

    /// Returns the position before the edit `lost`, or `None` if the consumer must return to its start.
    pub fn position_before(&self, lost: &pb::ConsumerEdit) -> Option<Sequence> {
        match lost.position {
            // A group can commit offsets before the start of its consumer.
            0 if self.is_kafka_group() => Some(Sequence::FIRST),
            0 => None,
            position => Some(Sequence::new(position)),
        }
    }

    /// Continues at `next` with the record `consumer`.
    pub fn rewind(&mut self, consumer: pb::ConsumerRecord, next: Sequence) {
        self.reset(consumer, next);
        self.committed = self.is_kafka_group().then(|| offsets::at(next));
    }
}
