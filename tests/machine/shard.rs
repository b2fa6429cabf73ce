//! Checks the shard machine against a naive reference model over random histories.
//!
//! It is also compared with replicas that restart after every entry, restart at random, or are rebuilt from a snapshot.
//! A failure prints the smallest history found and saves its seed in `shard.regressions`.

mod steps;

use std::collections::{BTreeMap, HashMap, HashSet};

use mainstem::machine::port::ShardSink;
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome, PublishRejection, ShardMachine, UpdateOutcome};
use mainstem::model::batch::Codec;
use mainstem::model::{Revision, Sequence, Term, TimeUs};
use mainstem::wire::internal::v1 as pb;
use mainstem::wire::v1::{DiscardPolicy, Expectation, Limits, SubjectExpectation};
use proptest::prelude::*;
use proptest::test_runner::{FileFailurePersistence, RngAlgorithm, TestError, TestRng, TestRunner};

use crate::support::naive::{Item, Naive};
use crate::support::{Deferred, GROUP, Record, SHARD, Store, encode};

/// Returns an expiry command for `time`.
fn expire_at(time: TimeUs) -> pb::Expire {
    pb::Expire {
        time_us: time.get(),
        ..pb::Expire::default()
    }
}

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
        config: pb::ShardConfig,
    },
}

impl Op {
    /// Applies `change` to the per-entry batch limit of an update.
    fn with_batches(self, change: impl Fn(Option<u32>) -> Option<u32>) -> Self {
        match self {
            Op::Update { config } => Op::Update {
                config: pb::ShardConfig {
                    trim_batches_max: change(config.trim_batches_max),
                    ..config
                },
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
        1u32..4,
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
                1u64..5,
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
            prop::option::weighted(0.2, (1u64..5, prop::sample::select(vec![0i64, 0, 0, -1, 1]))),
        ).prop_map(|(advance, items, closed)| Op::Publish { advance, items, closed }),
        4 => advance().prop_map(|advance| Op::Expire { advance }),
        3 => (
            prop::option::of(-3i64..12),
            prop::option::of(0u64..6),
            prop::sample::select(&FILTERS[..]),
        ).prop_map(|(before, keep, filter)| Op::Purge { before, keep, filter }),
        1 => config().prop_map(|config| Op::Update { config }),
    ]
}

/// A machine with its store.
struct Replica {
    machine: ShardMachine,
    store: Store,
    restarts: bool,
}

impl Replica {
    fn new(config: &pb::ShardConfig, restarts: bool) -> Self {
        let store = Store::new(restarts);
        let machine = ShardMachine::create(&mut store.clone(), SHARD, GROUP, config.clone());
        Self {
            machine,
            store,
            restarts,
        }
    }

    fn apply<T>(&mut self, f: impl FnOnce(&mut ShardMachine, &Store, &mut dyn ShardSink) -> T) -> T {
        if !self.restarts {
            return f(&mut self.machine, &self.store.clone(), &mut self.store.clone());
        }
        let mut sink = Deferred::default();
        let outcome = f(&mut self.machine, &self.store, &mut sink);
        sink.commit(&self.store);
        self.restart();
        outcome
    }

