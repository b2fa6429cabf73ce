//! Deletions that need more than one entry.
//!
//! Every replica must stop at the same point. The next entry starts where the leader stopped, so a replica that stopped
//! earlier would keep the messages in between forever.

use mainstem::machine::port::ShardSink;
use mainstem::machine::{FEATURE_LEVEL, PurgeOutcome, ShardMachine};
use mainstem::model::{Revision, Term, TimeUs};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::Limits;

use super::{Replica, expire_at, fill, plain_config};
use crate::support::{NextExpiry as _, SHARD, Store};

/// Two replicas with the same history. One has the oldest batch cached, and the other was just loaded.
struct Pair {
    steady: Replica,
    loaded: Replica,
}

impl Pair {
    /// Copies `filled` twice and purges the first message from both copies.
    fn of(filled: &Replica) -> Self {
        let copy = |restarts| {
            let store = filled.store.snapshot();
            Replica {
                machine: store.load(),
                store,
                restarts,
            }
        };
        let mut pair = Self {
            steady: copy(false),
            loaded: copy(false),
        };
        // The purge makes the steady replica cache the oldest batch.
        let first = pair.steady.machine.floor();
        pair.both(|m, v, s| {
            m.apply_purge(v, s, FEATURE_LEVEL, &below(first.get() + 1))
                .unwrap()
                .unwrap()
        });
        pair.loaded.restart();
        pair
    }

    fn both<T: PartialEq + std::fmt::Debug>(
        &mut self,
        f: impl Fn(&mut ShardMachine, &Store, &mut dyn ShardSink) -> T,
    ) -> T {
        let outcome = self.steady.apply(&f);
        assert_eq!(outcome, self.loaded.apply(&f));
        assert_eq!(self.steady.machine.digest(), self.loaded.machine.digest());
        outcome
    }

    /// Runs a purge to completion while publishes continue. Returns the number of deleted messages and of entries.
    fn purge(&mut self, purge: pb::Purge) -> (u64, u64) {
        let (mut next, mut messages, mut steps) = (Some(purge), 0, 0);
        while let Some(purge) = next {
            let outcome = self.both(|m, v, s| m.apply_purge(v, s, FEATURE_LEVEL, &purge).unwrap().unwrap());
            messages += outcome.messages;
            next = outcome.next;
            steps += 1;
            assert!(steps < 100, "the purge makes no progress");
            // Messages published during the purge are not affected.
            fill(&mut self.steady, 5, 1_000);
            fill(&mut self.loaded, 5, 1_000);
        }
        (messages, steps)
    }

    fn expire(&mut self, time: TimeUs) -> (u64, u64) {
        let (mut messages, mut steps) = (0, 0);
        loop {
            let outcome = self.both(|m, v, s| {
                m.apply_expire(v, s, FEATURE_LEVEL, Term::new(1), &expire_at(time))
                    .unwrap()
            });
            messages += outcome.messages;
            steps += 1;
            assert!(steps < 100, "the expiry makes no progress");
            if !outcome.more {
                return (messages, steps);
            }
        }
    }
}

fn filled(config: &pb::ShardConfig, count: usize) -> Replica {
    let mut replica = Replica::new(config, false);
    fill(&mut replica, count, 1);
    replica
}

fn below(sequence: u64) -> pb::Purge {
    pb::Purge {
        shard_id: SHARD.get(),
        before_sequence: Some(sequence),
        ..pb::Purge::default()
    }
}

/// A purge that exceeds one entry's budget takes several entries and deletes exactly the requested messages.
#[test]
fn large_purges_take_several_entries() {
    let purges: [(Option<u64>, Option<u64>, &str, u64); 6] = [
        (Some(9_001), None, "", 8_999),
        (None, Some(1_000), "", 8_999),
        (None, None, "s.3", 1_000),
        (None, Some(100), "s.3", 900),
        (Some(5_001), Some(10), "s.*", 4_989),
        (None, None, "", 9_999),
    ];
    let filled = filled(&plain_config(Limits::default()), 10_000);
    for (before_sequence, keep, filter, expected) in purges {
        let mut pair = Pair::of(&filled);
        let (purged, steps) = pair.purge(pb::Purge {
            shard_id: SHARD.get(),
            before_sequence,
            keep,
            filter: filter.into(),
            ..pb::Purge::default()
        });
        let (replica, what) = (pair.loaded, format!("{before_sequence:?} {keep:?} {filter:?}"));
        assert_eq!(purged, expected, "{what}");
        assert_eq!(replica.machine.messages(), 9_999 - expected + steps * 5, "{what}");
        assert_eq!(
            replica.store.retained(replica.machine.floor()).len() as u64,
            replica.machine.messages()
        );
    }
}

