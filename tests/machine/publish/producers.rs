//! Checks that an ack always refers to the bytes that were sent.
//!
//! In the random histories, producers restart with the same id and epoch while batches are in flight, retry
//! unacknowledged batches, and reuse the sequences of rejected batches.

mod embedded;

use std::assert_matches;
use std::collections::{BTreeMap, HashSet, VecDeque};

use bytes::Bytes;
use mainstem::machine::{FEATURE_LEVEL, GroupMachine, GroupOutcome, ItemOutcome, PublishRejection, batch_digest};
use mainstem::model::batch::Codec;
use mainstem::model::{Sequence, Term};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::{DiscardPolicy, Limits};
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestError, TestRng, TestRunner};

use crate::support::{GROUP, Record, SHARD, Store, encode};

/// A replica whose store keeps trimmed batches, so that tests can check where each batch was stored.
struct Shard {
    machine: GroupMachine,
    store: Store,
    level: u32,
}

impl Shard {
    fn new(level: u32, limits: Limits) -> Self {
        let mut shard = Self {
            machine: GroupMachine::data(GROUP, []),
            store: Store::new(true),
            level,
        };
        let config = pb::ShardConfig {
            limits: Some(limits),
            producers_max: 10,
            producer_idle_us: 1 << 40,
            ..pb::ShardConfig::default()
        };
        shard.apply(Op::CreateShard(pb::CreateShard {
            shard_id: SHARD.get(),
            config: Some(config),
        }));
        shard
    }

    fn apply(&mut self, op: Op) -> GroupOutcome {
        let command = pb::GroupCommand {
            feature_level: self.level,
            op: Some(op),
        };
        let view = self.store.clone();
        let applied = self
            .machine
            .apply(&view, &mut self.store.clone(), Term::new(1), &command);
        applied.unwrap()
    }

    fn publish(&mut self, items: Vec<pb::PublishItem>) -> Vec<ItemOutcome> {
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us: 1,
            items,
            ..pb::Publish::default()
        };
        match self.apply(Op::Publish(publish)) {
            GroupOutcome::Published(outcomes) => outcomes,
            other => panic!("{other:?}"),
        }
    }

    fn purge(&mut self) {
        self.apply(Op::Purge(pb::Purge {
            shard_id: SHARD.get(),
            ..pb::Purge::default()
        }));
    }

    fn restart(&mut self) {
        self.machine = GroupMachine::data(GROUP, [self.store.load()]);
    }

    /// Returns a producer's last consumed sequence in `epoch`.
    fn last(&self, id: u64, epoch: u64) -> u64 {
        let known = self.machine.shard(SHARD).unwrap().producer(id);
        known.filter(|(of, _)| *of == epoch).map_or(0, |(_, last)| last)
    }
}

/// Returns a batch with one unique message.
fn batch(token: u64) -> Bytes {
    let record = Record {
        subject: format!("s.{token}"),
        id: None,
        payload: 5,
    };
    encode(&[record], [Codec::None, Codec::Lz4][token as usize % 2])
}

fn item(id: u64, epoch: u64, sequence: u64, batch: Bytes) -> pb::PublishItem {
    pb::PublishItem {
        batch,
        producer: Some(pb::ProducerStamp {
            producer_id: id,
            epoch,
            sequence,
        }),
        ..pb::PublishItem::default()
    }
}

#[derive(Debug, Clone)]
enum Step {
    Send(usize),
    /// The producer restarts. It learns its last consumed sequence, but knows nothing of the batches in flight.
    Restart {
        program: usize,
        newer: bool,
    },
    /// The producer loses its session and retries its unacknowledged batches.
    Retry(usize),
    /// A forwarded request times out. A copy stays in flight while the request is retried.
    Copy(prop::sample::Index),
    Apply(usize),
    Purge,
    /// The replica restarts.
    Reload,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let program = || 0..2usize;
    let step = prop_oneof![
        8 => program().prop_map(Step::Send),
        3 => (program(), prop::bool::weighted(0.2)).prop_map(|(program, newer)| Step::Restart { program, newer }),
        2 => program().prop_map(Step::Retry),
        1 => any::<prop::sample::Index>().prop_map(Step::Copy),
        6 => (1..4usize).prop_map(Step::Apply),
        1 => Just(Step::Purge),
        1 => Just(Step::Reload),
    ];
    prop::collection::vec(step, 1..60)
}

