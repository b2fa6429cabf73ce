//! A leader whose process has ended is replaced without waiting for its lease to end.
//!
//! A follower refuses votes until it has heard nothing of its leader for a while, because a leader that only seems to
//! be gone would be disturbed needlessly. If the sessions to and from the leader's node have ended and its peer
//! listener refuses connections, there is no leader left to disturb: the follower gives up the lease and asks the
//! others, in turn, whether they would vote for it. They agree only if they have found the same, so one broken link
//! deposes no leader.
//!
//! The lease does not return before the next term, even if the leader is heard again: it is given up only if the
//! leader's node has also ended its sessions to this one.
//!
//! Correctness does not depend on this detection. It is an ordinary election, only an earlier one: terms, logs and
//! votes are checked as always, and no read relies on a lease. Reads do rely on one thing: that no replica votes for
//! another leader within [`RECENT`] of its last answer to this one. See docs/decisions/0045 and 0049.

use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest};

use super::group::Group;
use super::members::members_of;
use super::transport::RECENT;
use super::types::Vote;
use crate::model::ReplicaId;

/// The delay before the first candidate asks for votes, so that the others have noticed the end too: probing the
/// listener takes up to 20 ms. A candidate that asks too early is refused, and its next turn comes only after all the
/// others.
const BEGIN: Duration = Duration::from_millis(30);
/// The time until the next candidate's turn: enough for two rounds of votes with a sync each. Two candidates at once
/// could each vote for themselves; and the first may have less of the log than the second.
const TURN: Duration = Duration::from_millis(40);
/// How often each candidate asks. After that, the usual election timeout applies.
const ATTEMPTS: usize = 5;
/// No replica has this id.
const NO_REPLICA: u64 = 0;
/// A leader that still leads so long after it has handed over does not hear of its successor.
const HAND_OVER_MAX: Duration = Duration::from_secs(5);

/// What is known of the hand-overs of a replica.
#[derive(Debug, Default)]
pub(super) struct HandOver {
    /// When it was last ordered to hand over.
    pub ordered: Option<Instant>,
    /// The vote by which it led when it last began to, and when that was.
    begun: Option<(Vote, Instant)>,
}

impl HandOver {
    /// A repetition does not put its end off.
    pub fn begin(&mut self, vote: Vote) {
        let earlier = self.begun.filter(|(earlier, _)| *earlier == vote);
        self.begun = earlier.or(Some((vote, Instant::now())));
    }
}

impl Group {
    /// Ends the term of a leader whose hand-over has led nowhere. openraft lets it neither go on nor ask for votes, and the other
    /// replica's request may never arrive. A vote for nobody in the next term makes it a follower, and an ordinary election follows.
    pub(super) fn end_failed_hand_over(&self) {
        let Some((former, at)) = self.hand_over.lock().begun else {
            return;
        };
        if self.metrics().vote != former {
            self.hand_over.lock().begun.take_if(|(vote, _)| *vote == former);
        } else if at.elapsed() >= HAND_OVER_MAX {
            let request = VoteRequest {
                vote: Vote::new(former.leader_id.term + 1, NO_REPLICA),
                last_log_id: self.log().last(),
                leadership_transfer: true,
            };
            // Its answer waits for the disk. If it is not even queued, the next check does that.
            drop(self.raft().vote(request).now_or_never());
        }
    }
}

/// Elects a successor of the leader `dead`, whose process has ended.
pub(super) async fn succeed(group: Group, dead: ReplicaId) {
    let metrics = group.metrics();
    let voters = members_of(&metrics).voters;
    if metrics.current_leader != Some(dead.get()) || !voters.contains(&group.replica) {
        return;
    }
    let former = metrics.vote;
    // If the leader is alive after all, it may still be using this replica's last answer.
    tokio::time::sleep(RECENT).await;
    // The message by which a leader hands over to a follower: its lease is over. It names no replica, so that none
    // becomes a candidate because of it.
    let over = TransferLeaderRequest::new(former, NO_REPLICA, None);
    if group.raft().handle_transfer_leader(over).await.is_err() {
        // The replica here has ended.
        return;
    }
    let candidates: Vec<ReplicaId> = voters.into_iter().filter(|id| *id != dead).collect();
    let Some(turn) = turn_of(&candidates, group.replica, group.id.get()) else {
        return;
    };
    tokio::time::sleep(BEGIN + TURN * turn).await;
    let round = TURN * u32::try_from(candidates.len()).unwrap_or(u32::MAX);
    for _ in 0..ATTEMPTS {
        // Another replica asks for votes, or leads, in a later term.
        if group.metrics().vote != former {
            return;
        }
        if group.raft().trigger().elect(true).await.is_err() {
            return;
        }
        tokio::time::sleep(round).await;
    }
}

/// The position of this replica's turn. It varies by group, so that not all leaderships go to one node.
fn turn_of(candidates: &[ReplicaId], own: ReplicaId, group: u64) -> Option<u32> {
    let place = candidates.iter().position(|id| *id == own)?;
    let first = usize::try_from(group).unwrap_or(0) % candidates.len();
    u32::try_from((place + candidates.len() - first) % candidates.len()).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_candidate_has_a_turn_of_its_own() {
        for candidates in 1..6u64 {
            let ids: Vec<ReplicaId> = (1..=candidates).map(|n| ReplicaId::new(10 * n)).collect();
            let mut first = std::collections::BTreeSet::new();
            for group in 0..candidates {
                let mut turns: Vec<u32> = ids.iter().map(|id| turn_of(&ids, *id, group).unwrap()).collect();
                first.insert(turns.iter().position(|turn| *turn == 0).unwrap());
                turns.sort_unstable();
                let all: Vec<u32> = (0..u32::try_from(candidates).unwrap()).collect();
                assert_eq!(turns, all);
            }
            assert_eq!(first.len() as u64, candidates);
        }
        assert_eq!(turn_of(&[], ReplicaId::new(1), 3), None);
        assert_eq!(turn_of(&[ReplicaId::new(2)], ReplicaId::new(1), 3), None);
    }
}
