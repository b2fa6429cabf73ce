//! Checks a shard's consumers against a model that tracks the state of each message.

mod acks;
mod cleanup;
mod edits;
mod fairness;
mod filters;
mod ownership;
mod pacing;
mod standby;

use std::collections::BTreeMap;

use mainstem::machine::{Claimed, GroupOutcome};
use mainstem::model::Sequence;
use mainstem_core::wire::internal::v1::{self as pb, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSharing, ConsumerSpec, RetentionPolicy};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::SHARD;
use crate::support::replica::Replica;

pub const WAIT: u64 = 100;

/// The modelled state of a claimed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MessageState {
    Held { session: u64, due: u64, attempt: u32 },
    Waiting { from: u64, attempt: u32 },
    Dead,
    Done,
}

pub fn spec(name: &str) -> ConsumerSpec {
    ConsumerSpec {
        name: name.into(),
        ack_wait_us: Some(WAIT),
        ..ConsumerSpec::default()
    }
}

pub fn settled(kind: SettledKind, range: (u64, u64)) -> pb::Settled {
    pb::Settled {
        kind: kind.into(),
        ranges: vec![range.0, range.1],
        ..pb::Settled::default()
    }
}

/// The reference model of one consumer.
struct Model {
    id: u64,
    max_deliver: u32,
    max_pending: u64,
    next: u64,
    states: BTreeMap<u64, MessageState>,
    numbers: BTreeMap<u64, u64>,
}

impl Model {
    fn failed(&self, attempt: u32, from: u64) -> MessageState {
        if self.max_deliver > 0 && attempt >= self.max_deliver {
            MessageState::Dead
        } else {
            MessageState::Waiting { from, attempt }
        }
    }

    fn pass_time(&mut self, now: u64) {
        for sequence in 1..self.next {
            if let Some(MessageState::Held { due, attempt, .. }) = self.states.get(&sequence).copied()
                && due <= now
            {
                let state = self.failed(attempt, 0);
                self.states.insert(sequence, state);
            }
        }
    }

    /// Returns the messages that are held by a client or waiting for one.
    fn pending(&self) -> impl Iterator<Item = u64> {
        let is_pending = |state| matches!(state, MessageState::Held { .. } | MessageState::Waiting { .. });
        self.states
            .iter()
            .filter(move |(_, state)| is_pending(**state))
            .map(|(sequence, _)| *sequence)
    }

    /// Returns whether more messages may be delivered for the first time.
    fn has_capacity(&self) -> bool {
        let was_delivered = |state: &&MessageState| {
            matches!(
                state,
                MessageState::Held { .. } | MessageState::Waiting { attempt: 1.., .. }
            )
        };
        (self.states.values().filter(was_delivered).count() as u64) < self.max_pending
    }

    fn settle(&mut self, kind: SettledKind, range: std::ops::Range<u64>, now: u64) {
        for sequence in range {
            let Some(state) = self.states.get(&sequence).copied() else {
                continue;
            };
            let new = match (kind, state) {
                (SettledKind::Done, _) => MessageState::Done,
                (_, MessageState::Done) => MessageState::Done,
                (SettledKind::Returned, MessageState::Held { attempt, .. }) => self.failed(attempt, now),
                (SettledKind::Dead, _) => MessageState::Dead,
                (SettledKind::Revived, MessageState::Dead) => MessageState::Waiting { from: 0, attempt: 0 },
                (_, other) => other,
            };
            self.states.insert(sequence, new);
        }
    }