fn limits() -> impl Strategy<Value = Limits> {
    (prop::option::of(1..6u64), any::<bool>()).prop_map(|(max_messages, new)| Limits {
        max_messages,
        discard: if new {
            DiscardPolicy::New as i32
        } else {
            DiscardPolicy::Old as i32
        },
        ..Limits::default()
    })
}

#[derive(Debug, Clone)]
struct Sent {
    program: usize,
    epoch: u64,
    number: u64,
    token: u64,
}

struct Producer {
    epoch: u64,
    next: u64,
    waiting: Vec<Sent>,
}

struct Scenario {
    shard: Shard,
    producers: Vec<Producer>,
    in_flight: VecDeque<Sent>,
    tokens: u64,
    /// Batches that were rejected because another batch had used their sequence.
    never: HashSet<u64>,
}

impl Scenario {
    fn run(level: u32, limits: Limits, steps: &[Step]) -> Result<(), TestCaseError> {
        let program = || Producer {
            epoch: 1,
            next: 1,
            waiting: vec![],
        };
        let mut story = Self {
            shard: Shard::new(level, limits),
            producers: vec![program(), program()],
            in_flight: VecDeque::new(),
            tokens: 0,
            never: HashSet::new(),
        };
        for step in steps {
            story.step(step)?;
        }
        while !story.in_flight.is_empty() {
            story.apply(3)?;
        }
        let mut times: BTreeMap<String, u32> = BTreeMap::new();
        for (_, subject) in story.shard.store.retained(Sequence::FIRST) {
            *times.entry(subject).or_default() += 1;
        }
        prop_assert!(times.values().all(|times| *times == 1), "stored twice: {times:?}");
        for token in story.never {
            prop_assert!(
                !times.contains_key(&format!("s.{token}")),
                "{token} was stored although it was permanently rejected"
            );
        }
        Ok(())
    }

    fn step(&mut self, step: &Step) -> Result<(), TestCaseError> {
        match step {
            Step::Send(at) => {
                self.tokens += 1;
                let program = &mut self.producers[*at];
                let sent = Sent {
                    program: *at,
                    epoch: program.epoch,
                    number: program.next,
                    token: self.tokens,
                };
                program.next += 1;
                program.waiting.push(sent.clone());
                self.in_flight.push_back(sent);
            }
            Step::Restart { program: at, newer } => {
                let program = &mut self.producers[*at];
                program.epoch += u64::from(*newer);
                program.waiting.clear();
                program.next = self.shard.last(*at as u64 + 1, program.epoch) + 1;
            }
            Step::Retry(at) => self.in_flight.extend(self.producers[*at].waiting.iter().cloned()),
            Step::Copy(index) if !self.in_flight.is_empty() => {
                let copy = self.in_flight[index.index(self.in_flight.len())].clone();
                self.in_flight.push_back(copy);
            }
            Step::Copy(_) => {}
            Step::Apply(count) => self.apply(*count)?,
            Step::Purge => self.shard.purge(),
            Step::Reload => self.shard.restart(),
        }
        Ok(())
    }

    fn apply(&mut self, count: usize) -> Result<(), TestCaseError> {
        let sent: Vec<Sent> = self.in_flight.drain(..count.min(self.in_flight.len())).collect();
        let items = sent
            .iter()
            .map(|sent| item(sent.program as u64 + 1, sent.epoch, sent.number, batch(sent.token)));
        let outcomes = self.shard.publish(items.collect());
        for (sent, outcome) in sent.iter().zip(outcomes) {
            let program = &mut self.producers[sent.program];
            program.waiting.retain(|waiting| waiting.token != sent.token);
            match outcome {
                ItemOutcome::Stored(stored) => {
                    let state = self.shard.store.0.borrow();
                    let found = &state.batches[&stored.first].batch;
                    prop_assert_eq!(found, &batch(sent.token), "an ack for another batch: {:?}", sent);
                }
                ItemOutcome::Rejected(PublishRejection::ProducerSequenceReused) => drop(self.never.insert(sent.token)),
                // The sequence was not consumed, so the next batch can reuse it unless a later batch is already in
                // flight.
                ItemOutcome::Rejected(PublishRejection::StreamFull)
                    if (program.epoch, program.next) == (sent.epoch, sent.number + 1) =>
                {
                    program.next = sent.number;
                }
                ItemOutcome::Rejected(_) => {}
                ItemOutcome::AllDuplicates(item) => panic!("{item:?}"),
            }
        }
        Ok(())
    }
}

