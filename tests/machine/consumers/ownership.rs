//! Which session holds a consumer's messages when commands are duplicated or arrive late.

use mainstem::machine::{Claimed, GroupOutcome};
use mainstem_core::wire::internal::v1::{self as pb, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSharing, ConsumerSpec, RetentionPolicy};

use crate::consumers::settled;
use crate::support::SHARD;
use crate::support::replica::Replica;

fn consumer(sharing: ConsumerSharing) -> ConsumerSpec {
    ConsumerSpec {
        name: "c".into(),
        ack_wait_us: Some(1_000_000),
        sharing: sharing.into(),
        ..ConsumerSpec::default()
    }
}

/// Returns the first sequence, count and attempt of each run.
fn runs(claims: &[Vec<Claimed>]) -> Vec<(u64, u64, u32)> {
    let run = |claimed: &Claimed| (claimed.first.get(), claimed.count, claimed.attempt);
    claims.iter().flatten().map(run).collect()
}

fn consume(settled: Vec<pb::Settled>, claim: pb::Claim) -> pb::Consume {
    pb::Consume {
        consumer: 1,
        time_us: 1_000,
        settled,
        claims: vec![claim],
        ..pb::Consume::default()
    }
}

fn claim(session: u64, number: u64, generation: u64) -> pb::Claim {
    pb::Claim {
        session,
        number,
        max: 10,
        generation,
        ..pb::Claim::default()
    }
}

/// The first shard was reset, and its session claims here before this shard applies the reset.
#[test]
fn exclusive_session_continues_after_reset() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, consumer(ConsumerSharing::Exclusive));
    replica.publish(3, 1_000);
    assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 1, 5)))), [(1, 3, 1)]);
    replica.apply(Op::SetConsumer(pb::SetConsumer {
        shard_id: SHARD.get(),
        consumer: Some(pb::ConsumerRecord {
            id: 1,
            revision: 2,
            reset_revision: 2,
            spec: Some(consumer(ConsumerSharing::Exclusive)),
            ..pb::ConsumerRecord::default()
        }),
        next: 1,
        ..pb::SetConsumer::default()
    }));
    assert_eq!(
        runs(&replica.consume(consume(vec![], claim(6, 9, 4)))),
        [],
        "an older generation is rejected"
    );
    assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 2, 5)))), [(1, 3, 1)]);
    assert_eq!(
        runs(&replica.consume(consume(vec![], claim(7, 3, 5)))),
        [],
        "the session already holds the messages"
    );
    assert_eq!(runs(&replica.consume(consume(vec![], claim(8, 1, 6)))), [(1, 3, 2)]);
    assert_eq!(
        runs(&replica.consume(consume(vec![], claim(7, 4, 5)))),
        [],
        "a newer generation holds the consumer"
    );
}

/// A shard that missed a reset applies it with the next update that it receives.
#[test]
fn a_reset_reaches_a_shard_with_a_later_change() {
    let mut replica = Replica::new(pb::ShardConfig {
        shard_index: 1,
        ..pb::ShardConfig::default()
    });
    let set = |revision: u64, reset_revision: u64| {
        Op::SetConsumer(pb::SetConsumer {
            shard_id: SHARD.get(),
            consumer: Some(pb::ConsumerRecord {
                id: 1,
                revision,
                reset_revision,
                spec: Some(consumer(ConsumerSharing::Shared)),
                ..pb::ConsumerRecord::default()
            }),
            next: 1,
            ..pb::SetConsumer::default()
        })
    };
    replica.apply(set(1, 0));
    replica.publish(3, 1_000);
    let take = |replica: &mut Replica, number: u64| runs(&replica.consume(consume(vec![], claim(7, number, 0))));
    assert_eq!(take(&mut replica, 1), [(1, 3, 1)]);
    replica.apply(set(3, 2));
    assert_eq!(take(&mut replica, 2), [(1, 3, 1)], "all messages are redelivered");
    replica.apply(set(2, 2));
    assert_eq!(take(&mut replica, 3), [], "the late reset command is ignored");
}

