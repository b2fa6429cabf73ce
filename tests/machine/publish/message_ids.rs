//! The deduplication window: its memory use, and its contents across feature levels, restarts and purges.

use std::collections::BTreeMap;
use std::ops::Range;

use mainstem::machine::ItemOutcome;
use mainstem::model::Sequence;
use mainstem::model::batch::Codec;
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::jetstream::FIRST_PRODUCER_EPOCH;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::copies::Copy;
use crate::support::replica::Replica;
use crate::support::{Record, SHARD, encode};

const WINDOW: u64 = 100;
const NONE: [u32; 0] = [];

fn replica(level: u32) -> Replica {
    let mut replica = Replica::new(pb::ShardConfig {
        duplicate_window_us: WINDOW,
        duplicate_ids_max: 8_000_000,
        ..pb::ShardConfig::default()
    });
    replica.level = level;
    replica.store.0.borrow_mut().quiet = true;
    replica
}

fn record(subject: &str, id: Option<String>) -> Record {
    Record {
        subject: subject.into(),
        id,
        payload: 0,
    }
}

/// Publishes one batch, and returns the positions of its duplicates.
fn publish(replica: &mut Replica, time: u64, records: &[Record]) -> Vec<u32> {
    let item = pb::PublishItem {
        batch: encode(records, Codec::None),
        ..pb::PublishItem::default()
    };
    let duplicates = match replica.publish_items(time, vec![item]).remove(0) {
        ItemOutcome::Stored(stored) => stored.duplicates,
        ItemOutcome::AllDuplicates(item) => item.duplicates,
        ItemOutcome::Rejected(rejection) => panic!("{rejection}"),
    };
    duplicates.iter().map(|duplicate| duplicate.position).collect()
}

/// Messages whose ids are as long as a UUID.
fn with_long_ids(numbers: Range<u64>) -> Vec<Record> {
    numbers.map(|n| record("s", Some(format!("{n:036}")))).collect()
}

#[test]
fn full_window_uses_under_32_bytes_per_id() {
    const PER_ENTRY: u64 = 1_000;
    let mut replica = replica(3);
    let entry = |time: u64| with_long_ids(time * PER_ENTRY..(time + 1) * PER_ENTRY);
    for time in 1..=WINDOW + 20 {
        assert_eq!(publish(&mut replica, time, &entry(time)), NONE);
    }
    let now = WINDOW + 20;
    for _ in 0..2 {
        let (ids, bytes) = (replica.shard().ids(), replica.shard().id_memory());
        assert_eq!(ids as u64, WINDOW * PER_ENTRY);
        assert!(bytes < ids * 32, "{bytes} bytes for {ids} ids");
        for time in [21, 70, now] {
            assert_eq!(publish(&mut replica, now, &entry(time)).len() as u64, PER_ENTRY);
        }
        replica.restart();
    }
    assert_eq!(publish(&mut replica, now, &entry(20)), NONE, "these ids have expired");
    replica.expire(now + WINDOW, &[]);
    assert_eq!((replica.shard().ids(), replica.shard().id_memory()), (0, 0));
}

#[test]
fn similar_ids_are_distinct() {
    let padded = (1..40).flat_map(|length| ["\0", "a", "\u{7f}"].map(|byte| byte.repeat(length)));
    let long = (0..10).map(|last| format!("{}{last}", "x".repeat(254)));
    let records: Vec<_> = padded.chain(long).map(|id| record("s", Some(id))).collect();
    let mut replica = replica(3);
    assert_eq!(publish(&mut replica, 1, &records), NONE);
    replica.restart();
    assert_eq!(publish(&mut replica, 2, &records).len(), records.len());
}

/// Nodes of the previous version read these records, and compare digests that include the texts.
#[test]
fn level_2_stores_the_text_of_each_id() {
    let mut replica = replica(2);
    let id = "an id that is longer than a fingerprint";
    publish(&mut replica, 5, &[record("s", None), record("s", Some(id.into()))]);
    let expected = pb::IdBlock {
        time_us: 5,
        ids: vec![pb::IdEntry {
            id: id.into(),
            sequence: 2,
        }],
        ..pb::IdBlock::default()
    };
    let stored: Vec<_> = replica.store.0.borrow().ids.values().cloned().collect();
    assert_eq!(stored, [expected.encode_to_vec()]);
}

