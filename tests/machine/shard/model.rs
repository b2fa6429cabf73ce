//! Checks the shard machine against a naive reference model over random histories.
//!
//! It is also compared with replicas that restart after every entry, restart at random, or are rebuilt from a snapshot.
//! A failure prints the smallest history found and saves its seed in `model.regressions`.

use std::assert_matches;
use std::collections::{BTreeMap, HashMap, HashSet};

use mainstem::machine::port::ShardSink;
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome, PublishRejection, ShardMachine, UpdateOutcome};
use mainstem::model::batch::Codec;
use mainstem::model::{Revision, Sequence, Term, TimeUs};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{DiscardPolicy, Expectation, Limits, SubjectExpectation};
use proptest::prelude::*;
use proptest::test_runner::{FileFailurePersistence, RngAlgorithm, TestError, TestRng, TestRunner};

use super::{Replica, expire_at};
use crate::support::naive::{Item, Naive};
use crate::support::{NextExpiry as _, Record, SHARD, Store, encode};

const SUBJECTS: [&str; 5] = ["a", "a.x", "a.y", "b.x.1", "b.x.2"];
const FILTERS: [&str; 7] = ["", ">", "a", "a.*", "b.>", "*.x.1", "none"];

#[derive(Debug, Clone)]
struct PlannedItem {
    records: Vec<Record>,
    codec: Codec,
    /// Producer id, epoch, and offset from the expected sequence.
    producer: Option<(u64, u64, i64)>,
    /// Offset of the expected last sequence from the actual one.
    last_sequence: Option<i64>,
    subject: Option<(&'static str, i64)>,
    /// Positions of rollups, each with whether it replaces the whole shard rather than its subject.
    rollups: BTreeMap<usize, bool>,
}

#[derive(Debug, Clone)]
enum Op {
    Publish {
        advance: i64,
        items: Vec<PlannedItem>,
        /// A producer that is reported as closed, and the offset of the reported sequence from its last one.
        closed: Option<(u64, i64)>,
    },
    Expire {
        advance: i64,
    },
    Purge {
        before: Option<i64>,
        keep: Option<u64>,
        filter: &'static str,
    },
    Update {
        config: Box<pb::ShardConfig>,
    },
}

impl Op {
    /// Applies `change` to the per-entry batch limit of an update.
    fn with_batches(self, change: impl Fn(Option<u32>) -> Option<u32>) -> Self {
        match self {
            Op::Update { config } => Op::Update {
                config: Box::new(pb::ShardConfig {
                    trim_batches_max: change(config.trim_batches_max),
                    ..*config
                }),
            },
            other => other,
        }
    }
}

/// Upper bound on the number of entries that any operation may need.
const STEPS_MAX: u32 = 1_000;

fn config() -> impl Strategy<Value = pb::ShardConfig> {
    let limits = (
        prop::option::of(100u64..1_000),
        prop::option::of(20u64..400),
        prop::option::of(1u64..20),
        prop::option::of(5u32..60),
        any::<bool>(),
    )
        .prop_map(|(max_age_us, max_bytes, max_messages, max_message_bytes, new)| Limits {
            max_age_us,
            max_bytes,
            max_messages,
            max_message_bytes,
            discard: if new {
                DiscardPolicy::New as i32
            } else {
                DiscardPolicy::Old as i32
            },
        });
    (
        limits,
        prop::sample::select(vec![0u64, 50, 300, 1_000]),
        1u32..10,
        1u32..7,
        50u64..1_000,
        prop::bool::weighted(0.8),
        // A limit so low that most deletions need several entries.
        prop::option::weighted(0.7, 1u32..6),
    )
        .prop_map(
            |(limits, window, ids, producers, idle, together, batches)| pb::ShardConfig {
                stream_id: "00".repeat(16),
                epoch: 1,
                shard_index: 0,
                limits: Some(limits),
                duplicate_window_us: window,
                duplicate_ids_max: ids,
                producers_max: producers,
                producer_idle_us: idle,
                subject_in_one_shard: together,
                trim_batches_max: batches,
                allow_rollup: true,
                ..pb::ShardConfig::default()
            },
        )
}

fn records() -> impl Strategy<Value = Vec<Record>> {
    let record = (
        prop::sample::select(&SUBJECTS[..]),
        prop::option::weighted(0.4, 0u8..12),
        0usize..40,
    )
        .prop_map(|(subject, id, payload)| Record {
            subject: subject.into(),
            id: id.map(|id| format!("id-{id}")),
            payload,
        });
    prop::collection::vec(record, 1..7)
}

fn item() -> impl Strategy<Value = PlannedItem> {
    let off = || prop::sample::select(vec![0i64, 0, 0, -1, 1]);
    (
        records(),
        prop::sample::select(vec![Codec::None, Codec::None, Codec::Lz4, Codec::Zstd]),
        prop::option::weighted(
            0.5,
            (
                1u64..7,
                1u64..3,
                prop::sample::select(vec![0i64, 0, 0, 0, 1, -1, -2, -5]),
            ),
        ),
        prop::option::weighted(0.15, off()),
        prop::option::weighted(0.2, (prop::sample::select(&SUBJECTS[..]), off())),
        prop::collection::btree_map(0usize..20, prop::bool::weighted(0.2), 0..3),
    )
        .prop_map(
            |(records, codec, producer, last_sequence, subject, rollups)| PlannedItem {
                records,
                codec,
                producer,
                last_sequence,
                subject,
                rollups,
            },
        )
}

fn op() -> impl Strategy<Value = Op> {
    let advance = || prop::sample::select(vec![0i64, 1, 10, 40, 100, 300, -20, -200]);
    prop_oneof![
        12 => (
            advance(),
            prop::collection::vec(item(), 1..5),
            prop::option::weighted(0.2, (1u64..7, prop::sample::select(vec![0i64, 0, 0, -1, 1]))),
        ).prop_map(|(advance, items, closed)| Op::Publish { advance, items, closed }),
        4 => advance().prop_map(|advance| Op::Expire { advance }),
        3 => (
            prop::option::of(-3i64..12),
            prop::option::of(0u64..6),
            prop::sample::select(&FILTERS[..]),
        ).prop_map(|(before, keep, filter)| Op::Purge { before, keep, filter }),
        1 => config().prop_map(|config| Op::Update { config: config.into() }),
    ]
}

/// Three replicas that apply the same entries as the reference model.
///
/// `steady` keeps running. `restarted` restarts after each entry, over a store that never drops batches and hides an
/// entry's writes until it commits. `unsteady` occasionally restarts, or is rebuilt from a snapshot of `steady`.
struct Trio {
    naive: Naive,
    steady: Replica,
    restarted: Replica,
    unsteady: Replica,
    /// Random bits that decide the fate of `unsteady`, two per entry.
    random_bits: u64,
    /// Feature level of the entries.
    level: u32,
    time: u64,
    term: u64,
    revision: u64,
    /// The batch sent with each producer sequence, so that a retry has the same bytes.
    sent: HashMap<(u64, u64, u64), (Vec<Record>, Codec)>,
}

impl Trio {
    fn new(level: u32, config: pb::ShardConfig, luck: u64) -> Self {
        Self {
            steady: Replica::new(&config, false),
            restarted: Replica::new(&config, true),
            unsteady: Replica::new(&config, false),
            random_bits: luck,
            level,
            naive: Naive::new(level, config),
            time: 1_000,
            term: 1,
            revision: 0,
            sent: HashMap::new(),
        }
    }