/// The deleted range ends at, just before, or just after the limit of an entry.
#[test]
fn every_removal_stops_at_the_same_batch_everywhere() {
    const BATCHES: u64 = 10;
    let config = |max_messages| pb::ShardConfig {
        trim_batches_max: Some(BATCHES as u32),
        ..plain_config(Limits {
            max_age_us: Some(100),
            max_messages,
            ..Limits::default()
        })
    };
    let mut filled = filled(&config(None), 40);
    fill(&mut filled, 40, 500);
    for gone in BATCHES - 2..=3 * BATCHES + 2 {
        let steps = gone.div_ceil(BATCHES);
        // The first message is gone.
        let purge = below(gone + 2);
        assert_eq!(Pair::of(&filled).purge(purge.clone()), (gone, steps));
        let by_subject = pb::Purge {
            filter: "s.*".into(),
            ..purge.clone()
        };
        // The floor advances past the deleted messages in further entries.
        let (purged, by_subject_steps) = Pair::of(&filled).purge(by_subject);
        assert_eq!(purged, gone);
        assert!(
            (steps..=2 * steps + 1).contains(&by_subject_steps),
            "{gone}: {by_subject_steps}"
        );
        let keep = pb::Purge {
            before_sequence: None,
            keep: Some(79 - gone),
            ..purge
        };
        assert_eq!(Pair::of(&filled).purge(keep), (gone, steps));

        // With lowered limits, the update deletes as much as one entry may, and publishes and expiries delete the rest.
        let mut pair = Pair::of(&filled);
        let lowered = config(Some(79 - gone));
        pair.both(|m, v, s| {
            m.apply_update(v, s, FEATURE_LEVEL, Revision::new(1), lowered.clone())
                .unwrap()
        });
        assert_eq!(pair.steady.machine.messages(), 79 - gone.min(BATCHES));
        pair.loaded.restart();
        fill(&mut pair.steady, 1, 501);
        fill(&mut pair.loaded, 1, 501);
        pair.expire(TimeUs::new(50));
        assert_eq!(pair.steady.machine.messages(), 79 - gone);
    }
    // By age: 39 batches are due.
    assert_eq!(Pair::of(&filled).expire(TimeUs::new(400)), (39, 4));
}

/// Level 1 entries keep their original rule, even though it lets replicas diverge: a batch is charged only if it is not
/// cached.
#[test]
fn level_1_entries_keep_their_original_rule() {
    let purge = pb::Purge {
        shard_id: SHARD.get(),
        filter: "s.*".into(),
        ..pb::Purge::default()
    };
    let filled = filled(&plain_config(Limits::default()), 5_000);
    let stops = |replica: &mut Replica, level| {
        let outcome: PurgeOutcome = replica.apply(|m, v, s| m.apply_purge(v, s, level, &purge).unwrap().unwrap());
        outcome.next.and_then(|next| next.from_sequence)
    };
    for (level, cached, read) in [(1, 4_098, 4_097), (2, 4_098, 4_098)] {
        let mut pair = Pair::of(&filled);
        assert_eq!(stops(&mut pair.steady, level), Some(cached), "level {level}");
        assert_eq!(stops(&mut pair.loaded, level), Some(read), "level {level}");
    }
}

/// A much lower limit is reached over several expiry entries.
#[test]
fn lowered_limits_are_reached_in_steps() {
    let mut replica = Replica::new(&plain_config(Limits::default()), true);
    fill(&mut replica, 10_000, 1);
    let lowered = plain_config(Limits {
        max_messages: Some(10),
        ..Limits::default()
    });
    replica.apply(|m, v, s| {
        m.apply_update(v, s, FEATURE_LEVEL, Revision::new(1), lowered.clone())
            .unwrap()
    });
    let after_update = replica.machine.messages();
    assert!(after_update > 10 && after_update < 10_000);
    let mut steps = 0;
    while replica.machine.needs_expiry(TimeUs::new(2)) {
        let outcome = replica.apply(|m, v, s| {
            m.apply_expire(v, s, FEATURE_LEVEL, Term::new(1), &expire_at(TimeUs::new(2)))
                .unwrap()
        });
        assert!(outcome.messages > 0);
        steps += 1;
    }
    assert!((1..5).contains(&steps));
    assert_eq!((replica.machine.messages(), replica.machine.floor().get()), (10, 9_991));
}
