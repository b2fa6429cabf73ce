//! Changes the filters of a running consumer.
//!
//! Messages are compared with the filters outside the state machine. A command can therefore arrive with results that
//! an edit has invalidated, and would skip messages that now match.

use std::borrow::Cow;

use super::runs::Run;
use super::{ConsumerState, ConsumerStatus, filters_of, spec_of};
use crate::model::Sequence;
use crate::wire::consumer_spec::adds_subjects;
use crate::wire::internal::v1::{self as pb, SettledKind};

impl ConsumerStatus {
    /// Identifies the consumer together with its current filters. Consumer IDs are random, so the sum is unique too.
    pub fn filter_id(&self) -> u64 {
        let record = &self.consumer;
        // A forced promotion can cause a revision to be reused.
        let edit = record.edit_at(record.filter_revision);
        record
            .id
            .wrapping_add(edit.map_or(record.filter_revision, |edit| edit.token))
    }
}

impl ConsumerState {
    /// Returns whether `consumer` has other filters than this consumer.
    pub fn has_other_filters(&self, consumer: &pb::ConsumerRecord) -> bool {
        self.spec().filters != spec_of(consumer).filters
    }

    /// Replaces the consumer's settings, including its filters. The position and the pending messages are kept.
    pub fn update_filters(&mut self, consumer: pb::ConsumerRecord) {
        self.filters = filters_of(&consumer);
        self.update(consumer);
    }

    /// Makes all finished sequences from `floor` on deliverable again if `edited` adds subjects. Pending messages and
    /// dead letters keep their state. A keyed consumer cannot do this, because the keys of those sequences are unknown.
    pub fn revisit(&mut self, edited: &pb::ConsumerRecord, floor: Sequence) {
        if self.is_keyed() || !adds_subjects(self.spec(), spec_of(edited)) {
            return;
        }
        for range in self.finished_in(floor.get()..self.next) {
            if range.end == self.next {
                self.next = range.start;
            } else {
                self.runs.add(range, Run::NEW);
            }
        }
    }

    /// Removes the results of earlier filters from a command. Sequences that did not match those filters are returned
    /// to the consumer, so that they are examined again.
    pub fn without_stale_matches<'a>(&self, consume: &'a pb::Consume) -> Cow<'a, pb::Consume> {
        let revision = self.consumer.filter_revision;
        let is_stale = |settled: &pb::Settled| settled.revision < revision && settled.kind() == SettledKind::Passed;
        let mut consume = Cow::Borrowed(consume);
        if consume.filter_revision != revision {
            let consume = consume.to_mut();
            (consume.unmatched, consume.keys, consume.deferred_keys) = (None, None, None);
        }
        if consume.settled.iter().any(is_stale) {
            for settled in consume.to_mut().settled.iter_mut().filter(|settled| is_stale(settled)) {
                settled.set_kind(SettledKind::Unused);
            }
        }
        consume
    }
}