    fn restart(&mut self) {
        self.machine = self.store.load();
    }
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
    let cases = std::env::var("MACHINE_CASES").map_or(cases, |text| text.parse().expect("a number"));
    ProptestConfig {
        cases,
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
        if let ItemOutcome::Rejected(refusal) = &outcomes[0] {
            prop_assert_eq!(*refusal, PublishRejection::BadBatch);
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
    assert!(matches!(found, Err(TestError::Fail(..))), "{found:?}");
}

fn plain_config(limits: Limits) -> pb::ShardConfig {
    pb::ShardConfig {
        limits: Some(limits),
        subject_in_one_shard: true,
        duplicate_ids_max: 1,
        producers_max: 10,
        producer_idle_us: 1 << 40,
        ..pb::ShardConfig::default()
    }
}

/// Publishes `count` batches of one message each, cycling through the subjects `s.0` to `s.9`.
fn fill(replica: &mut Replica, count: usize, time_us: u64) {
    for i in 0..count {
        let record = Record {
            subject: format!("s.{}", i % 10),
            id: None,
            payload: 10,
        };
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us,
            items: vec![pb::PublishItem {
                batch: encode(&[record], Codec::None),
                ..pb::PublishItem::default()
            }],
            ..pb::Publish::default()
        };
        replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    }
}

/// A publish at the size limit reads only the batches that it trims.
#[test]
fn publishing_at_the_limit_reads_little() {
    let config = plain_config(Limits {
        max_bytes: Some(50_000),
        ..Limits::default()
    });
    let mut replica = Replica::new(&config, false);
    let records = vec![
        Record {
            subject: "s".into(),
            id: None,
            payload: 97,
        };
        100
    ];
    let mut publish = pb::Publish {
        shard_id: SHARD.get(),
        time_us: 1,
        items: vec![pb::PublishItem {
            batch: encode(&records, Codec::None),
            ..pb::PublishItem::default()
        }],
        ..pb::Publish::default()
    };
    for _ in 0..10 {
        replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    }
    assert_eq!(replica.machine.bytes(), 50_000);
    let before = replica.store.0.borrow().reads;
    // With five records per publish, twenty publishes move the floor past one batch.
    publish.items[0].batch = encode(&records[..5], Codec::None);
    for _ in 0..20 {
        replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    }
    assert_eq!(replica.machine.bytes(), 50_000);
    let reads = replica.store.0.borrow().reads - before;
    assert!(reads <= 3, "{reads} reads");
}

/// A purge by subject leaves the postings in place. A lookup must skip them without reading their batches.
#[test]
fn purged_subject_lookup_reads_no_batches() {
    let mut replica = Replica::new(&plain_config(Limits::default()), false);
    fill(&mut replica, 400, 1);
    let purge = pb::Purge {
        shard_id: SHARD.get(),
        filter: "s.1".into(),
        ..pb::Purge::default()
    };
    let purged = replica.apply(|m, v, s| m.apply_purge(v, s, FEATURE_LEVEL, &purge).unwrap().unwrap());
    assert_eq!(purged.messages, 40);
    let before = replica.store.0.borrow().reads;
    let last = |subject| replica.machine.last_by_subject(&replica.store, subject).unwrap();
    assert_eq!((last("s.1"), last("s.2")), (None, Some(Sequence::new(393))));
    assert_eq!(replica.store.0.borrow().reads, before);
}

/// A posting's size is bounded, even if an entry decompresses to very many records of one subject.
#[test]
fn postings_are_bounded() {
    let mut replica = Replica::new(&plain_config(Limits::default()), true);
    let record = Record {
        subject: "s".into(),
        id: None,
        payload: 0,
    };
    let item = pb::PublishItem {
        batch: encode(&vec![record; 100_000], Codec::Zstd),
        ..pb::PublishItem::default()
    };
    let publish = pb::Publish {
        shard_id: SHARD.get(),
        time_us: 1,
        items: vec![item; 6],
        ..pb::Publish::default()
    };
    replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    let lengths: Vec<usize> = replica.store.0.borrow().postings.values().map(Vec::len).collect();
    assert_eq!(lengths, [524_288, 600_000 - 524_288]);
    let last = replica.machine.last_by_subject(&replica.store, "s").unwrap();
    assert_eq!(last, Some(Sequence::new(600_000)));
}

/// The view does not show the current entry's writes. A batch that is repeated within the entry, and a trim that
/// reaches into the entry, must both still work.
#[test]
fn apply_does_not_read_its_own_writes() {
    let config = plain_config(Limits {
        max_messages: Some(2),
        ..Limits::default()
    });
    let mut replica = Replica::new(&config, true);
    let record = Record {
        subject: "s".into(),
        id: None,
        payload: 1,
    };
    let item = |sequence| pb::PublishItem {
        batch: encode(&vec![record.clone(); 3], Codec::None),
        producer: Some(pb::ProducerStamp {
            producer_id: 1,
            epoch: 1,
            sequence,
        }),
        ..pb::PublishItem::default()
    };
    let publish = pb::Publish {
        shard_id: SHARD.get(),
        time_us: 1,
        items: vec![item(1), item(1), item(2)],
        ..pb::Publish::default()
    };
    let outcomes = replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    let firsts: Vec<(u64, bool)> = outcomes
        .iter()
        .map(|outcome| match outcome {
            ItemOutcome::Stored(stored) => (stored.first.get(), stored.whole_duplicate),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(firsts, [(1, false), (1, true), (4, false)]);
    assert_eq!((replica.machine.floor().get(), replica.machine.messages()), (5, 2));
}

#[test]
fn clock_regression_expires_nothing_early() {
    let config = plain_config(Limits {
        max_age_us: Some(100),
        ..Limits::default()
    });
    let mut replica = Replica::new(&config, true);
    // A leader whose clock is a year ahead stamps a message. The next leader's clock is correct.
    let year = 365 * 24 * 3_600 * 1_000_000u64;
    fill(&mut replica, 1, year + 1_000);
    fill(&mut replica, 1, 1_000);
    assert_eq!(replica.machine.last_time(), Some(TimeUs::new(year + 1_000)));
    let outcome = replica.apply(|m, v, s| {
        m.apply_expire(v, s, FEATURE_LEVEL, Term::new(1), &expire_at(TimeUs::new(5_000)))
            .unwrap()
    });
    assert_eq!(outcome.messages, 0);
    assert_eq!(replica.machine.messages(), 2);
}

/// Publishes one message with an id and returns whether it was stored.
fn publish_id(replica: &mut Replica, id: &str, time_us: u64, window_us: u64) -> bool {
    let record = Record {
        subject: "a".into(),
        id: Some(id.into()),
        payload: 1,
    };
    let publish = pb::Publish {
        shard_id: SHARD.get(),
        time_us,
        window_us,
        items: vec![pb::PublishItem {
            batch: encode(&[record], Codec::None),
            ..pb::PublishItem::default()
        }],
    };
    let outcomes = replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    matches!(outcomes[0], ItemOutcome::Stored(_))
}

#[test]
fn expired_ids_do_not_return_after_clock_regression() {
    const MINUTE: u64 = 60_000_000;
    let config = pb::ShardConfig {
        duplicate_window_us: 2 * MINUTE,
        duplicate_ids_max: 100,
        ..plain_config(Limits::default())
    };
    let mut replica = Replica::new(&config, true);
    let now = 1_000 * MINUTE;
    assert!(publish_id(&mut replica, "a", now, now));
    assert!(
        publish_id(&mut replica, "a", now + 3 * MINUTE, now + 3 * MINUTE),
        "the id has expired"
    );
    // All clocks were ahead and are corrected.
    assert!(publish_id(&mut replica, "b", now - 10 * MINUTE, now - 10 * MINUTE));
    let digest = replica.machine.digest();
    assert_eq!(replica.store.load().digest(), digest);
}

#[test]
fn ids_survive_a_briefly_slow_clock() {
    const MINUTE: u64 = 60_000_000;
    let config = pb::ShardConfig {
        duplicate_window_us: 2 * MINUTE,
        duplicate_ids_max: 100,
        ..plain_config(Limits::default())
    };
    let mut replica = Replica::new(&config, true);
    let now = 1_000 * MINUTE;
    assert!(publish_id(&mut replica, "a", now, now));
    // A node with a slow clock joins, and its clock is corrected a second later.
    assert!(publish_id(&mut replica, "b", now + 1, now - 10 * MINUTE));
    assert!(!publish_id(&mut replica, "b", now + 1_000_000, now + 1_000_000));
    assert!(!publish_id(&mut replica, "a", now + 1_000_000, now + 1_000_000));
}

/// After a leader whose clock was two hours ahead, ids neither expire immediately nor stay until real time catches up.
#[test]
fn ids_expire_by_corrected_time() {
    const MINUTE: u64 = 60_000_000;
    let config = pb::ShardConfig {
        duplicate_window_us: 2 * MINUTE,
        ..plain_config(Limits::default())
    };
    let mut replica = Replica::new(&config, true);
    let mut publish = |id: &str, time_us: u64, window_us: u64| {
        let record = Record {
            subject: "a".into(),
            id: Some(id.into()),
            payload: 1,
        };
        let item = pb::PublishItem {
            batch: encode(&[record], Codec::None),
            producer: Some(pb::ProducerStamp {
                producer_id: time_us + window_us,
                epoch: 1,
                sequence: 1,
            }),
            ..pb::PublishItem::default()
        };
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us,
            window_us,
            items: vec![item],
        };
        let outcomes = replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
        matches!(outcomes[0], ItemOutcome::Stored(_))
    };
    let (now, ahead) = (1_000 * MINUTE, 1_120 * MINUTE);
    assert!(publish("a", now, now));
    // While clocks disagree, the later one stamps ids and the earlier one expires them.
    assert!(!publish("a", ahead, now + 1), "the id is a duplicate");
    assert!(publish("b", ahead + 2, ahead + 2), "the fast clock was trusted");
    assert!(!publish("b", now + MINUTE, now + MINUTE));
    assert!(
        publish("b", now + 4 * MINUTE, now + 4 * MINUTE),
        "the id's window has passed"
    );
    assert_eq!(
        replica.machine.last_time(),
        Some(TimeUs::new(ahead + 2)),
        "append times never decrease"
    );
}

#[test]
fn inconsistent_records_fail_to_load() {
    let config = pb::ShardConfig {
        duplicate_window_us: 1 << 40,
        ..plain_config(Limits::default())
    };
    let mut replica = Replica::new(&config, false);
    fill(&mut replica, 3, 1);
    let record = replica.store.0.borrow().shard.clone().unwrap();
    let load = |record: &[u8], producers: &[(u64, &[u8])], ids: &[(Sequence, &[u8])]| {
        ShardMachine::load(SHARD, GROUP, record, producers.iter().copied(), ids.iter().copied())
    };
    assert!(load(&record, &[], &[]).is_ok());
    assert!(load(&[], &[], &[]).is_err());
    assert!(load(&record[..record.len() - 1], &[], &[]).is_err());
    assert!(load(&record, &[(1, &[1, 2, 3])], &[]).is_err());
    assert!(
        load(&record, &[(1, &[])], &[]).is_err(),
        "the record of another producer"
    );
    let at = Sequence::new(1);
    assert!(load(&record, &[], &[(at, &[0xff])]).is_err());
    assert!(load(&record, &[], &[(at, &[]), (at, &[])]).is_err());
}

/// `cargo test --release --test machine shard:: -- --ignored --nocapture`
#[test]
#[ignore = "benchmark that prints timings"]
fn publish_apply_benchmark() {
    struct NullSink;
    use mainstem::machine::port::{MetaKind, TimerKind};
    use mainstem::model::{GroupId, ShardId, StoredBatch};
    impl ShardSink for NullSink {
        fn put_batch(&mut self, _: ShardId, batch: &StoredBatch) {
            std::hint::black_box(batch);
        }
        fn replace_batch(&mut self, _: ShardId, batch: &StoredBatch) {
            std::hint::black_box(batch);
        }
        fn put_posting(&mut self, _: ShardId, subject: &str, _: Sequence, offsets: &[u32]) {
            std::hint::black_box((subject, offsets));
        }
        fn drop_posting(&mut self, _: ShardId, _: &str, _: Sequence) {}
        fn put_holes(&mut self, _: ShardId, _: Sequence, _: &[u32]) {}
        fn put_ids(&mut self, _: ShardId, _: Sequence, block: &[u8]) {
            std::hint::black_box(block);
        }
        fn drop_ids(&mut self, _: ShardId, _: Sequence) {}
        fn put_producer(&mut self, _: ShardId, _: u64, record: &[u8]) {
            std::hint::black_box(record);
        }
        fn drop_producer(&mut self, _: ShardId, _: u64) {}
        fn put_consumer(&mut self, _: ShardId, _: u64, _: u64, _: Option<&[u8]>) {}
        fn drop_consumer(&mut self, _: ShardId, _: u64) {}
        fn put_due(&mut self, _: ShardId, _: TimerKind, _: TimeUs, _: Sequence, _: Option<&[u8]>) {}
        fn put_shard(&mut self, _: ShardId, _: GroupId, record: &[u8]) {
            std::hint::black_box(record);
        }
        fn drop_batches(&mut self, _: ShardId, _: Sequence, _: Sequence) {}
        fn drop_shard(&mut self, _: ShardId) {}
        fn put_meta(&mut self, _: MetaKind, _: &[u8], _: &[u8]) {}
        fn drop_meta(&mut self, _: MetaKind, _: &[u8]) {}
    }
    for (name, subjects, ids, per_batch, batches) in [
        ("1 subject", 1, false, 1_000, 10),
        ("1,000 subjects", 1_000, false, 1_000, 10),
        ("1,000 subjects, ids", 1_000, true, 1_000, 10),
        ("1 subject, 100 to a batch", 1, false, 100, 10),
        ("1,000 subjects, 1 to a batch", 1_000, false, 1, 1_000),
    ] {
        let config = pb::ShardConfig {
            duplicate_window_us: 50,
            duplicate_ids_max: 1_000_000,
            ..plain_config(Limits::default())
        };
        let mut machine = ShardMachine::create(&mut NullSink, SHARD, GROUP, config);
        let mut publishes = Vec::new();
        for round in 0..100u64 {
            let items = (0..batches).map(|batch| {
                let records: Vec<Record> = (0..per_batch)
                    .map(|i| Record {
                        subject: format!("orders.region.{}", (i * 7 + batch) % subjects),
                        id: ids.then(|| format!("message-id-{round}-{batch}-{i}")),
                        payload: 128,
                    })
                    .collect();
                pb::PublishItem {
                    batch: encode(&records, Codec::None),
                    producer: Some(pb::ProducerStamp {
                        producer_id: 1,
                        epoch: 1,
                        sequence: round * batches as u64 + batch as u64 + 1,
                    }),
                    ..pb::PublishItem::default()
                }
            });
            publishes.push(pb::Publish {
                shard_id: SHARD.get(),
                time_us: round,
                items: items.collect(),
                ..pb::Publish::default()
            });
        }
        let view = Store::new(false);
        let begun = std::time::Instant::now();
        for publish in &publishes {
            std::hint::black_box(
                machine
                    .apply_publish(&view, &mut NullSink, FEATURE_LEVEL, Term::new(1), publish)
                    .unwrap(),
            );
        }
        let records = (publishes.len() * per_batch * batches) as u128;
        assert_eq!(u128::from(machine.messages()), records);
        println!("{name}: {} ns/record", begun.elapsed().as_nanos() / records);
    }
}
