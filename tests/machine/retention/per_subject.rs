//! Checks `max_per_subject` against a model, and that the space of replaced messages is reclaimed.

use mainstem::model::Sequence;
use mainstem::model::batch::Codec;
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::Limits;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::replica::Replica;
use crate::support::{Record, SHARD, encode};

fn record(rng: &mut StdRng) -> Record {
    // Some subjects are written rarely, so that their retained messages lie among deleted ones.
    let subject = match rng.random_range(0..50) {
        0 => rng.random_range(10..20),
        _ => rng.random_range(0..5),
    };
    Record {
        subject: format!("key.{subject}"),
        id: None,
        payload: rng.random_range(0..200),
    }
}

fn run_history(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let max = rng.random_range(1..5);
    let max_messages = rng.random_bool(0.3).then(|| rng.random_range(5..40));
    let config = pb::ShardConfig {
        limits: Some(Limits {
            max_messages,
            ..Limits::default()
        }),
        max_per_subject: max,
        ..pb::ShardConfig::default()
    };
    let mut replica = Replica::new(config.clone());
    // This replica restarts before every entry, so its caches are always empty.
    let mut cold = Replica::new(config);
    let mut kept: Vec<(u64, String)> = Vec::new();
    let mut next = 1;
    for time in 1..60 {
        // Some histories have one level, and some an upgrade.
        replica.level = if time > seed % 90 { 3 } else { 2 };
        cold.level = replica.level;
        let count = if rng.random_bool(0.5) {
            1
        } else {
            rng.random_range(1..150)
        };
        let records: Vec<Record> = (0..count).map(|_| record(&mut rng)).collect();
        let parts = records.chunks(rng.random_range(1..80));
        let item = |part: &[Record]| pb::PublishItem {
            batch: encode(part, Codec::None),
            ..pb::PublishItem::default()
        };
        let items: Vec<_> = parts.map(item).collect();
        replica.publish_items(time, items.clone());
        cold.restart();
        cold.publish_items(time, items);
        kept.extend((next..).zip(records.iter().map(|record| record.subject.clone())));
        next += records.len() as u64;
        let all = kept.clone();
        kept.retain(|(sequence, subject)| {
            let newer = all.iter().filter(|(at, other)| at > sequence && other == subject);
            newer.count() < max as usize
        });
        let over = kept.len().saturating_sub(max_messages.unwrap_or(u64::MAX) as usize);
        kept.drain(..over);
        if rng.random_bool(0.1) {
            let filter = format!("key.{}", rng.random_range(0..20));
            kept.retain(|(_, subject)| *subject != filter);
            let purge = Op::Purge(pb::Purge {
                shard_id: SHARD.get(),
                filter,
                ..pb::Purge::default()
            });
            replica.apply(purge.clone());
            cold.restart();
            cold.apply(purge);
        }
        if rng.random_bool(0.1) {
            replica.restart();
        }
        assert_eq!(
            replica.store.0.borrow().writes,
            cold.store.0.borrow().writes,
            "seed {seed}"
        );
        assert_eq!(replica.store.retained(replica.shard().floor()), kept, "seed {seed}");
        assert_eq!(replica.shard().messages(), kept.len() as u64, "seed {seed}");
    }
    if kept.is_empty() {
        assert_eq!(replica.shard().bytes(), 0, "seed {seed}");
    }
}

#[test]
fn each_subject_keeps_its_newest_messages() {
    for seed in crate::support::seeds(200) {
        run_history(seed);
    }
}

fn update(config: &pb::ShardConfig, revision: u64) -> Op {
    Op::UpdateShard(pb::UpdateShard {
        shard_id: SHARD.get(),
        revision,
        config: Some(config.clone()),
        ..pb::UpdateShard::default()
    })
}