/// The session learns of the loss only from the first shard, and keeps claiming here.
#[test]
fn ended_session_cannot_reclaim_exclusive_consumer() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, consumer(ConsumerSharing::Exclusive));
    replica.publish(3, 1_000);
    assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 1, 5)))), [(1, 3, 1)]);
    let ended = || pb::Settled {
        kind: SettledKind::Ended.into(),
        session: 7,
        ..pb::Settled::default()
    };
    assert_eq!(runs(&replica.consume(consume(vec![ended()], claim(7, 2, 5)))), []);
    // The first shard gives the next holder a higher generation.
    assert_eq!(
        runs(&replica.consume(consume(vec![ended()], claim(8, 1, 6)))),
        [(1, 3, 2)]
    );
    assert_eq!(runs(&replica.consume(consume(vec![ended()], claim(8, 2, 6)))), []);
    assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 3, 5)))), []);
}

/// After a reconnect, a client resends its unconfirmed naks.
#[test]
fn repeated_nak_does_not_affect_next_holder() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, consumer(ConsumerSharing::Keyed));
    replica.publish(3, 1_000);
    let keys = pb::Keys {
        from: 1,
        upto: 4,
        offsets: vec![0, 1, 2],
        keys: vec![9, 9, 9],
    };
    let first = pb::Consume {
        keys: Some(keys),
        ..consume(vec![], claim(7, 1, 0))
    };
    assert_eq!(runs(&replica.consume(first)), [(1, 3, 1)]);
    for kind in [SettledKind::Returned, SettledKind::Unused] {
        let holder = if kind == SettledKind::Returned { 7 } else { 8 };
        let returned = || pb::Settled {
            kind: kind.into(),
            ranges: vec![1, 3],
            session: holder,
            attempt: if kind == SettledKind::Returned { 1 } else { 2 },
            ..pb::Settled::default()
        };
        let next = replica.consume(consume(vec![returned()], claim(holder + 1, 1, 0)));
        assert_eq!(runs(&next), [(1, 3, 2)]);
        let third = replica.consume(consume(vec![returned()], claim(20, holder, 0)));
        assert_eq!(runs(&third), [], "{kind:?}: the next client still holds the messages");
    }
    // The messages are redelivered to the same session.
    let returned = |attempt| pb::Settled {
        kind: SettledKind::Returned.into(),
        ranges: vec![1, 3],
        session: 9,
        attempt,
        ..pb::Settled::default()
    };
    assert_eq!(
        runs(&replica.consume(consume(vec![returned(2)], claim(9, 2, 0)))),
        [(1, 3, 3)]
    );
    assert_eq!(runs(&replica.consume(consume(vec![returned(2)], claim(20, 30, 0)))), []);
}

/// The client prefetches many messages but processes them in order.
#[test]
fn unreached_exclusive_messages_are_not_dead_lettered() {
    for is_late in [false, true] {
        let mut replica = Replica::keeping(RetentionPolicy::Limits);
        let once = ConsumerSpec {
            max_deliver: 1,
            ..consumer(ConsumerSharing::Exclusive)
        };
        replica.set(1, 1, 1, once);
        replica.publish(5, 1_000);
        assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 1, 5)))), [(1, 5, 1)]);
        let ended = pb::Settled {
            kind: SettledKind::Ended.into(),
            session: 7,
            ..pb::Settled::default()
        };
        let end = consume(vec![ended], claim(8, 1, 6));
        let time_us = if is_late { 1 << 40 } else { end.time_us };
        assert_eq!(runs(&replica.consume(pb::Consume { time_us, ..end })), [(2, 4, 2)]);
        let status = replica.shard().consumer(1).unwrap().status();
        assert_eq!((status.dead, status.pending), (1, 4));
    }
}

