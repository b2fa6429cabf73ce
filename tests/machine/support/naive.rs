//! A reference model of a shard, written for clarity rather than for speed or memory use.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::base::RetryClass;
use mainstem::machine::{Duplicate, DuplicateItem, ItemOutcome, PublishRejection, StoredItem};
use mainstem::model::limits::PRODUCER_ANSWERS_MAX;
use mainstem::model::{Filter, Sequence, Term, TimeUs};
use mainstem_core::wire::internal::v1::{ProducerStamp, ShardConfig};
use mainstem_core::wire::v1::{DiscardPolicy, Expectation};

use super::Record;

#[derive(Debug, Clone)]
pub struct Message {
    pub sequence: u64,
    pub subject: String,
    pub size: u64,
    pub time: u64,
}

#[derive(Debug, Clone)]
pub struct Remembered {
    pub subject: String,
    pub id: String,
    pub sequence: u64,
    pub time: u64,
}

#[derive(Debug, Clone)]
pub struct Producer {
    pub epoch: u64,
    pub last: u64,
    pub time: u64,
    pub closed: bool,
    pub responses: BTreeMap<u64, ItemOutcome>,
}

#[derive(Debug, Clone)]
pub struct Item {
    pub records: Vec<Record>,
    pub producer: Option<ProducerStamp>,
    pub expect: Option<Expectation>,
    /// Positions of rollups, each with whether it replaces the whole shard rather than its subject.
    pub rollups: BTreeMap<usize, bool>,
}

#[derive(Debug)]
pub struct Naive {
    /// Feature level of the entries.
    level: u32,
    pub config: ShardConfig,
    pub retained: Vec<Message>,
    pub tail: u64,
    pub clock: u64,
    pub ids: Vec<Remembered>,
    pub producers: BTreeMap<u64, Producer>,
    /// The tail before the entry.
    entry: u64,
    /// The messages to delete at the end of the entry.
    replaced: Vec<u64>,
}

impl Naive {
    pub fn new(level: u32, config: ShardConfig) -> Self {
        Self {
            level,
            config,
            retained: vec![],
            tail: 1,
            clock: 0,
            ids: vec![],
            producers: BTreeMap::new(),
            entry: 1,
            replaced: vec![],
        }
    }

    pub fn floor(&self) -> u64 {
        self.retained.first().map_or(self.tail, |message| message.sequence)
    }

    pub fn bytes(&self) -> u64 {
        self.retained.iter().map(|message| message.size).sum()
    }

    pub fn last_by_subject(&self, subject: &str) -> u64 {
        let mut of_subject = self.retained.iter().filter(|message| message.subject == subject);
        of_subject.next_back().map_or(0, |message| message.sequence)
    }

    fn forget_ids(&mut self) {
        let (clock, window) = (self.clock, self.config.duplicate_window_us);
        self.ids.retain(|known| known.time + window > clock);
    }

    fn trim(&mut self) {
        let limits = self.config.limits.unwrap_or_default();
        if limits.discard == DiscardPolicy::New as i32 {
            return;
        }
        while self.retained.len() as u64 > limits.max_messages.unwrap_or(u64::MAX)
            || self.bytes() > limits.max_bytes.unwrap_or(u64::MAX)
        {
            self.retained.remove(0);
        }
    }

    pub fn publish(&mut self, time: u64, term: u64, items: &[Item]) -> Vec<ItemOutcome> {
        self.clock = self.clock.max(time);
        self.forget_ids();
        self.entry = self.tail;
        let outcomes = items.iter().map(|item| self.item(term, item)).collect();
        let replaced = std::mem::take(&mut self.replaced);
        self.retained.retain(|message| !replaced.contains(&message.sequence));
        self.trim();
        outcomes
    }

