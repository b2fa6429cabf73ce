//! The history of one shard at its writers: every message, and why it was deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mainstem::machine::consumer::ConsumerState;
use mainstem_core::wire::internal::v1 as pb;

use super::shard::{Content, Contents};
use crate::support::copies::Copy;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Retained,
    /// Deleted in favour of the message with this sequence.
    ReplacedBy(u64),
    /// Like `ReplacedBy`, but any later message of its subject would have replaced it.
    OverwrittenBy(u64),
    /// Deleted by an ack, a limit or a TTL, or lost in the failover of an asynchronous mirror.
    Removed,
    /// Removed, and its ID can be used again.
    Purged,
}

/// Why an operation deletes messages.
#[derive(Clone, Copy)]
pub enum Cause {
    Overwrite,
    Rollup,
    Removal,
    Purge,
}

#[derive(Debug, Clone)]
pub struct Message {
    pub content: Content,
    pub id: Option<String>,
    pub has_ttl: bool,
    /// In an interest stream, the consumers for which the message was stored.
    pub interest: Option<Vec<u64>>,
    pub fate: Fate,
    /// The oldest message that the purge of this one has kept.
    pub purged_for: Option<u64>,
    pub time_us: u64,
}

#[derive(Default, Clone)]
pub struct Model {
    pub messages: BTreeMap<u64, Message>,
    /// The batches of the current producer, with the sequences of their messages.
    pub batches: Vec<(pb::PublishItem, Range<u64>)>,
    /// Pairs of a consumer and a sequence that it has acknowledged.
    acks: BTreeSet<(u64, u64)>,
    /// Pairs of the token of a filter edit and a sequence that its filters have skipped.
    unmatched: BTreeSet<(u64, u64)>,
    /// The start of each creation and reset, by `start_key`. Only the first shard's records have it.
    starts: BTreeMap<(u64, u64), u64>,
    /// The messages that a former writer had deleted. A third region can have a checkpoint that has passed them.
    pub deleted_earlier: BTreeSet<u64>,
    /// Set once the stream has had an age limit. A mirror may delete the messages up to this time without their replacements.
    pub expired_until_us: Option<u64>,
}

/// Returns the consumer's ID, and the token of its last reset or 0.
fn start_key(record: &pb::ConsumerRecord) -> (u64, u64) {
    let reset = record.edit_at(record.reset_revision);
    (record.id, reset.map_or(0, |reset| reset.token))
}

impl Model {
    /// Records the writer's contents after an operation.
    pub fn observe(&mut self, contents: &Contents, cause: Cause) {
        for (sequence, content) in contents {
            self.messages.entry(*sequence).or_insert_with(|| Message {
                content: content.clone(),
                id: None,
                has_ttl: false,
                interest: None,
                fate: Fate::Retained,
                purged_for: None,
                time_us: 0,
            });
        }
        let retained = self
            .messages
            .iter()
            .filter(|(_, message)| message.fate == Fate::Retained);
        let deleted = retained.filter(|(sequence, _)| !contents.contains_key(sequence));
        let fates = Vec::from_iter(deleted.map(|(sequence, _)| (*sequence, self.fate_of(*sequence, contents, cause))));
        for (sequence, fate) in fates {
            self.messages.get_mut(&sequence).unwrap().fate = fate;
        }
    }

    fn fate_of(&self, sequence: u64, contents: &Contents, cause: Cause) -> Fate {
        let old = &self.messages[&sequence].content;
        let mut later = self
            .messages
            .range(sequence + 1..)
            .map(|(sequence, message)| (*sequence, &message.content));
        let successor = match cause {
            Cause::Purge => return Fate::Purged,
            _ if old.is_scheduled => later.find(|(_, new)| new.payload == old.payload),
            Cause::Overwrite | Cause::Rollup => {
                later.find(|(at, new)| new.subject == old.subject && contents.contains_key(at))
            }
            Cause::Removal => None,
        };
        match (successor, cause) {
            (Some((sequence, _)), Cause::Overwrite) => Fate::OverwrittenBy(sequence),
            (Some((sequence, _)), _) => Fate::ReplacedBy(sequence),
            (None, _) => Fate::Removed,
        }
    }

