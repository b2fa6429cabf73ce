//! A mirrored shard has the same messages at the same sequences as its origin, and behaves like the origin once it is
//! promoted.

use std::collections::BTreeSet;

use mainstem::machine::shard::PurgesSent;
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome, MirrorOutcome, MirrorRejection};
use mainstem::model::{Sequence, Term, TimeUs};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSpec, Limits, RetentionPolicy};
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use crate::support::copies::{Copy, item};
use crate::support::replica::Replica;
use crate::support::{NextExpiry as _, SHARD};

fn config(follows: bool, max_messages: Option<u64>) -> pb::ShardConfig {
    pb::ShardConfig {
        stream_id: "00".repeat(16),
        epoch: 1,
        limits: Some(Limits {
            max_messages,
            max_age_us: Some(500),
            ..Limits::default()
        }),
        duplicate_window_us: 300,
        duplicate_ids_max: 1_000,
        producers_max: 100,
        producer_idle_us: 1 << 40,
        trim_batches_max: Some(3),
        allow_rollup: true,
        follows,
        ..pb::ShardConfig::default()
    }
}

#[derive(Debug, Clone)]
enum Step {
    Publish {
        advance: u64,
        ids: Vec<Option<u8>>,
        producer: Option<u64>,
        /// Makes the messages rollups of the whole shard (`true`) or of their subjects (`false`).
        rollup: Option<bool>,
    },
    Purge {
        filter: &'static str,
        keep: u64,
    },
    Expire {
        advance: u64,
    },
    Follow {
        batches: usize,
    },
    /// The mirror receives the origin's deletions.
    Deleted,
    /// The mirror reconnects.
    Reconnect,
}

fn step() -> impl Strategy<Value = Step> {
    let ids = prop::collection::vec(prop::option::weighted(0.5, 0u8..30), 1..5);
    prop_oneof![
        5 => (0u64..60, ids, prop::option::of(1u64..4), prop::option::weighted(0.2, any::<bool>()))
            .prop_map(|(advance, ids, producer, rollup)| Step::Publish { advance, ids, producer, rollup }),
        1 => (prop::sample::select(vec!["", "a", "c.>"]), 0u64..6).prop_map(|(filter, keep)| Step::Purge { filter, keep }),
        1 => (0u64..400).prop_map(|advance| Step::Expire { advance }),
        4 => (1usize..6).prop_map(|batches| Step::Follow { batches }),
        1 => Just(Step::Deleted),
        1 => Just(Step::Reconnect),
    ]
}

struct Pair {
    origin: Copy,
    mirror: Copy,
    time: u64,
    /// The last sequence of each producer.
    numbers: [u64; 4],
    purges_sent: PurgesSent,
    /// The sequences that the mirror has received, including deleted messages.
    sent: BTreeSet<u64>,
}

impl Pair {
    fn step(&mut self, step: &Step) {
        match step {
            Step::Publish {
                advance,
                ids,
                producer,
                rollup,
            } => {
                self.time += advance;
                let ids: Vec<_> = ids.iter().map(|id| id.map(|id| format!("id-{id}"))).collect();
                let number = producer.map(|producer| {
                    self.numbers[producer as usize] += 1;
                    (producer, self.numbers[producer as usize])
                });
                let runs = |all| {
                    if *rollup == Some(all) {
                        vec![0, ids.len() as u32]
                    } else {
                        vec![]
                    }
                };
                let instructions = Some(pb::Instructions {
                    replace_subject: runs(false),
                    replace_all: runs(true),
                    ..pb::Instructions::default()
                });
                let item = pb::PublishItem {
                    instructions,
                    ..item(&ids, number)
                };
                self.origin.publish(self.time, vec![item]);
            }
            Step::Purge { filter, keep } => {
                let mut next = Some(pb::Purge {
                    filter: (*filter).into(),
                    keep: Some(*keep),
                    ..pb::Purge::default()
                });
                while let Some(purge) = next {
                    let purged = self
                        .origin
                        .apply(|m, v, s| m.apply_purge(v, s, FEATURE_LEVEL, &purge).unwrap());
                    next = purged.unwrap().next;
                }
            }
            Step::Expire { advance } => {
                self.time += advance;
                let expire = pb::Expire {
                    time_us: self.time,
                    ..pb::Expire::default()
                };
                while self
                    .origin
                    .apply(|m, v, s| m.apply_expire(v, s, FEATURE_LEVEL, Term::new(1), &expire).unwrap())
                    .more
                {}
            }
            Step::Follow { batches } => self.follow(*batches, false),
            Step::Deleted => self.follow(0, true),
            Step::Reconnect => self.purges_sent = PurgesSent::default(),
        }
    }

