//! Delayed compaction, record sequences and committed offsets.

use mainstem::machine::{ItemOutcome, PublishRejection};
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::kafka::stamp;
use mainstem_core::wire::v1::ConsumerSpec;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::replica::Replica;
use crate::support::{SHARD, seeds};

fn replica(config: pb::ShardConfig) -> Replica {
    let mut replica = Replica::new(config);
    replica.level = 5;
    replica
}

/// Builds a batch from keys, each with whether it is a delete marker.
fn item(messages: &[(u32, bool)]) -> pb::PublishItem {
    let mut builder = BatchBuilder::new();
    for (key, is_marker) in messages {
        let headers: &[(&str, &[u8])] = if *is_marker { &[("KV-Operation", b"DEL")] } else { &[] };
        builder
            .push(&RecordFields {
                subject: &format!("s.{key}"),
                headers,
                ..Default::default()
            })
            .unwrap();
    }
    pb::PublishItem {
        batch: builder.build(Codec::None).unwrap(),
        ..Default::default()
    }
}

/// Builds a batch like [`item`], in which each message has one of the forms that a key can have.
fn keyed_item(messages: &[(u32, bool)], rng: &mut StdRng) -> pb::PublishItem {
    let mut builder = BatchBuilder::new();
    for (key, is_marker) in messages {
        let headers: &[(&str, &[u8])] = if *is_marker { &[("KV-Operation", b"DEL")] } else { &[] };
        let subjects = [format!("s.{key}"), format!("old.{key}"), "s".into(), "s.0".into()];
        let form = rng.random_range(0..subjects.len());
        let key = key.to_string();
        builder
            .push(&RecordFields {
                subject: &subjects[form],
                key: (form > 0 || rng.random()).then_some(key.as_bytes()),
                headers,
                ..Default::default()
            })
            .unwrap();
    }
    pb::PublishItem {
        batch: builder.build(Codec::None).unwrap(),
        ..Default::default()
    }
}

fn retained(replica: &Replica) -> Vec<u64> {
    replica
        .store
        .retained_as(replica.shard().floor(), |sequence, _| sequence)
}

