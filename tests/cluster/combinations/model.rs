//! The reference model: one stream with one consumer. Its checks panic if a client observes anything else.
//!
//! The workload repeats a publish until it is acknowledged, so the model has the exact log of each shard. Only acks
//! with an unknown outcome and asynchronous deletions allow more than one observation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use mainstem::client::{Message, StoredMessage};

use super::case::{Case, Kind};
use crate::harness::copies::PROMOTION_GAP_MIN;

/// A shard and a sequence.
pub type Position = (u32, u64);

pub fn position(message: &StoredMessage) -> Position {
    (message.shard, message.sequence)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ack {
    NotSent,
    Unknown,
    Confirmed,
}

/// A message to publish.
#[derive(Clone)]
pub struct Draft {
    pub message: Message,
    pub created: Instant,
    /// The earliest expiry, if the message expires during the test.
    pub expires: Option<Instant>,
}

pub struct Record {
    pub draft: Draft,
    /// The stored payload, which for a counter is the total.
    payload: Bytes,
    pub ack: Ack,
    /// The shard's tail when the first ack was sent.
    acked_at: u64,
    /// The message is absent from every state of the shard that has at least this tail.
    deleted_at: Option<u64>,
    /// A purge that covers the message is in progress.
    purging: bool,
}

pub struct Model {
    kind: Kind,
    /// The maximum number of messages in a shard.
    pub limit: Option<usize>,
    /// The next sequence of each shard.
    pub tails: Vec<u64>,
    /// Every stored message, including deleted ones.
    pub log: BTreeMap<Position, Record>,
}

impl Model {
    pub fn new(case: Case) -> Self {
        Self {
            kind: case.kind,
            limit: None,
            tails: vec![1; case.shard_count()],
            log: BTreeMap::new(),
        }
    }

    /// Returns the messages that a read may return.
    pub fn retained(&self) -> impl Iterator<Item = (Position, &Record)> {
        let all = self.log.iter().map(|(at, record)| (*at, record));
        all.filter(|(_, record)| record.deleted_at.is_none())
    }

    fn may_be_deleted(&self, record: &Record) -> bool {
        record.purging
            || (self.kind.deletes_on_ack() && record.ack != Ack::NotSent)
            || record.draft.expires.is_some_and(|time| time <= Instant::now())
    }

    fn will_be_deleted(&self, record: &Record) -> bool {
        (self.kind.deletes_on_ack() && record.ack == Ack::Confirmed) || record.draft.expires.is_some()
    }

    /// Returns the shard of a subject that has been published to.
    pub fn shard_of(&self, subject: &str) -> u32 {
        let found = self
            .log
            .iter()
            .find(|(_, record)| record.draft.message.subject == subject);
        found.unwrap().0.0
    }

    /// Returns whether the shard must accept a message on `subject`, at the latest after its pending deletions.
    pub fn accepts(&self, subject: &str) -> bool {
        // A bucket's limit fits all of its keys, and a write replaces a value.
        if self.kind == Kind::Limits || self.kind.keeps_one_per_subject() {
            return true;
        }
        let shard = self.shard_of(subject);
        let lasting = self
            .retained()
            .filter(|(at, record)| at.0 == shard && !self.will_be_deleted(record));
        self.limit.is_none_or(|limit| lasting.count() < limit)
    }

    /// Records an acknowledged publish, and checks its sequence if the ack has one.
    pub fn store(&mut self, draft: Draft, shard: u32, acknowledged: Option<u64>) {
        let sequence = self.tails[shard as usize];
        assert_eq!(
            acknowledged.unwrap_or(sequence),
            sequence,
            "wrong sequence in shard {shard}"
        );
        self.tails[shard as usize] += 1;

        let in_shard = self.log.range_mut((shard, 0)..(shard + 1, 0)).map(|(_, record)| record);
        let retained: Vec<&mut Record> = in_shard.filter(|record| record.deleted_at.is_none()).collect();
        let displaced = if self.kind.keeps_one_per_subject() {
            retained
                .into_iter()
                .find(|record| record.draft.message.subject == draft.message.subject)
        } else if self.kind == Kind::Limits && self.limit == Some(retained.len()) {
            retained.into_iter().next()
        } else {
            None
        };
        let mut payload = draft.message.payload.clone();
        if self.kind == Kind::Counters {
            let previous = displaced
                .as_ref()
                .map_or("0", |record| str::from_utf8(&record.payload).unwrap());
            payload = (previous.parse::<u64>().unwrap() + 1).to_string().into();
        }
        if let Some(record) = displaced {
            record.deleted_at = Some(sequence + 1);
        }
        let record = Record {
            draft,
            payload,
            ack: Ack::NotSent,
            acked_at: 0,
            deleted_at: None,
            purging: false,
        };
        self.log.insert((shard, sequence), record);
    }

    fn check_content(&self, message: &StoredMessage) -> &Record {
        let at = position(message);
        let record = self
            .log
            .get(&at)
            .unwrap_or_else(|| panic!("{at:?} is a duplicate or a rejected message"));
        assert_eq!(message.subject, record.draft.message.subject, "wrong subject at {at:?}");
        assert!(message.payload == record.payload, "wrong payload at {at:?}");
        record
    }

    /// Checks a linearizable read of the whole stream. A message that it omits must never be read again.
    pub fn check_read(&mut self, messages: &[StoredMessage]) {
        let mut missing: BTreeSet<Position> = self.retained().map(|(at, _)| at).collect();
        let mut previous = BTreeMap::new();
        for message in messages {
            let at = position(message);
            self.check_content(message);
            assert!(previous.insert(at.0, at.1) < Some(at.1), "{at:?} was read out of order");
            assert!(missing.remove(&at), "{at:?} was read after its deletion");
        }
        let lost: Vec<&Position> = missing
            .iter()
            .filter(|at| !self.may_be_deleted(&self.log[*at]))
            .collect();
        assert!(
            lost.is_empty(),
            "a read of {} messages is missing {lost:?}",
            messages.len()
        );
        for at in missing {
            self.log.get_mut(&at).unwrap().deleted_at = Some(self.tails[at.0 as usize] + 1);
        }
    }

    /// A delivery can be of a deleted message, because clients prefetch.
    pub fn check_delivery(&self, message: &StoredMessage) {
        let ack = self.check_content(message).ack;
        assert!(
            ack != Ack::Confirmed,
            "{:?} was redelivered after a confirmed ack",
            position(message)
        );
    }

    pub fn ack(&mut self, at: Position, outcome: Ack) {
        let record = self.log.get_mut(&at).unwrap();
        if record.ack == Ack::NotSent {
            record.acked_at = self.tails[at.0 as usize];
        }
        if record.ack != Ack::Confirmed {
            record.ack = outcome;
        }
    }

    /// Returns the messages that the server has yet to deliver or delete.
    pub fn outstanding(&self) -> Vec<(Position, Ack)> {
        self.retained()
            .filter(|(_, record)| {
                record.ack == Ack::NotSent || self.kind.deletes_on_ack() || record.draft.expires.is_some()
            })
            .map(|(at, record)| (at, record.ack))
            .collect()
    }

    /// Starts a purge of one subject, or of all.
    pub fn start_purge(&mut self, subject: Option<&str>) {
        for record in self.log.values_mut() {
            record.purging = subject.is_none_or(|subject| subject == record.draft.message.subject);
        }
    }

    pub fn finish_purge(&mut self) {
        for (at, record) in self.log.iter_mut().filter(|(_, record)| record.purging) {
            record.deleted_at.get_or_insert(self.tails[at.0 as usize] + 1);
        }
    }

    pub fn reset_consumer(&mut self) {
        for record in self.log.values_mut() {
            // The ack may or may not have deleted the message before the reset.
            let is_undecided = self.kind.deletes_on_ack() && record.ack != Ack::NotSent;
            record.ack = if is_undecided { Ack::Unknown } else { Ack::NotSent };
        }
    }

    /// Returns each shard to the moment at which it had the `restored` tail. The backup began at the tails `earliest`.
    pub fn restore(&mut self, earliest: &[u64], restored: Vec<u64>) {
        for (shard, tail) in restored.iter().enumerate() {
            let possible = earliest[shard]..=self.tails[shard];
            assert!(
                possible.contains(tail),
                "shard {shard} has the tail {tail}, outside {possible:?}"
            );
        }
        self.log.retain(|at, _| at.1 < restored[at.0 as usize]);
        for (at, record) in &mut self.log {
            let tail = restored[at.0 as usize];
            record.deleted_at.take_if(|deleted_at| *deleted_at > tail);
            if record.acked_at > tail {
                record.ack = Ack::NotSent;
            } else if record.ack == Ack::Confirmed && record.acked_at >= earliest[at.0 as usize] {
                record.ack = Ack::Unknown;
            }
        }
        self.tails = restored;
    }

    /// Returns each shard to the tail of its mirror, and leaves the gap of a forced promotion. Any ack can be lost.
    pub fn force_promotion(&mut self, mirrored: Vec<u64>) {
        self.restore(&vec![0; mirrored.len()], mirrored);
        for tail in &mut self.tails {
            *tail += PROMOTION_GAP_MIN;
        }
    }
}