    fn follow(&mut self, batches: usize, deleted: bool) {
        let mut part = self.origin.part(self.mirror.machine.tail(), batches);
        if deleted {
            part.deleted = self.origin.deleted();
        }
        // Only a transfer with no batches may report that the origin is empty.
        part.is_empty &= part.batches.is_empty();
        self.origin.add_ids(&mut part, &mut self.purges_sent);
        for batch in &part.batches {
            self.sent
                .extend(batch.base..batch.base + u64::from(batch.record_count) - batch.rejected.len() as u64);
        }
        for _ in 0..1_000 {
            if !matches!(self.mirror.mirror(&part), MirrorOutcome::Stored { more: true, .. }) {
                return;
            }
        }
        panic!("the mirror makes no progress: {part:?}");
    }

    /// Checks that both copies detect the same duplicates, among the messages that the mirror has received.
    fn compare_ids(&mut self) {
        let places = self.origin.ids_where(|subject| subject == "a");
        for id in (0..30).map(|id| format!("id-{id}")) {
            let was_sent = places.get(&id).is_some_and(|at| self.sent.contains(at));
            let (there, here) = (
                is_duplicate(&mut self.origin, self.time, &id),
                is_duplicate(&mut self.mirror, self.time, &id),
            );
            assert_eq!(here, there && was_sent, "{id}: {places:?}");
        }
    }

    fn catch_up(&mut self) {
        // The origin may be in the middle of enforcing its limits.
        self.step(&Step::Expire { advance: 0 });
        self.follow(usize::MAX, false);
        self.follow(0, true);
        let (origin, mirror) = (&self.origin.machine, &self.mirror.machine);
        let summary =
            |m: &mainstem::machine::ShardMachine| (m.floor(), m.tail(), m.messages(), m.bytes(), m.first_time());
        assert_eq!(summary(origin), summary(mirror));
        assert_eq!(
            self.origin.store.retained(origin.floor()),
            self.mirror.store.retained(mirror.floor())
        );
        for (base, batch) in &self.origin.store.0.borrow().batches {
            assert_eq!(self.mirror.batch(*base).as_ref(), Some(batch), "byte for byte");
        }
    }
}

/// Publishes a message with this id and returns whether it was a duplicate.
fn is_duplicate(copy: &mut Copy, time: u64, id: &str) -> bool {
    is_duplicate_on(copy, time, "a", id)
}

