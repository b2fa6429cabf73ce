//! Whoever leads was elected: a majority of the voters has its vote on disk.
//!
//! What Raft calls a term is openraft's leader id here: a number and, within it, the replica, and of two of one number the
//! greater replica supersedes the other (`leader_id_adv`). So two replicas may lead in one number, and two can never lead by
//! one id. A leader that nobody has elected is found out by the votes alone.
//!
//! What is guaranteed, and looked at when a replica is first seen to lead:
//!
//! * a candidate has its own vote on disk before it asks, and every other voter before it answers. It may have gone on to a
//!   later vote since: that it had this one is what counts. Who has only heard of a candidate stores the vote as well:
//!   too many may be counted, never too few;
//! * who votes is what the candidate's log says last. That may be a change which is not committed yet, but nothing older
//!   than what was committed before it asked;
//! * no leader goes on after a restart (docs/decisions/0025): it is elected again, by another id.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::model::{GroupId, ReplicaId};
use mainstem::wire::internal as pb;

use super::log_matching::Leader;
use super::{Verdict, broken};

pub const NAME: &str = "whoever leads was elected";

/// Who votes, as an entry of the log says.
#[derive(Debug, Clone)]
pub struct Members {
    pub index: u64,
    /// Of the entry.
    pub term: Leader,
    /// While a change is under way two sets: a majority of each is needed.
    pub voters: Vec<BTreeSet<ReplicaId>>,
}

#[derive(Default)]
struct Election {
    /// Who has had the vote on disk before there was a leader.
    votes: BTreeSet<ReplicaId>,
    /// The start of the candidate's node in which it voted for itself.
    boot: Option<u64>,
    /// Index of the last members that were committed by then.
    members: u64,
}

#[derive(Default)]
pub struct OneLeader {
    elections: BTreeMap<(GroupId, Leader), Election>,
    /// Of each group, by index.
    committed: BTreeMap<GroupId, BTreeMap<u64, Members>>,
    /// The greatest id by which anybody was seen to lead.
    latest: BTreeMap<GroupId, Leader>,
}

impl OneLeader {
    /// An entry that says who votes was applied somewhere.
    pub fn committed(&mut self, group: GroupId, members: Members) {
        let known = self.committed.entry(group).or_default();
        known.entry(members.index).or_insert(members);
    }

    /// Who votes, as the last entry says that was applied somewhere.
    pub fn members(&self, group: GroupId) -> Option<Members> {
        Some(self.committed.get(&group)?.last_key_value()?.1.clone())
    }

    /// A replica has this vote on disk, in this start of its node.
    pub fn stored(&mut self, group: GroupId, voter: ReplicaId, vote: &pb::Vote, boot: u64) {
        let own = voter.get() == vote.leader;
        // As a leader tells it to those who follow it: that says nothing of who has elected it.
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

    /// A replica is first seen to lead by this id, in this start of its node. Its log says who votes at `index`, with this
    /// entry, unless that is purged.
    pub fn leads(&mut self, group: GroupId, id: Leader, boot: u64, index: u64, own: Option<&Members>) -> Verdict {
        let latest = self.latest.entry(group).or_insert(id);
        *latest = id.max(*latest);
        let wrong = |why: String| {
            let replica = ReplicaId::new(id.1);
            Err(broken(NAME, format!("{replica} leads {group} in term {}: {why}", id.0)))
        };
        let Some(election) = self.elections.get(&(group, id)) else {
            return wrong("nobody has its vote on disk".into());
        };
        match election.boot {
            Some(voted) if voted == boot => {}
            Some(voted) => return wrong(format!("it was elected in start {voted} of its node, this is {boot}")),
            None => return wrong("it has not its own vote on disk".into()),
        }
        if index < election.members {
            let members = election.members;
            return wrong(format!(
                "it goes by the members of #{index}, those of #{members} were committed before it asked"
            ));
        }
        // What a replica has made of an entry that is committed does not count.
        let committed = self.committed.get(&group).and_then(|all| all.get(&index));
        let committed = committed.filter(|known| own.is_none_or(|own| own.term == known.term));
        // Purged, and never seen: nothing can be said.
        let Some(members) = committed.or(own) else {
            return Ok(());
        };
        let votes = &election.votes;
        let lacks = |set: &&BTreeSet<ReplicaId>| 2 * set.intersection(votes).count() <= set.len();
        match members.voters.iter().find(lacks) {
            None => Ok(()),
            Some(set) => wrong(format!(
                "of the voters {set:?} only {votes:?} have had its vote on disk"
            )),
        }
    }

    /// Whether nobody was seen to lead by a later id.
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

    /// A group whose members were committed, and the votes that were stored since, all in the first start of every node.
    struct Elections(OneLeader);

    impl Elections {
        /// Replicas 1, 2 and 3 vote, as entry #5 says.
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
            self.0.leads(GROUP, id, 1, 5, None)
        }
    }

