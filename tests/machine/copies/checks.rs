//! Compares the behaviour of a copy with the model. `below` is the sequence up to which the copy must be complete.

use mainstem::machine::{ItemOutcome, PublishRejection};
use mainstem_core::wire::internal::v1 as pb;

use super::model::{Fate, Model};
use super::shard::Contents;
use crate::support::copies::{Copy, retry};

/// Later than every TTL, schedule and ack wait.
const LATER_US: u64 = 20_000_000;

impl Model {
    pub fn check_reads(&self, contents: &Contents, below: u64) {
        for (sequence, content) in contents {
            assert_eq!(*content, self.messages[sequence].content, "message {sequence} differs");
        }
        for (sequence, message) in self.messages.range(..below) {
            assert!(
                self.is_accounted_for(*sequence, contents),
                "a message is lost: {sequence} is {:?}, and the copy has {:?}",
                message.fate,
                contents.keys()
            );
        }
    }

    /// A retry is a duplicate if the copy must know its message, and is never one if its message is lost.
    pub fn check_ids(&self, promoted: &mut Copy, contents: &Contents, below: u64, time_us: u64) {
        let messages = Vec::from_iter(self.messages.iter().filter(|(_, message)| message.id.is_some()));
        if messages.is_empty() {
            return;
        }
        let is_counter = promoted.machine.config().counters;
        let retries = messages.iter().map(|(_, message)| pb::PublishItem {
            increments: Vec::from_iter(is_counter.then_some(1)),
            ..retry(&message.content.subject, message.id.clone())
        });
        let outcomes = promoted.publish(time_us, retries.collect());
        for ((sequence, message), outcome) in messages.into_iter().zip(outcomes) {
            match outcome {
                ItemOutcome::AllDuplicates(_) => assert!(
                    self.is_accounted_for(*sequence, contents),
                    "a lost message is a duplicate: {sequence}"
                ),
                ItemOutcome::Stored(_) if message.fate == Fate::Purged => {}
                ItemOutcome::Stored(_) => {
                    let is_known = *sequence < below || contents.contains_key(sequence);
                    assert!(!is_known, "an ID is forgotten: {sequence}");
                    let has_total = contents
                        .range(sequence..)
                        .any(|(_, new)| new.subject == message.content.subject);
                    assert!(!(is_counter && has_total), "an increment counts twice: {sequence}");
                }
                ItemOutcome::Rejected(PublishRejection::UncertainId) if *sequence >= below => {}
                ItemOutcome::Rejected(rejection) => panic!("{sequence}: {rejection}"),
            }
        }
    }

    /// The same rule for the producer's latest batches.
    pub fn check_producer(&self, promoted: &mut Copy, contents: &Contents, below: u64, time_us: u64) {
        let is_incomplete = below < promoted.machine.tail().get();
        let latest = &self.batches[self.batches.len().saturating_sub(3)..];
        let outcomes = promoted.publish(time_us, latest.iter().map(|(item, _)| item.clone()).collect());
        for ((_, sequences), outcome) in latest.iter().zip(outcomes) {
            match outcome {
                ItemOutcome::Stored(stored) if stored.whole_duplicate => {
                    assert_eq!(stored.first.get(), sequences.start);
                    let is_stored = sequences
                        .clone()
                        .all(|sequence| self.is_accounted_for(sequence, contents));
                    assert!(is_stored, "a lost batch is a duplicate: {sequences:?}");
                }
                // This reports an unknown outcome, which only an incomplete copy may do.
                ItemOutcome::Rejected(PublishRejection::ResponseEvicted { .. }) if is_incomplete => {}
                other => assert!(
                    sequences.start >= below,
                    "a batch is forgotten: {sequences:?} got {other:?}"
                ),
            }
        }
    }

    pub fn check_deliveries(&self, promoted: &mut Copy, contents: &Contents, time_us: u64) {
        for status in promoted.statuses() {
            let consumer = status.consumer.id;
            let mut delivered = promoted.fetch(consumer, 1_000, time_us + LATER_US);
            // A claim ends at the gap of a recovery.
            for _ in promoted.machine.epochs().clone().gaps() {
                delivered.extend(promoted.fetch(consumer, 1_000, time_us + LATER_US + 1));
            }
            for sequence in contents.keys().filter(|sequence| !delivered.contains(sequence)) {
                let is_done = self.may_skip(&status.consumer, *sequence);
                assert!(is_done, "a message is not delivered: {sequence} to consumer {consumer}");
            }
        }
    }

    pub fn check_timers(&self, promoted: &mut Copy, below: u64, time_us: u64) {
        promoted.expire(time_us + LATER_US);
        for (sequence, content) in promoted.contents().range(..below) {
            assert!(!content.is_scheduled, "a schedule is not delivered: {sequence}");
            assert!(!self.messages[sequence].has_ttl, "a TTL does not expire: {sequence}");
        }
    }
}

/// A promotion keeps the newest `history` values of each key. Without a history, it keeps no earlier value, which would
/// reappear when the current one expires.
pub fn check_values(stored: &Contents, promoted: &Contents, history: usize) {
    for (sequence, content) in stored {
        let newer = stored
            .range(sequence + 1..)
            .filter(|(_, other)| other.subject == content.subject);
        if newer.count() < history {
            assert!(promoted.contains_key(sequence), "a value is lost: {sequence}");
        } else if history == 1 {
            assert!(!promoted.contains_key(sequence), "a key has several values");
        }
    }
}
