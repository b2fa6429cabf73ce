//! The replicated queue of advisories about exhausted and terminated messages.

use mainstem::machine::advisories::ADVISORY_QUEUE_ID;
use mainstem_core::wire::internal::v1::{self as pb, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSpec, RetentionPolicy};
use prost::Message as _;

use crate::consumers::{WAIT, settled, spec};
use crate::support::SHARD;
use crate::support::replica::Replica;

/// Returns a shard whose consumer has delivered `count` messages for the last time.
fn delivered(level: u32, count: u32) -> Replica {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.level = level;
    replica.set(
        1,
        1,
        1,
        ConsumerSpec {
            max_deliver: 1,
            max_ack_pending: count,
            ..spec("c")
        },
    );
    replica.publish(count as usize, 1_000);
    let claim = pb::Claim {
        session: 7,
        number: 1,
        max: count.into(),
        ..pb::Claim::default()
    };
    replica.consume(pb::Consume {
        consumer: 1,
        time_us: 1_000,
        claims: vec![claim],
        ..pb::Consume::default()
    });
    replica
}

fn settle(replica: &mut Replica, time_us: u64, settled: Vec<pb::Settled>) {
    replica.consume(pb::Consume {
        consumer: 1,
        time_us,
        settled,
        ..pb::Consume::default()
    });
}

fn queued(replica: &Replica) -> Vec<(u64, Option<String>)> {
    let records = replica.shard().advisories().after(0);
    records
        .map(|record| pb::DeliveryAdvisory::decode(record.clone()).unwrap())
        .map(|advisory| (advisory.first, advisory.termination_reason))
        .collect()
}

#[test]
fn advisories_outlive_restarts_and_their_consumer() {
    let mut replica = delivered(4, 5);
    let acks = vec![
        settled(SettledKind::Returned, (1, 1)),
        settled(SettledKind::Dead, (2, 1)),
        pb::Settled {
            terminated: true,
            reason: "bad".into(),
            ..settled(SettledKind::Done, (3, 1))
        },
        settled(SettledKind::Done, (4, 1)),
    ];
    settle(&mut replica, 1_000, acks.clone());
    settle(&mut replica, 1_000 + WAIT, acks);
    replica.apply(Op::RemoveConsumer(pb::RemoveConsumer {
        shard_id: SHARD.get(),
        consumer: 1,
    }));
    let all = [
        (1, None),
        (2, Some(String::new())),
        (3, Some("bad".to_owned())),
        (5, None),
    ];
    for (until, removed) in [(0, 0), (3, 2), (2, 2), (u64::MAX, 4)] {
        replica.consume(pb::Consume {
            consumer: ADVISORY_QUEUE_ID,
            until,
            ..pb::Consume::default()
        });
        replica.restart();
        assert_eq!(queued(&replica), all[removed..]);
    }
}

#[test]
fn older_levels_queue_nothing() {
    let mut replica = delivered(3, 1);
    settle(&mut replica, 1_000 + WAIT, Vec::new());
    assert_eq!(replica.shard().advisories().counters().last, 0);
}

#[test]
fn full_queue_counts_dropped_advisories() {
    let mut replica = delivered(4, 20);
    let terminate = |sequence| pb::Settled {
        terminated: true,
        reason: "x".repeat(1 << 20),
        ..settled(SettledKind::Done, (sequence, 1))
    };
    settle(&mut replica, 1_000, (1..=20).map(terminate).collect());
    replica.restart();
    let counters = replica.shard().advisories().counters();
    assert_eq!((counters.last, counters.dropped), (16, 4));
    assert_eq!(replica.store.0.borrow().overflow, [17, 18, 19, 20]);
}
