//! After any history of up to four changes to consumers, a recovery, a forced promotion or a restore leaves a set of consumers that
//! the stream really had, and no consumer skips a message.
//!
//! Each of three shards continues from its state after any of the changes. The test uses the real state machines and the rule of
//! `consumer_set`. It runs every history, with a share of the lags and events. `EXHAUSTIVE=1` runs all of them.

mod history;
mod limits;

use std::collections::BTreeSet;

use mainstem::machine::FEATURE_LEVEL;
use mainstem_core::wire::internal::v1 as pb;

use crate::support::copies::Copy;
use history::{Consumer, History, Kind, SHARDS, config, publish};

const CHANGES: usize = 4;
/// The interval between the cases that run by default. It is a prime, so that each history gets other cases.
const STRIDE: usize = 53;
/// A time after all changes. The marks of the epochs follow it.
const NOW_US: u64 = 100;

/// The number of changes that each shard has applied.
type Applied = [usize; SHARDS];

#[derive(Debug, Clone, std::marker::Copy)]
enum Event {
    /// The writer's shards that lag are recovered.
    Recovery,
    ForcedPromotion,
    /// The mirror's shards that lag are recovered, and the mirror is then promoted by force.
    RecoveryOfMirror,
    /// A forced promotion, after which the first shard is recovered from a replica that has missed it.
    LostPromotion {
        survivor: usize,
        adopted_by_one: bool,
    },
    Restore,
}

struct Case<'a> {
    history: &'a History,
    applied: Applied,
    shards: [Copy; SHARDS],
    /// The revision of the stream's settings.
    revision: u64,
    /// The sequences that each shard had before the event, and those that it has stored since.
    old: [BTreeSet<u64>; SHARDS],
    new: [BTreeSet<u64>; SHARDS],
}

fn sequences(copy: &Copy) -> BTreeSet<u64> {
    copy.contents().into_keys().collect()
}

impl<'a> Case<'a> {
    fn new(history: &'a History, applied: Applied, in_mirror: bool) -> Self {
        let shards = std::array::from_fn(|index| {
            let state = &history.states[applied[index]];
            let region = if in_mirror { &state.mirror } else { &state.writer };
            region.shards[index].snapshot()
        });
        Self {
            history,
            applied,
            old: shards.each_ref().map(sequences),
            new: Default::default(),
            shards,
            revision: 0,
        }
    }

    fn lags(&self, index: usize) -> bool {
        self.applied[index] < self.history.changes.len()
    }

    /// Applies a recovery of the shards in `is_recovered`. A writer also begins a forced epoch, and stores new messages.
    fn update(&mut self, follows: bool, is_recovered: [bool; SHARDS]) {
        self.revision += 1;
        let mark = NOW_US + self.revision;
        for (index, copy) in self.shards.iter_mut().enumerate() {
            let mut config = config(self.history.kind, index, follows);
            config.recovery_mark = if is_recovered[index] {
                mark
            } else {
                copy.machine.config().recovery_mark
            };
            if !follows {
                config.epoch_mark = mark;
                config.epoch_number = self.revision + 1;
                config.awaits_consumers = true;
            }
            copy.update(self.revision, config);
        }
        if !follows {
            self.publish();
        }
    }

    fn publish(&mut self) {
        for (copy, new) in self.shards.iter_mut().zip(&mut self.new) {
            new.extend(publish(copy, NOW_US));
        }
    }

    /// Does the background work of the shards' leaders.
    fn settle(&mut self) {
        let [first, one, two] = &mut self.shards;
        if first.machine.config().collects_consumers() {
            first.collect(&[one, two], SHARDS as u32);
        }
        // This gives a mirror without local consumers its first version.
        first.complete();
        one.adopt(first);
        two.adopt(first);
    }