fn is_duplicate_on(copy: &mut Copy, time: u64, subject: &str, id: &str) -> bool {
    let before = copy.machine.tail();
    let retry = crate::support::copies::retry(subject, Some(id.to_owned()));
    match copy.publish(time, vec![retry]).as_slice() {
        [ItemOutcome::Stored(stored)] => assert_eq!(stored.first, before),
        [ItemOutcome::AllDuplicates(_)] => assert_eq!(copy.machine.tail(), before),
        other => panic!("{other:?}"),
    }
    copy.machine.tail() == before
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: crate::support::cases(400),
        failure_persistence: Some(Box::new(FileFailurePersistence::Off)),
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_mirror_becomes_equal_to_its_origin(
        steps in prop::collection::vec(step(), 1..60),
        max_messages in prop::option::of(5u64..40),
        max_per_subject in prop::sample::select(vec![0u32, 1, 3]),
        first_sequence in prop::sample::select(vec![0u64, 1_000]),
    ) {
        let config = |follows, max_messages| pb::ShardConfig {
            first_sequence,
            max_per_subject,
            ..config(follows, max_messages)
        };
        let mut pair = Pair {
            origin: Copy::new(config(false, max_messages)),
            mirror: Copy::new(config(true, max_messages)),
            time: 1_000,
            numbers: [0; 4],
            purges_sent: PurgesSent::default(),
            sent: BTreeSet::new(),
        };
        steps.iter().for_each(|step| pair.step(step));
        pair.catch_up();

        // After promotion, the mirror behaves like the origin.
        let mut next = config(false, max_messages);
        next.epoch_mark = 77;
        pair.mirror.update(9, next);
        prop_assert_eq!(pair.mirror.machine.epochs().newest(), 77);
        for producer in 1..4 {
            // A producer is unknown here if all its messages were deleted before they were mirrored.
            let Some((_, last)) = pair.mirror.machine.producer(producer) else { continue };
            let number = last + 1;
            let item = || item(&[None], Some((producer, number)));
            let stored = |outcomes: Vec<ItemOutcome>| match outcomes.as_slice() {
                [ItemOutcome::Stored(stored)] => (stored.first, stored.whole_duplicate),
                other => panic!("{other:?}"),
            };
            let tail = pair.mirror.machine.tail();
            prop_assert_eq!(stored(pair.mirror.publish(pair.time, vec![item()])), (tail, false));
            prop_assert_eq!(stored(pair.mirror.publish(pair.time, vec![item()])), (tail, true), "a retry is a duplicate");
        }
        pair.compare_ids();
    }
}

/// A mirror knows only the producer sequences of batches that it has stored. After a promotion, a retried batch is
/// therefore stored if and only if it is missing.
#[test]
fn producers_never_run_ahead_of_the_messages() {
    let mut origin = Copy::new(config(false, None));
    let mut mirror = Copy::new(config(true, None));
    let batch = |number| item(&[None, None], Some((5, number)));
    for number in 1..=100 {
        origin.publish(number, vec![batch(number)]);
        if number == 60 {
            let part = origin.part(Sequence::FIRST, usize::MAX);
            assert!(matches!(mirror.mirror(&part), MirrorOutcome::Stored { .. }));
        }
    }
    let mut promoted = config(false, None);
    promoted.epoch_mark = 3;
    mirror.update(2, promoted);
    assert_eq!(mirror.machine.producer(5), Some((1, 60)));
    for number in 55..=100 {
        let outcomes = mirror.publish(200, vec![batch(number)]);
        let [ItemOutcome::Stored(stored)] = outcomes.as_slice() else {
            panic!("{outcomes:?}")
        };
        assert_eq!(stored.whole_duplicate, number <= 60, "{number}");
        assert_eq!(stored.first.get(), number * 2 - 1);
    }
    assert_eq!(mirror.machine.messages(), 200);
}

/// The origin has expired the producer, whose sequence has restarted.
#[test]
fn promoted_mirror_does_not_replay_expired_responses() {
    let mut origin = Copy::new(config(false, None));
    let mut mirror = Copy::new(config(true, None));
    let first = || vec![item(&[None], Some((5, 1)))];
    origin.publish(1, first());
    mirror.mirror(&origin.part(Sequence::FIRST, usize::MAX));
    let mut promoted = config(false, None);
    promoted.epoch_mark = 3;
    let later = promoted.producer_idle_us + 2;
    mirror.update(2, promoted);
    mirror.publish(later, first());
    assert_eq!(mirror.machine.tail().get(), 3);
}

