//! Tests the producer records that are embedded in the shard's record.

use bytes::Bytes;
use mainstem::machine::FEATURE_LEVEL;
use mainstem::machine::port::ShardView as _;
use mainstem::machine::shard::dedup_page;
use mainstem::model::Sequence;
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::Limits;

use super::{Shard, batch, describe, item};
use crate::support::SHARD;

/// Publishes a producer's batch and restarts the replica. Returns the outcome and the number of records written.
fn send(shard: &mut Shard, id: u64, sequence: u64) -> (String, usize) {
    shard.store.0.borrow_mut().writes.clear();
    let item = pb::PublishItem {
        earlier_settled: true,
        ..item(id, 1, sequence, batch(id * 100 + sequence))
    };
    let outcome = describe(&shard.publish(vec![item])[0]);
    let digest = shard.machine.shard(SHARD).unwrap().digest();
    shard.restart();
    assert_eq!(shard.machine.shard(SHARD).unwrap().digest(), digest);
    (outcome, shard.store.0.borrow().writes.len())
}

fn separate(shard: &Shard) -> Vec<u64> {
    shard.store.0.borrow().producers.keys().copied().collect()
}

#[test]
fn single_message_writes_three_records() {
    for (level, records) in [(4, 4), (5, 3)] {
        let mut shard = Shard::new(level, Limits::default());
        for sequence in 1..=3 {
            for id in 1..=4 {
                assert_eq!(send(&mut shard, id, sequence).1, records, "level {level}");
            }
        }
    }
}

/// Six producers take turns, so each record alternates between both places and leaves an outdated separate copy.
#[test]
fn retries_are_recognised_wherever_the_record_is() {
    let mut shard = Shard::new(FEATURE_LEVEL, Limits::default());
    for sequence in 1..=3 {
        for id in 1..=6 {
            let (outcome, records) = send(&mut shard, id, sequence);
            assert_eq!(outcome, format!("{} false", (sequence - 1) * 6 + id));
            assert!(records <= 4, "{records}");
        }
        for id in 1..=6 {
            let first = (sequence - 1) * 6 + id;
            assert_eq!(send(&mut shard, id, sequence).0, format!("{first} true"));
        }
    }
    assert_eq!(separate(&shard), [1, 2, 3, 4, 5, 6]);

    // A mirror learns the latest batch of every producer, even if the batches were trimmed.
    let state = shard.store.shard_state(SHARD).unwrap().unwrap();
    let range = pb::DedupRange {
        from: 1,
        trimmed_upto: 19,
        upto: 19,
    };
    let page = dedup_page(range, Vec::new(), Sequence::new(19), state.record, &state.producers).unwrap();
    let firsts: Vec<u64> = page.batches.iter().map(|batch| batch.first).collect();
    assert_eq!(firsts, Vec::from_iter(13..=18));

    // An outdated copy does not bring an expired producer back.
    shard.apply(Op::Expire(pb::Expire {
        shard_id: SHARD.get(),
        time_us: 1 << 41,
        ..pb::Expire::default()
    }));
    shard.restart();
    assert_eq!(shard.machine.shard(SHARD).unwrap().producers(), 0);
}

/// An entry of level 4 can follow one of level 5, because the nodes learn of an upgrade at different times.
#[test]
fn producer_continues_across_levels() {
    let mut shard = Shard::new(4, Limits::default());
    for (sequence, level) in (1..).zip([4, 5, 4, 5]) {
        shard.level = level;
        assert_eq!(send(&mut shard, 1, sequence).0, format!("{sequence} false"));
        assert_eq!(send(&mut shard, 1, sequence).0, format!("{sequence} true"));
    }
}

#[test]
fn producer_with_many_responses_has_a_separate_record() {
    let mut shard = Shard::new(FEATURE_LEVEL, Limits::default());
    send(&mut shard, 1, 1);
    assert!(separate(&shard).is_empty());
    shard.publish((2..=20).map(|number| item(1, 1, number, batch(number))).collect());
    assert_eq!(separate(&shard), [1]);
    shard.restart();
    assert_eq!(shard.last(1, 1), 20);
}

#[test]
fn golden_record_is_readable() {
    // Field 26 holds producer 7 in epoch 1 at sequence 3, whose last batch is the message before sequence 2.
    const EMBEDDED: &[u8] = b"\xd2\x01\x12\x08\x07\x10\x01\x18\x03\x30\x01\x3a\x04\x02\x01\x00\x00\x40\x01\x48\x02";
    let mut shard = Shard::new(FEATURE_LEVEL, Limits::default());
    send(&mut shard, 1, 1);
    shard.store.0.borrow_mut().shard.as_mut().unwrap().extend(EMBEDDED);
    shard.restart();
    assert_eq!(describe(&shard.publish(vec![item(7, 1, 3, Bytes::new())])[0]), "1 true");
}
