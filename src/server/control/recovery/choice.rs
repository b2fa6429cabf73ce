//! Decides from the surveys whether a group has lost its quorum, and from which replica it continues.
//!
//! The chosen log has every entry that a survivor knows to be committed, so no survivor has to undo an applied entry.
//! Learners are candidates too, so the rescued catalog has every change on which any survivor has acted. A group that
//! can still commit is never rescued.

use crate::model::NodeId;
use crate::wire::internal as pb;

/// A replica on a surviving node.
pub(super) type Candidate<'a> = (NodeId, &'a pb::SurvivingReplica);

/// The replica from which a group would continue.
pub(super) struct Choice<'a> {
    pub node: NodeId,
    pub replica: &'a pb::SurvivingReplica,
    pub recovery: pb::GroupRecovery,
}

impl<'a> Choice<'a> {
    /// Chooses the most recent log that has every entry which a survivor knows to be committed. The most recent log of all
    /// can miss such an entry, because its leader may never have reached a quorum.
    pub fn among(candidates: &[Candidate<'a>]) -> Option<Self> {
        let committed = candidates.iter().filter_map(|(_, replica)| replica.committed);
        let committed = committed.max_by_key(|id| id.index);
        let complete = candidates
            .iter()
            .filter(|(_, replica)| committed.is_none_or(|id| contains(replica, id)));
        let recency = |(node, replica): &&Candidate<'_>| {
            let last = replica.last.unwrap_or_default();
            (last.term, last.leader, last.index, std::cmp::Reverse(*node))
        };
        let (node, replica) = *complete.max_by_key(recency)?;
        let recovery = pb::GroupRecovery {
            replica_id: replica.replica_id,
            term: candidates.iter().map(|(_, replica)| replica.term).max()? + 1,
        };
        Some(Self {
            node,
            replica,
            recovery,
        })
    }

    /// Returns whether the survivors can elect a leader. The catalog may be behind or ahead of the group's own membership.
    pub fn has_quorum(&self, survives: impl Fn(u64) -> bool) -> bool {
        let has_majority = |set: &pb::VoterSet| {
            let survivors = set.replicas.iter().filter(|id| survives(**id));
            survivors.count() * 2 > set.replicas.len()
        };
        self.replica.voter_sets.iter().all(has_majority)
    }
}

/// Returns whether a replica has a committed entry.
fn contains(replica: &pb::SurvivingReplica, entry: pb::LogId) -> bool {
    let continues = |end: &pb::LogId| (end.term, end.leader) == (entry.term, entry.leader) && end.index >= entry.index;
    replica.committed.is_some_and(|own| own.index >= entry.index) || replica.leader_ends.iter().any(continues)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Each entry is a term and an index.
    fn replica(replica_id: u64, committed: (u64, u64), unapplied: &[(u64, u64)]) -> pb::SurvivingReplica {
        let id = |(term, index)| pb::LogId { term, leader: 9, index };
        let last = id(unapplied.last().copied().unwrap_or(committed));
        pb::SurvivingReplica {
            replica_id,
            last: Some(last),
            committed: Some(id(committed)),
            leader_ends: unapplied.iter().copied().map(id).collect(),
            term: last.term,
            ..Default::default()
        }
    }

    fn chosen(replicas: &[pb::SurvivingReplica]) -> (u64, u64) {
        let candidates = Vec::from_iter(replicas.iter().map(|one| (NodeId::new(one.replica_id), one)));
        let recovery = Choice::among(&candidates).unwrap().recovery;
        (recovery.replica_id, recovery.term)
    }

    #[test]
    fn longest_log_wins_even_if_it_has_applied_less() {
        assert_eq!(
            chosen(&[replica(1, (2, 8), &[]), replica(2, (2, 5), &[(2, 9)])]),
            (2, 3)
        );
    }

    /// The leader of term 4 has committed entries of term 2, which the leader of term 3 had tried to replace.
    #[test]
    fn later_term_loses_if_it_misses_a_committed_entry() {
        assert_eq!(
            chosen(&[replica(1, (2, 8), &[]), replica(2, (2, 5), &[(3, 9)])]),
            (1, 4)
        );
    }

    #[test]
    fn joint_membership_needs_both_majorities() {
        let sets = [vec![1, 2, 3], vec![1, 4, 5]].map(|replicas| pb::VoterSet { replicas });
        let joint = pb::SurvivingReplica {
            voter_sets: sets.into(),
            ..replica(1, (2, 8), &[])
        };
        let choice = Choice::among(&[(NodeId::new(1), &joint)]).unwrap();
        assert!(!choice.has_quorum(|id| id <= 3));
        assert!(choice.has_quorum(|id| id <= 4));
    }
}