    /// Checks that a claim received only eligible messages, and records them.
    fn claimed(&mut self, claims: &[Claimed], session: u64, max: u64, tail: u64, now: u64) {
        let mut count = 0;
        let had_room = self.has_capacity();
        for run in claims {
            for sequence in run.first.get()..run.first.get() + run.count {
                count += 1;
                let attempt = match self.states.get(&sequence) {
                    None => {
                        assert_eq!(sequence, self.next, "new messages are claimed in order");
                        self.next += 1;
                        1
                    }
                    Some(MessageState::Waiting { from, attempt }) => {
                        assert!(*from <= now, "the message was claimed before its delay ended");
                        attempt + 1
                    }
                    other => panic!("{sequence} was claimed, which is {other:?}"),
                };
                assert_eq!(run.attempt, attempt, "each delivery counts as one attempt");
                let due = now + WAIT;
                self.states
                    .insert(sequence, MessageState::Held { session, due, attempt });
            }
        }
        assert!(count <= max && self.next <= tail);
        let has_room = had_room && self.has_capacity();
        let is_waiting = |state: &MessageState| matches!(state, MessageState::Waiting { from, attempt } if *from <= now && (*attempt > 0 || has_room));
        let is_more = self.states.values().any(is_waiting) || (self.next < tail && has_room);
        assert!(
            count == max || !is_more,
            "a claim for {max} messages received only {count}"
        );
    }
}

/// Runs a random history and returns all writes. If `restarts` is true, the replica restarts after every step.
fn run_history(seed: u64, retention: RetentionPolicy, restarts: bool) -> Vec<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut replica = Replica::keeping(retention);
    let mut models = Vec::new();
    let consumers = if retention == RetentionPolicy::WorkQueue { 1 } else { 2 };
    for id in 1..=consumers {
        let (max_deliver, max_pending) = (random.random_range(0..4), random.random_range(1..40));
        let spec = ConsumerSpec {
            max_deliver,
            max_ack_pending: max_pending,
            ..spec(&format!("c{id}"))
        };
        assert!(matches!(replica.set(id, 1, 1, spec), GroupOutcome::ConsumerSet(Ok(_))));
        models.push(Model {
            id,
            max_deliver,
            max_pending: u64::from(max_pending),
            next: 1,
            states: BTreeMap::new(),
            numbers: BTreeMap::new(),
        });
    }
    let (mut now, mut purged) = (1_000, 1);
    for _ in 0..150 {
        now += random.random_range(0..WAIT / 2);
        match random.random_range(0..30) {
            0..6 => replica.publish(random.random_range(1..20), now),
            // The purge can include held messages, which must then stop counting as pending.
            6 => {
                purged = random.random_range(purged..=replica.shard().tail().get());
                replica.apply(Op::Purge(pb::Purge {
                    shard_id: SHARD.get(),
                    before_sequence: Some(purged),
                    ..pb::Purge::default()
                }));
                for model in &mut models {
                    model
                        .states
                        .extend((1..purged).map(|sequence| (sequence, MessageState::Done)));
                    model.next = model.next.max(purged);
                }
            }
            _ => {
                let tail = replica.shard().tail().get();
                let model_at = random.random_range(0..models.len());
                let model = &mut models[model_at];
                model.pass_time(now);
                let mut acks = Vec::new();
                for _ in 0..random.random_range(0..4) {
                    let kinds = [
                        SettledKind::Done,
                        SettledKind::Done,
                        SettledKind::Returned,
                        SettledKind::Dead,
                        SettledKind::Revived,
                    ];
                    let kind = kinds[random.random_range(0..kinds.len())];
                    let first = random.random_range(1..tail + 1);
                    let count = random.random_range(1..12);
                    acks.push(settled(kind, (first, count)));
                    model.settle(kind, first..first + count, now);
                }
                let (session, max) = (random.random_range(1..4), random.random_range(1..15));
                let number = model.numbers.entry(session).or_default();
                *number += 1;
                let claim = pb::Claim {
                    session,
                    number: *number,
                    max,
                    ..pb::Claim::default()
                };
                let consume = pb::Consume {
                    consumer: model.id,
                    time_us: now,
                    settled: acks,
                    claims: vec![claim],
                    ..pb::Consume::default()
                };
                let claims = replica.consume(consume.clone());
                model.claimed(&claims[0], session, max, tail, now);
                // Retry the claim, as after a lost response.
                let again = pb::Consume {
                    settled: Vec::new(),
                    ..consume
                };
                assert_eq!(replica.consume(again), claims);
                let status = replica.shard().consumer(model.id).unwrap().status();
                assert_eq!(
                    (status.next, status.pending, status.ack_floor),
                    (
                        model.next,
                        model.pending().count() as u64,
                        model.pending().next().unwrap_or(model.next)
                    ),
                    "seed {seed}"
                );
            }
        }
        if restarts {
            replica.restart();
        }
        check_retained(&replica, &models, (retention, purged), seed);
    }
    replica.store.0.take().writes
}