#[test]
fn replayed_dead_letter_does_not_deadlock_its_key() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    let one_at_a_time = ConsumerSpec {
        max_ack_pending: 1,
        ..consumer(ConsumerSharing::Keyed)
    };
    replica.set(1, 1, 1, one_at_a_time);
    replica.publish(3, 1_000);
    let keys = pb::Keys {
        from: 1,
        upto: 4,
        offsets: vec![0, 1, 2],
        keys: vec![9, 9, 9],
    };
    let first = pb::Consume {
        keys: Some(keys),
        ..consume(vec![], claim(7, 1, 0))
    };
    assert_eq!(runs(&replica.consume(first)), [(1, 1, 1)]);
    let dead = vec![settled(SettledKind::Dead, (1, 1))];
    assert_eq!(runs(&replica.consume(consume(dead, claim(7, 2, 0)))), [(2, 1, 1)]);
    let back = vec![
        settled(SettledKind::Returned, (2, 1)),
        settled(SettledKind::Revived, (1, 1)),
    ];
    let both = replica.consume(consume(back, claim(7, 3, 0)));
    assert_eq!(
        runs(&both),
        [(1, 1, 1), (2, 1, 2)],
        "the third message is still over max_ack_pending"
    );
}

fn set(id: u64, reset_revision: u64, replaces: u64) -> Op {
    Op::SetConsumer(pb::SetConsumer {
        shard_id: SHARD.get(),
        consumer: Some(pb::ConsumerRecord {
            id,
            revision: reset_revision.max(1),
            reset_revision,
            spec: Some(consumer(ConsumerSharing::Shared)),
            ..pb::ConsumerRecord::default()
        }),
        next: 1,
        replaces,
        ..pb::SetConsumer::default()
    })
}

#[test]
fn late_command_does_not_replace_same_named_consumer() {
    let mut replica = Replica::new(pb::ShardConfig {
        shard_index: 1,
        ..pb::ShardConfig::default()
    });
    let mut is_accepted = |command| matches!(replica.apply(command), GroupOutcome::ConsumerSet(Ok(_)));
    assert!(is_accepted(set(2, 0, 0)));
    assert!(
        !is_accepted(set(1, 0, 0)),
        "only the first shard knows which consumer remains"
    );
    assert!(is_accepted(set(3, 0, 2)));
    assert!(!is_accepted(set(2, 0, 3)), "it was removed");
    assert_eq!(replica.shard().consumers().map(|(id, _)| id).collect::<Vec<_>>(), [3]);
}

#[test]
fn ack_from_before_reset_is_ignored() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.apply(set(1, 0, 0));
    replica.publish(3, 1_000);
    replica.apply(set(1, 2, 0));
    assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 1, 0)))), [(1, 3, 1)]);
    let ack = |sequence, revision| pb::Settled {
        revision,
        ..settled(SettledKind::Done, (sequence, 1))
    };
    let settlements = vec![ack(1, 1), ack(3, 2), settled(SettledKind::Unused, (1, 3))];
    assert_eq!(
        runs(&replica.consume(consume(settlements, claim(8, 1, 0)))),
        [(1, 2, 1)]
    );
}

/// The consumer's time stalls under a leader whose clock is slightly behind, so consecutive claims can have the same
/// timestamp.
#[test]
fn retried_keyed_claim_excludes_previous_claim() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, consumer(ConsumerSharing::Keyed));
    replica.publish(2, 1_000);
    let one = |number| pb::Consume {
        keys: Some(pb::Keys {
            from: 1,
            upto: 3,
            offsets: vec![0, 1],
            keys: vec![8, 9],
        }),
        ..consume(
            vec![],
            pb::Claim {
                max: 1,
                ..claim(7, number, 0)
            },
        )
    };
    for (number, expected) in [(1, vec![(1, 1, 1)]), (2, vec![(2, 1, 1)]), (3, vec![])] {
        assert_eq!(runs(&replica.consume(one(number))), expected);
        replica.restart();
        assert_eq!(runs(&replica.consume(one(number))), expected, "claim {number} again");
    }
}