#[test]
fn former_writer_with_fast_clock_keeps_mirrored_ids() {
    let mut former = Copy::new(config(false, None));
    former.publish(8 * 3_600_000_000, Vec::new());
    former.update(2, config(true, None));
    let mut origin = Copy::new(config(false, None));
    assert!(!is_duplicate(&mut origin, 1_000, "x"));
    former.mirror(&origin.part(Sequence::FIRST, usize::MAX));
    former.update(3, config(false, None));
    assert!(is_duplicate(&mut former, 1_001, "x"));
}

/// A rescue has lost the record that `eu` failed the stream over to `us`.
#[test]
fn former_writer_never_reuses_successor_epoch() {
    let one = || vec![item(&[None], None)];
    let (mut eu, mut us) = (Copy::new(config(false, None)), Copy::new(config(true, None)));
    eu.publish(1, one());
    us.mirror(&eu.part(Sequence::FIRST, usize::MAX));
    eu.update(2, config(true, None));
    let mut promoted = config(false, None);
    promoted.epoch_mark = 3;
    us.update(2, promoted);
    us.publish(2, one());
    eu.mirror(&us.part(Sequence::new(2), usize::MAX));
    eu.update(3, config(false, None));
    eu.publish(3, one());
    us.publish(3, one());
    let (eu, us) = (&eu.machine, &us.machine);
    assert_eq!(
        eu.epochs().common(eu.tail(), us.epochs(), us.tail()),
        Some(Sequence::new(3))
    );
}

#[test]
fn mirror_without_batches_matches_restarted_mirror() {
    let mut mirror = Copy::new(config(true, None));
    let emptied = |floor: u64| pb::Mirror {
        clock_us: floor * 1_000,
        floor,
        is_empty: true,
        ..pb::Mirror::default()
    };
    mirror.mirror(&emptied(5));
    let mut restarted = Copy::new(config(true, None));
    restarted.mirror(&emptied(5));
    restarted.machine = restarted.store.load();
    mirror.mirror(&emptied(9));
    restarted.mirror(&emptied(9));
    assert_eq!(mirror.machine.digest(), restarted.machine.digest());
}

/// The origin's append times stall, but the origin keeps expiring ids.
#[test]
fn mirror_bounds_ids_when_origin_clock_was_fast() {
    let mut origin = Copy::unchecked(pb::ShardConfig {
        duplicate_ids_max: 50_000,
        ..config(false, None)
    });
    let mut mirror = Copy::unchecked(config(true, None));
    origin.publish(8 * 3_600_000_000, Vec::new());
    for round in 1..=22 {
        let batch = |part: u64| {
            let ids: Vec<_> = (0..100).map(|n| Some(format!("{round}-{part}-{n}"))).collect();
            item(&ids, None)
        };
        origin.publish(round * 1_000, (0..500).map(batch).collect());
        mirror.mirror(&origin.part(mirror.machine.tail(), usize::MAX));
    }
    assert_eq!(mirror.machine.tail().get(), 1_100_001);
    assert_eq!(mirror.machine.ids(), 1_000_000);
}