    /// Applies an entry to all replicas, and checks that their outcomes and digests are equal.
    fn all<T: PartialEq + std::fmt::Debug>(
        &mut self,
        f: impl Fn(&mut ShardMachine, &Store, &mut dyn ShardSink) -> T,
    ) -> Result<T, TestCaseError> {
        let outcome = self.steady.apply(&f);
        let digest = self.steady.machine.digest();
        for other in [&mut self.restarted, &mut self.unsteady] {
            prop_assert_eq!(&outcome, &other.apply(&f));
            prop_assert_eq!(digest, other.machine.digest());
        }
        match self.random_bits % 4 {
            2 => self.unsteady.restart(),
            3 => {
                self.unsteady.store = self.steady.store.snapshot();
                self.unsteady.restart();
            }
            _ => {}
        }
        self.random_bits = self.random_bits.rotate_right(2);
        Ok(outcome)
    }

    fn run(&mut self, op: &Op) -> Result<(), TestCaseError> {
        let level = self.level;
        match op {
            Op::Publish { advance, items, closed } => self.publish(*advance, items, *closed)?,
            Op::Expire { advance } => self.expire(*advance)?,
            Op::Purge { before, keep, filter } => {
                let before = before.map(|offset| self.naive.floor().saturating_add_signed(offset));
                let mut next = Some(pb::Purge {
                    shard_id: SHARD.get(),
                    before_sequence: before,
                    keep: *keep,
                    filter: filter.to_string(),
                    ..pb::Purge::default()
                });
                let (mut messages, mut steps) = (0, 0);
                while let Some(purge) = next {
                    let outcome = self.all(|m, v, s| m.apply_purge(v, s, level, &purge).unwrap().unwrap())?;
                    messages += outcome.messages;
                    next = outcome.next;
                    steps += 1;
                    prop_assert!(steps < STEPS_MAX, "the purge makes no progress");
                }
                prop_assert_eq!(messages, self.naive.purge(before, *keep, filter));
            }
            Op::Update { config } => {
                let config = pb::ShardConfig::clone(config);
                self.revision += 1;
                let revision = Revision::new(self.revision);
                let outcome = self.all(|m, v, s| m.apply_update(v, s, level, revision, config.clone()).unwrap())?;
                prop_assert_eq!(outcome, UpdateOutcome::Applied);
                self.naive.update(config.clone());
                // A repeated update with the same revision is ignored.
                let late = pb::ShardConfig::default();
                let outcome = self.all(|m, v, s| m.apply_update(v, s, level, revision, late.clone()).unwrap())?;
                prop_assert_eq!(outcome, UpdateOutcome::Stale);
                self.catch_up()?;
            }
        }
        self.compare()
    }