/// Checks that messages are deleted exactly when the retention policy allows.
fn check_retained(replica: &Replica, models: &[Model], (retention, purged): (RetentionPolicy, u64), seed: u64) {
    let tail = replica.shard().tail().get();
    let is_done = |sequence: &u64| match retention {
        RetentionPolicy::Unspecified | RetentionPolicy::Limits => false,
        RetentionPolicy::WorkQueue | RetentionPolicy::Interest => models
            .iter()
            .all(|model| model.states.get(sequence) == Some(&MessageState::Done)),
    };
    let expected: Vec<u64> = (purged..tail).filter(|sequence| !is_done(sequence)).collect();
    let retained = replica.store.retained(replica.shard().floor());
    let retained: Vec<u64> = retained.into_iter().map(|(sequence, _)| sequence).collect();
    assert_eq!(retained, expected, "seed {seed}, {retention:?}");
    assert_eq!(replica.shard().messages(), expected.len() as u64);
}

#[test]
fn consumers_match_the_model() {
    for seed in crate::support::seeds(30) {
        for retention in [
            RetentionPolicy::Limits,
            RetentionPolicy::Interest,
            RetentionPolicy::WorkQueue,
        ] {
            let is_same = run_history(seed, retention, false) == run_history(seed, retention, true);
            assert!(
                is_same,
                "seed {seed}, {retention:?}: a restarting replica wrote different bytes"
            );
        }
    }
}

pub fn claim(session: u64, number: u64, max: u64) -> pb::Claim {
    pb::Claim {
        session,
        number,
        max,
        ..pb::Claim::default()
    }
}

fn first(claims: &[Vec<Claimed>]) -> Option<(u64, u64, u32)> {
    let run = claims[0].first()?;
    Some((run.first.get(), run.count, run.attempt))
}

#[test]
fn ended_session_returns_its_messages() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, spec("c"));
    replica.publish(10, 1_000);
    let consume = |settled: Vec<pb::Settled>, claim: pb::Claim| pb::Consume {
        consumer: 1,
        time_us: 1_000,
        settled,
        claims: vec![claim],
        ..pb::Consume::default()
    };
    assert_eq!(
        first(&replica.consume(consume(vec![], claim(7, 1, 6)))),
        Some((1, 6, 1))
    );
    let unused = pb::Settled {
        session: 7,
        ..settled(SettledKind::Unused, (4, 3))
    };
    let ended = pb::Settled {
        kind: SettledKind::Ended.into(),
        session: 7,
        ..pb::Settled::default()
    };
    let claims = replica.consume(consume(vec![unused, ended], claim(8, 1, 20)));
    let runs: Vec<_> = claims[0]
        .iter()
        .map(|run| (run.first.get(), run.count, run.attempt))
        .collect();
    assert_eq!(
        runs,
        [(1, 3, 2), (4, 7, 1)],
        "unused deliveries do not count as attempts"
    );
}

#[test]
fn exclusive_consumer_has_one_holder() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    let exclusive = ConsumerSpec {
        sharing: ConsumerSharing::Exclusive.into(),
        ..spec("c")
    };
    replica.set(1, 1, 1, exclusive);
    replica.publish(10, 1_000);
    let mut consume = |claim: pb::Claim| {
        replica.consume(pb::Consume {
            consumer: 1,
            time_us: 1_000,
            claims: vec![claim],
            ..pb::Consume::default()
        })
    };
    assert_eq!(first(&consume(claim(7, 1, 2))), Some((1, 2, 1)));
    assert_eq!(first(&consume(claim(8, 1, 2))), None);
    assert_eq!(
        first(&consume(claim(0, 0, 2))),
        None,
        "a call without a session cannot hold the consumer"
    );
    let takes_over = pb::Claim {
        takes_over: true,
        ..claim(8, 2, 3)
    };
    assert_eq!(
        first(&consume(takes_over)),
        Some((1, 2, 2)),
        "the former holder's messages are delivered first"
    );
    assert_eq!(first(&consume(claim(7, 2, 2))), None);
}

