//! The work of a single entry stays bounded in a large shard.

use std::ops::Range;

use mainstem::machine::GroupOutcome;
use mainstem::model::batch::{BatchView, Codec, erased_batch};
use mainstem::model::limits::{EXPIRE_SUBJECTS_MAX, TRIM_RECORDS_MAX};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::Limits;

use crate::support::replica::Replica;
use crate::support::{Record, SHARD, encode};

const SECOND: u64 = 1_000_000;
/// More subjects than two entries may expire.
const MANY: usize = 2 * EXPIRE_SUBJECTS_MAX + 100;

fn replica(config: pb::ShardConfig) -> Replica {
    let mut replica = Replica::new(config);
    replica.level = 3;
    replica.store.0.borrow_mut().quiet = true;
    replica
}

fn item(keys: impl Iterator<Item = usize>, instructions: Option<pb::Instructions>) -> pb::PublishItem {
    let record = |key| Record {
        subject: format!("key.{key}"),
        id: None,
        payload: 20,
    };
    pb::PublishItem {
        batch: encode(&keys.map(record).collect::<Vec<_>>(), Codec::None),
        instructions,
        ..pb::PublishItem::default()
    }
}

fn put(replica: &mut Replica, keys: Range<usize>) {
    replica.publish_items(1, vec![item(keys, None)]);
}

/// Applies expiries until none is due, with a restart before each entry. Returns how many messages each entry appended.
fn appended_by_expiry(replica: &mut Replica, now: u64) -> Vec<usize> {
    let mut appended = Vec::new();
    loop {
        replica.restart();
        let tail = replica.shard().tail();
        let outcome = replica.apply(Op::Expire(pb::Expire {
            shard_id: SHARD.get(),
            time_us: now,
            due_us: now,
            ..pb::Expire::default()
        }));
        appended.push(replica.shard().tail().since(tail) as usize);
        match outcome {
            GroupOutcome::Expired(expired) if expired.more => {}
            GroupOutcome::Expired(_) => return appended,
            other => panic!("{other:?}"),
        }
    }
}

const IN_STEPS: [usize; 3] = [EXPIRE_SUBJECTS_MAX, EXPIRE_SUBJECTS_MAX, 100];

fn with_markers() -> pb::ShardConfig {
    pb::ShardConfig {
        max_per_subject: 1,
        allow_ttl: true,
        delete_marker_ttl_us: 10 * SECOND,
        ..pb::ShardConfig::default()
    }
}

fn with_ttl() -> Option<pb::Instructions> {
    Some(pb::Instructions {
        ttls: vec![pb::TimeToLive {
            ttl_us: SECOND,
            runs: vec![0, MANY as u32],
        }],
        ..pb::Instructions::default()
    })
}

#[test]
fn keys_with_one_ttl_expire_in_steps() {
    for (level, steps) in [(3, &IN_STEPS[..]), (2, &[MANY][..])] {
        let mut replica = replica(with_markers());
        replica.level = level;
        put(&mut replica, MANY..MANY + 1);
        replica.publish_items(1, vec![item(0..MANY, with_ttl())]);
        assert_eq!(appended_by_expiry(&mut replica, 2 * SECOND), steps, "a marker per key");
        assert_eq!(replica.shard().messages() as usize, MANY + 1);
        assert_eq!(appended_by_expiry(&mut replica, 20 * SECOND).len(), steps.len());
        assert_eq!(replica.shard().messages(), 1);
        assert_eq!(replica.store.0.borrow().postings.len(), 1);
    }
}

#[test]
fn keys_of_one_age_expire_in_steps() {
    let mut replica = replica(pb::ShardConfig {
        limits: Some(Limits {
            max_age_us: Some(SECOND),
            ..Limits::default()
        }),
        ..with_markers()
    });
    put(&mut replica, 0..MANY);
    assert_eq!(appended_by_expiry(&mut replica, 2 * SECOND), IN_STEPS);
    assert_eq!(replica.shard().messages() as usize, MANY, "a marker per key");
}