/// Edits the limit between publishes, also while an earlier edit is still deleting messages.
fn run_edits(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut config = pb::ShardConfig {
        trim_batches_max: Some(2),
        ..pb::ShardConfig::default()
    };
    let (mut replica, mut cold) = (Replica::new(config.clone()), Replica::new(config.clone()));
    for time_us in 1..100 {
        let mut before = replica.store.retained(replica.shard().floor());
        let op = match rng.random_range(0..10) {
            0 => {
                config.max_per_subject = rng.random_range(0..5);
                update(&config, time_us)
            }
            1..5 => Op::Expire(pb::Expire {
                shard_id: SHARD.get(),
                time_us,
                ..pb::Expire::default()
            }),
            _ => {
                let records: Vec<Record> = (0..rng.random_range(1..20)).map(|_| record(&mut rng)).collect();
                before.extend((replica.shard().tail().get()..).zip(records.iter().map(|one| one.subject.clone())));
                let item = pb::PublishItem {
                    batch: encode(&records, Codec::None),
                    ..pb::PublishItem::default()
                };
                Op::Publish(pb::Publish {
                    shard_id: SHARD.get(),
                    time_us,
                    items: vec![item],
                    ..pb::Publish::default()
                })
            }
        };
        replica.apply_at(4, op.clone());
        cold.restart();
        cold.apply_at(4, op);
        assert_eq!(
            replica.store.0.borrow().writes,
            cold.store.0.borrow().writes,
            "seed {seed}"
        );
        let mut kept = before.clone();
        kept.retain(|(sequence, subject)| {
            let newer = before.iter().filter(|(at, other)| at > sequence && other == subject);
            config.max_per_subject == 0 || newer.count() < config.max_per_subject as usize
        });
        let retained = replica.store.retained(replica.shard().floor());
        assert_eq!(replica.shard().messages(), retained.len() as u64, "seed {seed}");
        if replica.shard().due().messages.is_none() {
            assert_eq!(retained, kept, "seed {seed}");
        } else {
            assert!(kept.iter().all(|message| retained.contains(message)), "seed {seed}");
        }
    }
}

#[test]
fn edited_limit_keeps_the_newest_messages() {
    (0..25).for_each(run_edits);
}

#[test]
fn promotion_finishes_a_lowered_limit_in_several_entries() {
    let mut replica = Replica::new(pb::ShardConfig::default());
    replica.level = 4;
    let record = |n| Record {
        subject: format!("key.{}", n % 3_000),
        id: None,
        payload: 1,
    };
    replica.publish_all(&(0..6_000).map(record).collect::<Vec<_>>(), 1);
    let mut config = replica.shard().config().clone();
    (config.max_per_subject, config.follows) = (1, true);
    replica.apply(update(&config, 1));
    assert_eq!(replica.shard().messages(), 6_000, "a mirror waits for its origin");
    (config.follows, config.epoch_mark) = (false, 7);
    replica.apply(update(&config, 2));
    replica.restart();
    assert!(replica.shard().messages() > 3_000 && replica.shard().has_history());
    replica.expire(2, &[]);
    assert_eq!(replica.shard().messages(), 3_000);
    assert!(!replica.shard().has_history());
}

#[test]
fn old_message_does_not_pin_space_of_deleted_ones() {
    let mut replica = Replica::new(pb::ShardConfig {
        max_per_subject: 1,
        ..pb::ShardConfig::default()
    });
    let old = Record {
        subject: "old".into(),
        id: None,
        payload: 10,
    };
    replica.publish_all(&[old], 1);
    for time in 2..50 {
        let records = (0..100).map(|key| Record {
            subject: format!("key.{key}"),
            id: None,
            payload: 1_000,
        });
        replica.publish_all(&records.collect::<Vec<_>>(), time);
    }
    assert_eq!(
        (replica.shard().messages(), replica.shard().floor()),
        (101, Sequence::FIRST)
    );
    let stored: usize = replica
        .store
        .0
        .borrow()
        .batches
        .values()
        .map(|batch| batch.batch.len())
        .sum();
    assert!(stored < 200_000, "{stored} bytes are left of 4.9 MB");
}