#[test]
fn mirror_rejects_gaps_publishes_and_diverged_history() {
    let mut origin = Copy::new(config(false, None));
    for time in 1..=5 {
        origin.publish(time, vec![item(&[None], None)]);
    }
    let mut mirror = Copy::new(config(true, None));
    let all = origin.part(Sequence::FIRST, usize::MAX);
    let rejected = |outcome| match outcome {
        MirrorOutcome::Rejected(rejection) => rejection,
        MirrorOutcome::Stored { .. } => panic!("it was stored"),
    };
    let mut gap = all.clone();
    gap.batches.remove(0);
    assert_eq!(
        rejected(mirror.mirror(&gap)),
        MirrorRejection::Gap { tail: Sequence::FIRST }
    );
    assert!(matches!(mirror.mirror(&all), MirrorOutcome::Stored { .. }));
    assert!(
        matches!(mirror.mirror(&all), MirrorOutcome::Stored { .. }),
        "mirroring is idempotent"
    );
    assert_eq!(mirror.machine.tail(), origin.machine.tail());

    // Local publishes are rejected and do not change the producer state.
    let digest = mirror.machine.digest();
    let outcomes = mirror.publish(90, vec![item(&[None], Some((1, 1)))]);
    assert!(matches!(outcomes.as_slice(), [ItemOutcome::Rejected(_)]));
    assert_eq!(mirror.machine.digest(), digest);
    assert_eq!(mirror.machine.next_expiry(), None);

    // After a promotion the histories diverge. New data from the former origin is rejected, even once this copy mirrors
    // again.
    let mut promoted = config(false, None);
    promoted.epoch_mark = 8;
    mirror.update(2, promoted);
    mirror.publish(91, vec![item(&[None], None)]);
    mirror.update(3, config(true, None));
    origin.publish(92, vec![item(&[None], None)]);
    origin.publish(93, vec![item(&[None], None)]);
    let more = origin.part(mirror.machine.tail(), usize::MAX);
    assert_eq!(
        rejected(mirror.mirror(&more)),
        MirrorRejection::OtherHistory {
            common: Some(Sequence::new(6))
        }
    );
    assert_eq!(mirror.machine.last_time(), Some(TimeUs::new(91)));
}

/// Consumers in the previous writer cluster may still need the messages.
#[test]
fn promoted_mirror_without_consumers_keeps_messages() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.publish(5, 1_000);
    for (revision, follows) in [(1, true), (2, false)] {
        let config = pb::ShardConfig {
            retention: RetentionPolicy::Interest.into(),
            follows,
            ..pb::ShardConfig::default()
        };
        replica.apply(Op::UpdateShard(pb::UpdateShard {
            shard_id: SHARD.get(),
            config: Some(config),
            revision,
            rescued_revision: 0,
        }));
        assert_eq!(replica.shard().messages(), 5, "follows: {follows}");
    }
}

/// Returns two promoted mirrors of an origin on which `remove` deletes messages. The first mirror syncs before and
/// after the deletion, and the second only after it.
fn mirrors_after_deletion(config: impl Fn(bool) -> pb::ShardConfig, remove: impl Fn(&mut Copy)) -> [Copy; 2] {
    let mut origin = Copy::new(config(false));
    let mut mirrors = [Copy::new(config(true)), Copy::new(config(true))];
    let mut purges_sent = [PurgesSent::default(), PurgesSent::default()];
    let ids = ["one", "two", "three", "four"].map(|id| Some(id.to_owned()));
    origin.publish(10, vec![item(&ids, None)]);
    let mut follow = |at: usize, origin: &Copy| {
        let mut part = origin.part(mirrors[at].machine.tail(), usize::MAX);
        part.deleted = origin.deleted();
        origin.add_ids(&mut part, &mut purges_sent[at]);
        assert!(matches!(
            mirrors[at].mirror(&part),
            MirrorOutcome::Stored { more: false, .. }
        ));
    };
    follow(0, &origin);
    remove(&mut origin);
    follow(0, &origin);
    follow(1, &origin);
    for mirror in &mut mirrors {
        assert_eq!(mirror.machine.messages(), origin.machine.messages());
        let mut promoted = config(false);
        promoted.epoch_mark = 4;
        mirror.update(2, promoted);
    }
    mirrors
}

