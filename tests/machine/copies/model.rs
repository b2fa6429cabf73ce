//! The history of one shard at its writers: every message, and why it was deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mainstem_core::wire::internal::v1 as pb;

use super::shard::{Content, Contents};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Retained,
    /// Deleted in favour of the message with this sequence.
    ReplacedBy(u64),
    /// Deleted by an ack, a limit or a TTL, or lost in the failover of an asynchronous mirror.
    Removed,
    /// Removed, and its ID can be used again.
    Purged,
}

/// Why an operation deletes messages.
#[derive(Clone, Copy)]
pub enum Cause {
    Replacement,
    Removal,
    Purge,
}

#[derive(Debug)]
pub struct Message {
    pub content: Content,
    pub id: Option<String>,
    pub has_ttl: bool,
    pub fate: Fate,
}

#[derive(Default)]
pub struct Model {
    pub messages: BTreeMap<u64, Message>,
    /// The batches of the current producer, with the sequences of their messages.
    pub batches: Vec<(pb::PublishItem, Range<u64>)>,
    /// Pairs of a consumer and a sequence that it has acknowledged.
    pub acks: BTreeSet<(u64, u64)>,
}

impl Model {
    /// Records the writer's contents after an operation.
    pub fn observe(&mut self, contents: &Contents, cause: Cause) {
        for (sequence, content) in contents {
            let message = self.messages.entry(*sequence).or_insert_with(|| Message {
                content: content.clone(),
                id: None,
                has_ttl: false,
                fate: Fate::Retained,
            });
            // The shard writes the payload of a counter.
            message.content.clone_from(content);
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
            Cause::Replacement => later.find(|(at, new)| new.subject == old.subject && contents.contains_key(at)),
            Cause::Removal => None,
        };
        successor.map_or(Fate::Removed, |(sequence, _)| Fate::ReplacedBy(sequence))
    }

    /// Returns whether a copy has a message or its replacement, or needs neither.
    pub fn is_accounted_for(&self, sequence: u64, contents: &Contents) -> bool {
        contents.contains_key(&sequence)
            || match self.messages[&sequence].fate {
                Fate::Retained => false,
                Fate::ReplacedBy(successor) => self.is_accounted_for(successor, contents),
                Fate::Removed | Fate::Purged => true,
            }
    }

    /// Continues the history from a promoted copy, which had a complete state below `complete_tail`.
    pub fn fail_over(&mut self, contents: &Contents, complete_tail: u64, tail: u64) {
        self.messages.split_off(&tail);
        self.acks.retain(|(_, sequence)| *sequence < tail);
        self.batches.clear();
        for (sequence, message) in &mut self.messages {
            if message.fate == Fate::Purged || *sequence >= complete_tail {
                message.id = None;
            }
            message.fate = match message.fate {
                _ if contents.contains_key(sequence) => Fate::Retained,
                Fate::ReplacedBy(successor) if successor < tail => message.fate,
                _ => Fate::Removed,
            };
        }
    }
}
