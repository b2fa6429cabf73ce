//! Every leader was elected: a majority of the voters has stored its vote on disk.
//!
//! A Raft term corresponds to openraft's leader id (`leader_id_adv`), which is a pair of term number and replica.
//! Within one term number, the higher replica id wins. Two replicas may therefore lead in the same term number but
//! never with the same leader id, and only the stored votes can reveal an unelected leader.
//!
//! When a replica is first observed as the leader, the checker verifies that:
//!
//! - The candidate stored its own vote before requesting votes, and each voter stored its vote before responding. A
//!   voter may have moved on to a later vote since. A replica that merely learns of a candidate also stores the vote,
//!   so the checker may count too many votes but never too few.
//! - The voters are those of the last membership in the candidate's log. That membership may be uncommitted, but it is
//!   not older than the one that was committed when the election started.
//! - The leader has not restarted since its election. After a restart it needs a new leader id (see
//!   `src/server/raft/group/mod.rs`).

use std::collections::{BTreeMap, BTreeSet};

use mainstem::model::{GroupId, ReplicaId};
use mainstem_core::wire::internal as pb;

use super::log_matching::Leader;
use super::{Verdict, violation};

pub const NAME: &str = "every leader was elected";

/// The voters according to a membership entry.
#[derive(Debug, Clone)]
pub struct Members {
    pub index: u64,
    /// Term of the entry.
    pub term: Leader,
    /// There are two sets during joint consensus, and each needs a majority.
    pub voters: Vec<BTreeSet<ReplicaId>>,
}

#[derive(Default)]
struct Election {
    /// The replicas that stored the vote before the election was decided.
    votes: BTreeSet<ReplicaId>,
    /// The boot of the candidate's node in which it voted for itself.
    boot: Option<u64>,
    /// Index of the last membership that was committed when the election started.
    members: u64,
}

#[derive(Default)]
pub struct OneLeader {
    elections: BTreeMap<(GroupId, Leader), Election>,
    /// The committed memberships of each group, by index.
    committed: BTreeMap<GroupId, BTreeMap<u64, Members>>,
    /// The highest leader id observed in each group.
    latest: BTreeMap<GroupId, Leader>,
}

impl OneLeader {
    /// Records a membership entry that a replica has applied.
    pub fn committed(&mut self, group: GroupId, members: Members) {
        let known = self.committed.entry(group).or_default();
        known.entry(members.index).or_insert(members);
    }

    /// Returns the latest membership that any replica has applied.
    pub fn members(&self, group: GroupId) -> Option<Members> {
        Some(self.committed.get(&group)?.last_key_value()?.1.clone())
    }

    /// Records a vote that a replica has on disk during the given boot of its node.
    pub fn stored(&mut self, group: GroupId, voter: ReplicaId, vote: &pb::Vote, boot: u64) {
        let own = voter.get() == vote.leader;
        // A follower's committed vote comes from the leader and does not show that the follower voted for it.
        if vote.committed && !own {
            return;
        }
        let members = self.committed.get(&group).and_then(|all| all.last_key_value());
        let members = members.map_or(0, |(index, _)| *index);
        let election = self.elections.entry((group, (vote.term, vote.leader)));
        let election = election.or_insert_with(|| Election {
            members,
            ..Election::default()
        });
        election.votes.insert(voter);
        if own {
            election.boot.get_or_insert(boot);
        }
    }

    /// Checks a replica that is first observed as the leader with this id. Its latest membership is at `index`, and
    /// `own` is that entry unless it has been purged.
    pub fn check_leader(
        &mut self,
        group: GroupId,
        id: Leader,
        boot: u64,
        index: u64,
        own: Option<&Members>,
    ) -> Verdict {
        let latest = self.latest.entry(group).or_insert(id);
        *latest = id.max(*latest);
        let wrong = |why: String| {
            let replica = ReplicaId::new(id.1);
            Err(violation(
                NAME,
                format!("{replica} leads {group} in term {}: {why}", id.0),
            ))
        };
        let Some(election) = self.elections.get(&(group, id)) else {
            return wrong("no replica has its vote on disk".into());
        };
        match election.boot {
            Some(voted) if voted == boot => {}
            Some(voted) => {
                return wrong(format!(
                    "it was elected in boot {voted} of its node, but this is boot {boot}"
                ));
            }
            None => return wrong("its own vote is not on disk".into()),
        }
        if index < election.members {
            let members = election.members;
            return wrong(format!(
                "it uses the membership of #{index}, but #{members} was committed before the election"
            ));
        }
        // Prefer the committed entry over the replica's own copy of it.
        let committed = self.committed.get(&group).and_then(|all| all.get(&index));
        let committed = committed.filter(|known| own.is_none_or(|own| own.term == known.term));
        // The entry was purged and never observed, so there is nothing to check.
        let Some(members) = committed.or(own) else {
            return Ok(());
        };
        let votes = &election.votes;
        let has_no_majority = |set: &&BTreeSet<ReplicaId>| 2 * set.intersection(votes).count() <= set.len();
        match members.voters.iter().find(has_no_majority) {
            None => Ok(()),
            Some(set) => wrong(format!("of the voters {set:?}, only {votes:?} stored its vote")),
        }
    }