    fn publish(
        &mut self,
        advance: i64,
        planned: &[PlannedItem],
        closed: Option<(u64, i64)>,
    ) -> Result<(), TestCaseError> {
        self.time = self.time.saturating_add_signed(advance);
        if advance == 300 {
            self.term += 1;
        }
        let mut items = Vec::new();
        let mut sent = pb::Publish {
            shard_id: SHARD.get(),
            time_us: self.time,
            items: vec![],
            ..pb::Publish::default()
        };
        let mut now = HashSet::new();
        for plan in planned {
            let mut now_sent = (plan.records.clone(), plan.codec);
            let producer = plan.producer.map(|(producer_id, epoch, off)| {
                let known = self
                    .naive
                    .producers
                    .get(&producer_id)
                    .filter(|known| known.epoch == epoch);
                let last = known.map_or(0, |known| known.last);
                let sequence = (last + 1).saturating_add_signed(off);
                let key = (producer_id, epoch, sequence);
                match self.sent.get(&key) {
                    Some(before) if sequence <= last || now.contains(&key) => now_sent = before.clone(),
                    Some(_) | None => drop(self.sent.insert(key, now_sent.clone())),
                }
                now.insert(key);
                pb::ProducerStamp {
                    producer_id,
                    epoch,
                    sequence,
                }
            });
            let expect = (plan.last_sequence.is_some() || plan.subject.is_some()).then(|| Expectation {
                last_sequence: plan
                    .last_sequence
                    .map(|off| (self.naive.tail - 1).saturating_add_signed(off)),
                subject: plan.subject.map(|(subject, off)| SubjectExpectation {
                    subject: subject.into(),
                    last_sequence: self.naive.last_by_subject(subject).saturating_add_signed(off),
                }),
                ..Expectation::default()
            });
            let (records, codec) = now_sent;
            let rollups = if self.level < 2 {
                BTreeMap::new()
            } else {
                plan.rollups.clone()
            };
            let runs = |all| {
                let of_kind = rollups.iter().filter(move |(_, replaces_all)| **replaces_all == all);
                of_kind.flat_map(|(position, _)| [*position as u32, 1]).collect()
            };
            sent.items.push(pb::PublishItem {
                batch: encode(&records, codec),
                producer,
                expect: expect.clone(),
                instructions: Some(pb::Instructions {
                    replace_subject: runs(false),
                    replace_all: runs(true),
                    ..pb::Instructions::default()
                }),
                ..pb::PublishItem::default()
            });
            items.push(Item {
                records,
                producer,
                expect,
                rollups,
            });
        }
        if let Some((producer_id, off)) = closed
            && let Some(known) = self.naive.producers.get(&producer_id)
        {
            let stamp = pb::ProducerStamp {
                producer_id,
                epoch: known.epoch,
                sequence: known.last.saturating_add_signed(off),
            };
            sent.items[0].closed.push(stamp);
            self.naive.close(stamp);
        }
        let (level, term) = (self.level, Term::new(self.term));
        let outcomes = self.all(|m, v, s| m.apply_publish(v, s, level, term, &sent).unwrap())?;
        prop_assert_eq!(outcomes, self.naive.publish(self.time, self.term, &items));
        self.catch_up()
    }

