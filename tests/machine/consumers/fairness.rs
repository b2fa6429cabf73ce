//! The rules of feature level 3: lost deliveries, turns for retries, and deferred keys.

use mainstem::machine::{Consumed, ConsumerStatus, GroupOutcome};
use mainstem_core::wire::internal::v1::{self as pb, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSharing, ConsumerSpec, RetentionPolicy};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{WAIT, claim, settled, spec};
use crate::support::SHARD;
use crate::support::replica::Replica;

fn apply(replica: &mut Replica, level: u32, consume: pb::Consume) -> Consumed {
    let consume = pb::Consume {
        shard_id: SHARD.get(),
        consumer: 1,
        ..consume
    };
    match replica.apply_at(level, Op::Consume(consume)) {
        GroupOutcome::Consumed(consumed) => consumed,
        other => panic!("{other:?}"),
    }
}

fn entry(time_us: u64, settled: Vec<pb::Settled>, claims: Vec<pb::Claim>) -> pb::Consume {
    pb::Consume {
        time_us,
        settled,
        claims,
        ..pb::Consume::default()
    }
}

fn sequences(consumed: &Consumed) -> Vec<u64> {
    let claimed = consumed.claims.iter().flatten();
    claimed
        .flat_map(|run| run.first.get()..run.first.get() + run.count)
        .collect()
}

fn status(replica: &Replica) -> ConsumerStatus {
    replica.shard().consumer(1).unwrap().status()
}

/// Session 7 holds five messages on their last attempt.
fn on_last_attempt(level: u32) -> Replica {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    let once = ConsumerSpec {
        max_deliver: 1,
        ..spec("c")
    };
    replica.set(1, 1, 1, once);
    replica.publish(5, 1_000);
    apply(&mut replica, level, entry(1_000, vec![], vec![claim(7, 1, 5)]));
    replica
}

#[test]
fn lost_session_dead_letters_only_received_message() {
    for (level, dead) in [(2, 5), (3, 1)] {
        let mut replica = on_last_attempt(level);
        let left = pb::Settled {
            session: 7,
            ..settled(SettledKind::Left, (1, 1))
        };
        apply(&mut replica, level, entry(1_000, vec![left], vec![]));
        replica.restart();
        let next = apply(&mut replica, level, entry(1_000 + WAIT, vec![], vec![claim(8, 1, 5)]));
        assert_eq!(status(&replica).dead, dead);
        if level == 3 {
            assert_eq!((sequences(&next), next.isolate), (vec![2], vec![true]));
        }
    }
}

#[test]
fn stalled_client_can_return_expired_last_attempt() {
    let mut replica = on_last_attempt(3);
    apply(
        &mut replica,
        3,
        entry(1_000, vec![settled(SettledKind::Dead, (1, 1))], vec![]),
    );
    apply(&mut replica, 3, entry(1_000 + WAIT, vec![], vec![]));
    assert_eq!(status(&replica).dead, 5);
    replica.restart();
    let unused = pb::Settled {
        session: 7,
        attempt: 1,
        ..settled(SettledKind::Unused, (1, 5))
    };
    let again = apply(&mut replica, 3, entry(1_000 + WAIT, vec![unused], vec![claim(7, 2, 5)]));
    assert_eq!(sequences(&again), [2, 3, 4, 5], "the terminated message stays dead");
}

#[test]
fn a_stalled_node_can_return_messages_that_it_never_sent() {
    for filters in [vec![], vec!["s.*".to_owned()]] {
        let mut replica = Replica::keeping(RetentionPolicy::Limits);
        let once = ConsumerSpec {
            max_deliver: 1,
            filters,
            ..spec("c")
        };
        replica.set(1, 1, 1, once);
        replica.publish(2, 1_000);
        apply(&mut replica, 3, entry(1_000, vec![], vec![claim(7, 1, 2)]));
        let unused = pb::Settled {
            session: 7,
            ..settled(SettledKind::Unused, (1, 2))
        };
        let again = apply(&mut replica, 3, entry(1_000 + WAIT, vec![unused], vec![claim(7, 2, 2)]));
        assert_eq!((sequences(&again), again.claims[0][0].attempt), (vec![1, 2], 1));
    }
}