proptest! {
    #[test]
    fn ack_refers_to_the_bytes_that_were_sent(limits in limits(), steps in steps()) {
        Scenario::run(2, limits, &steps)?;
        Scenario::run(FEATURE_LEVEL, limits, &steps)?;
    }
}

/// Level 1 entries do not compare digests, so the scenarios must detect a wrong ack at that level.
#[test]
fn scenarios_detect_wrong_acks_at_level_1() {
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let config = ProptestConfig {
        failure_persistence: None,
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    };
    let found = TestRunner::new_with_rng(config, rng)
        .run(&(limits(), steps()), |(limits, steps)| Scenario::run(1, limits, &steps));
    match found {
        Err(TestError::Fail(why, _)) => assert!(why.message().contains("an ack for another batch"), "{why}"),
        other => panic!("{other:?}"),
    }
}

fn describe(outcome: &ItemOutcome) -> String {
    match outcome {
        ItemOutcome::Stored(stored) => format!("{} {}", stored.first, stored.whole_duplicate),
        ItemOutcome::AllDuplicates(_) => "duplicates".into(),
        ItemOutcome::Rejected(rejection) => rejection.reason().to_string(),
    }
}

/// A stored response belongs to the batch that consumed the sequence, even if that batch was rejected or has since been
/// purged.
#[test]
fn producer_sequence_identifies_one_batch() {
    let limits = Limits {
        max_message_bytes: Some(50),
        ..Limits::default()
    };
    let mut shard = Shard::new(2, limits);
    let large = |byte: usize| {
        let record = Record {
            subject: "s".into(),
            id: None,
            payload: 100 + byte,
        };
        encode(&[record], Codec::None)
    };
    let ask = |shard: &mut Shard, number, batch: Bytes| describe(&shard.publish(vec![item(1, 1, number, batch)])[0]);
    assert_eq!(ask(&mut shard, 1, batch(1)), "1 false");
    assert_eq!(ask(&mut shard, 2, large(1)), "MESSAGE_TOO_LARGE");
    for round in 0..3 {
        assert_eq!(ask(&mut shard, 1, batch(1)), "1 true", "{round}");
        assert_eq!(ask(&mut shard, 1, batch(2)), "PRODUCER_SEQUENCE_REUSED", "{round}");
        assert_eq!(ask(&mut shard, 2, large(1)), "MESSAGE_TOO_LARGE", "{round}");
        assert_eq!(ask(&mut shard, 2, large(2)), "PRODUCER_SEQUENCE_REUSED", "{round}");
        match round {
            0 => shard.purge(),
            _ => shard.restart(),
        }
    }
    assert_eq!(ask(&mut shard, 3, batch(3)), "2 false", "the next sequence is accepted");
}

/// A batch that a node now rejects may have been stored before the stream changed. The node proposes an empty batch
/// with the original digest.
#[test]
fn empty_placeholder_is_matched_by_digest() {
    let mut shard = Shard::new(2, Limits::default());
    let void = |number, token| pb::PublishItem {
        digest: Some(batch_digest(&batch(token))),
        ..item(1, 1, number, Bytes::new())
    };
    let mut ask = |item| describe(&shard.publish(vec![item])[0]);
    assert_eq!(ask(item(1, 1, 1, batch(1))), "1 false");
    assert_eq!(ask(void(1, 1)), "1 true");
    assert_eq!(ask(void(1, 2)), "PRODUCER_SEQUENCE_REUSED");
    assert_eq!(ask(void(2, 2)), "BAD_BATCH");
    assert_eq!(ask(item(1, 1, 2, batch(2))), "BAD_BATCH", "the sequence is consumed");
    assert_eq!(ask(item(1, 1, 2, batch(3))), "PRODUCER_SEQUENCE_REUSED");
}