    /// Returns the number of messages above the limits, which one entry may have been unable to delete.
    fn behind(&self) -> u64 {
        self.steady.machine.messages() - self.naive.retained.len() as u64
    }

    /// Returns whether the floor has yet to reach the first retained message.
    fn is_unsettled(&self) -> bool {
        let machine = &self.steady.machine;
        machine.messages() > 0 && machine.first_time().is_none()
    }

    /// Runs expiries until the shard is within its limits.
    fn catch_up(&mut self) -> Result<(), TestCaseError> {
        if self.behind() > 0 || self.is_unsettled() {
            prop_assert!(self.steady.machine.next_expiry().is_some());
            self.expire(0)?;
        }
        Ok(())
    }

    fn expire(&mut self, advance: i64) -> Result<(), TestCaseError> {
        self.time = self.time.saturating_add_signed(advance);
        let time = TimeUs::new(self.time);
        let needed = self.steady.machine.needs_expiry(time);
        let writes = self.steady.store.0.borrow().writes.len();
        let (level, behind, unsettled) = (self.level, self.behind(), self.is_unsettled());
        let (mut messages, mut producers, mut steps) = (0, 0, 0);
        loop {
            let outcome = self.all(|m, v, s| m.apply_expire(v, s, level, Term::new(1), &expire_at(time)).unwrap())?;
            messages += outcome.messages;
            producers += outcome.producers;
            steps += 1;
            prop_assert!(steps < STEPS_MAX, "the expiry makes no progress");
            if !outcome.more {
                break;
            }
        }
        let dropped_ids = self.steady.store.0.borrow().writes[writes..]
            .iter()
            .any(|write| write.starts_with("drop ids"));
        prop_assert!(
            !needed || messages > 0 || producers > 0 || dropped_ids || unsettled,
            "an expiry that was reported as needed did nothing"
        );
        prop_assert_eq!((messages - behind, producers), self.naive.expire(self.time));
        // Nothing else is due yet.
        prop_assert!(!self.steady.machine.needs_expiry(time));
        Ok(())
    }

    fn compare(&self) -> Result<(), TestCaseError> {
        for replica in [&self.steady, &self.restarted, &self.unsteady] {
            let machine = &replica.machine;
            prop_assert_eq!(machine.tail().get(), self.naive.tail);
            prop_assert_eq!(machine.floor().get(), self.naive.floor());
            prop_assert_eq!(machine.messages(), self.naive.retained.len() as u64);
            prop_assert_eq!(machine.bytes(), self.naive.bytes());
            prop_assert_eq!(machine.ids(), self.naive.ids.len());
            prop_assert_eq!(machine.producers(), self.naive.producers.len());
            let first_time = self.naive.retained.first().map(|message| TimeUs::new(message.time));
            prop_assert_eq!(machine.first_time(), first_time);
            for (id, producer) in &self.naive.producers {
                prop_assert_eq!(machine.producer(*id), Some((producer.epoch, producer.last)));
            }
            for subject in SUBJECTS {
                let last = machine.last_by_subject(&replica.store, subject).unwrap();
                prop_assert_eq!(last.map_or(0, Sequence::get), self.naive.last_by_subject(subject));
            }
            let retained: Vec<(u64, String)> = self
                .naive
                .retained
                .iter()
                .map(|message| (message.sequence, message.subject.clone()))
                .collect();
            prop_assert_eq!(replica.store.retained(machine.floor()), retained);
        }
        // All replicas agree on the next expiry, and it is at most the slack after the oldest id's deadline.
        let due = self.steady.machine.next_expiry();
        for other in [&self.restarted, &self.unsteady] {
            prop_assert_eq!(&self.steady.store.0.borrow().writes, &other.store.0.borrow().writes);
            prop_assert_eq!(due, other.machine.next_expiry());
        }
        if let Some(oldest) = self.naive.ids.first() {
            let latest = oldest.time + self.naive.config.duplicate_window_us * 17 / 16;
            prop_assert!(due.is_some_and(|due| due.get() <= latest));
        }
        Ok(())
    }
}

/// Set `MACHINE_CASES=20000` for a longer run. The seed of a failure is printed and saved next to this file.
fn proptest_config(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases: crate::support::cases(cases),
        max_shrink_iters: 20_000,
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(proptest_config(600))]

