//! Cumulative acks. The session expands them, so the shard settles only the messages that an ack lists.

use mainstem::wire::internal::v1::{self as pb, SettledKind};
use mainstem::wire::v1::{AckPolicy, ConsumerSpec, RetentionPolicy};

use crate::consumers::{WAIT, claim, settled, spec};
use crate::support::replica::Replica;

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