    fn item(&mut self, term: u64, item: &Item) -> ItemOutcome {
        let Some(stamp) = item.producer else {
            return self.store(term, item);
        };
        if let Some(outcome) = self.check_producer(stamp) {
            return outcome;
        }
        let outcome = self.store(term, item);
        let uses_up = match &outcome {
            ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_) => true,
            ItemOutcome::Rejected(rejection) => rejection.retry() == RetryClass::CannotWork,
        };
        if uses_up {
            let clock = self.clock;
            let producer = self.producers.get_mut(&stamp.producer_id).unwrap();
            producer.last += 1;
            producer.time = clock;
            producer.closed = false;
            producer.responses.insert(stamp.sequence, outcome.clone());
            while producer.responses.len() > PRODUCER_ANSWERS_MAX {
                producer.responses.pop_first();
            }
        }
        outcome
    }

    fn check_producer(&mut self, stamp: ProducerStamp) -> Option<ItemOutcome> {
        let reject = |rejection| Some(ItemOutcome::Rejected(rejection));
        if stamp.sequence == 0 {
            return reject(PublishRejection::ProducerSequenceZero);
        }
        let max = self.config.producers_max;
        let fresh = Producer {
            epoch: stamp.epoch,
            last: 0,
            time: self.clock,
            closed: false,
            responses: BTreeMap::new(),
        };
        let is_new = stamp.sequence == 1 && !self.producers.contains_key(&stamp.producer_id);
        if is_new && self.producers.len() >= max as usize && !self.evict_one() {
            return reject(PublishRejection::TooManyProducers { max });
        }
        match self.producers.get(&stamp.producer_id) {
            None if stamp.sequence != 1 => return reject(PublishRejection::UnknownProducer),
            None => {
                self.producers.insert(stamp.producer_id, fresh);
            }
            Some(known) if stamp.epoch < known.epoch => return reject(PublishRejection::Fenced { epoch: known.epoch }),
            Some(known) if stamp.epoch > known.epoch => {
                if stamp.sequence != 1 {
                    return reject(PublishRejection::OutOfOrder { expected: 1 });
                }
                assert!(known.time <= self.clock);
                self.producers.insert(stamp.producer_id, fresh);
            }
            Some(known) if stamp.sequence > known.last + 1 => {
                return reject(PublishRejection::OutOfOrder {
                    expected: known.last + 1,
                });
            }
            Some(known) if stamp.sequence == known.last + 1 => {}
            Some(known) => {
                let oldest = known.responses.keys().next().copied().unwrap_or(known.last + 1);
                return match known.responses.get(&stamp.sequence) {
                    None => reject(PublishRejection::ResponseEvicted { oldest }),
                    Some(response) => Some(self.again(response.clone())),
                };
            }
        }
        None
    }

    pub fn close(&mut self, stamp: ProducerStamp) {
        let known = self.producers.get_mut(&stamp.producer_id);
        if let Some(known) = known.filter(|known| (known.epoch, known.last) == (stamp.epoch, stamp.sequence)) {
            known.closed = self.level >= 2;
        }
    }

    /// Evicts the longest idle closed producer, if it has been idle for 20 seconds or a 24th of the idle limit.
    /// Otherwise evicts the longest idle producer of all, if it has been idle for a twelfth of the limit.
    fn evict_one(&mut self) -> bool {
        let (part, clock) = (self.config.producer_idle_us / 12, self.clock);
        let oldest = |closed: bool, after: u64| {
            let producers = self.producers.iter().filter(|(_, producer)| producer.closed || !closed);
            let oldest = producers.map(|(id, producer)| (producer.time, *id)).min();
            oldest.filter(|(time, _)| time + after <= clock)
        };
        let gone = oldest(true, 20_000_000.min(part / 2)).or_else(|| oldest(false, part));
        let gone = gone.filter(|_| self.level >= 2);
        gone.is_some_and(|(_, id)| self.producers.remove(&id).is_some())
    }

    fn again(&self, response: ItemOutcome) -> ItemOutcome {
        let tail = Sequence::new(self.tail);
        let unknown = |mut duplicates: Vec<Duplicate>| {
            duplicates.iter_mut().for_each(|duplicate| duplicate.original = None);
            duplicates
        };
        match response {
            ItemOutcome::Stored(stored) => ItemOutcome::Stored(StoredItem {
                tail,
                duplicates: if stored.last.get() >= self.floor() {
                    unknown(stored.duplicates)
                } else {
                    vec![]
                },
                whole_duplicate: true,
                ..stored
            }),
            ItemOutcome::AllDuplicates(item) => ItemOutcome::AllDuplicates(DuplicateItem {
                tail,
                duplicates: unknown(item.duplicates),
                whole_duplicate: true,
                ..item
            }),
            ItemOutcome::Rejected(rejection) => ItemOutcome::Rejected(rejection),
        }
    }

    fn store(&mut self, term: u64, item: &Item) -> ItemOutcome {
        let limits = self.config.limits.unwrap_or_default();
        let max = (4u64 << 20)
            .min(limits.max_message_bytes.map_or(u64::MAX, u64::from))
            .min(limits.max_bytes.unwrap_or(u64::MAX));
        if item.records.iter().any(|record| record.size() > max) {
            return ItemOutcome::Rejected(PublishRejection::MessageTooLarge { max });
        }
        let mut duplicates = vec![];
        let mut stored = vec![];
        let mut rollups = vec![];
        let mut fresh: Vec<Remembered> = vec![];
        for (position, record) in item.records.iter().enumerate() {
            let sequence = self.tail + stored.len() as u64;
            if let Some(id) = record.id.as_ref().filter(|_| self.config.duplicate_window_us > 0) {
                let is_same =
                    |known: &&Remembered| known.id == *id && (self.level < 7 || known.subject == record.subject);
                if let Some(known) = self.ids.iter().chain(&fresh).find(is_same) {
                    duplicates.push(Duplicate {
                        position: position as u32,
                        original: (known.sequence >= self.call_floor()).then_some(Sequence::new(known.sequence)),
                    });
                    continue;
                }
                fresh.push(Remembered {
                    subject: record.subject.clone(),
                    id: id.clone(),
                    sequence,
                    time: self.clock,
                });
            }
            rollups.push(item.rollups.get(&position).map(|all| (position as u32, *all)));
            stored.push(Message {
                sequence,
                subject: record.subject.clone(),
                size: record.size(),
                time: self.clock,
            });
        }
        let append_time = TimeUs::new(self.clock);
        if stored.is_empty() {
            return ItemOutcome::AllDuplicates(DuplicateItem {
                mirrored: false,
                tail: Sequence::new(self.tail),
                append_time,
                term: Term::new(term),
                duplicates,
                whole_duplicate: false,
                totals: vec![],
            });
        }
        let too_large = || self.too_large(&stored, &rollups);
        let rejection = match self.check_item(item, &stored, fresh.len()) {
            Some(full @ PublishRejection::StreamFull) if self.level >= 4 => {
                too_large().or((!self.fits_after_rollups(&stored, &rollups)).then_some(full))
            }
            Some(large @ PublishRejection::LargerThanStream) if self.level >= 4 => too_large().or(Some(large)),
            other => other.or_else(too_large),
        };
        if let Some(rejection) = rejection {
            return ItemOutcome::Rejected(rejection);
        }
        let first = self.tail;
        self.tail += stored.len() as u64;
        for (message, rollup) in stored.into_iter().zip(rollups) {
            match rollup {
                Some((_, true)) => self.retained.clear(),
                Some((_, false)) => self.replaced.extend(self.of_subject(&message.subject)),
                None => {}
            }
            self.retained.push(message);
        }
        self.ids.extend(fresh);
        ItemOutcome::Stored(StoredItem {
            mirrored: false,
            first: Sequence::new(first),
            last: Sequence::new(self.tail - 1),
            tail: Sequence::new(self.tail),
            append_time,
            term: Term::new(term),
            duplicates,
            whole_duplicate: false,
            totals: vec![],
        })
    }

    fn fits_after_rollups(&self, stored: &[Message], rollups: &[Option<(u32, bool)>]) -> bool {
        let usage = |kept: &[&Message]| (kept.len() as u64, kept.iter().map(|message| message.size).sum::<u64>());
        let mut kept: Vec<_> = self.retained.iter().collect();
        kept.retain(|message| !self.replaced.contains(&message.sequence));
        let before = usage(&kept);
        for (message, rollup) in stored.iter().zip(rollups) {
            kept.retain(|old| rollup.is_none_or(|(_, all)| !all && old.subject != message.subject));
            kept.push(message);
        }
        let (limits, after) = (self.config.limits.unwrap_or_default(), usage(&kept));
        limits.max_messages.is_none_or(|max| after.0 <= max.max(before.0))
            && limits.max_bytes.is_none_or(|max| after.1 <= max.max(before.1))
    }

    fn of_subject(&self, subject: &str) -> Vec<u64> {
        let mut found = Vec::new();
        for message in &self.retained {
            if message.subject == subject && !self.replaced.contains(&message.sequence) {
                found.push(message.sequence);
            }
        }
        found
    }

    /// Rejects a publish that replaces more messages of earlier entries than one entry may read.
    fn too_large(&self, stored: &[Message], rollups: &[Option<(u32, bool)>]) -> Option<PublishRejection> {
        let mut gone = BTreeSet::new();
        for (message, rollup) in stored.iter().zip(rollups) {
            let Some((position, false)) = *rollup else { continue };
            let earlier = self.of_subject(&message.subject).into_iter();
            gone.extend(earlier.filter(|sequence| *sequence < self.entry));
            if gone.len() > self.config.trim_batches_max.unwrap_or(4_096) as usize {
                let divisible = false;
                return Some(PublishRejection::RollupTooLarge { position, divisible });
            }
        }
        None
    }

    /// Retention is applied at the end of the entry, so the floor does not change within it.
    fn call_floor(&self) -> u64 {
        self.floor()
    }

    fn check_item(&self, item: &Item, stored: &[Message], fresh: usize) -> Option<PublishRejection> {
        let limits = self.config.limits.unwrap_or_default();
        if let Some(expect) = &item.expect {
            let actual = Sequence::new(self.tail - 1);
            if expect.last_sequence.is_some_and(|expected| expected != actual.get()) {
                return Some(PublishRejection::LastSequence { actual });
            }
            if let Some(subject) = &expect.subject {
                if !self.config.subject_in_one_shard {
                    return Some(PublishRejection::SubjectExpectationUnsupported);
                }
                let actual = self.last_by_subject(&subject.subject);
                if actual != subject.last_sequence {
                    let actual = Sequence::new(actual);
                    return Some(PublishRejection::SubjectLastSequence { actual });
                }
            }
        }
        let max = self.config.duplicate_ids_max;
        if fresh > max as usize {
            return Some(PublishRejection::TooManyIds { max });
        }
        if fresh > 0 && self.ids.len() + fresh > max as usize {
            return Some(PublishRejection::IdsFull { max });
        }
        if limits.discard == DiscardPolicy::New as i32 {
            let bytes: u64 = stored.iter().map(|message| message.size).sum();
            let max_messages = limits.max_messages.unwrap_or(u64::MAX);
            let max_bytes = limits.max_bytes.unwrap_or(u64::MAX);
            if stored.len() as u64 > max_messages || bytes > max_bytes {
                return Some(PublishRejection::LargerThanStream);
            }
            if (self.retained.len() + stored.len()) as u64 > max_messages || self.bytes() + bytes > max_bytes {
                return Some(PublishRejection::StreamFull);
            }
        }
        None
    }

    /// Returns the number of deleted messages and of expired producers.
    pub fn expire(&mut self, time: u64) -> (u64, u64) {
        self.clock = self.clock.max(time);
        self.forget_ids();
        let (messages, producers) = (self.retained.len(), self.producers.len());
        let (clock, idle) = (self.clock, self.config.producer_idle_us);
        self.producers.retain(|_, producer| producer.time + idle > clock);
        if let Some(age) = self.config.limits.unwrap_or_default().max_age_us {
            self.retained.retain(|message| message.time + age > time);
        }
        self.trim();
        (
            (messages - self.retained.len()) as u64,
            (producers - self.producers.len()) as u64,
        )
    }

    pub fn purge(&mut self, before: Option<u64>, keep: Option<u64>, filter: &str) -> u64 {
        let filter = Filter::parse(if filter.is_empty() { ">" } else { filter }).unwrap();
        let matching: Vec<u64> = self
            .retained
            .iter()
            .filter(|message| message.sequence < before.unwrap_or(u64::MAX) && filter.matches(&message.subject))
            .map(|message| message.sequence)
            .collect();
        let floor = self.floor();
        let gone = &matching[..matching.len().saturating_sub(keep.unwrap_or(0) as usize)];
        self.retained.retain(|message| !gone.contains(&message.sequence));
        if self.level >= 2 {
            self.ids.retain(|known| !gone.contains(&known.sequence));
        }
        if self.level >= 2 && filter.is_all() {
            // Also forget the ids of older messages, unless `keep` covers all messages.
            let below = match keep {
                None | Some(0) => before.unwrap_or(u64::MAX).min(self.tail),
                Some(_) => matching.get(gone.len()).copied().unwrap_or(floor),
            };
            let below = below.min(self.floor());
            self.ids
                .retain(|known| known.sequence >= below || (keep.is_some() && below <= floor));
        }
        gone.len() as u64
    }

    pub fn update(&mut self, config: ShardConfig) {
        self.forget_ids();
        self.config = config;
        self.forget_ids();
        self.trim();
    }
}
