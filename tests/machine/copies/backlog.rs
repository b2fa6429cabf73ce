//! Backlogs that are too large for the random histories.

use mainstem::gateway::copying::Entries;
use mainstem::machine::shard::KEPT_GAP_MAX;
use mainstem::machine::{FEATURE_LEVEL, MirrorOutcome};
use mainstem::model::Sequence;
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{ConsumerSpec, Limits, RetentionPolicy};

use crate::support::copies::{Copy, item};

/// Returns a mirror of a bucket with the keys `a` and `b`, and a batch that overwrites `a`.
fn mirrored_bucket() -> (Copy, pb::MirroredBatch) {
    let config = |follows| pb::ShardConfig {
        max_per_subject: 1,
        follows,
        ..Default::default()
    };
    let mut origin = Copy::unchecked(config(false));
    let mut mirror = Copy::unchecked(config(true));
    origin.publish(1, vec![item(&[None, None], None)]);
    mirror.mirror(&origin.part(Sequence::FIRST, 1));
    origin.publish(2, vec![item(&[None], None)]);
    (mirror, origin.chunk(Sequence::new(3), 1).batches.remove(0))
}

/// Stores a batch at `base`, from an origin that has trimmed everything earlier and has one further message.
fn store_at(mirror: &mut Copy, batch: &pb::MirroredBatch, base: u64) {
    let frame = pb::FollowFrame {
        batches: vec![pb::MirroredBatch { base, ..batch.clone() }],
        floor: base,
        tail: base + 2,
        complete_at: base + 2,
        ..Default::default()
    };
    let mut entries = Entries::new(frame, None, usize::MAX);
    while !entries.is_drained() {
        let entry = entries.next(&mirror.positions(), &[]).unwrap();
        assert!(matches!(mirror.mirror(&entry), MirrorOutcome::Stored { .. }));
    }
    assert_eq!(mirror.machine.tail().get(), base + 1);
}

#[test]
fn keys_survive_a_gap_of_more_than_one_entry() {
    let (mut mirror, batch) = mirrored_bucket();
    store_at(&mut mirror, &batch, KEPT_GAP_MAX + 10);
    assert_eq!(mirror.machine.messages(), 3);
}

#[test]
fn mirror_that_never_catches_up_keeps_few_values_of_each_key() {
    let (mut mirror, batch) = mirrored_bucket();
    for round in 1..=50 {
        store_at(&mut mirror, &batch, 10 * round);
    }
    assert_eq!(Vec::from_iter(mirror.contents().into_keys()), [2, 490, 500]);
}

#[test]
fn mirror_that_never_catches_up_stays_near_its_size_limit() {
    let (mut mirror, batch) = mirrored_bucket();
    let mut config = mirror.machine.config().clone();
    config.max_per_subject = 100;
    config.limits.get_or_insert_default().max_messages = Some(5);
    mirror.configure(config);
    for round in 1..=50 {
        store_at(&mut mirror, &batch, 10 * round);
    }
    assert!((15..20).contains(&mirror.machine.messages()));
}

#[test]
fn kafka_group_has_an_offset_while_its_position_is_withheld() {
    let mut origin = Copy::unchecked(pb::ShardConfig::default());
    origin.publish(1, vec![item(&[None, None], None)]);
    origin.set_consumer(pb::ConsumerRecord {
        id: 1,
        revision: 1,
        spec: Some(ConsumerSpec {
            name: "billing".into(),
            kafka_group: "billing".into(),
            ..Default::default()
        }),
        ..Default::default()
    });
    let offset = pb::CommittedOffset {
        next: 3,
        ..Default::default()
    };
    let commit = pb::Consume {
        consumer: 1,
        commit: Some(pb::OffsetCommit {
            offset: Some(offset),
            ..Default::default()
        }),
        ..Default::default()
    };
    origin.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &commit).unwrap());

    let (mut mirror, _) = mirrored_bucket();
    mirror.import_consumers(pb::ConsumerChanges {
        checkpoints: origin.machine.consumer(1).unwrap().checkpoint(),
        settings_only: true,
        existing: None,
    });
    assert_eq!(mirror.statuses()[0].committed.as_ref().unwrap().next, 1);
}

#[test]
fn size_limit_of_a_promoted_work_queue_waits_for_the_first_shard() {
    let config = |follows, epoch_mark| pb::ShardConfig {
        shard_index: 1,
        retention: RetentionPolicy::WorkQueue.into(),
        limits: Some(Limits {
            max_messages: Some(3),
            ..Default::default()
        }),
        follows,
        epoch_mark,
        awaits_consumers: epoch_mark > 0,
        ..Default::default()
    };
    let mut origin = Copy::unchecked(config(false, 0));
    origin.publish(1, vec![item(&[None, None, None], None)]);
    let mut mirror = Copy::unchecked(config(true, 0));
    mirror.mirror(&origin.part(Sequence::FIRST, 1));
    mirror.set_consumer(pb::ConsumerRecord {
        id: 1,
        revision: 1,
        spec: Some(ConsumerSpec::default()),
        ..Default::default()
    });
    assert_eq!(mirror.fetch(1, 3, 2), [1, 2, 3]);
    mirror.acknowledge(1, &[2, 3], 2);

    mirror.configure(config(false, 1));
    mirror.publish(3, vec![item(&[None], None)]);
    mirror.expire(3);
    assert_eq!(Vec::from_iter(mirror.contents().into_keys()), [1, 2, 3, 4]);
    mirror.reconcile(&mirror.statuses());
    mirror.expire(3);
    assert_eq!(Vec::from_iter(mirror.contents().into_keys()), [1, 4]);
}
