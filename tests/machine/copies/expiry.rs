//! Deletions that were still withheld at a promotion neither reveal an old value nor displace a current one.

use std::cell::RefCell;
use std::rc::Rc;

use mainstem::model::Sequence;
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem::model::instruction::{KV_OPERATION, VIA};
use mainstem::model::rollup::ROLLUP;
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{Limits, RetentionPolicy};

use super::link::{Applied, Link, Source};
use super::workload::Kind;
use super::world::view_of;
use crate::support::copies::{Copy, item, mirrored};

const TTL_US: u64 = 1_000;

/// Mirrors three values of a key and a last message with a TTL, but none of the deletions that they cause. Returns the
/// number of the key's messages after a forced promotion and the expiry.
fn values_after_expiry(last_headers: &[(&str, &[u8])], replace_subject: Vec<u32>) -> u64 {
    let config = |follows| pb::ShardConfig {
        max_per_subject: 2,
        allow_ttl: true,
        allow_rollup: true,
        follows,
        ..Default::default()
    };
    let (mut origin, mut mirror) = (Copy::new(config(false)), Copy::new(config(true)));
    let mut store = |subject, headers: &[(&str, &[u8])], instructions: Option<pb::Instructions>| {
        let mut builder = BatchBuilder::new();
        let fields = RecordFields {
            subject,
            headers,
            ..RecordFields::default()
        };
        builder.push(&fields).unwrap();
        let item = pb::PublishItem {
            batch: builder.build(Codec::None).unwrap(),
            instructions: instructions.clone(),
            ..Default::default()
        };
        let base = origin.machine.tail();
        origin.publish(1, vec![item]);
        let batch = pb::MirroredBatch {
            instructions,
            ..mirrored(&origin.batch(base).unwrap(), Vec::new())
        };
        mirror.mirror(&pb::Mirror {
            batches: vec![batch],
            ..origin.part(Sequence::FIRST, 0)
        });
    };
    store("other", &[], None);
    (0..3).for_each(|_| store("key", &[], None));
    let instructions = pb::Instructions {
        ttls: vec![pb::TimeToLive {
            ttl_us: TTL_US,
            runs: vec![0, 1],
        }],
        replace_subject,
        ..Default::default()
    };
    store("key", last_headers, Some(instructions));
    let promoted = pb::ShardConfig {
        epoch_mark: 7,
        awaits_consumers: true,
        ..config(false)
    };
    mirror.update(2, promoted);
    assert_eq!(mirror.machine.messages(), 5);
    mirror.expire(2 * TTL_US);
    mirror.machine.messages() - 1
}

#[test]
fn deleted_key_stays_deleted() {
    assert_eq!(values_after_expiry(&[(KV_OPERATION, b"DEL")], Vec::new()), 0);
}

#[test]
fn replaced_value_does_not_return() {
    assert_eq!(values_after_expiry(&[(ROLLUP, b"subject")], vec![0, 1]), 0);
}

#[test]
fn ignored_rollup_of_a_source_deletes_nothing() {
    assert_eq!(values_after_expiry(&[(ROLLUP, b"subject"), (VIA, b"1")], Vec::new()), 3);
}

#[test]
fn older_value_is_deleted_before_a_newer_one() {
    const VALUES: u64 = 200;
    let origin = Rc::new(RefCell::new(Copy::unchecked(pb::ShardConfig::default())));
    let mut mirror = Copy::unchecked(pb::ShardConfig {
        follows: true,
        ..Default::default()
    });
    // Sequence 2 has another subject, and keeps the floor in place.
    origin.borrow_mut().publish(1, vec![item(&[None, None], None)]);
    for _ in 0..VALUES {
        origin.borrow_mut().publish(1, vec![item(&[None], None)]);
    }
    let source = Source {
        shard: origin.clone(),
        next: Sequence::FIRST,
        is_for_standby: true,
        page_size: 50,
    };
    let (mut link, stream) = (Link::open(source, &mirror), view_of(Kind::Bucket.spec()));
    link.read(40);
    while link.apply(&mut mirror, &stream, usize::MAX) == Applied::Entry {}
    assert_eq!(mirror.machine.messages(), VALUES + 2);

    let config = pb::ShardConfig {
        max_per_subject: 1,
        ..Default::default()
    };
    origin.borrow_mut().update(2, config);
    origin.borrow_mut().expire(2);
    link.read(40);
    while link.apply(&mut mirror, &stream, usize::MAX) == Applied::Entry {
        let values = Vec::from_iter(mirror.contents().into_keys().filter(|sequence| *sequence > 2));
        assert_eq!(values, Vec::from_iter(values[0]..VALUES + 3));
    }
    assert_eq!(mirror.machine.messages(), 2);
}

/// The origin has deleted the second of three messages, which made room for the third.
#[test]
fn promotion_keeps_the_oldest_message_of_a_subject_that_was_never_full() {
    for (retention, discard_new_per_subject) in [(RetentionPolicy::WorkQueue, false), (RetentionPolicy::Limits, true)] {
        let mut origin = Copy::unchecked(pb::ShardConfig::default());
        for _ in 0..3 {
            origin.publish(1, vec![item(&[None], None)]);
        }
        let config = pb::ShardConfig {
            retention: retention.into(),
            discard_new_per_subject,
            max_per_subject: 2,
            limits: Some(Limits {
                max_messages: Some(100),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut mirror = Copy::unchecked(pb::ShardConfig {
            follows: true,
            ..config.clone()
        });
        mirror.mirror(&origin.part(Sequence::FIRST, 3));
        mirror.configure(pb::ShardConfig {
            epoch_mark: 7,
            ..config
        });
        mirror.expire(2);
        assert_eq!(mirror.machine.messages(), 3, "{retention:?}");
    }
}
