//! The committed offset of a Kafka group. Its clients read the shard themselves, so the consumer has no runs.

use super::{Consumed, ConsumerState};
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;

impl ConsumerState {
    /// Moves the position in either direction. `tail` is the shard's next sequence.
    pub fn commit(&mut self, commit: &pb::OffsetCommit, time: TimeUs, tail: Sequence) -> Consumed {
        let is_accepted = commit.revision == 0 || commit.revision >= self.generation;
        if is_accepted {
            self.generation = self.generation.max(commit.revision);
            self.advance(time);
            let next = commit
                .offset
                .as_ref()
                .map_or(tail.get(), |offset| offset.next.clamp(1, tail.get()));
            if next != self.next {
                self.advanced = self.time;
            }
            if commit.offset.is_some() {
                self.acknowledged += next.saturating_sub(self.next);
                self.delivered = self.acknowledged;
            }
            (self.next, self.committed) = (next, commit.offset.clone());
        }
        Consumed {
            settled: vec![u64::from(is_accepted)],
            revision: self.consumer.revision,
            ..Consumed::default()
        }
    }

    /// Commits `floor` for a Kafka group without an offset. Returns whether the state has changed.
    pub fn commit_if_missing(&mut self, floor: Sequence) -> bool {
        let is_missing = self.committed.is_none() && !super::spec_of(&self.consumer).kafka_group.is_empty();
        if is_missing {
            (self.next, self.committed) = (floor.get(), Some(at(floor)));
        }
        is_missing
    }
}

/// Returns the offset of a new state. A reset commits its position, but a creation commits nothing.
pub(super) fn initial(consumer: &pb::ConsumerRecord, next: Sequence) -> Option<pb::CommittedOffset> {
    (consumer.reset_revision > 0 && !super::spec_of(consumer).kafka_group.is_empty()).then(|| at(next))
}

pub(super) fn at(next: Sequence) -> pb::CommittedOffset {
    pb::CommittedOffset {
        next: next.get(),
        metadata: String::new(),
    }
}

/// Returns the offset of an imported checkpoint, whose position may have been capped at `next`.
pub(super) fn imported(source: &pb::ConsumerCheckpoint, next: u64) -> Option<pb::CommittedOffset> {
    // A cluster below version 5 clears the group.
    if super::spec_of(source.consumer.as_ref()?).kafka_group.is_empty() {
        return None;
    }
    let mut offset = source.committed.clone()?;
    if next < source.next {
        offset.next = next;
    }
    Some(offset)
}
