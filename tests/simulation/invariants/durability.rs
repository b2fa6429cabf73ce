//! Acknowledged messages are never lost.
//!
//! Every later leader has the message's entry, every later read sees it, and in the end every replica stores it exactly
//! once, at the acknowledged sequence. A message that was reported as not processed is never stored.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::model::{GroupId, ReplicaId, Sequence, ShardId};

use super::log_matching::Leader;
use super::{Verdict, violation};

const NAME: &str = "acknowledged messages are not lost";

/// Placeholder for the term of an entry that was applied and purged.
pub const PURGED: Leader = (u64::MAX, u64::MAX);

/// An acknowledged message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    pub group: GroupId,
    pub shard: ShardId,
    /// `None` if the ack did not include a sequence.
    pub sequence: Option<Sequence>,
    /// Log index and term of the entry that produced the ack.
    pub entry: Option<(u64, Leader)>,
}

#[derive(Default)]
pub struct Durability {
    acks: BTreeMap<u64, Ack>,
    not_processed: BTreeSet<u64>,
    tails: BTreeMap<ShardId, Sequence>,
}

impl Durability {
    /// Records an acknowledged message.
    pub fn acked(&mut self, token: u64, ack: Ack) {
        if let Some(sequence) = ack.sequence {
            let tail = self.tails.entry(ack.shard).or_default();
            *tail = (*tail).max(sequence.plus(1));
        }
        self.acks.insert(token, ack);
    }

    /// Records a message that was reported as not processed and was not retried.
    pub fn did_not_happen(&mut self, token: u64) {
        self.not_processed.insert(token);
    }

    pub fn count(&self) -> usize {
        self.acks.len()
    }

    /// Returns the minimum tail that a linearizable read starting now must see, given earlier acks and reads.
    pub fn tail(&self, shard: ShardId) -> Sequence {
        self.tails.get(&shard).copied().unwrap_or(Sequence::FIRST)
    }

    /// Checks and records the tail that a linearizable read returned.
    pub fn read(&mut self, shard: ShardId, at_least: Sequence, seen: Sequence) -> Verdict {
        if seen >= at_least {
            let tail = self.tails.entry(shard).or_default();
            *tail = (*tail).max(seen);
            return Ok(());
        }
        Err(violation(
            "reads are linearizable",
            format!(
                "{shard}: messages below {at_least} had been acknowledged or read, but the read saw the tail {seen}"
            ),
        ))
    }

    /// Checks that a new leader has every acknowledged entry. `term_of` returns the term of its entry at an index,
    /// [`PURGED`] if the entry was applied and purged, or `None` if there is none.
    pub fn check_leader(
        &self,
        group: GroupId,
        replica: ReplicaId,
        in_term: Leader,
        mut term_of: impl FnMut(u64) -> Option<Leader>,
    ) -> Verdict {
        for (token, ack) in &self.acks {
            let Some((index, term)) = ack.entry else {
                continue;
            };
            if ack.group != group || term > in_term {
                continue;
            }
            let found = term_of(index);
            if found != Some(term) && found != Some(PURGED) {
                return Err(violation(
                    NAME,
                    format!(
                        "{replica} leads {group} in term {in_term:?} without message {token}, acknowledged as #{index} of term \
                         {term:?}: it has {found:?} there"
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Checks a replica's final content. `found` maps each token to the sequences at which it is stored.
    pub fn check_stored(&self, shard: ShardId, replica: ReplicaId, found: &BTreeMap<u64, Vec<Sequence>>) -> Verdict {
        let all = |token: &u64| found.get(token).map_or(&[][..], Vec::as_slice);
        for (token, ack) in self.acks.iter().filter(|(_, ack)| ack.shard == shard) {
            let at = all(token);
            if at.is_empty() || ack.sequence.is_some_and(|s| !at.contains(&s)) {
                return Err(violation(
                    NAME,
                    format!(
                        "message {token} was acknowledged at {:?} of {shard}, {replica} has it at {at:?}",
                        ack.sequence
                    ),
                ));
            }
        }
        if let Some((token, at)) = found.iter().find(|(_, at)| at.len() > 1) {
            return Err(violation(
                "a message is stored once",
                format!("{replica} holds message {token} of {shard} at {at:?}"),
            ));
        }
        match self.not_processed.iter().find(|token| found.contains_key(token)) {
            None => Ok(()),
            Some(token) => Err(violation(
                "an unprocessed message is not stored",
                format!(
                    "message {token} of {shard} was reported as not processed, but {replica} has it at {:?}",
                    all(token)
                ),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId::new(7);
    const SHARD: ShardId = ShardId::new(73);
    const BY: ReplicaId = ReplicaId::new(701);

    /// Message 1 was acknowledged at sequence 5, as entry #9 of term (2, 701). Message 2 was not processed.
    fn acked() -> Durability {
        let mut checker = Durability::default();
        let ack = Ack {
            group: GROUP,
            shard: SHARD,
            sequence: Some(Sequence::new(5)),
            entry: Some((9, (2, 701))),
        };
        checker.acked(1, ack);
        checker.did_not_happen(2);
        checker
    }

    #[test]
    fn final_state_that_contradicts_acks_is_caught() {
        let holds = |found: &[(u64, &[u64])]| {
            let all = |at: &[u64]| at.iter().copied().map(Sequence::new).collect();
            let found = found.iter().map(|(token, at)| (*token, all(at))).collect();
            acked().check_stored(SHARD, BY, &found)
        };
        assert_eq!(
            holds(&[(1, &[5]), (3, &[6])]),
            Ok(()),
            "an unknown outcome may be stored"
        );
        assert!(holds(&[]).is_err(), "lost");
        assert!(holds(&[(1, &[6])]).is_err(), "wrong sequence");
        assert!(holds(&[(1, &[5, 6])]).is_err(), "duplicate");
        assert!(
            holds(&[(1, &[5]), (3, &[6, 7])]).is_err(),
            "duplicate of an unacknowledged message"
        );
        assert!(holds(&[(1, &[5]), (2, &[6])]).is_err(), "unprocessed message is stored");
    }

    #[test]
    fn leader_without_acknowledged_entry_is_caught() {
        let leads =
            |in_term, has| acked().check_leader(GROUP, BY, in_term, |index| if index == 9 { has } else { None });
        assert_eq!(leads((3, 702), Some((2, 701))), Ok(()));
        assert_eq!(leads((3, 702), Some(PURGED)), Ok(()));
        assert!(leads((3, 702), None).is_err(), "the log is too short");
        assert!(
            leads((3, 702), Some((3, 702))).is_err(),
            "the log has a different entry"
        );
        assert_eq!(leads((1, 703), None), Ok(()), "leader of an earlier term");
    }

    #[test]
    fn stale_read_is_caught() {
        let mut checker = acked();
        let before = checker.tail(SHARD);
        assert_eq!(before, Sequence::new(6));
        assert!(checker.read(SHARD, before, Sequence::new(5)).is_err());
        assert_eq!(checker.read(SHARD, before, Sequence::new(8)), Ok(()));
        assert!(
            checker.read(SHARD, checker.tail(SHARD), Sequence::new(7)).is_err(),
            "the tail moved backwards"
        );
    }
}
