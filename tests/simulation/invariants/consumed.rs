//! An acknowledged message never comes again, and every other one does: a consumer is done only with what a client has acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::model::ShardId;

use super::{Verdict, broken};

pub const AGAIN: &str = "an acknowledged message does not come again";
pub const SKIPPED: &str = "a consumer is done with what was acknowledged";

#[derive(Default)]
struct OfShard {
    /// What clients have acknowledged, whether that came through or not.
    said: BTreeSet<u64>,
    /// Everything below was.
    said_below: u64,
    /// When the clients were told that their acks are stored.
    confirmed: BTreeMap<u64, u64>,
}

#[derive(Default)]
pub struct Consumed(BTreeMap<ShardId, OfShard>);

impl Consumed {
    pub fn said(&mut self, shard: ShardId, sequence: u64) {
        let of_shard = self.0.entry(shard).or_default();
        of_shard.said.insert(sequence);
        let next = &mut of_shard.said_below;
        *next = (*next).max(1);
        while of_shard.said.contains(next) {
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

    /// A client got a message that it asked for then.
    pub fn delivered(&self, shard: ShardId, sequence: u64, asked_at: u64) -> Verdict {
        let confirmed = self
            .0
            .get(&shard)
            .and_then(|of_shard| of_shard.confirmed.get(&sequence));
        match confirmed {
            Some(at) if *at < asked_at => Err(broken(AGAIN, format!("{sequence} of {shard}"))),
            Some(_) | None => Ok(()),
        }
    }

    /// A replica shows that the consumer is done with everything below this sequence.
    pub fn done_below(&self, shard: ShardId, floor: u64) -> Verdict {
        let said_below = self.0.get(&shard).map_or(1, |of_shard| of_shard.said_below.max(1));
        match floor > said_below {
            true => Err(broken(
                SKIPPED,
                format!("{said_below} of {shard} was not, and {floor} is next"),
            )),
            false => Ok(()),
        }
    }
}

#[test]
fn repetitions_and_gaps_are_caught() {
    let shard = ShardId::new(73);
    let mut seen = Consumed::default();
    assert_eq!(seen.done_below(shard, 1), Ok(()));
    assert!(seen.done_below(shard, 2).is_err(), "nobody has acknowledged 1");
    seen.said(shard, 2);
    assert!(seen.done_below(shard, 3).is_err());
    seen.said(shard, 1);
    assert_eq!(seen.done_below(shard, 3), Ok(()));
    assert_eq!(seen.delivered(shard, 1, 9), Ok(()), "the ack may not have come through");
    seen.confirmed(shard, 1, 5);
    assert_eq!(seen.delivered(shard, 1, 5), Ok(()), "it was on its way");
    assert!(seen.delivered(shard, 1, 6).is_err());
}
