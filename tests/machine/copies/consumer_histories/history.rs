//! Builds the histories: a writer and its mirror with three shards each, and their states after every change.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use mainstem::machine::FEATURE_LEVEL;
use mainstem::model::batch::Codec;
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{ConsumerSpec, RetentionPolicy, StartPosition};

use crate::support::copies::Copy;
use crate::support::{Record, encode};

pub const SHARDS: usize = 3;
/// The subjects of the messages that each shard stores after each change.
const SUBJECTS: [&str; 4] = ["a.x", "a.y", "b.x", "b.y"];

#[derive(Debug, Clone, std::marker::Copy, PartialEq, Eq)]
pub enum Kind {
    Stream,
    Interest,
    WorkQueue,
    KafkaGroups,
}

impl Kind {
    pub fn retention(self) -> RetentionPolicy {
        match self {
            Self::Stream | Self::KafkaGroups => RetentionPolicy::Limits,
            Self::Interest => RetentionPolicy::Interest,
            Self::WorkQueue => RetentionPolicy::WorkQueue,
        }
    }
}

#[derive(Debug, Clone, std::marker::Copy)]
pub enum Change {
    Create(&'static str),
    Remove(&'static str),
    /// Narrows the filter, or widens it again.
    EditFilter(&'static str),
    /// Skips all stored messages.
    Reset(&'static str),
    /// The mirror's own consumer `a`.
    CreateLocal,
    RemoveLocal,
}

/// A consumer's definition, and the messages that it is owed in each shard.
#[derive(Debug, Clone)]
pub struct Consumer {
    pub record: pb::ConsumerRecord,
    pub owed: BTreeSet<u64>,
}

impl Consumer {
    pub fn wants(&self, sequence: u64) -> bool {
        let subject = SUBJECTS[(sequence - 1) as usize % SUBJECTS.len()];
        let filters = &self.record.spec.as_ref().unwrap().filters;
        filters
            .iter()
            .all(|filter| subject.starts_with(filter.trim_end_matches('>')))
    }
}

/// Consumers by name.
pub type Set = BTreeMap<&'static str, Consumer>;

/// One region after a change.
pub struct Region {
    pub shards: [Copy; SHARDS],
    /// The region's own consumers.
    pub set: Set,
}

/// Both regions after a change.
pub struct State {
    pub writer: Region,
    pub mirror: Region,
    /// The consumer ID and the sequence of each message that a client has processed so far.
    pub processed: BTreeSet<(u64, u64)>,
}

#[derive(Clone)]
pub struct History {
    pub kind: Kind,
    pub changes: Vec<Change>,
    /// The first state precedes the changes.
    pub states: Vec<Rc<State>>,
}

pub fn config(kind: Kind, index: usize, follows: bool) -> pb::ShardConfig {
    pb::ShardConfig {
        retention: kind.retention().into(),
        shard_index: index as u32,
        follows,
        consumers_follow: true,
        ..Default::default()
    }
}

/// Stores one message of each subject, and returns their sequences.
pub fn publish(copy: &mut Copy, time_us: u64) -> std::ops::Range<u64> {
    let record = |subject: &str| Record {
        subject: subject.into(),
        id: None,
        payload: 1,
    };
    let item = pb::PublishItem {
        batch: encode(&SUBJECTS.map(record), Codec::None),
        ..Default::default()
    };
    let first = copy.machine.tail().get();
    copy.publish(time_us, vec![item]);
    first..copy.machine.tail().get()
}

impl Region {
    fn new(kind: Kind, follows: bool) -> Self {
        Self {
            shards: std::array::from_fn(|index| Copy::unchecked(config(kind, index, follows))),
            set: Set::new(),
        }
    }

    fn snapshot(&self) -> Self {
        Self {
            shards: self.shards.each_ref().map(Copy::snapshot),
            set: self.set.clone(),
        }
    }

    fn tail(&self) -> u64 {
        self.shards[0].machine.tail().get()
    }

    fn create(&mut self, kind: Kind, name: &'static str, time_us: u64) {
        let mut spec = ConsumerSpec {
            name: name.into(),
            ..Default::default()
        };
        if kind == Kind::KafkaGroups {
            spec.kafka_group = name.into();
        } else {
            spec.filters = vec![format!("{name}.>")];
        }
        let record = pb::ConsumerRecord {
            id: time_us,
            revision: 1,
            created_us: time_us,
            spec: Some(spec),
            starts: vec![if kind == Kind::WorkQueue { 1 } else { self.tail() }; SHARDS],
            starts_in_epoch: Some(0),
            ..Default::default()
        };
        let owed = BTreeSet::new();
        self.set.insert(name, Consumer { record, owed });
        self.store(name);
    }

    fn edit(&mut self, name: &'static str, is_reset: bool, time_us: u64) {
        let tail = self.tail();
        let consumer = self.set.get_mut(name).unwrap();
        let record = &mut consumer.record;
        record.list_edit(time_us);
        record.revision += 1;
        record.change_token = time_us;
        if is_reset {
            record.reset_revision = record.revision;
            record.reset_start = Some(StartPosition::default());
            if record.created_starts.is_empty() {
                record.created_starts = record.starts.clone();
            }
            record.starts = vec![tail; SHARDS];
            consumer.owed.clear();
        } else {
            record.filter_revision = record.revision;
            let filter = &mut record.spec.as_mut().unwrap().filters[0];
            *filter = format!("{name}.{}", if filter.ends_with('>') { 'x' } else { '>' });
            consumer.owed = consumer
                .owed
                .iter()
                .copied()
                .filter(|sequence| consumer.wants(*sequence))
                .collect();
        }
        self.store(name);
    }

    fn store(&mut self, name: &str) {
        let record = &self.set[name].record;
        let [first, others @ ..] = &mut self.shards;
        let step = first.set_consumer(record.clone());
        for other in others {
            other.follow(first, step, Some(record), None);
        }
    }

    fn remove(&mut self, name: &str) {
        let id = self.set.remove(name).unwrap().record.id;
        let [first, others @ ..] = &mut self.shards;
        let step = first.remove_consumer(id);
        for other in others {
            other.follow(first, step, None, Some(id));
        }
    }

    /// Lets each consumer examine all messages, and process those below `upto`.
    fn work(&mut self, new: std::ops::Range<u64>, upto: u64, time_us: u64, processed: &mut BTreeSet<(u64, u64)>) {
        for consumer in self.set.values_mut() {
            let wanted = Vec::from_iter(new.clone().filter(|sequence| consumer.wants(*sequence)));
            consumer.owed.extend(wanted);
            let record = &consumer.record;
            let done = Vec::from_iter(consumer.owed.range(..upto).copied());
            processed.extend(done.iter().map(|sequence| (record.id, *sequence)));
            for copy in &mut self.shards {
                let mut consume = pb::Consume {
                    consumer: record.id,
                    time_us,
                    ..Default::default()
                };
                if record.spec.as_ref().unwrap().kafka_group.is_empty() {
                    let settled = |kind: pb::SettledKind, sequence: &u64| pb::Settled {
                        kind: kind.into(),
                        ranges: vec![*sequence, 1],
                        revision: record.revision,
                        session: time_us,
                        ..Default::default()
                    };
                    let claimed = copy.fetch(record.id, 64, time_us);
                    let unmatched = claimed.iter().filter(|sequence| !consumer.wants(**sequence));
                    consume
                        .settled
                        .extend(unmatched.map(|it| settled(pb::SettledKind::Passed, it)));
                    consume
                        .settled
                        .extend(done.iter().map(|it| settled(pb::SettledKind::Done, it)));
                } else {
                    let offset = pb::CommittedOffset {
                        next: upto,
                        ..Default::default()
                    };
                    consume.commit = Some(pb::OffsetCommit {
                        offset: Some(offset),
                        ..Default::default()
                    });
                }
                copy.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &consume).unwrap().unwrap());
            }
        }
    }
}

impl State {
    fn after(&self, kind: Kind, change: Change, time_us: u64) -> Self {
        let mut writer = self.writer.snapshot();
        let mut mirror = self.mirror.snapshot();
        match change {
            Change::Create(name) => writer.create(kind, name, time_us),
            Change::Remove(name) => writer.remove(name),
            Change::EditFilter(name) => writer.edit(name, false, time_us),
            Change::Reset(name) => writer.edit(name, true, time_us),
            Change::CreateLocal => mirror.create(kind, "a", time_us),
            Change::RemoveLocal => mirror.remove("a"),
        }
        let [new, ..] = writer.shards.each_mut().map(|copy| publish(copy, time_us));
        for (copy, origin) in mirror.shards.iter_mut().zip(&writer.shards) {
            copy.mirror(&origin.part(copy.machine.tail(), usize::MAX));
        }
        // The mirror's clients are ahead of the writer's.
        let mut processed = self.processed.clone();
        writer.work(new.clone(), new.start, time_us, &mut processed);
        mirror.work(new.clone(), new.end, time_us, &mut processed);
        for (copy, origin) in mirror.shards.iter_mut().zip(&writer.shards) {
            copy.import_consumers_of(origin);
        }
        Self {
            writer,
            mirror,
            processed,
        }
    }
}

impl History {
    /// Returns the history of a stream with the consumer `a`.
    pub fn new(kind: Kind) -> Self {
        let empty = State {
            writer: Region::new(kind, false),
            mirror: Region::new(kind, true),
            processed: BTreeSet::new(),
        };
        Self {
            kind,
            changes: Vec::new(),
            states: vec![Rc::new(empty.after(kind, Change::Create("a"), 1))],
        }
    }

    pub fn last(&self) -> &State {
        self.states.last().unwrap()
    }

    /// Returns every change that is possible now.
    pub fn next_changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for name in ["a", "b"] {
            if !self.last().writer.set.contains_key(name) {
                changes.push(Change::Create(name));
                continue;
            }
            changes.extend([Change::Remove(name), Change::Reset(name)]);
            if self.kind != Kind::KafkaGroups {
                changes.push(Change::EditFilter(name));
            }
        }
        // A mirror cannot create a consumer with the name of one that it has imported.
        if self.last().mirror.set.contains_key("a") {
            changes.push(Change::RemoveLocal);
        } else if !self.last().writer.set.contains_key("a") {
            changes.push(Change::CreateLocal);
        }
        changes
    }

    pub fn then(&self, change: Change) -> Self {
        let mut next = self.clone();
        next.changes.push(change);
        let time_us = self.states.len() as u64 + 1;
        next.states.push(Rc::new(self.last().after(self.kind, change, time_us)));
        next
    }
}
