//! Expiry of messages and message ids when a leader's clock is wrong.

use mainstem::machine::{FEATURE_LEVEL, ItemOutcome};
use mainstem::model::batch::Codec;
use mainstem::model::{Term, TimeUs};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::Limits;

use super::{Replica, expire_at, fill, plain_config};
use crate::support::{Record, SHARD, encode};

#[test]
fn clock_regression_expires_nothing_early() {
    let config = plain_config(Limits {
        max_age_us: Some(100),
        ..Limits::default()
    });
    let mut replica = Replica::new(&config, true);
    // A leader whose clock is a year ahead stamps a message. The next leader's clock is correct.
    let year = 365 * 24 * 3_600 * 1_000_000u64;
    fill(&mut replica, 1, year + 1_000);
    fill(&mut replica, 1, 1_000);
    assert_eq!(replica.machine.last_time(), Some(TimeUs::new(year + 1_000)));
    let outcome = replica.apply(|m, v, s| {
        m.apply_expire(v, s, FEATURE_LEVEL, Term::new(1), &expire_at(TimeUs::new(5_000)))
            .unwrap()
    });
    assert_eq!(outcome.messages, 0);
    assert_eq!(replica.machine.messages(), 2);
}

/// Publishes one message with an id and returns whether it was stored.
fn publish_id(replica: &mut Replica, id: &str, time_us: u64, window_us: u64) -> bool {
    let record = Record {
        subject: "a".into(),
        id: Some(id.into()),
        payload: 1,
    };
    let publish = pb::Publish {
        shard_id: SHARD.get(),
        time_us,
        window_us,
        items: vec![pb::PublishItem {
            batch: encode(&[record], Codec::None),
            ..pb::PublishItem::default()
        }],
    };
    let outcomes = replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
    matches!(outcomes[0], ItemOutcome::Stored(_))
}

#[test]
fn expired_ids_do_not_return_after_clock_regression() {
    const MINUTE: u64 = 60_000_000;
    let config = pb::ShardConfig {
        duplicate_window_us: 2 * MINUTE,
        duplicate_ids_max: 100,
        ..plain_config(Limits::default())
    };
    let mut replica = Replica::new(&config, true);
    let now = 1_000 * MINUTE;
    assert!(publish_id(&mut replica, "a", now, now));
    assert!(
        publish_id(&mut replica, "a", now + 3 * MINUTE, now + 3 * MINUTE),
        "the id has expired"
    );
    // All clocks were ahead and are corrected.
    assert!(publish_id(&mut replica, "b", now - 10 * MINUTE, now - 10 * MINUTE));
    let digest = replica.machine.digest();
    assert_eq!(replica.store.load().digest(), digest);
}

#[test]
fn ids_survive_a_briefly_slow_clock() {
    const MINUTE: u64 = 60_000_000;
    let config = pb::ShardConfig {
        duplicate_window_us: 2 * MINUTE,
        duplicate_ids_max: 100,
        ..plain_config(Limits::default())
    };
    let mut replica = Replica::new(&config, true);
    let now = 1_000 * MINUTE;
    assert!(publish_id(&mut replica, "a", now, now));
    // A node with a slow clock joins, and its clock is corrected a second later.
    assert!(publish_id(&mut replica, "b", now + 1, now - 10 * MINUTE));
    assert!(!publish_id(&mut replica, "b", now + 1_000_000, now + 1_000_000));
    assert!(!publish_id(&mut replica, "a", now + 1_000_000, now + 1_000_000));
}

/// After a leader whose clock was two hours ahead, ids neither expire immediately nor stay until real time catches up.
#[test]
fn ids_expire_by_corrected_time() {
    const MINUTE: u64 = 60_000_000;
    let config = pb::ShardConfig {
        duplicate_window_us: 2 * MINUTE,
        ..plain_config(Limits::default())
    };
    let mut replica = Replica::new(&config, true);
    let mut publish = |id: &str, time_us: u64, window_us: u64| {
        let record = Record {
            subject: "a".into(),
            id: Some(id.into()),
            payload: 1,
        };
        let item = pb::PublishItem {
            batch: encode(&[record], Codec::None),
            producer: Some(pb::ProducerStamp {
                producer_id: time_us + window_us,
                epoch: 1,
                sequence: 1,
            }),
            ..pb::PublishItem::default()
        };
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us,
            window_us,
            items: vec![item],
        };
        let outcomes = replica.apply(|m, v, s| m.apply_publish(v, s, FEATURE_LEVEL, Term::new(1), &publish).unwrap());
        matches!(outcomes[0], ItemOutcome::Stored(_))
    };
    let (now, ahead) = (1_000 * MINUTE, 1_120 * MINUTE);
    assert!(publish("a", now, now));
    // While clocks disagree, the later one stamps ids and the earlier one expires them.
    assert!(!publish("a", ahead, now + 1), "the id is a duplicate");
    assert!(publish("b", ahead + 2, ahead + 2), "the fast clock was trusted");
    assert!(!publish("b", now + MINUTE, now + MINUTE));
    assert!(
        publish("b", now + 4 * MINUTE, now + 4 * MINUTE),
        "the id's window has passed"
    );
    assert_eq!(
        replica.machine.last_time(),
        Some(TimeUs::new(ahead + 2)),
        "append times never decrease"
    );
}