#[test]
fn ack_wait_can_be_unlimited() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    let unlimited = ConsumerSpec {
        ack_wait_us: Some(u64::MAX),
        ..consumer(ConsumerSharing::Shared)
    };
    replica.set(1, 1, 1, unlimited);
    replica.publish(2, 1_000);
    assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 1, 0)))), [(1, 2, 1)]);
    let settlements = vec![
        settled(SettledKind::InProgress, (1, 2)),
        settled(SettledKind::Done, (1, 2)),
    ];
    replica.consume(consume(settlements, claim(7, 2, 0)));
    assert_eq!(replica.shard().consumer(1).unwrap().status().acknowledged, 2);
}

#[test]
fn keys_are_tracked_after_floor_passes_their_start() {
    let mut replica = Replica::new(pb::ShardConfig {
        limits: Some(mainstem_core::wire::v1::Limits {
            max_messages: Some(3),
            ..Default::default()
        }),
        ..pb::ShardConfig::default()
    });
    replica.set(1, 1, 1, consumer(ConsumerSharing::Keyed));
    replica.publish(3, 1_000);
    let read = pb::Consume {
        keys: Some(pb::Keys {
            from: 1,
            upto: 4,
            offsets: vec![0, 1, 2],
            keys: vec![9, 9, 9],
        }),
        ..consume(vec![], claim(7, 1, 0))
    };
    replica.publish(1, 1_000);
    assert_eq!(runs(&replica.consume(read)), [(2, 2, 1)]);
}

#[test]
fn unused_messages_precede_later_lost_ones() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, consumer(ConsumerSharing::Exclusive));
    replica.publish(6, 1_000);
    assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 1, 0)))), [(1, 6, 1)]);
    let ended = pb::Settled {
        session: 7,
        ..settled(SettledKind::Ended, (0, 0))
    };
    let settlements = vec![settled(SettledKind::Unused, (1, 3)), ended];
    assert_eq!(
        runs(&replica.consume(consume(settlements, claim(8, 1, 0)))),
        [(1, 3, 1), (4, 3, 2)]
    );
}

/// The response to the first attempt was lost, and a session has claimed the messages since.
#[test]
fn repeated_sessionless_return_does_not_affect_session() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, consumer(ConsumerSharing::Shared));
    replica.publish(3, 1_000);
    assert_eq!(runs(&replica.consume(consume(vec![], claim(0, 1, 0)))), [(1, 3, 1)]);
    let unused = || pb::Settled {
        of_calls: true,
        ..settled(SettledKind::Unused, (1, 3))
    };
    assert_eq!(
        runs(&replica.consume(consume(vec![unused()], claim(7, 1, 0)))),
        [(1, 3, 1)]
    );
    assert_eq!(runs(&replica.consume(consume(vec![unused()], claim(8, 1, 0)))), []);
}

#[test]
fn exclusive_consumer_retries_before_later_messages() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.level = mainstem::machine::FEATURE_LEVEL;
    replica.set(1, 1, 1, consumer(ConsumerSharing::Exclusive));
    replica.publish(3, 1_000);
    assert_eq!(runs(&replica.consume(consume(vec![], claim(7, 1, 0)))), [(1, 3, 1)]);
    replica.publish(2, 1_000);
    let mut number = 1;
    let mut claim_at = |time_us, settlements| {
        number += 1;
        let entry = consume(settlements, claim(7, number, 0));
        runs(&replica.consume(pb::Consume { time_us, ..entry }))
    };
    let nak = |sequence, delay_us| pb::Settled {
        delay_us,
        ..settled(SettledKind::Returned, (sequence, 1))
    };
    assert_eq!(claim_at(1_000, vec![nak(1, 0)]), []);
    assert_eq!(claim_at(1_000, vec![]), [], "the client still holds later messages");
    assert_eq!(claim_at(1_000, vec![settled(SettledKind::Unused, (2, 2))]), []);
    assert_eq!(claim_at(1_000, vec![]), [(1, 1, 2), (2, 4, 1)]);

    assert_eq!(
        claim_at(1_000, vec![nak(1, 500), settled(SettledKind::Unused, (2, 4))]),
        []
    );
    assert_eq!(claim_at(1_499, vec![]), [], "the first message awaits its retry");
    assert_eq!(claim_at(1_500, vec![]), [(1, 1, 3), (2, 4, 1)]);
}
