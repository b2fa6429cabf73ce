//! Backlogs that are too large for the random histories.

use std::cell::RefCell;
use std::rc::Rc;

use mainstem::gateway::copying::{Entries, reused_frame};
use mainstem::machine::shard::KEPT_GAP_MAX;
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome, MirrorOutcome, PublishRejection};
use mainstem::model::Sequence;
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{ConsumerSpec, CopyCompleteness, Limits, RetentionPolicy};

use super::link::{Applied, Link, Source};
use super::workload::Kind;
use super::world::view_of;
use crate::consumers::{claim, settled};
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
        version: None,
        checkpoints: origin.machine.consumer(1).unwrap().checkpoint(),
        settings_only: true,
        existing: None,
    });
    assert_eq!(mirror.statuses()[0].committed.as_ref().unwrap().next, 1);
}

#[test]
fn replay_reaches_a_consumer_whose_position_is_withheld() {
    let mut origin = Copy::unchecked(pb::ShardConfig::default());
    origin.publish(1, vec![item(&[None, None], None)]);
    origin.set_consumer(pb::ConsumerRecord {
        id: 1,
        revision: 1,
        spec: Some(ConsumerSpec {
            name: "billing".into(),
            ack_wait_us: Some(1_000_000),
            ..Default::default()
        }),
        ..Default::default()
    });
    let (mut mirror, _) = mirrored_bucket();
    let steps = [
        (pb::SettledKind::Dead, (1, 2), false, 2),
        (pb::SettledKind::Revived, (2, 1), true, 1),
    ];
    let first = pb::Consume {
        consumer: 1,
        claims: vec![claim(0, 0, 2)],
        ..Default::default()
    };
    origin.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &first).unwrap());
    for (kind, range, settings_only, dead) in steps {
        let consume = pb::Consume {
            consumer: 1,
            settled: vec![settled(kind, range)],
            ..Default::default()
        };
        origin.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &consume).unwrap());
        mirror.import_consumers(pb::ConsumerChanges {
            version: None,
            checkpoints: origin.machine.consumer(1).unwrap().checkpoint(),
            settings_only,
            existing: None,
        });
        assert_eq!(mirror.statuses()[0].dead, dead, "{kind:?}");
    }
}

#[test]
fn revision_of_a_replay_arrives_with_the_last_part_of_its_checkpoint() {
    let record = |revision| pb::ConsumerRecord {
        id: 1,
        revision,
        spec: Some(ConsumerSpec {
            name: "billing".into(),
            ack_wait_us: Some(1_000_000),
            ..Default::default()
        }),
        ..Default::default()
    };
    let consume = |origin: &mut Copy, claims, settled| {
        let consume = pb::Consume {
            consumer: 1,
            claims,
            settled,
            ..Default::default()
        };
        origin.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &consume).unwrap());
    };
    let mut origin = Copy::unchecked(pb::ShardConfig::default());
    origin.publish(1, vec![item(&[None, None], None)]);
    origin.set_consumer(record(1));
    consume(&mut origin, vec![claim(0, 0, 2)], vec![]);
    consume(&mut origin, vec![], vec![settled(pb::SettledKind::Dead, (1, 2))]);
    let before = origin.machine.consumer(1).unwrap().checkpoint();
    consume(&mut origin, vec![], vec![settled(pb::SettledKind::Revived, (2, 1))]);
    origin.set_consumer(record(2));
    // Each part gets one of the two runs.
    let mut first = origin.machine.consumer(1).unwrap().checkpoint().remove(0);
    let last = pb::ConsumerCheckpoint {
        from: 2,
        runs: first.runs.split_off(5),
        ..first.clone()
    };
    first.upto = 2;

    for settings_only in [false, true] {
        let mut mirror = Copy::unchecked(pb::ShardConfig {
            follows: true,
            ..Default::default()
        });
        mirror.mirror(&origin.part(Sequence::FIRST, 1));
        let mut import = |checkpoints, settings_only| {
            mirror.import_consumers(pb::ConsumerChanges {
                version: None,
                checkpoints,
                settings_only,
                existing: None,
            });
            let status = &mirror.statuses()[0];
            (status.consumer.revision, status.dead)
        };
        assert_eq!(import(before.clone(), false), (1, 2));
        assert_eq!(import(vec![first.clone()], settings_only), (1, 2));
        assert_eq!(import(vec![last.clone()], settings_only), (2, 1));
    }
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
    mirror.complete();
    mirror.expire(3);
    assert_eq!(Vec::from_iter(mirror.contents().into_keys()), [1, 4]);
}

#[test]
fn unwanted_messages_displace_nothing_while_an_interest_stream_waits_for_the_first_shard() {
    let config = |follows, epoch_mark| pb::ShardConfig {
        shard_index: 1,
        retention: RetentionPolicy::Interest.into(),
        limits: Some(Limits {
            max_messages: Some(3),
            ..Default::default()
        }),
        follows,
        epoch_mark,
        awaits_consumers: epoch_mark > 0,
        ..Default::default()
    };
    let mut shard = Copy::new(config(true, 0));
    shard.set_consumer(pb::ConsumerRecord {
        id: 1,
        revision: 1,
        spec: Some(ConsumerSpec {
            filters: vec!["a".into()],
            ..Default::default()
        }),
        ..Default::default()
    });
    shard.configure(config(false, 1));
    // Only the first message of each batch has the subject `a`.
    let publish = |shard: &mut Copy| shard.publish(1, vec![item(&[None, None, None], None)]);
    publish(&mut shard);
    publish(&mut shard);
    shard.expire(1);
    shard.complete();
    publish(&mut shard);
    shard.expire(1);
    assert_eq!(Vec::from_iter(shard.contents().into_keys()), [1, 4, 7]);

    publish(&mut shard);
    assert_eq!(Vec::from_iter(shard.contents().into_keys()), [4, 7, 10]);
}