#[test]
fn fast_clock_does_not_delay_redelivery() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, spec("c"));
    replica.publish(2, 1_000);
    let hour = 3_600_000_000;
    let mut consume = |time_us: u64, number: u64| {
        replica.consume(pb::Consume {
            consumer: 1,
            time_us,
            claims: vec![claim(7, number, 10)],
            ..pb::Consume::default()
        })
    };
    assert_eq!(first(&consume(hour + 1_000, 1)), Some((1, 2, 1)));
    assert_eq!(first(&consume(1_000, 2)), None, "the ack wait has restarted");
    assert_eq!(first(&consume(1_000 + WAIT, 3)), Some((1, 2, 2)));
}

#[test]
fn first_shard_rejects_conflicting_consumers() {
    let mut replica = Replica::keeping(RetentionPolicy::WorkQueue);
    let filtered = |name: &str, filter: &str| ConsumerSpec {
        filters: vec![filter.into()],
        ..spec(name)
    };
    let rejected = |outcome: GroupOutcome| matches!(outcome, GroupOutcome::ConsumerSet(Err(_)));
    assert!(!rejected(replica.set(1, 1, 1, filtered("a", "x.*"))));
    assert!(rejected(replica.set(2, 1, 1, filtered("b", "x.1"))), "they overlap");
    assert!(rejected(replica.set(2, 1, 1, filtered("a", "y"))), "the name is taken");
    assert!(!rejected(replica.set(2, 1, 1, filtered("b", "y"))));
    assert!(
        rejected(replica.set(2, 3, 1, filtered("b", "y"))),
        "the revision does not follow the current one"
    );
    assert!(!rejected(replica.set(2, 2, 1, filtered("b", "y"))));
    let remove = Op::RemoveConsumer(pb::RemoveConsumer {
        shard_id: SHARD.get(),
        consumer: 1,
    });
    assert!(matches!(
        replica.apply(remove.clone()),
        GroupOutcome::ConsumerRemoved { existed: true, .. }
    ));
    assert!(matches!(
        replica.apply(remove),
        GroupOutcome::ConsumerRemoved { existed: false, .. }
    ));
    replica.restart();
    assert_eq!(replica.shard().consumers().count(), 1);
    assert_eq!(replica.shard().floor(), Sequence::FIRST);
}