    #[test]
    fn whoever_was_elected_leads() {
        let mut history = Elections::three().voted((4, 2), &[2, 3]).voted((4, 3), &[3, 1]);
        assert_eq!(history.leads((4, 2)), Ok(()));
        assert!(history.0.is_latest(GROUP, (4, 2)));
        assert_eq!(history.leads((4, 3)), Ok(()), "of the same number, and later");
        assert!(history.0.is_latest(GROUP, (4, 3)) && !history.0.is_latest(GROUP, (4, 2)));
        // Its own vote may be seen only when it is committed.
        let mut history = Elections::three().stored((4, 2), true, &[2]).voted((4, 2), &[1]);
        assert_eq!(history.leads((4, 2)), Ok(()));
    }

    #[test]
    fn a_leader_without_a_majority_of_votes_is_caught() {
        assert!(Elections::three().leads((4, 2)).is_err(), "no vote at all");
        assert!(Elections::three().voted((4, 2), &[2]).leads((4, 2)).is_err(), "its own");
        let mut others = Elections::three().voted((4, 2), &[1, 3]);
        assert!(others.leads((4, 2)).is_err(), "all but its own");
        let mut elsewhere = Elections::three().voted((4, 2), &[2]).voted((4, 3), &[1, 3]);
        assert!(elsewhere.leads((4, 2)).is_err(), "another one's, of the same number");
        let mut heard = Elections::three().voted((4, 2), &[2]).stored((4, 2), true, &[1, 3]);
        assert!(heard.leads((4, 2)).is_err(), "of those who heard that it leads");
    }

    #[test]
    fn votes_of_those_who_do_not_vote_are_caught() {
        let learners = || Elections::three().voted((4, 2), &[2, 4, 5]);
        assert!(learners().leads((4, 2)).is_err());
        let believed = members(5, &[&[1, 2, 3, 4, 5]]);
        let led = learners().0.leads(GROUP, (4, 2), 1, 5, Some(&believed));
        assert!(
            led.is_err(),
            "whatever the leader believes of an entry that is committed"
        );
    }

    #[test]
    fn a_change_under_way_needs_both_majorities() {
        let joint = members(9, &[&[1, 2, 3], &[3, 4, 5]]);
        let led = |voters: &[u64]| {
            let mut history = Elections::three().voted((4, 3), voters);
            history.0.leads(GROUP, (4, 3), 1, 9, Some(&joint))
        };
        assert!(led(&[1, 2, 3]).is_err(), "only of those before");
        assert!(led(&[3, 4, 5]).is_err(), "only of those after");
        assert_eq!(led(&[1, 3, 4]), Ok(()));
    }

    #[test]
    fn a_leader_that_goes_by_former_members_is_caught() {
        let after = members(9, &[&[3, 4, 5]]);
        let mut history = Elections::three();
        history.0.committed(GROUP, after.clone());
        assert!(history.voted((4, 2), &[1, 2]).leads((4, 2)).is_err());
        let mut history = Elections::three().voted((4, 2), &[1, 2]);
        history.0.committed(GROUP, after);
        assert_eq!(history.leads((4, 2)), Ok(()), "it had asked before, and is seen late");
    }

    #[test]
    fn a_leader_that_goes_on_after_a_restart_is_caught() {
        let mut history = Elections::three().voted((4, 2), &[2, 3]);
        assert_eq!(history.leads((4, 2)), Ok(()));
        assert!(history.0.leads(GROUP, (4, 2), 2, 5, None).is_err());
    }
}