#[test]
fn scheduled_messages_are_delivered_in_steps() {
    let mut replica = replica(pb::ShardConfig {
        allow_schedules: true,
        ..pb::ShardConfig::default()
    });
    let delayed = pb::Instructions {
        schedules: vec![pb::Schedule {
            after_us: SECOND,
            runs: vec![0, MANY as u32],
            ..pb::Schedule::default()
        }],
        ..pb::Instructions::default()
    };
    replica.publish_items(1, vec![item(0..MANY, Some(delayed))]);
    assert_eq!(appended_by_expiry(&mut replica, 2 * SECOND), IN_STEPS);
    let delivered = replica.store.retained(replica.shard().floor());
    let subjects = delivered.into_iter().map(|(_, subject)| subject);
    assert!(subjects.eq((0..MANY).map(|key| format!("key.{key}"))));
}

#[test]
fn a_purge_by_subject_reads_a_limited_number_of_records() {
    const BATCH: usize = TRIM_RECORDS_MAX / 8;
    let mut replica = replica(pb::ShardConfig::default());
    let batch = item((0..BATCH).map(|n| usize::from(n == 7)), None);
    replica.publish_items(1, vec![batch; 9]);
    let mut next = Some(pb::Purge {
        shard_id: SHARD.get(),
        filter: "key.1".into(),
        ..pb::Purge::default()
    });
    let mut purged = Vec::new();
    while let Some(purge) = next {
        let GroupOutcome::Purged(Ok(outcome)) = replica.apply(Op::Purge(purge)) else {
            panic!("the purge was rejected")
        };
        purged.push(outcome.messages);
        next = outcome.next;
    }
    assert_eq!(purged, [8, 1]);
}

/// After a restart no key is cached, and the replaced messages are spread over all batches.
#[test]
fn replacing_messages_does_not_read_their_batches() {
    const BATCHES: usize = 100;
    let rollup = pb::Instructions {
        replace_subject: vec![0, BATCHES as u32],
        ..pb::Instructions::default()
    };
    for (history, instructions) in [(1, None), (2, None), (0, Some(rollup.clone())), (1, Some(rollup))] {
        let mut replica = replica(pb::ShardConfig {
            max_per_subject: history,
            allow_rollup: true,
            ..pb::ShardConfig::default()
        });
        for _ in 0..history.max(1) {
            (0..BATCHES).for_each(|batch| put(&mut replica, batch * 10..(batch + 1) * 10));
        }
        replica.restart();
        let before = (replica.shard().messages(), replica.shard().bytes());
        replica.store.0.borrow_mut().reads = 0;
        replica.publish_items(2, vec![item((0..BATCHES).map(|batch| batch * 10 + 5), instructions)]);
        let reads = replica.store.0.borrow().reads;
        assert!(reads <= 3, "{reads} batches were read with a history of {history}");
        assert_eq!((replica.shard().messages(), replica.shard().bytes()), before);
    }
}

#[test]
fn an_overwritten_key_behind_an_old_key_leaves_only_stubs() {
    let mut replica = replica(with_markers());
    put(&mut replica, 0..1);
    for time in 2..=21 {
        replica.publish_items(time, vec![item(std::iter::repeat_n(1, 1_000), None)]);
    }
    put(&mut replica, 1..2);
    let retained = replica.store.retained(replica.shard().floor());
    assert_eq!(retained, [(1, "key.0".into()), (20_002, "key.1".into())]);
    let state = replica.store.0.borrow();
    let stored: usize = state.batches.values().map(|batch| batch.batch.len()).sum();
    assert!(stored < 2_500, "{stored} bytes are left of 20,000 messages");
}

#[test]
fn a_stub_is_a_valid_batch() {
    assert_eq!(erased_batch(0), None);
    // The range covers every remainder of the match length, which LZ4 encodes in steps of 255.
    for count in (1..300).chain([100_000]) {
        let stub = BatchView::parse(erased_batch(count).unwrap()).unwrap();
        assert_eq!(stub.len(), count);
    }
}