/// Returns a mirror that was promoted after it had received `lost` as deleted and then `later` sequences.
fn promoted_without_replacement(lost: &pb::PublishItem, later: u64) -> Copy {
    let config = |follows, epoch_mark| pb::ShardConfig {
        max_per_subject: 1,
        duplicate_window_us: 1_000_000,
        duplicate_ids_max: 10,
        producers_max: 10,
        producer_idle_us: 1_000_000,
        follows,
        epoch_mark,
        ..Default::default()
    };
    let mut origin = Copy::unchecked(config(false, 0));
    let mut mirror = Copy::unchecked(config(true, 0));
    origin.publish(1, vec![item(&[None, None], None)]);
    mirror.mirror(&origin.part(Sequence::FIRST, 1));
    origin.publish(2, vec![lost.clone()]);
    let mut part = origin.part(Sequence::new(3), 1);
    part.batches[0].deleted = vec![0];
    part.complete_at = 5 + later;
    mirror.mirror(&part);
    part.batches.clear();
    (part.floor, part.is_empty) = (4 + later, true);
    mirror.mirror(&part);
    assert_eq!(mirror.machine.tail().get(), 4 + later);
    mirror.configure(config(false, 1));
    mirror
}

#[test]
fn old_id_of_a_lost_backlog_is_not_a_duplicate() {
    let lost = item(&[Some("x".into())], None);
    let outcomes = promoted_without_replacement(&lost, 150_000).publish(3, vec![lost]);
    assert!(
        matches!(outcomes[..], [ItemOutcome::Rejected(PublishRejection::UncertainId)]),
        "{outcomes:?}"
    );
}

#[test]
fn mirror_of_a_promoted_copy_does_not_acknowledge_a_lost_batch() {
    let lost = item(&[None], Some((7, 1)));
    let origin = Rc::new(RefCell::new(promoted_without_replacement(&lost, 1)));
    let config = origin.borrow().machine.config().clone();
    let mut mirror = Copy::unchecked(pb::ShardConfig {
        follows: true,
        ..config.clone()
    });
    let source = Source {
        shard: origin.clone(),
        next: Sequence::FIRST,
        is_for_standby: true,
        page_size: 10,
    };
    let mut link = Link::open(source, &mirror);
    link.read(40);
    while link.apply(&mut mirror, &view_of(Kind::Bucket.spec()), usize::MAX) == Applied::Entry {}
    assert_eq!(mirror.machine.tail(), origin.borrow().machine.tail());
    mirror.configure(pb::ShardConfig {
        epoch_mark: 2,
        ..config
    });

    let outcomes = mirror.publish(3, vec![lost]);
    assert!(
        matches!(
            outcomes[..],
            [ItemOutcome::Rejected(PublishRejection::ResponseEvicted { .. })]
        ),
        "{outcomes:?}"
    );
}

#[test]
fn reused_batches_keep_their_ttls_and_do_not_complete_a_mirror() {
    let mut former = Copy::unchecked(pb::ShardConfig::default());
    for time_us in 1..=3 {
        former.publish(time_us, vec![item(&[None], None)]);
    }
    let mut chunk = former.chunk(Sequence::FIRST, 1);
    chunk.at.has_ttls = true;
    let frame = reused_frame(chunk, Sequence::FIRST, former.machine.tail()).unwrap();
    assert!(frame.has_ttls);

    let mut mirror = Copy::unchecked(pb::ShardConfig {
        follows: true,
        ..Default::default()
    });
    let entry = Entries::new(frame, None, usize::MAX).next(&mirror.positions(), &[]);
    mirror.mirror(&entry.unwrap());
    let completeness = mirror.machine.confirmations().completeness(None, FEATURE_LEVEL);
    assert_eq!(completeness, CopyCompleteness::NeverComplete);
}

#[test]
fn replay_resets_the_attempts_of_a_message_that_died_during_a_lag() {
    let mut origin = Copy::unchecked(pb::ShardConfig::default());
    origin.publish(1, vec![item(&[None], None)]);
    origin.set_consumer(pb::ConsumerRecord {
        id: 1,
        revision: 1,
        spec: Some(ConsumerSpec {
            name: "billing".into(),
            ack_wait_us: Some(1_000_000),
            ..Default::default()
        }),
        ..Default::default()
    });
    let (mut mirror, _) = mirrored_bucket();
    let mut step = |claims, settled, settings_only| {
        let consume = pb::Consume {
            consumer: 1,
            claims,
            settled,
            ..Default::default()
        };
        origin.apply(|m, v, s| m.apply_consume(v, s, FEATURE_LEVEL, &consume).unwrap());
        mirror.import_consumers(pb::ConsumerChanges {
            version: None,
            checkpoints: origin.machine.consumer(1).unwrap().checkpoint(),
            settings_only,
            existing: None,
        });
        mirror.statuses()[0].new_messages
    };
    assert_eq!(step(vec![claim(0, 0, 1)], vec![], false), 0);
    let replay = [pb::SettledKind::Dead, pb::SettledKind::Revived].map(|kind| settled(kind, (1, 1)));
    assert_eq!(step(vec![], replay.to_vec(), true), 1);
}
