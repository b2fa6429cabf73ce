//! What was acknowledged stays: every later leader has its entry, every read that begins later sees it, and in the end
//! every replica holds it, once, where the ack said. What was said not to have happened has not.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::model::{GroupId, ReplicaId, Sequence, ShardId};

use super::log_matching::Leader;
use super::{Verdict, broken};

const NAME: &str = "what was acknowledged stays";

/// Stands for the term of an entry that was applied and purged.
pub const PURGED: Leader = (u64::MAX, u64::MAX);

/// An acknowledged message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    pub group: GroupId,
    pub shard: ShardId,
    /// Nothing: the ack did not say.
    pub sequence: Option<Sequence>,
    /// Index in the group's log, and term, of the entry that the ack names: that of the answer.
    pub entry: Option<(u64, Leader)>,
}

#[derive(Default)]
pub struct AckedStays {
    acks: BTreeMap<u64, Ack>,
    never: BTreeSet<u64>,
    tails: BTreeMap<ShardId, Sequence>,
}

impl AckedStays {
    /// A message was acknowledged.
    pub fn acked(&mut self, token: u64, ack: Ack) {
        if let Some(sequence) = ack.sequence {
            let tail = self.tails.entry(ack.shard).or_default();
            *tail = (*tail).max(sequence.plus(1));
        }
        self.acks.insert(token, ack);
    }

    /// A message was answered as not processed, and was not sent again.
    pub fn did_not_happen(&mut self, token: u64) {
        self.never.insert(token);
    }

    pub fn count(&self) -> usize {
        self.acks.len()
    }

    /// The tail that a linearizable read of the shard which begins now must see, at least: what was acknowledged, or read,
    /// before.
    pub fn tail(&self, shard: ShardId) -> Sequence {
        self.tails.get(&shard).copied().unwrap_or(Sequence::FIRST)
    }

    /// A linearizable read has seen a tail.
    pub fn read(&mut self, shard: ShardId, at_least: Sequence, seen: Sequence) -> Verdict {
        if seen >= at_least {
            let tail = self.tails.entry(shard).or_default();
            *tail = (*tail).max(seen);
            return Ok(());
        }
        Err(broken(
            "reads are linearizable",
            format!(
                "{shard}: messages below {at_least} were acknowledged or read before, the read saw them below {seen}"
            ),
        ))
    }

    /// A replica leads; `term_of` gives the term of its entry at an index ([`PURGED`]: it has applied and dropped it;
    /// nothing: it has none there).
    pub fn leads(
        &self,
        group: GroupId,
        replica: ReplicaId,
        in_term: Leader,
        mut term_of: impl FnMut(u64) -> Option<Leader>,
    ) -> Verdict {
        for (token, ack) in &self.acks {
            let Some((index, term)) = ack.entry.filter(|_| ack.group == group) else {
                continue;
            };
            if term > in_term {
                continue;
            }
            let found = term_of(index);
            if found != Some(term) && found != Some(PURGED) {
                return Err(broken(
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

    /// What a replica holds of a shard in the end: sequence of each message.
    pub fn holds(&self, shard: ShardId, replica: ReplicaId, found: &BTreeMap<u64, Vec<Sequence>>) -> Verdict {
        let all = |token: &u64| found.get(token).map_or(&[][..], Vec::as_slice);
        for (token, ack) in self.acks.iter().filter(|(_, ack)| ack.shard == shard) {
            let at = all(token);
            if at.is_empty() || ack.sequence.is_some_and(|s| !at.contains(&s)) {
                return Err(broken(
                    NAME,
                    format!(
                        "message {token} was acknowledged at {:?} of {shard}, {replica} has it at {at:?}",
                        ack.sequence
                    ),
                ));
            }
        }
        if let Some((token, at)) = found.iter().find(|(_, at)| at.len() > 1) {
            return Err(broken(
                "a message is stored once",
                format!("{replica} holds message {token} of {shard} at {at:?}"),
            ));
        }
        match self.never.iter().find(|token| found.contains_key(token)) {
            None => Ok(()),
            Some(token) => Err(broken(
                "what did not happen has not",
                format!(
                    "message {token} of {shard} was answered as not processed, {replica} has it at {:?}",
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

    /// Message 1 was acknowledged at sequence 5, as entry #9 of term (2, 701); message 2 did not happen.
    fn acked() -> AckedStays {
        let mut checker = AckedStays::default();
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
    fn what_is_not_there_in_the_end_as_it_was_answered_is_caught() {
        let holds = |found: &[(u64, &[u64])]| {
            let all = |at: &[u64]| at.iter().copied().map(Sequence::new).collect();
            let found = found.iter().map(|(token, at)| (*token, all(at))).collect();
            acked().holds(SHARD, BY, &found)
        };
        assert_eq!(holds(&[(1, &[5]), (3, &[6])]), Ok(()), "and one of unknown outcome");
        assert!(holds(&[]).is_err(), "lost");
        assert!(holds(&[(1, &[6])]).is_err(), "elsewhere");
        assert!(holds(&[(1, &[5, 6])]).is_err(), "twice");
        assert!(holds(&[(1, &[5]), (3, &[6, 7])]).is_err(), "another one twice");
        assert!(holds(&[(1, &[5]), (2, &[6])]).is_err(), "what did not happen");
    }

    #[test]
    fn a_leader_without_what_was_acknowledged_is_caught() {
        let leads = |in_term, has| acked().leads(GROUP, BY, in_term, |index| if index == 9 { has } else { None });
        assert_eq!(leads((3, 702), Some((2, 701))), Ok(()));
        assert_eq!(leads((3, 702), Some(PURGED)), Ok(()));
        assert!(leads((3, 702), None).is_err(), "it is shorter");
        assert!(leads((3, 702), Some((3, 702))).is_err(), "it has another entry there");
        assert_eq!(leads((1, 703), None), Ok(()), "of an earlier term");
    }

    #[test]
    fn a_read_that_misses_what_was_acknowledged_or_read_is_caught() {
        let mut checker = acked();
        let before = checker.tail(SHARD);
        assert_eq!(before, Sequence::new(6));
        assert!(checker.read(SHARD, before, Sequence::new(5)).is_err());
        assert_eq!(checker.read(SHARD, before, Sequence::new(8)), Ok(()));
        assert!(
            checker.read(SHARD, checker.tail(SHARD), Sequence::new(7)).is_err(),
            "it goes back"
        );
    }
}
