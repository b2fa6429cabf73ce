//! Checks counter streams against a model.

use std::collections::BTreeMap;

use mainstem::machine::{GroupOutcome, ItemOutcome, PublishRejection};
use mainstem::model::batch::{BatchBuilder, BatchView, Codec, RecordFields};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::Limits;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::SHARD;
use crate::support::copies::Copy;
use crate::support::replica::Replica;

/// Subject, increment, message id.
type Add = (String, i64, Option<String>);

fn item(adds: &[Add], codec: Codec) -> pb::PublishItem {
    let mut batch = BatchBuilder::new();
    for (subject, _, id) in adds {
        let fields = RecordFields {
            subject,
            message_id: id.as_deref(),
            headers: &[("Mainstem-Increment", b"as the broker has read it")],
            ..RecordFields::default()
        };
        batch.push(&fields).unwrap();
    }
    pb::PublishItem {
        batch: batch.build(codec).unwrap(),
        increments: adds.iter().map(|(_, by, _)| *by).collect(),
        ..pb::PublishItem::default()
    }
}

fn config(max_per_subject: u32) -> pb::ShardConfig {
    pb::ShardConfig {
        limits: Some(Limits::default()),
        counters: true,
        max_per_subject,
        duplicate_window_us: 1 << 40,
        duplicate_ids_max: 100_000,
        producers_max: 10,
        producer_idle_us: 1 << 40,
        subject_in_one_shard: true,
        ..pb::ShardConfig::default()
    }
}

fn totals(outcome: &ItemOutcome) -> &[i64] {
    match outcome {
        ItemOutcome::Stored(stored) => &stored.totals,
        ItemOutcome::AllDuplicates(known) => &known.totals,
        ItemOutcome::Rejected(rejection) => panic!("{rejection}"),
    }
}

fn run_history(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut replica = Replica::new(config(rng.random_range(0..3)));
    let mut model: BTreeMap<String, i64> = BTreeMap::new();
    let mut known: Vec<String> = Vec::new();
    for time in 1..60 {
        let mut items = Vec::new();
        let mut expected = Vec::new();
        for _ in 0..rng.random_range(1..4) {
            let adds: Vec<Add> = (0..rng.random_range(1..20))
                .map(|_| {
                    let subject = rng.random_range(0..8);
                    let id = rng
                        .random_bool(0.3)
                        .then(|| format!("{subject}-{}", rng.random_range(0..40)));
                    (format!("c.{subject}"), rng.random_range(-5..20), id)
                })
                .collect();
            let mut after = Vec::new();
            for (subject, by, id) in &adds {
                let total = model.entry(subject.clone()).or_default();
                let is_known = id.as_ref().is_some_and(|id| known.contains(id));
                if !is_known {
                    *total += by;
                    known.extend(id.clone());
                }
                after.push(*total);
            }
            items.push(item(
                &adds,
                [Codec::None, Codec::Lz4][usize::from(rng.random_bool(0.5))],
            ));
            expected.push(after);
        }
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us: time,
            items,
            ..pb::Publish::default()
        };
        let GroupOutcome::Published(outcomes) = replica.apply(Op::Publish(publish)) else {
            panic!("expected a publish outcome");
        };
        let found: Vec<_> = outcomes.iter().map(totals).collect();
        assert_eq!(found, expected, "seed {seed}");
        if rng.random_bool(0.2) {
            replica.restart();
        }
    }
    // The stored payloads hold the totals.
    let mut stored = BTreeMap::new();
    for batch in replica.store.0.borrow().batches.values() {
        let view = BatchView::parse(batch.batch.clone()).expect("valid checksums");
        for record in view.records().map(Result::unwrap) {
            if batch.sequence_of(record.position).is_some() && record.subject != "-" {
                assert!(record.headers.get("Mainstem-Increment").is_some());
                let total: i64 = std::str::from_utf8(record.payload).unwrap().parse().unwrap();
                stored.insert(record.subject.to_owned(), total);
            }
        }
    }
    assert_eq!(stored, model, "seed {seed}");
}

#[test]
fn each_message_adds_to_its_subject_once() {
    for seed in crate::support::seeds(200) {
        run_history(seed);
    }
}

#[test]
fn counter_rejects_overflow_and_resets_on_purge() {
    let mut copy = Copy::new(config(1));
    let add = |by| item(&[("a".into(), 1, None), ("b".into(), by, None)], Codec::None);
    let outcomes = copy.publish(1, vec![add(i64::MAX), add(1), add(-1)]);
    assert_eq!(totals(&outcomes[0]), [1, i64::MAX]);
    assert_eq!(
        outcomes[1],
        ItemOutcome::Rejected(PublishRejection::CounterFull {
            position: 1,
            divisible: false
        })
    );
    assert_eq!(
        totals(&outcomes[2]),
        [2, i64::MAX - 1],
        "the rejected batch changed no total"
    );
    let purge = pb::Purge {
        filter: "b".into(),
        ..pb::Purge::default()
    };
    copy.apply(|m, v, s| m.apply_purge(v, s, 2, &purge).unwrap().unwrap());
    assert_eq!(totals(&copy.publish(2, vec![add(7)])[0]), [3, 7]);
    // An item without increments is malformed.
    let bare = pb::PublishItem {
        increments: vec![],
        ..add(7)
    };
    assert_eq!(
        copy.publish(3, vec![bare])[0],
        ItemOutcome::Rejected(PublishRejection::BadBatch)
    );
}

/// The stored batch differs from the batch that was sent, but a promoted mirror must still recognise a retry.
#[test]
fn promoted_mirror_continues_counters() {
    let mut origin = Copy::new(config(0));
    let mut mirror = Copy::new(pb::ShardConfig {
        follows: true,
        ..config(0)
    });
    let add = |sequence| pb::PublishItem {
        producer: Some(pb::ProducerStamp {
            producer_id: 3,
            epoch: 1,
            sequence,
        }),
        ..item(&[("a".into(), 5, None)], Codec::None)
    };
    assert_eq!(totals(&origin.publish(1, vec![add(1), add(2)])[1]), [10]);
    mirror.mirror(&origin.part(mirror.machine.tail(), usize::MAX));
    mirror.update(
        9,
        pb::ShardConfig {
            epoch_mark: 5,
            ..config(0)
        },
    );
    let outcomes = mirror.publish(2, vec![add(2), add(3)]);
    assert!(matches!(&outcomes[0], ItemOutcome::Stored(stored) if stored.whole_duplicate));
    assert_eq!(totals(&outcomes[1]), [15]);
}