/// Batches stored before an upgrade have no digest, so a retry is matched by its sequence alone.
#[test]
fn level_1_batches_are_matched_without_digest() {
    let mut shard = Shard::new(1, Limits::default());
    let ask = |shard: &mut Shard, number, token| {
        let outcome = describe(&shard.publish(vec![item(1, 1, number, batch(token))])[0]);
        shard.restart();
        outcome
    };
    assert_eq!(ask(&mut shard, 1, 1), "1 false");
    assert_eq!(ask(&mut shard, 1, 2), "1 true");
    let before = shard.store.0.borrow().producers.clone();
    let record = <pb::ProducerRecord as prost::Message>::decode(&before[&1][..]).unwrap();
    assert!(record.digests.is_empty(), "older nodes write the same bytes");
    shard.level = 2;
    assert_eq!(ask(&mut shard, 2, 3), "2 false");
    assert_eq!(ask(&mut shard, 1, 2), "1 true");
    assert_eq!(ask(&mut shard, 2, 3), "2 true");
    assert_eq!(ask(&mut shard, 2, 4), "PRODUCER_SEQUENCE_REUSED");
}

/// A returning producer's probe for its last sequence changes nothing, at any level.
#[test]
fn probing_last_sequence_changes_nothing() {
    for level in [1, 2] {
        let mut shard = Shard::new(level, Limits::default());
        shard.publish(vec![item(1, 2, 1, batch(1)), item(1, 2, 2, batch(2))]);
        let before = (
            shard.store.0.borrow().producers.clone(),
            shard.machine.shard(SHARD).unwrap().digest(),
        );
        let ask = |id, epoch| item(id, epoch, u64::MAX, Bytes::new());
        let outcomes = shard.publish(vec![ask(1, 2), ask(1, 1), ask(1, 3), ask(7, 1)]);
        let rejected = |rejection| ItemOutcome::Rejected(rejection);
        assert_eq!(
            outcomes,
            [
                rejected(PublishRejection::OutOfOrder { expected: 3 }),
                rejected(PublishRejection::Fenced { epoch: 2 }),
                rejected(PublishRejection::OutOfOrder { expected: 1 }),
                rejected(PublishRejection::UnknownProducer),
            ]
        );
        let after = (
            shard.store.0.borrow().producers.clone(),
            shard.machine.shard(SHARD).unwrap().digest(),
        );
        assert_eq!(before, after);
    }
}

/// A level 1 release ignores `producers_us` and expires producers by the shard's clock.
#[test]
fn level_1_expires_producers_by_shard_clock() {
    const IDLE: u64 = 1 << 40;
    let mut shard = Shard::new(1, Limits::default());
    let record = Record {
        subject: "a".into(),
        id: None,
        payload: 1,
    };
    for (producer_id, time_us) in [(1, 1), (2, IDLE + 10)] {
        let item = pb::PublishItem {
            batch: encode(std::slice::from_ref(&record), Codec::None),
            producer: Some(pb::ProducerStamp {
                producer_id,
                epoch: 1,
                sequence: 1,
            }),
            ..pb::PublishItem::default()
        };
        shard.apply(Op::Publish(pb::Publish {
            shard_id: SHARD.get(),
            time_us,
            items: vec![item],
            ..pb::Publish::default()
        }));
    }
    // The expiry's timestamp was taken before the second publish.
    let expired = shard.apply(Op::Expire(pb::Expire {
        shard_id: SHARD.get(),
        time_us: IDLE - 10,
        producers_us: IDLE - 10,
        ..pb::Expire::default()
    }));
    assert_matches!(&expired, GroupOutcome::Expired(done) if done.producers == 1);
}

#[test]
fn settled_batch_is_forgotten_but_not_stored_again() {
    for level in [3, 4] {
        let mut shard = Shard::new(level, Limits::default());
        let numbered = |sequence| pb::PublishItem {
            earlier_settled: sequence == 2,
            ..item(1, 1, sequence, batch(sequence))
        };
        shard.publish((1..=3).map(numbered).collect());
        shard.restart();
        let retried = shard.publish((1..=3).map(numbered).collect());
        let is_replayed =
            |outcome: &ItemOutcome| matches!(outcome, ItemOutcome::Stored(stored) if stored.whole_duplicate);
        assert!(retried[1..].iter().all(is_replayed), "{retried:?}");
        if level == 3 {
            assert!(is_replayed(&retried[0]));
        } else {
            assert_eq!(
                retried[0],
                ItemOutcome::Rejected(PublishRejection::ResponseEvicted { oldest: 2 })
            );
        }
    }
}
