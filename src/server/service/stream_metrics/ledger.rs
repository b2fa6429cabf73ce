//! Attributes the growth of each shard's replicated counters to the node that led the shard at the time.
//!
//! The tail of a shard cannot be exported as a counter. A node's sum of tails falls when a leadership moves away, which
//! Prometheus treats as a restart, and jumps when one arrives. Instead, a node notes the values when it becomes the
//! leader, and adds up only the differences.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::machine::ConsumerStatus;
use crate::machine::Epochs;
use crate::model::{GroupId, Sequence, ShardId};

/// The growth of a shard's counters under this node's leadership.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Growth {
    pub published: u64,
    /// Acknowledged messages by consumer ID.
    pub acknowledged: HashMap<u64, u64>,
}

/// The values of a shard's replicated counters.
#[derive(Debug, Clone)]
pub(super) struct Reading {
    tail: Sequence,
    epochs: Epochs,
    /// For each consumer ID, the revision of its last reset and its ack count, which a reset sets to 0.
    acks: HashMap<u64, (u64, u64)>,
}

impl Reading {
    pub fn new((epochs, tail): (Epochs, Sequence), consumers: &[Arc<ConsumerStatus>]) -> Self {
        let acks = consumers.iter().map(|status| {
            let consumer = &status.consumer;
            (consumer.id, (consumer.reset_revision, status.acknowledged))
        });
        Self {
            tail,
            epochs,
            acks: acks.collect(),
        }
    }
}

#[derive(Debug, Default)]
struct Account {
    /// The last reading, if this node led the shard at that time.
    last: Option<Reading>,
    /// Growth that has not been taken yet.
    growth: Growth,
}

#[derive(Debug)]
pub(super) struct Ledger {
    /// The groups whose growth is attributed to this node.
    pub led: HashSet<GroupId>,
    /// When all shards on this node were last read, in microseconds since the Unix epoch.
    pub complete_us: u64,
    accounts: HashMap<ShardId, Account>,
}

impl Ledger {
    pub fn new(now_us: u64) -> Self {
        Self {
            led: HashSet::new(),
            complete_us: now_us,
            accounts: HashMap::new(),
        }
    }

    /// Counts an unknown shard from its first message if it was created in a led group. An unknown shard that is older
    /// than the last complete reading has moved here with its history instead.
    pub fn open_if_new(&mut self, group: GroupId, shard: ShardId, created_us: u64) {
        if self.led.contains(&group) && created_us >= self.complete_us {
            self.accounts.entry(shard).or_insert_with(|| Account {
                last: Some(Reading::new((Epochs::default(), Sequence::FIRST), &[])),
                growth: Growth::default(),
            });
        }
    }

    /// Adds the growth since the last reading, if this node was the leader then. `leads` is whether it is now.
    pub fn record(&mut self, shard: ShardId, reading: Reading, leads: bool) {
        let account = self.accounts.entry(shard).or_default();
        if let Some(last) = &account.last {
            account.growth.published +=
                reading.tail.since(last.tail) - reading.epochs.unused_in(last.tail.get()..reading.tail.get());
            for (id, (reset, count)) in &reading.acks {
                let before = match last.acks.get(id) {
                    Some((last_reset, before)) if last_reset == reset => *before,
                    Some(_) | None => 0,
                };
                *account.growth.acknowledged.entry(*id).or_default() += count.saturating_sub(before);
            }
        }
        account
            .growth
            .acknowledged
            .retain(|id, _| reading.acks.contains_key(id));
        account.last = leads.then_some(reading);
    }

    /// Returns the growth since the previous call.
    pub fn take(&mut self, shard: ShardId) -> Growth {
        let account = self.accounts.get_mut(&shard);
        account
            .map(|account| std::mem::take(&mut account.growth))
            .unwrap_or_default()
    }

    /// Forgets the shards that are no longer on this node.
    pub fn retain(&mut self, is_local: impl Fn(ShardId) -> bool) {
        self.accounts.retain(|shard, _| is_local(*shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId::new(1);

    fn reading(tail: u64, reset: u64, acknowledged: u64) -> Reading {
        Reading {
            tail: Sequence::new(tail),
            epochs: Epochs::default(),
            acks: HashMap::from([(7, (reset, acknowledged))]),
        }
    }

    fn growth(published: u64, acknowledged: u64) -> Growth {
        Growth {
            published,
            acknowledged: HashMap::from([(7, acknowledged)]),
        }
    }

    #[test]
    fn only_growth_under_own_leadership_counts() {
        let mut ledger = Ledger::new(100);
        ledger.record(SHARD, reading(1_000, 0, 900), true);
        ledger.record(SHARD, reading(1_010, 0, 905), false);
        ledger.record(SHARD, reading(5_000, 0, 4_000), true);
        ledger.record(SHARD, reading(5_001, 0, 4_002), true);
        assert_eq!(ledger.take(SHARD), growth(11, 7));
        assert_eq!(ledger.take(SHARD), Growth::default());
    }

    #[test]
    fn new_shards_and_reset_consumers_count_from_zero() {
        let mut ledger = Ledger::new(100);
        let (group, moved) = (GroupId::new(2), ShardId::new(2));
        ledger.led.insert(group);
        for reading in [reading(11, 0, 10), reading(11, 2, 4)] {
            ledger.open_if_new(group, SHARD, 101);
            ledger.record(SHARD, reading, true);
        }
        assert_eq!(ledger.take(SHARD), growth(10, 14));

        ledger.open_if_new(group, moved, 99);
        ledger.record(moved, reading(5_000, 0, 10), true);
        assert_eq!(ledger.take(moved), Growth::default());
    }
}