    /// Imports each shard's consumers as a restore does, aligns them with the first shard's, and opens the stream.
    fn restore(&mut self) {
        let kind = self.history.kind;
        for (index, copy) in self.shards.iter_mut().enumerate() {
            let mut restored = Copy::unchecked(config(kind, index, true));
            restored.mirror(&copy.part(copy.machine.floor(), usize::MAX));
            restored.import_consumers(pb::ConsumerChanges {
                checkpoints: Vec::from_iter(copy.machine.consumers().flat_map(|(_, state)| state.checkpoint())),
                ..Default::default()
            });
            *copy = restored;
        }
        let [first, others @ ..] = &mut self.shards;
        for (index, copy) in (1..).zip(others) {
            let mut ids = copy.consumer_ids();
            ids.retain(|id| {
                let own = copy.machine.consumer(*id).unwrap().consumer();
                let wanted = first.machine.consumer(*id);
                wanted.is_some_and(|wanted| own.keeps_restored_position(wanted.consumer(), kind.retention()))
            });
            copy.import_consumers(pb::ConsumerChanges {
                existing: Some(pb::ConsumerIds { ids: ids.clone() }),
                ..Default::default()
            });
            for (id, wanted) in first.machine.consumers().filter(|(id, _)| !ids.contains(id)) {
                let set = pb::SetConsumer {
                    replaces: id,
                    is_restored: true,
                    ..pb::SetConsumer::for_shard(wanted.consumer().clone(), index)
                };
                copy.apply(|m, v, s| m.apply_set_consumer(v, s, FEATURE_LEVEL, &set).unwrap().unwrap());
            }
        }
        for (index, copy) in self.shards.iter_mut().enumerate() {
            copy.update(1, config(kind, index, false));
        }
        self.publish();
    }

    /// Returns the consumers of the first shard, if they are those that the stream had after `changes`. With local consumers,
    /// each comes with the namesake that it has displaced.
    fn set_after(&self, changes: usize, with_local: bool) -> Option<Vec<(&'a Consumer, Option<&'a Consumer>)>> {
        let state = &self.history.states[changes];
        let local = state.mirror.set.iter().filter(|_| with_local);
        let mut names = BTreeSet::from_iter(state.writer.set.keys().chain(local.map(|(name, _)| name)).copied());
        let mut found = Vec::new();
        for status in self.shards[0].statuses() {
            let name = names.take(status.name())?;
            let (original, local) = (
                state.writer.set.get(name),
                state.mirror.set.get(name).filter(|_| with_local),
            );
            let is_it = |it: &&Consumer| it.record.is_same_change(&status.consumer);
            found.push(match (original.filter(is_it), local.filter(is_it)) {
                (Some(kept), _) => (kept, local),
                (_, kept) => (kept?, original),
            });
        }
        names.is_empty().then_some(found)
    }

