//! Raft's log matching and state machine safety.
//!
//! Two logs that share an index and term are identical up to that entry, and all replicas apply the same entry at each
//! index.

use std::collections::BTreeMap;

use mainstem::model::{GroupId, ReplicaId};

use super::{Verdict, violation};

/// A term in the sense of the Raft paper, which corresponds to openraft's leader id.
pub type Leader = (u64, u64);

/// An entry's term and the digest of its content.
pub type Entry = (Leader, u64);

#[derive(Default)]
pub struct LogMatching {
    applied: BTreeMap<(GroupId, u64), (Leader, ReplicaId)>,
}

impl LogMatching {
    /// Checks that a replica applied the same entry at `index` as every other replica.
    pub fn applied(&mut self, group: GroupId, index: u64, term: Leader, by: ReplicaId) -> Verdict {
        let (first, first_by) = *self.applied.entry((group, index)).or_insert((term, by));
        if first == term {
            return Ok(());
        }
        Err(violation(
            "one entry is applied at an index",
            format!("{group} #{index}: {first_by} applied that of term {first:?}, {by} that of term {term:?}"),
        ))
    }

    /// Returns the highest index that any replica of the group has applied.
    pub fn upto(&self, group: GroupId) -> u64 {
        let all = self.applied.range((group, 0)..=(group, u64::MAX));
        all.last().map_or(0, |((_, index), _)| *index)
    }

    /// Checks two on-disk logs against each other.
    pub fn compare(
        &self,
        group: GroupId,
        a: (ReplicaId, &BTreeMap<u64, Entry>),
        b: (ReplicaId, &BTreeMap<u64, Entry>),
    ) -> Verdict {
        let common: Vec<(u64, Entry, Entry)> =
            a.1.iter()
                .filter_map(|(index, x)| Some((*index, *x, *b.1.get(index)?)))
                .collect();
        let Some(agree) = common.iter().rposition(|(_, x, y)| x.0 == y.0) else {
            return Ok(());
        };
        match common[..=agree].iter().find(|(_, x, y)| x != y) {
            None => Ok(()),
            Some((index, x, y)) => Err(violation(
                "log matching",
                format!(
                    "{group}: {} and {} agree at #{} but not at #{index}: terms {:?} and {:?}, digests {:x} and {:x}",
                    a.0, b.0, common[agree].0, x.0, y.0, x.1, y.1
                ),
            )),
        }
    }
}

#[test]
fn mismatching_logs_are_caught() {
    let (group, one, other) = (GroupId::new(7), ReplicaId::new(701), ReplicaId::new(702));
    let log = |entries: &[(u64, Entry)]| entries.iter().copied().collect::<BTreeMap<u64, Entry>>();
    let (first, second) = ((1, 701), (2, 702));
    let a = log(&[(3, (first, 30)), (4, (first, 40)), (5, (second, 50))]);
    let compare = |b: &[(u64, Entry)]| LogMatching::default().compare(group, (one, &a), (other, &log(b)));
    assert_eq!(compare(&[(3, (first, 30)), (4, (first, 40))]), Ok(()), "shorter");
    assert_eq!(
        compare(&[(4, (first, 40)), (5, (first, 51))]),
        Ok(()),
        "a conflicting suffix is allowed"
    );
    assert!(
        compare(&[(4, (first, 41))]).is_err(),
        "different entries in the same term"
    );
    assert!(
        compare(&[(4, (second, 41)), (5, (second, 50))]).is_err(),
        "different entries before a matching one"
    );
    let mut checker = LogMatching::default();
    assert_eq!(checker.applied(group, 4, first, one), Ok(()));
    assert_eq!(checker.applied(group, 4, first, other), Ok(()));
    assert!(
        checker.applied(group, 4, second, other).is_err(),
        "a different entry was applied"
    );
}