#[test]
fn window_matches_model_across_levels_restarts_and_purges() {
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut replica = replica(2);
        // For each id: the time, sequence and subject of its message.
        let mut model: BTreeMap<String, (u64, u64, String)> = BTreeMap::new();
        let (mut time, mut tail) = (1, 1);
        for _ in 0..60 {
            time += rng.random_range(0..15);
            replica.level = rng.random_range(2..=3);
            model.retain(|_, (stored, ..)| *stored + WINDOW > time);
            let mut random_record = |_| {
                let n: usize = rng.random_range(0..300);
                let id = rng.random_bool(0.9).then(|| format!("{n:0width$}", width = n % 30));
                record(&format!("s.{}", n % 3), id)
            };
            let records: Vec<_> = (0..20).map(&mut random_record).collect();
            let mut duplicates = Vec::new();
            for (position, record) in (0..).zip(&records) {
                if record.id.as_ref().is_some_and(|id| model.contains_key(id)) {
                    duplicates.push(position);
                    continue;
                }
                model.extend(record.id.clone().map(|id| (id, (time, tail, record.subject.clone()))));
                tail += 1;
            }
            assert_eq!(publish(&mut replica, time, &records), duplicates, "seed {seed}");
            if rng.random_bool(0.2) {
                let filter = ["", "s.0", "s.1"][rng.random_range(0..3)];
                let before = tail.saturating_sub(rng.random_range(0..60));
                replica.apply(Op::Purge(pb::Purge {
                    shard_id: SHARD.get(),
                    filter: filter.into(),
                    before_sequence: Some(before),
                    ..pb::Purge::default()
                }));
                model.retain(|_, (_, sequence, subject)| *sequence >= before || !subject.starts_with(filter));
            }
            if rng.random_bool(0.3) {
                replica.restart();
            }
            assert_eq!(replica.shard().ids(), model.len(), "seed {seed}");
        }
    }
}

#[test]
fn id_of_another_subject_discards_no_message() {
    let id = |subject| record(subject, Some("1001".into()));
    let mut replica = replica(7);
    assert_eq!(publish(&mut replica, 1, &[id("eu"), id("us"), id("eu")]), [2]);
    replica.restart();
    assert_eq!(publish(&mut replica, 2, &[id("us"), id("asia")]), [0]);
}

#[test]
fn id_from_level_6_keeps_its_scope_until_it_expires() {
    let id = |subject| record(subject, Some("1001".into()));
    let mut replica = replica(6);
    assert_eq!(publish(&mut replica, 1, &[id("eu"), id("us")]), [1]);
    replica.level = 7;
    for _ in 0..2 {
        assert_eq!(publish(&mut replica, 2, &[id("eu"), id("us")]), [0, 1]);
        replica.restart();
    }
    assert_eq!(publish(&mut replica, 2 + WINDOW, &[id("eu"), id("us")]), NONE);
}

#[test]
fn id_of_a_nats_client_is_unique_in_the_shard() {
    let id = |subject, id: &str| record(subject, Some(id.into()));
    let mut replica = replica(7);
    assert_eq!(publish(&mut replica, 1, &[id("eu", "native")]), NONE);
    let item = pb::PublishItem {
        batch: encode(&[id("eu", "nats"), id("us", "nats"), id("eu", "native")], Codec::None),
        is_jetstream: true,
        ..pb::PublishItem::default()
    };
    replica.publish_items(2, vec![item]);
    assert_eq!(replica.shard().messages(), 2);
    assert_eq!(publish(&mut replica, 3, &[id("us", "nats")]), NONE);
}

#[test]
fn id_of_a_nats_client_keeps_its_scope_after_a_promotion() {
    let config = |follows, epoch_mark| pb::ShardConfig {
        duplicate_window_us: WINDOW,
        duplicate_ids_max: 100,
        producers_max: 10,
        producer_idle_us: WINDOW,
        follows,
        epoch_mark,
        ..pb::ShardConfig::default()
    };
    let from_nats = |subject, producer_id| pb::PublishItem {
        batch: encode(&[record(subject, Some("1001".into()))], Codec::None),
        producer: Some(pb::ProducerStamp {
            producer_id,
            epoch: FIRST_PRODUCER_EPOCH + 1,
            sequence: 1,
        }),
        is_jetstream: true,
        ..pb::PublishItem::default()
    };
    let (mut origin, mut mirror) = (Copy::new(config(false, 0)), Copy::new(config(true, 0)));
    origin.publish(1, vec![from_nats("eu", 1)]);
    mirror.mirror(&origin.part(Sequence::FIRST, 1));
    mirror.configure(config(false, 7));

    let outcomes = mirror.publish(2, vec![from_nats("us", 2)]);
    assert!(matches!(outcomes[..], [ItemOutcome::AllDuplicates(_)]), "{outcomes:?}");
}