/// A producer without a response retries, possibly against the new writer cluster.
#[test]
fn finished_job_is_deduplicated_after_promotion() {
    let queue = |follows| pb::ShardConfig {
        retention: RetentionPolicy::WorkQueue.into(),
        ..config(follows, None)
    };
    let mirrors = mirrors_after_deletion(queue, |origin| {
        let spec = ConsumerSpec {
            name: "workers".into(),
            ack_wait_us: Some(1_000),
            ..ConsumerSpec::default()
        };
        let set = pb::SetConsumer {
            consumer: Some(pb::ConsumerRecord {
                id: 1,
                revision: 1,
                spec: Some(spec),
                ..pb::ConsumerRecord::default()
            }),
            next: 1,
            ..pb::SetConsumer::default()
        };
        origin.apply(|m, v, s| m.apply_set_consumer(v, s, FEATURE_LEVEL, &set).unwrap().unwrap());
        let claim = pb::Claim {
            session: 7,
            number: 1,
            max: 4,
            ..pb::Claim::default()
        };
        let done = pb::Settled {
            kind: pb::SettledKind::Done.into(),
            ranges: vec![1, 1, 3, 1],
            ..pb::Settled::default()
        };
        for (settled, claims) in [(vec![], vec![claim]), (vec![done], vec![])] {
            let consume = pb::Consume {
                consumer: 1,
                time_us: 20,
                settled,
                claims,
                ..pb::Consume::default()
            };
            origin.apply(|m, v, s| m.apply_consume(v, s, 2, &consume).unwrap().unwrap());
        }
        assert_eq!(origin.machine.messages(), 2);
    });
    for mut mirror in mirrors {
        for (subject, id) in [("a", "one"), ("c.d", "three")] {
            assert!(is_duplicate_on(&mut mirror, 30, subject, id), "{id}");
        }
        assert_eq!(mirror.machine.messages(), 2);
    }
}

#[test]
fn replaced_value_is_deduplicated_after_promotion() {
    let newest = |follows| pb::ShardConfig {
        max_per_subject: 1,
        ..config(follows, None)
    };
    let mirrors = mirrors_after_deletion(newest, |origin| {
        let newer = ["five", "six"].map(|id| Some(id.to_owned()));
        origin.publish(20, vec![item(&newer, None)]);
        assert_eq!(origin.machine.messages(), 3, "one message for each of three subjects");
    });
    for mut mirror in mirrors {
        for (subject, id) in [("a", "one"), ("b", "two"), ("a", "four")] {
            assert!(is_duplicate_on(&mut mirror, 30, subject, id), "{id}");
        }
        assert_eq!(mirror.machine.messages(), 3);
    }
}

#[test]
fn purged_message_can_be_republished_after_promotion() {
    let purges = [
        pb::Purge::default(),
        pb::Purge {
            keep: Some(1),
            ..pb::Purge::default()
        },
        pb::Purge {
            filter: "c.>".into(),
            ..pb::Purge::default()
        },
        pb::Purge {
            only_sequence: Some(3),
            ..pb::Purge::default()
        },
    ];
    for purge in purges {
        let mirrors = mirrors_after_deletion(
            |follows| config(follows, None),
            |origin| {
                let purged = origin.apply(|m, v, s| m.apply_purge(v, s, FEATURE_LEVEL, &purge).unwrap());
                assert!(purged.unwrap().messages > 0);
            },
        );
        for mut mirror in mirrors {
            let left = mirror.machine.messages();
            assert!(!is_duplicate_on(&mut mirror, 30, "c.d", "three"), "{purge:?}");
            assert_eq!(mirror.machine.messages(), left + 1);
        }
    }
}

#[test]
fn standby_keeps_a_value_until_it_has_the_replacement() {
    let (mut origin, mut standby) = (Copy::new(config(false, Some(2))), Copy::new(config(true, Some(2))));
    origin.publish(1, vec![item(&[None], None)]);
    standby.mirror(&origin.part(Sequence::FIRST, 1));
    for _ in 0..3 {
        origin.publish(1, vec![item(&[None], None)]);
    }
    for (floor, confirmed) in [(1, 2), (3, 5)] {
        standby.mirror(&pb::Mirror {
            complete_at: 5,
            ..origin.part(standby.machine.tail(), 1)
        });
        assert_eq!(standby.machine.floor().get(), floor);
        assert_eq!(standby.machine.confirmations().complete_tail.get(), confirmed);
    }
}