    /// Returns whether a copy has a message or its replacement, or needs neither.
    pub fn is_accounted_for(&self, sequence: u64, contents: &Contents) -> bool {
        let message = &self.messages[&sequence];
        let has_later_value = || {
            contents
                .range(sequence..)
                .any(|(_, new)| new.subject == message.content.subject)
        };
        let has_acknowledged = |consumer: &u64| self.acks.contains(&(*consumer, sequence));
        // A consumer that was created later can be lost, together with its claim on the message.
        let interest = message.interest.as_ref();
        contents.contains_key(&sequence)
            || interest.is_some_and(|all| all.iter().all(has_acknowledged))
            || match message.fate {
                Fate::Retained => false,
                Fate::OverwrittenBy(successor) => has_later_value() || self.is_accounted_for(successor, contents),
                Fate::ReplacedBy(successor) => self.is_accounted_for(successor, contents),
                Fate::Purged => {
                    has_later_value()
                        || Some(message.time_us) <= self.expired_until_us
                        || message
                            .purged_for
                            .is_none_or(|kept| self.is_accounted_for(kept, contents))
                }
                Fate::Removed => true,
            }
    }

    /// Records that a consumer has acknowledged a message, or has skipped it because of its filters.
    pub fn finish(&mut self, consumer: &ConsumerState, sequence: u64) {
        let record = consumer.consumer();
        let message = self.messages.get(&sequence);
        if message.is_none_or(|message| consumer.wants(&message.content.subject)) {
            self.acks.insert((record.id, sequence));
        } else {
            let edit = record.edit_at(record.filter_revision).unwrap();
            self.unmatched.insert((edit.token, sequence));
        }
    }

    pub fn note_start(&mut self, record: &pb::ConsumerRecord, shard: usize) {
        if let Some(start) = record.starts.get(shard) {
            self.starts.entry(start_key(record)).or_insert(*start);
        }
    }

    /// Returns whether a writer has ever relieved a consumer of a message. Only the edits in its record count.
    pub fn may_skip(&self, consumer: &pb::ConsumerRecord, sequence: u64) -> bool {
        let has_skipped = |edit: &pb::ConsumerEdit| self.unmatched.contains(&(edit.token, sequence));
        self.acks.contains(&(consumer.id, sequence))
            || consumer.edits.iter().any(has_skipped)
            || self
                .starts
                .get(&start_key(consumer))
                .is_some_and(|start| sequence < *start)
            || self.messages[&sequence].fate != Fate::Retained
            || self.deleted_earlier.contains(&sequence)
    }

    /// Adds the acks, deletions and purged IDs of a history that a recovery has rolled back. Mirrors may still reflect them.
    pub fn add_lost(&mut self, lost: &Self) {
        self.acks.extend(&lost.acks);
        self.unmatched.extend(&lost.unmatched);
        self.starts.extend(&lost.starts);
        for (sequence, message) in &mut self.messages {
            let is_purged = lost.messages.get(sequence).is_some_and(|lost| lost.id.is_none());
            message.id.take_if(|_| is_purged);
        }
        let deleted = lost
            .messages
            .iter()
            .filter(|(_, message)| message.fate != Fate::Retained);
        self.deleted_earlier.extend(deleted.map(|(sequence, _)| *sequence));
    }

    /// Continues the history from a promoted copy, which had a complete state below `complete_tail`.
    pub fn fail_over(&mut self, promoted: &Copy, complete_tail: u64) {
        let contents = promoted.contents();
        let tail = promoted.machine.tail().get();
        self.messages.split_off(&tail);
        self.acks.retain(|(_, sequence)| *sequence < tail);
        self.unmatched.retain(|(_, sequence)| *sequence < tail);
        self.deleted_earlier.split_off(&tail);
        self.batches.clear();
        for (sequence, message) in &mut self.messages {
            if message.fate != Fate::Retained {
                self.deleted_earlier.insert(*sequence);
            }
            if message.fate == Fate::Purged || *sequence >= complete_tail {
                message.id = None;
            }
            if let Some(interest) = &mut message.interest {
                interest.retain(|id| promoted.machine.consumer(*id).is_some());
            }
            message.fate = match message.fate {
                _ if contents.contains_key(sequence) => Fate::Retained,
                Fate::ReplacedBy(successor) | Fate::OverwrittenBy(successor) if successor < tail => message.fate,
                _ => Fate::Removed,
            };
        }
    }
}