    /// Checks that the stream has the consumers that it had after one of these numbers of changes.
    fn check(&mut self, candidates: &[usize], with_local: bool) -> Result<(), String> {
        self.settle();
        let set = candidates
            .iter()
            .find_map(|changes| self.set_after(*changes, with_local));
        let set = set.ok_or_else(|| format!("the stream never had {:?}", self.shards[0].consumer_ids()))?;
        let query = pb::ConsumerSetQuery {
            with_fingerprints: true,
            ..Default::default()
        };
        let first = self.shards[0].query_set(&query);
        for index in 0..SHARDS {
            let own = self.shards[index].query_set(&query);
            if (&own.fingerprints, own.own) != (&first.fingerprints, first.own) {
                return Err(format!("shard {index} has other consumers"));
            }
            self.shards[index].expire(0);
            let retained = sequences(&self.shards[index]);
            for (kept, displaced) in &set {
                // The members of both Kafka groups continue in the one that remains.
                let merged = displaced.filter(|_| self.history.kind == Kind::KafkaGroups);
                for sequence in std::iter::once(*kept)
                    .chain(merged)
                    .flat_map(|owner| self.owed(owner, index))
                {
                    if !retained.contains(&sequence) || !self.delivers(index, kept.record.id, sequence) {
                        return Err(format!("consumer {} skips {sequence} in shard {index}", kept.record.id));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the messages of a shard that a consumer must still receive.
    fn owed(&self, consumer: &Consumer, index: usize) -> Vec<u64> {
        let id = consumer.record.id;
        let has_it = |state: &&std::rc::Rc<history::State>| {
            let mut all = state.writer.set.values().chain(state.mirror.set.values());
            all.any(|other| other.record == consumer.record)
        };
        let last_state = self.history.states.iter().rfind(has_it).unwrap();
        let later = last_state.writer.shards[0].machine.tail().get()..;
        let mut all = last_state.writer.set.values().chain(last_state.mirror.set.values());
        let owed = &all.find(|other| other.record.id == id).unwrap().owed;
        let is_owed = |sequence: &&u64| owed.contains(*sequence) || later.contains(*sequence);
        let is_processed = |sequence: &&u64| self.history.last().processed.contains(&(id, **sequence));
        let old = self.old[index].iter().filter(is_owed).filter(|it| !is_processed(it));
        old.chain(&self.new[index])
            .copied()
            .filter(|sequence| consumer.wants(*sequence))
            .collect()
    }

    fn delivers(&self, index: usize, id: u64, sequence: u64) -> bool {
        let state = self.shards[index].machine.consumer(id).unwrap();
        if self.history.kind == Kind::KafkaGroups {
            // Without an offset, clients start at the end by default.
            return state.status().committed.is_some_and(|offset| offset.next <= sequence);
        }
        state.finished_in(sequence..sequence + 1).is_empty()
    }
}

fn run(history: &History, applied: Applied, event: Event) -> Result<(), String> {
    let in_mirror = !matches!(event, Event::Recovery | Event::Restore);
    let mut case = Case::new(history, applied, in_mirror);
    let lagging = std::array::from_fn(|index| case.lags(index));
    let newest = history.changes.len();
    match event {
        Event::Recovery => {
            case.update(false, lagging);
            case.check(&[newest], false)
        }
        Event::ForcedPromotion => {
            case.update(false, [false; SHARDS]);
            case.check(&[applied[0]], true)
        }
        Event::RecoveryOfMirror => {
            case.update(true, lagging);
            case.settle();
            case.update(false, [false; SHARDS]);
            case.check(&[newest], true)
        }
        Event::LostPromotion {
            survivor,
            adopted_by_one,
        } => {
            case.update(false, [false; SHARDS]);
            if adopted_by_one {
                let [first, one, _] = &mut case.shards;
                one.adopt(first);
            }
            case.shards[0] = history.states[survivor].mirror.shards[0].snapshot();
            case.old[0] = sequences(&case.shards[0]);
            case.new[0].clear();
            case.update(false, [true, false, false]);
            if adopted_by_one {
                return case.check(&[applied[0]], true);
            }
            // The writer's consumers must be the newest that survive. The local ones are those of the same shard.
            let mut candidates = vec![survivor, applied[1], applied[2]];
            let version = |changes: &usize| history.states[*changes].writer.shards[0].machine.consumer_set().own;
            let newest = version(candidates.iter().max().unwrap());
            candidates.retain(|changes| version(changes) == newest);
            case.check(&candidates, true)
        }
        Event::Restore => {
            case.restore();
            case.check(&[applied[0]], false)
        }
    }
}

/// Returns the cases in which some shard has the last change. A shorter history has the others.
fn cases(changes: usize) -> Vec<(Applied, Event)> {
    let mut cases = Vec::new();
    let counts = || 0..=changes;
    let all = counts().flat_map(|first| counts().flat_map(move |one| counts().map(move |two| [first, one, two])));
    for applied in all.filter(|applied| applied.contains(&changes)) {
        let mut events = vec![
            Event::Recovery,
            Event::ForcedPromotion,
            Event::RecoveryOfMirror,
            Event::Restore,
        ];
        for survivor in 0..=applied[0] {
            events.extend([false, true].map(|adopted_by_one| Event::LostPromotion {
                survivor,
                adopted_by_one,
            }));
        }
        cases.extend(events.into_iter().map(|event| (applied, event)));
    }
    cases
}

fn check_all(kind: Kind) {
    let stride = if std::env::var_os("EXHAUSTIVE").is_some() {
        1
    } else {
        STRIDE
    };
    let (mut histories, mut count, mut failures) = (0, 0, Vec::new());
    let mut pending = vec![History::new(kind)];
    while let Some(history) = pending.pop() {
        histories += 1;
        for (applied, event) in cases(history.changes.len()) {
            count += 1;
            if count % stride == 0
                && let Err(why) = run(&history, applied, event)
            {
                failures.push(format!("{:?} {applied:?} {event:?}: {why}", history.changes));
            }
        }
        if history.changes.len() < CHANGES {
            pending.extend(history.next_changes().into_iter().map(|change| history.then(change)));
        }
    }
    println!("{kind:?}: {histories} histories, {} of {count} cases", count / stride);
    failures.sort_by_key(String::len);
    let shortest = &failures[..failures.len().min(12)];
    assert!(
        failures.is_empty(),
        "{} cases fail:\n{}",
        failures.len(),
        shortest.join("\n")
    );
}

#[test]
fn streams() {
    check_all(Kind::Stream);
}

#[test]
fn interest_streams() {
    check_all(Kind::Interest);
}

#[test]
fn work_queues() {
    check_all(Kind::WorkQueue);
}

#[test]
fn kafka_groups() {
    check_all(Kind::KafkaGroups);
}