    /// Returns whether no leader with a higher id has been observed.
    pub fn is_latest(&self, group: GroupId, id: Leader) -> bool {
        self.latest.get(&group).is_none_or(|latest| *latest <= id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId::new(7);

    fn members(index: u64, voters: &[&[u64]]) -> Members {
        let set = |ids: &&[u64]| ids.iter().copied().map(ReplicaId::new).collect();
        Members {
            index,
            term: (1, 1),
            voters: voters.iter().map(set).collect(),
        }
    }

    /// A group with a committed membership and the votes stored since, all during each node's first boot.
    struct Elections(OneLeader);

    impl Elections {
        /// Entry #5 makes replicas 1, 2 and 3 the voters.
        fn three() -> Self {
            let mut history = Self(OneLeader::default());
            history.0.committed(GROUP, members(5, &[&[1, 2, 3]]));
            history
        }

        fn stored(mut self, (term, leader): Leader, committed: bool, voters: &[u64]) -> Self {
            let vote = pb::Vote {
                term,
                leader,
                committed,
            };
            for voter in voters {
                self.0.stored(GROUP, ReplicaId::new(*voter), &vote, 1);
            }
            self
        }

        fn voted(self, id: Leader, voters: &[u64]) -> Self {
            self.stored(id, false, voters)
        }

        fn leads(&mut self, id: Leader) -> Verdict {
            self.0.check_leader(GROUP, id, 1, 5, None)
        }
    }

    #[test]
    fn elected_leader_is_accepted() {
        let mut history = Elections::three().voted((4, 2), &[2, 3]).voted((4, 3), &[3, 1]);
        assert_eq!(history.leads((4, 2)), Ok(()));
        assert!(history.0.is_latest(GROUP, (4, 2)));
        assert_eq!(history.leads((4, 3)), Ok(()), "a higher id in the same term number");
        assert!(history.0.is_latest(GROUP, (4, 3)) && !history.0.is_latest(GROUP, (4, 2)));
        // The leader's own vote may first be observed after it is committed.
        let mut history = Elections::three().stored((4, 2), true, &[2]).voted((4, 2), &[1]);
        assert_eq!(history.leads((4, 2)), Ok(()));
    }

    #[test]
    fn leader_without_majority_is_caught() {
        assert!(Elections::three().leads((4, 2)).is_err(), "no vote at all");
        assert!(
            Elections::three().voted((4, 2), &[2]).leads((4, 2)).is_err(),
            "only its own vote"
        );
        let mut others = Elections::three().voted((4, 2), &[1, 3]);
        assert!(others.leads((4, 2)).is_err(), "all but its own");
        let mut elsewhere = Elections::three().voted((4, 2), &[2]).voted((4, 3), &[1, 3]);
        assert!(
            elsewhere.leads((4, 2)).is_err(),
            "votes for another candidate in the same term number"
        );
        let mut followers = Elections::three().voted((4, 2), &[2]).stored((4, 2), true, &[1, 3]);
        assert!(followers.leads((4, 2)).is_err(), "votes learned from the leader");
    }

    #[test]
    fn votes_of_learners_are_caught() {
        let learners = || Elections::three().voted((4, 2), &[2, 4, 5]);
        assert!(learners().leads((4, 2)).is_err());
        let believed = members(5, &[&[1, 2, 3, 4, 5]]);
        let led = learners().0.check_leader(GROUP, (4, 2), 1, 5, Some(&believed));
        assert!(led.is_err(), "the committed membership overrides the leader's copy");
    }

    #[test]
    fn joint_consensus_needs_both_majorities() {
        let joint = members(9, &[&[1, 2, 3], &[3, 4, 5]]);
        let led = |voters: &[u64]| {
            let mut history = Elections::three().voted((4, 3), voters);
            history.0.check_leader(GROUP, (4, 3), 1, 9, Some(&joint))
        };
        assert!(led(&[1, 2, 3]).is_err(), "only the old majority");
        assert!(led(&[3, 4, 5]).is_err(), "only the new majority");
        assert_eq!(led(&[1, 3, 4]), Ok(()));
    }

    #[test]
    fn leader_with_outdated_membership_is_caught() {
        let after = members(9, &[&[3, 4, 5]]);
        let mut history = Elections::three();
        history.0.committed(GROUP, after.clone());
        assert!(history.voted((4, 2), &[1, 2]).leads((4, 2)).is_err());
        let mut history = Elections::three().voted((4, 2), &[1, 2]);
        history.0.committed(GROUP, after);
        assert_eq!(history.leads((4, 2)), Ok(()), "the election started before the change");
    }

    #[test]
    fn leader_that_resumes_after_restart_is_caught() {
        let mut history = Elections::three().voted((4, 2), &[2, 3]);
        assert_eq!(history.leads((4, 2)), Ok(()));
        assert!(history.0.check_leader(GROUP, (4, 2), 2, 5, None).is_err());
    }
}
