//! A forced promotion must not trim live messages because deletions had not reached the mirror.

use mainstem::machine::FEATURE_LEVEL;
use mainstem::model::batch::Codec;
use mainstem::model::{Sequence, Term};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{ConsumerSpec, Limits, RetentionPolicy};

use crate::support::copies::Copy;
use crate::support::{Record, encode};

/// Returns settings with which a scan needs one log entry for each batch.
fn config(max_messages: u64) -> pb::ShardConfig {
    pb::ShardConfig {
        limits: Some(Limits {
            max_messages: Some(max_messages),
            ..Limits::default()
        }),
        trim_batches_max: Some(1),
        ..pb::ShardConfig::default()
    }
}

fn publish(copy: &mut Copy, subjects: &[&str]) {
    for subject in subjects {
        let record = Record {
            subject: (*subject).into(),
            id: None,
            payload: 1,
        };
        let item = pb::PublishItem {
            batch: encode(&[record], Codec::None),
            ..pb::PublishItem::default()
        };
        copy.publish(10, vec![item]);
    }
}

fn mirror_of(origin: &Copy, config: &pb::ShardConfig) -> Copy {
    let mut mirror = Copy::new(pb::ShardConfig {
        follows: true,
        ..config.clone()
    });
    mirror.mirror(&origin.part(Sequence::FIRST, usize::MAX));
    mirror
}

fn promote(mirror: &mut Copy, config: pb::ShardConfig) {
    let config = pb::ShardConfig {
        epoch_mark: 7,
        ..config
    };
    mirror.update(5, config);
}

fn expire(copy: &mut Copy) {
    let expire = pb::Expire {
        time_us: 20,
        ..pb::Expire::default()
    };
    while copy
        .apply(|m, v, s| m.apply_expire(v, s, FEATURE_LEVEL, Term::new(1), &expire).unwrap())
        .more
    {}
}

fn floor_and_count(copy: &Copy) -> (u64, u64) {
    (copy.machine.floor().get(), copy.machine.messages())
}

#[test]
fn superseded_values_are_deleted_before_limits_apply() {
    let config = pb::ShardConfig {
        max_per_subject: 1,
        ..config(5)
    };
    let mut origin = Copy::new(config.clone());
    publish(&mut origin, &["a", "b", "c", "d"]);
    let mut mirror = mirror_of(&origin, &config);
    publish(&mut origin, &["c", "d"]);
    mirror.mirror(&origin.part(mirror.machine.tail(), usize::MAX));
    assert_eq!(floor_and_count(&mirror), (1, 6));

    promote(&mut mirror, config);
    publish(&mut mirror, &["e"]);
    expire(&mut mirror);
    assert_eq!(floor_and_count(&mirror), (1, 5), "every key has its value");
    publish(&mut mirror, &["f"]);
    assert_eq!(floor_and_count(&mirror), (2, 5), "the limit applies again");
}

#[test]
fn acknowledged_jobs_are_deleted_before_limits_apply() {
    let config = pb::ShardConfig {
        retention: RetentionPolicy::WorkQueue.into(),
        ..config(4)
    };
    let mut origin = Copy::new(config.clone());
    let set = pb::SetConsumer {
        consumer: Some(pb::ConsumerRecord {
            id: 1,
            revision: 1,
            spec: Some(ConsumerSpec {
                name: "workers".into(),
                ack_wait_us: Some(1_000),
                ..ConsumerSpec::default()
            }),
            ..pb::ConsumerRecord::default()
        }),
        next: 1,
        ..pb::SetConsumer::default()
    };
    origin.apply(|m, v, s| m.apply_set_consumer(v, s, FEATURE_LEVEL, &set).unwrap().unwrap());
    publish(&mut origin, &["job"; 4]);
    let mut mirror = mirror_of(&origin, &config);

    let claim = pb::Claim {
        session: 7,
        number: 1,
        max: 4,
        ..pb::Claim::default()
    };
    let done = pb::Settled {
        kind: pb::SettledKind::Done.into(),
        ranges: vec![3, 2],
        ..pb::Settled::default()
    };
    for (settled, claims) in [(vec![], vec![claim]), (vec![done], vec![])] {
        let consume = pb::Consume {
            consumer: 1,
            time_us: 10,
            settled,
            claims,
            ..pb::Consume::default()
        };
        origin.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &consume).unwrap().unwrap());
    }
    publish(&mut origin, &["job"; 2]);
    mirror.mirror(&origin.part(mirror.machine.tail(), usize::MAX));
    let import = pb::ImportConsumers {
        changes: Some(pb::ConsumerChanges {
            version: None,
            existing: None,
            checkpoints: origin.machine.consumer(1).unwrap().checkpoint(),
            settings_only: false,
        }),
        ..pb::ImportConsumers::default()
    };
    mirror.apply(|m, _, s| m.apply_import_consumers(s, FEATURE_LEVEL, &import));
    assert_eq!(floor_and_count(&mirror), (1, 6));

    promote(&mut mirror, config);
    expire(&mut mirror);
    assert_eq!(floor_and_count(&mirror), (1, 4), "the unfinished jobs remain");
}

#[test]
fn messages_that_overtake_a_raised_rejecting_limit_displace_none() {
    let limited_to = |max_per_subject| pb::ShardConfig {
        max_per_subject,
        discard_new_per_subject: true,
        ..config(10)
    };
    let mut origin = Copy::new(limited_to(5));
    publish(&mut origin, &["a", "a"]);
    // A restore has no writer epoch.
    for (epoch_mark, awaits_consumers) in [(7, true), (0, false)] {
        let mut mirror = mirror_of(&origin, &limited_to(1));
        let promoted = pb::ShardConfig {
            epoch_mark,
            awaits_consumers,
            ..limited_to(1)
        };
        mirror.update(5, promoted);
        expire(&mut mirror);
        assert_eq!(floor_and_count(&mirror), (1, 2));
    }
}

#[test]
fn unwanted_messages_displace_nothing_after_a_recovery() {
    for shard_index in [0, 1] {
        let config = pb::ShardConfig {
            shard_index,
            retention: RetentionPolicy::Interest.into(),
            ..config(2)
        };
        let mut shard = Copy::new(config.clone());
        let consumer = pb::ConsumerRecord {
            id: 1,
            revision: 1,
            spec: Some(ConsumerSpec {
                name: "c".into(),
                filters: vec!["wanted".into()],
                ..ConsumerSpec::default()
            }),
            ..pb::ConsumerRecord::default()
        };
        let set = pb::SetConsumer {
            consumer: Some(consumer),
            ..pb::SetConsumer::default()
        };
        shard.apply(|m, v, s| m.apply_set_consumer(v, s, FEATURE_LEVEL, &set).unwrap().unwrap());
        publish(&mut shard, &["wanted"]);
        let recovered = pb::ShardConfig {
            awaits_consumers: true,
            skipped_min: 10,
            recovery_mark: 7,
            ..config
        };
        promote(&mut shard, recovered);
        publish(&mut shard, &["other"; 3]);
        expire(&mut shard);
        assert_eq!(floor_and_count(&shard), (1, 4), "shard {shard_index}");
    }
}
