//! Late and repeated acks and claims.

use mainstem_core::wire::internal::v1::{self as pb, SettledKind};
use mainstem_core::wire::v1::{AckPolicy, ConsumerSpec, RetentionPolicy};

use crate::consumers::{WAIT, claim, settled, spec};
use crate::support::replica::Replica;

/// The session expands cumulative acks, so the shard settles only the messages that an ack lists.
#[test]
fn late_cumulative_ack_settles_only_its_message() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    let all = ConsumerSpec {
        ack: AckPolicy::All.into(),
        max_deliver: 1,
        ..spec("c")
    };
    replica.set(1, 1, 1, all);
    replica.publish(3, 1_000);
    let consume = pb::Consume {
        consumer: 1,
        time_us: 1_000,
        claims: vec![claim(7, 1, 3)],
        ..pb::Consume::default()
    };
    replica.consume(consume.clone());
    replica.consume(pb::Consume {
        time_us: 1_000 + WAIT,
        settled: vec![settled(SettledKind::Done, (3, 1))],
        claims: vec![],
        ..consume
    });
    let status = replica.shard().consumer(1).unwrap().status();
    assert_eq!(
        (status.dead, status.acknowledged),
        (2, 1),
        "the other dead letters are unaffected"
    );
}

#[test]
fn unary_claims_and_releases_can_be_repeated() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.level = 4;
    replica.set(1, 1, 1, spec("c"));
    replica.publish(6, 1_000);
    let call = |(request, retry, number)| Some(pb::Call { request, retry, number });
    let release = |id| {
        vec![pb::Settled {
            of_calls: true,
            call: call(id),
            ..settled(SettledKind::Unused, (1, 2))
        }]
    };
    let mut take = |settled, id| {
        replica.restart();
        let claims = replica.consume(pb::Consume {
            consumer: 1,
            time_us: 1_000,
            settled,
            claims: vec![pb::Claim {
                call: call(id),
                ..claim(0, 1, 2)
            }],
            ..pb::Consume::default()
        });
        mainstem::machine::Claimed::to_numbers(&claims[0])
    };
    assert_eq!(take(vec![], (7, 0, 1)), [1, 2, 1]);
    assert_eq!(take(vec![], (7, 0, 1)), [1, 2, 1], "a node repeats its claim");
    assert_eq!(take(vec![], (7, 1, 0)), [1, 2, 1], "the client repeats its request");
    assert!(take(release((7, 0, 1)), (7, 0, 2)).is_empty(), "the first node is late");
    assert_eq!(take(vec![], (8, 0, 1)), [3, 2, 1]);
    assert_eq!(take(release((7, 1, 0)), (9, 0, 1)), [1, 2, 1]);
    assert_eq!(
        take(release((7, 1, 0)), (10, 0, 1)),
        [5, 2, 1],
        "the release is repeated"
    );
}
