//! Rate-limited claims and ack latency reporting.

use mainstem::machine::GroupOutcome;
use mainstem_core::wire::internal::v1::{self as pb, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{AckPolicy, ConsumerSpec, RetentionPolicy};

use crate::support::SHARD;
use crate::support::replica::Replica;

const MS: u64 = 1_000;

fn spec(ack: AckPolicy) -> ConsumerSpec {
    ConsumerSpec {
        name: "c".into(),
        ack: ack.into(),
        backoff_us: vec![100 * MS, 1_000 * MS],
        ..ConsumerSpec::default()
    }
}

fn claim(number: u64, max: u64) -> pb::Claim {
    pb::Claim {
        session: 7,
        number,
        max,
        ..pb::Claim::default()
    }
}

#[test]
fn new_messages_are_claimed_up_to_the_pacing_limit() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, spec(AckPolicy::Explicit));
    replica.publish(10, MS);
    let mut take = |number, time_us, until| {
        let claims = replica.consume(pb::Consume {
            consumer: 1,
            time_us,
            until,
            claims: vec![claim(number, 100)],
            ..pb::Consume::default()
        });
        let runs = claims[0].iter().map(|run| (run.first.get(), run.count, run.attempt));
        runs.collect::<Vec<_>>()
    };
    assert_eq!(take(1, MS, 4), [(1, 3, 1)]);
    assert_eq!(take(2, MS, 4), []);
    assert_eq!(take(3, 200 * MS, 2), [(1, 3, 2)], "redeliveries ignore the limit");
    assert_eq!(take(4, 200 * MS, 99), [(4, 7, 1)]);
}

#[test]
fn ack_latency_is_reported() {
    for ack in [AckPolicy::Explicit, AckPolicy::None] {
        let mut replica = Replica::keeping(RetentionPolicy::Limits);
        replica.set(1, 1, 1, spec(ack));
        replica.publish(10, MS);
        let mut consume = |time_us: u64, settled: Vec<pb::Settled>, max: u64| {
            let outcome = replica.apply(Op::Consume(pb::Consume {
                shard_id: SHARD.get(),
                consumer: 1,
                time_us,
                settled,
                claims: vec![claim(time_us, max)],
                ..pb::Consume::default()
            }));
            let GroupOutcome::Consumed(consumed) = outcome else {
                panic!("{outcome:?}");
            };
            consumed.times.counts().to_vec()
        };
        let done = |first, count| {
            vec![pb::Settled {
                kind: SettledKind::Done.into(),
                ranges: vec![first, count],
                ..pb::Settled::default()
            }]
        };
        assert!(consume(MS, vec![], 10).is_empty());
        let expected = |counts: &[u64]| match ack {
            AckPolicy::None => vec![],
            _ => counts.to_vec(),
        };
        assert_eq!(consume(MS, done(1, 2), 0), expected(&[2]));
        assert_eq!(
            consume(6 * MS, done(1, 5), 0),
            expected(&[0, 0, 0, 3]),
            "each message counts once"
        );
        // The remaining messages are redelivered with a longer ack wait.
        assert!(consume(201 * MS, vec![], 3).is_empty());
        assert_eq!(
            consume(701 * MS, done(6, 3), 0),
            expected(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 3])
        );
        // A late ack counts as the full ack wait.
        assert_eq!(consume(701 * MS, done(9, 2), 0), expected(&[0, 0, 0, 0, 0, 0, 0, 2]));
    }
}
