//! An acknowledged message is never redelivered, and a consumer's ack floor never passes an unacknowledged message.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::model::ShardId;

use super::{Verdict, violation};

pub const NO_REDELIVERY: &str = "an acknowledged message is not redelivered";
pub const NO_SKIP: &str = "the ack floor covers only acknowledged messages";

#[derive(Default)]
struct ShardAcks {
    /// Sequences that clients have acknowledged, whether or not the ack arrived.
    sent: BTreeSet<u64>,
    /// Every sequence below this one is in `sent`.
    sent_below: u64,
    /// Time at which each ack was confirmed to the client.
    confirmed: BTreeMap<u64, u64>,
}

#[derive(Default)]
pub struct Consumed(BTreeMap<ShardId, ShardAcks>);

impl Consumed {
    pub fn ack_sent(&mut self, shard: ShardId, sequence: u64) {
        let acks = self.0.entry(shard).or_default();
        acks.sent.insert(sequence);
        let next = &mut acks.sent_below;
        *next = (*next).max(1);
        while acks.sent.contains(next) {
            *next += 1;
        }
    }

    pub fn confirmed(&mut self, shard: ShardId, sequence: u64, now: u64) {
        self.0
            .entry(shard)
            .or_default()
            .confirmed
            .entry(sequence)
            .or_insert(now);
    }

    /// Checks a message that was delivered for a request made at `requested_at`.
    pub fn delivered(&self, shard: ShardId, sequence: u64, requested_at: u64) -> Verdict {
        let confirmed = self
            .0
            .get(&shard)
            .and_then(|of_shard| of_shard.confirmed.get(&sequence));
        match confirmed {
            Some(at) if *at < requested_at => Err(violation(NO_REDELIVERY, format!("{sequence} of {shard}"))),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks the ack floor that a replica reports.
    pub fn check_ack_floor(&self, shard: ShardId, floor: u64) -> Verdict {
        let sent_below = self.0.get(&shard).map_or(1, |of_shard| of_shard.sent_below.max(1));
        if floor > sent_below {
            Err(violation(
                NO_SKIP,
                format!("{sent_below} of {shard} was not acknowledged, but the ack floor is {floor}"),
            ))
        } else {
            Ok(())
        }
    }
}

#[test]
fn redeliveries_and_skips_are_caught() {
    let shard = ShardId::new(73);
    let mut seen = Consumed::default();
    assert_eq!(seen.check_ack_floor(shard, 1), Ok(()));
    assert!(
        seen.check_ack_floor(shard, 2).is_err(),
        "message 1 has not been acknowledged"
    );
    seen.ack_sent(shard, 2);
    assert!(seen.check_ack_floor(shard, 3).is_err());
    seen.ack_sent(shard, 1);
    assert_eq!(seen.check_ack_floor(shard, 3), Ok(()));
    assert_eq!(seen.delivered(shard, 1, 9), Ok(()), "the ack may have been lost");
    seen.confirmed(shard, 1, 5);
    assert_eq!(
        seen.delivered(shard, 1, 5),
        Ok(()),
        "the delivery was already in flight"
    );
    assert!(seen.delivered(shard, 1, 6).is_err());
}