#[test]
fn unused_claim_keeps_turn_of_new_messages() {
    let mut replica = Replica::keeping(RetentionPolicy::Limits);
    replica.set(1, 1, 1, spec("c"));
    replica.publish(2, 1_000);
    let nak = settled(SettledKind::Returned, (1, 1));
    let steps = [
        (vec![], 1),
        (vec![nak.clone()], 1),
        (vec![nak], 2),
        (vec![settled(SettledKind::Unused, (2, 1))], 2),
        (vec![settled(SettledKind::Done, (2, 1))], 1),
    ];
    for (number, (acks, expected)) in (1..).zip(steps) {
        let next = apply(&mut replica, 3, entry(1_000, acks, vec![claim(7, number, 1)]));
        assert_eq!(sequences(&next), [expected], "claim {number}");
    }
}

#[test]
fn retries_alternate_with_new_messages() {
    for (level, expected) in [(2, [1; 8]), (3, [1, 1, 2, 1, 3, 2, 1, 3])] {
        let mut replica = Replica::keeping(RetentionPolicy::Limits);
        replica.set(1, 1, 1, spec("c"));
        replica.publish(3, 1_000);
        let mut delivered = Vec::new();
        for number in 1..=8 {
            let next = entry(1_000 + number * WAIT, vec![], vec![claim(7, number, 1)]);
            delivered.extend(sequences(&apply(&mut replica, level, next)));
            replica.restart();
        }
        assert_eq!(delivered, expected);
    }
}

/// Three busy keys are blocked until every other message is done. The test reads keys as the leader does.
#[test]
fn deferred_keys_are_delivered_once_and_in_order() {
    const MESSAGES: u64 = 90_000;
    const BLOCKED_KEYS: u32 = 3;
    let mut random = StdRng::seed_from_u64(28);
    let key = |_| {
        if random.random_bool(0.95) {
            random.random_range(1..=BLOCKED_KEYS)
        } else {
            random.random_range(4..20)
        }
    };
    let keys: Vec<u32> = (0..=MESSAGES).map(key).collect();
    let read = |from: u64, until: u64| {
        let upto = until.min(from + 4_096);
        pb::Keys {
            from,
            upto,
            offsets: (0..(upto - from) as u32).collect(),
            keys: keys[from as usize..upto as usize].to_vec(),
        }
    };
    let mut replica = Replica::keeping(RetentionPolicy::Interest);
    let keyed = ConsumerSpec {
        sharing: ConsumerSharing::Keyed.into(),
        ..spec("c")
    };
    replica.set(1, 1, 1, keyed);
    (0..MESSAGES / 1_000).for_each(|_| replica.publish(1_000, 1_000));
    let (mut held, mut done, mut number) = (Vec::new(), Vec::new(), 0);
    for is_blocked in [true, false] {
        loop {
            let before = status(&replica);
            let acked: Vec<u64> = held
                .extract_if(.., |at| !is_blocked || keys[*at as usize] > BLOCKED_KEYS)
                .collect();
            if acked.is_empty()
                && !before.has_any(
                    mainstem::model::Sequence::new(before.next),
                    replica.shard().tail(),
                    before.time,
                )
            {
                break;
            }
            let acks = pb::Settled {
                ranges: acked.iter().flat_map(|at| [*at, 1]).collect(),
                ..settled(SettledKind::Done, (0, 0))
            };
            done.extend(acked);
            number += 1;
            assert!(number < 1_000, "no progress");
            let next = pb::Consume {
                keys: (before.has_capacity && before.next <= MESSAGES).then(|| read(before.next, MESSAGES + 1)),
                deferred_keys: before.refill_from.map(|from| read(from, before.next)),
                ..entry(1_000, vec![acks], vec![claim(7, number, 2_000)])
            };
            held.extend(sequences(&apply(&mut replica, 3, next)));
            if number % 16 == 0 {
                replica.restart();
            }
        }
        let expected = keys[1..]
            .iter()
            .filter(|key| !is_blocked || **key > BLOCKED_KEYS)
            .count();
        assert_eq!(done.len(), expected);
        assert_eq!(status(&replica).pending, MESSAGES - expected as u64);
    }
    let mut last = [0; 20];
    for sequence in done {
        assert!(std::mem::replace(&mut last[keys[sequence as usize] as usize], sequence) < sequence);
    }
    assert_eq!(
        replica.shard().floor(),
        replica.shard().tail(),
        "all finished messages are deleted"
    );
}