/// Despite timeouts, lost clients and naks, the messages of a key are held by one session at a time and delivered in
/// order.
#[test]
fn key_is_held_by_one_session_at_a_time() {
    for seed in crate::support::seeds(30) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut replica = Replica::keeping(RetentionPolicy::Limits);
        let keyed = ConsumerSpec {
            sharing: ConsumerSharing::Keyed.into(),
            max_ack_pending: random.random_range(1..20),
            ..spec("c")
        };
        replica.set(1, 1, 1, keyed);
        // The key of each message, and the session that holds it.
        let (mut keys, mut held) = (BTreeMap::new(), BTreeMap::new());
        let mut done = std::collections::BTreeSet::new();
        let (mut tail, mut next, mut now, mut number) = (1u64, 1u64, 1_000u64, 0);
        let mut step = 0;
        while step < 80 || done.len() < keys.len() {
            step += 1;
            assert!(step < 20_000, "seed {seed}: a message is never delivered");
            if step < 80 {
                let count = random.random_range(0..6u64);
                if count > 0 {
                    replica.publish(count as usize, now);
                }
                keys.extend((tail..tail + count).map(|sequence| (sequence, random.random_range(1u32..5))));
                tail += count;
            }
            now += random.random_range(1..30);
            // Messages that were not acknowledged in time can be redelivered to other sessions.
            held.retain(|_, (_, due)| *due > now);
            let mut settled = Vec::new();
            for _ in 0..random.random_range(0..4) {
                let Some((&sequence, &(session, _))) = held.iter().nth(random.random_range(0..held.len().max(1)))
                else {
                    break;
                };
                let kind = match random.random_range(0..5) {
                    0 => SettledKind::Returned,
                    1 => SettledKind::Unused,
                    _ => SettledKind::Done,
                };
                if kind == SettledKind::Done {
                    done.insert(sequence);
                }
                held.remove(&sequence);
                settled.push(pb::Settled {
                    session,
                    ..self::settled(kind, (sequence, 1))
                });
            }
            let upto = tail.min(next + 7);
            let seen = pb::Keys {
                from: next,
                upto,
                offsets: (0..(upto - next) as u32).collect(),
                keys: (next..upto).map(|sequence| keys[&sequence]).collect(),
            };
            next = upto;
            number += 1;
            let session = random.random_range(7..10);
            let consume = pb::Consume {
                consumer: 1,
                time_us: now,
                settled,
                keys: Some(seen),
                claims: vec![claim(session, number, random.random_range(1..8))],
                ..pb::Consume::default()
            };
            let claims = replica.consume(consume.clone());
            let mut last = BTreeMap::new();
            for run in &claims[0] {
                for sequence in run.first.get()..run.first.get() + run.count {
                    let key = keys[&sequence];
                    assert!(
                        !done.contains(&sequence) && !held.contains_key(&sequence),
                        "seed {seed}: {sequence}"
                    );
                    assert!(
                        last.insert(key, sequence).is_none_or(|before| before < sequence),
                        "seed {seed}"
                    );
                    let earlier = keys.range(..sequence).filter(|(_, other)| **other == key);
                    for (earlier, _) in earlier.filter(|(earlier, _)| !done.contains(earlier)) {
                        let with = held.get(earlier).map(|(session, _)| *session);
                        assert_eq!(with, Some(session), "seed {seed}: {earlier} before {sequence}");
                    }
                    held.insert(sequence, (session, now + WAIT));
                }
            }
            let others = held.iter().filter(|(_, (with, _))| *with != session);
            let others: std::collections::BTreeSet<u32> = others.map(|(sequence, _)| keys[sequence]).collect();
            assert!(
                last.keys().all(|key| !others.contains(key)),
                "seed {seed}: two sessions hold the same key"
            );
            // Retry the claim, as after a lost response.
            let again = pb::Consume {
                settled: vec![],
                keys: None,
                ..consume
            };
            assert_eq!(replica.consume(again), claims, "seed {seed}");
            if random.random_bool(0.1) {
                replica.restart();
            }
        }
    }
}

#[test]
fn late_command_does_not_recreate_consumer() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, spec("c"));
    replica.apply(Op::RemoveConsumer(pb::RemoveConsumer {
        shard_id: SHARD.get(),
        consumer: 1,
    }));
    replica.restart();
    replica.set(1, 2, 1, spec("c"));
    assert_eq!(replica.shard().consumers().count(), 0);
    replica.set(2, 1, 1, spec("c"));
    assert_eq!(replica.shard().consumers().count(), 1);
}

/// With `last_per_subject`, the last messages of some subjects precede the consumer's start position.
#[test]
fn earlier_messages_come_first() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.publish(10, 1_000);
    replica.apply(Op::SetConsumer(pb::SetConsumer {
        shard_id: SHARD.get(),
        consumer: Some(pb::ConsumerRecord {
            id: 1,
            revision: 1,
            spec: Some(ConsumerSpec {
                max_ack_pending: 3,
                ..spec("c")
            }),
            ..pb::ConsumerRecord::default()
        }),
        next: 9,
        earlier: vec![2, 1, 5, 2],
        ..pb::SetConsumer::default()
    }));
    let mut take = |number: u64, settled: Vec<pb::Settled>| {
        let claims = replica.consume(pb::Consume {
            consumer: 1,
            time_us: 1_000,
            settled,
            claims: vec![claim(7, number, 10)],
            ..pb::Consume::default()
        });
        let runs = claims[0].iter().map(|run| (run.first.get(), run.count, run.attempt));
        runs.collect::<Vec<_>>()
    };
    assert_eq!(take(1, vec![]), [(2, 1, 1), (5, 2, 1)]);
    assert_eq!(take(2, vec![]), [], "max_ack_pending is reached");
    assert_eq!(take(3, vec![settled(SettledKind::Done, (1, 6))]), [(9, 2, 1)]);
}