#[test]
fn compaction_matches_its_model() {
    for (seed, by_key) in seeds(30).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut rng = StdRng::seed_from_u64(seed);
        let (delay, ttl) = (rng.random_range(1..16), rng.random_range(0..16) * (seed % 2));
        let mut replica = replica(pb::ShardConfig {
            compact_after_us: Some(delay),
            tombstone_ttl_us: Some(ttl),
            trim_batches_max: Some(rng.random_range(1..9)),
            key_prefix: by_key.then(|| "s".into()),
            ..Default::default()
        });
        replica.level = 6;
        let (mut log, mut now) = (Vec::new(), 0);
        for _ in 0..30 {
            now += rng.random_range(1..6);
            let messages =
                Vec::from_iter((0..rng.random_range(0..8)).map(|_| (rng.random_range(0..6), rng.random_bool(0.2))));
            let batches = messages.chunks(3);
            let items = batches.map(|some| if by_key { keyed_item(some, &mut rng) } else { item(some) });
            replica.publish_items(now, items.collect());
            log.extend(messages.into_iter().map(|(key, is_marker)| (key, is_marker, now)));
            if rng.random_bool(0.3) {
                replica.restart();
                continue;
            }
            let (before, due) = (retained(&replica), replica.shard().due().timed);
            replica.expire(now, &[]);
            let expected = Vec::from_iter((1..=log.len() as u64).filter(|sequence| {
                let (key, is_marker, time) = log[*sequence as usize - 1];
                let is_replaced = log[*sequence as usize..]
                    .iter()
                    .any(|later| later.0 == key && later.2 + delay <= now);
                let is_last = *sequence == log.len() as u64;
                !(is_replaced || (is_marker && !is_last && time + delay + ttl <= now))
            }));
            assert_eq!(
                (retained(&replica), replica.shard().messages()),
                (expected.clone(), expected.len() as u64),
                "seed {seed}"
            );
            // The subject index still lists every retained message.
            let floor = replica.shard().floor();
            let subjects = replica
                .store
                .retained_as(floor, |sequence, record| (record.subject.to_owned(), sequence));
            for (subject, last) in std::collections::BTreeMap::from_iter(subjects) {
                let found = replica.shard().last_by_subject(&replica.store, &subject).unwrap();
                assert_eq!(found.map(|found| found.get()), Some(last), "seed {seed}");
            }
            // A deadline is postponed by a sixteenth of its delay.
            assert!(before == expected || due.unwrap().get() <= now + 1, "seed {seed}");
            assert!(
                replica.shard().due().timed.is_none_or(|due| due.get() > now),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn marker_gets_its_whole_ttl_after_a_late_compaction() {
    const SECOND: u64 = 1_000_000;
    let mut replica = replica(pb::ShardConfig {
        compact_after_us: Some(SECOND),
        tombstone_ttl_us: Some(10 * SECOND),
        ..Default::default()
    });
    replica.level = 6;
    replica.publish_items(SECOND, vec![item(&[(0, false), (0, true), (1, false)])]);
    for (seconds, expected) in [(60, vec![2, 3]), (69, vec![2, 3]), (70, vec![3])] {
        replica.expire(seconds * SECOND, &[]);
        assert_eq!(retained(&replica), expected, "after {seconds} s");
        replica.restart();
    }
}

#[test]
fn last_marker_is_removed_only_at_version_5() {
    for (level, expected) in [(5, vec![1]), (6, vec![1, 2])] {
        let mut replica = replica(pb::ShardConfig {
            compact_after_us: Some(1),
            tombstone_ttl_us: Some(1),
            ..Default::default()
        });
        replica.level = level;
        replica.publish_items(1, vec![item(&[(0, false), (1, true)])]);
        replica.expire(10, &[]);
        assert_eq!(retained(&replica), expected, "version {level}");
    }
}

#[test]
fn compaction_of_a_large_batch_takes_several_entries() {
    let mut replica = replica(pb::ShardConfig {
        compact_after_us: Some(1),
        ..Default::default()
    });
    replica.publish_items(1, vec![item(&Vec::from_iter((0..5_000).map(|at| (at % 2_500, false))))]);
    assert!(replica.expire(2, &[]) > 2);
    assert_eq!(retained(&replica), Vec::from_iter(2_501..=5_000));
}

#[test]
fn record_sequences_wrap_and_identify_retries() {
    use PublishRejection::{Fenced, OutOfOrder, UnknownProducer};
    let (mut replica, last) = (replica(Default::default()), i32::MAX as u32);
    for (epoch, first, count, is_oldest, expected) in [
        (0, last - 1, 3, false, Err(UnknownProducer)),
        (0, last - 1, 3, true, Ok(1)),
        (0, 2, 1, true, Err(OutOfOrder { expected: 2 })),
        (0, 1, 2, false, Ok(4)),
        (0, last - 1, 3, true, Ok(1)),
        (0, 1, 1, true, Err(OutOfOrder { expected: 4 })),
        (1, 1, 2, true, Err(OutOfOrder { expected: 1 })),
        (1, 0, 1, true, Ok(6)),
        (
            0,
            3,
            1,
            true,
            Err(Fenced {
                epoch: stamp(7, 1, 0).epoch,
            }),
        ),
    ] {
        let item = pb::PublishItem {
            producer: Some(stamp(7, epoch, first)),
            earlier_settled: is_oldest,
            ..item(&vec![(0, false); count])
        };
        let outcome = match replica.publish_items(1, vec![item]).remove(0) {
            ItemOutcome::Stored(stored) => Ok(stored.first.get()),
            ItemOutcome::Rejected(rejection) => Err(rejection),
            ItemOutcome::AllDuplicates(_) => panic!("the batch has no IDs"),
        };
        assert_eq!(outcome, expected, "epoch {epoch}, sequence {first}");
        replica.restart();
    }
    assert_eq!(replica.shard().messages(), 6);
}

#[test]
fn new_producer_evicts_the_longest_idle_kafka_producer() {
    const SECOND: u64 = 1_000_000;
    for level in [6, 7] {
        let mut replica = replica(Default::default());
        replica.level = level;
        let mut is_stored = |seconds: u64, producer| {
            let item = pb::PublishItem {
                producer: Some(producer),
                ..item(&[(0, false)])
            };
            let outcome = replica.publish_items(seconds * SECOND, vec![item]).remove(0);
            replica.restart();
            matches!(outcome, ItemOutcome::Stored(_))
        };
        let native = |sequence| pb::ProducerStamp {
            producer_id: 1,
            epoch: 1,
            sequence,
        };
        assert!(is_stored(1, native(1)) && is_stored(2, stamp(2, 0, 0)));
        assert!((3..=10).all(|id| is_stored(3, stamp(id, 0, 0))), "the limit is ten");
        assert!(!is_stored(21, stamp(11, 0, 0)), "a batch may still be in flight");
        assert_eq!(is_stored(30, stamp(11, 0, 0)), level == 7);
        assert_eq!(is_stored(30, stamp(2, 0, 1)), level == 6, "the producer is evicted");
        assert!(is_stored(30, native(2)) && is_stored(30, stamp(3, 0, 1)));
    }
}

#[test]
fn commits_are_fenced_and_imports_are_capped() {
    let (mut origin, mut mirror) = (
        replica(Default::default()),
        replica(pb::ShardConfig {
            follows: true,
            ..Default::default()
        }),
    );
    origin.publish(5, 1);
    origin.set(
        9,
        1,
        0,
        ConsumerSpec {
            name: "g".into(),
            kafka_group: "g".into(),
            ..Default::default()
        },
    );
    let position = |replica: &Replica| {
        let status = replica.shard().consumer(9).unwrap().status();
        (status.next, status.committed.map(|offset| offset.next))
    };
    assert_eq!(position(&origin), (6, None));
    for (revision, next, expected) in [(20, 50, (6, Some(50))), (20, 3, (3, Some(3))), (19, 5, (3, Some(3)))] {
        let offset = Some(pb::CommittedOffset {
            next,
            metadata: String::new(),
        });
        origin.apply(Op::Consume(pb::Consume {
            shard_id: SHARD.get(),
            consumer: 9,
            commit: Some(pb::OffsetCommit { offset, revision }),
            ..Default::default()
        }));
        origin.restart();
        assert_eq!(position(&origin), expected);
    }
    let changes = Some(pb::ConsumerChanges {
        checkpoints: origin.shard().consumer(9).unwrap().checkpoint(),
        ..Default::default()
    });
    mirror.apply(Op::ImportConsumers(pb::ImportConsumers {
        shard_id: SHARD.get(),
        changes,
        ..Default::default()
    }));
    assert_eq!(position(&mirror), (1, Some(1)));
}