    #[test]
    fn replicas_match_the_model(
        config in config(),
        ops in prop::collection::vec(op(), 1..60),
        luck in any::<u64>(),
    ) {
        run_history(FEATURE_LEVEL, config, &ops, luck)?;
    }

    /// Logs can still contain level 1 entries. Shards always had the default batch limit at that level.
    #[test]
    fn replicas_match_the_model_at_level_1(
        config in config(),
        ops in prop::collection::vec(op(), 1..60),
        luck in any::<u64>(),
    ) {
        let ops: Vec<Op> = ops.into_iter().map(|op| op.with_batches(|_| None)).collect();
        run_history(1, pb::ShardConfig { trim_batches_max: None, ..config }, &ops, luck)?;
    }

    /// A damaged batch that slips past the leader is rejected, and the rest of the entry is applied.
    #[test]
    fn damaged_batches_are_rejected(records in records(), at in any::<prop::sample::Index>(), value in any::<u8>()) {
        let config = pb::ShardConfig { duplicate_window_us: 100, duplicate_ids_max: 100, ..pb::ShardConfig::default() };
        let mut replica = Replica::new(&config, true);
        let mut damaged = encode(&records, Codec::None).to_vec();
        let at = at.index(damaged.len());
        damaged[at] = value;
        let good = encode(&[Record { subject: "good".into(), id: None, payload: 1 }], Codec::None);
        let item = |batch: bytes::Bytes| pb::PublishItem { batch, ..pb::PublishItem::default() };
        let publish = pb::Publish { shard_id: SHARD.get(), time_us: 1, items: vec![item(damaged.into()), item(good)],
            ..pb::Publish::default()
        };
        let outcomes = replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
        prop_assert!(matches!(outcomes[1], ItemOutcome::Stored(_)));
        if let ItemOutcome::Rejected(rejection) = &outcomes[0] {
            prop_assert_eq!(*rejection, PublishRejection::BadBatch);
            prop_assert_eq!(replica.machine.messages(), 1);
            prop_assert_eq!(replica.machine.ids(), 0);
        }
    }
}

fn run_history(level: u32, config: pb::ShardConfig, ops: &[Op], luck: u64) -> Result<(), TestCaseError> {
    let mut trio = Trio::new(level, config, luck);
    ops.iter().try_for_each(|op| trio.run(op))
}

/// At level 1, a replica that was reloaded since the last deletion processes one batch fewer per entry. With a low
/// batch limit, the property test must detect this.
#[test]
fn diverging_replicas_are_detected() {
    let config_of_run = ProptestConfig {
        cases: 600,
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let mut runner = TestRunner::new_with_rng(config_of_run, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    // With a limit of one batch, level 1 would make no progress.
    let few = |batches: Option<u32>| batches.map(|batches| batches.max(2));
    let histories = (config(), prop::collection::vec(op(), 1..60), any::<u64>());
    let found = runner.run(&histories, |(config, ops, luck)| {
        let ops: Vec<Op> = ops.into_iter().map(|op| op.with_batches(few)).collect();
        let trim_batches_max = few(config.trim_batches_max);
        let config = pb::ShardConfig {
            trim_batches_max,
            ..config
        };
        run_history(1, config, &ops, luck)
    });
    assert_matches!(found, Err(TestError::Fail(..)));
}
