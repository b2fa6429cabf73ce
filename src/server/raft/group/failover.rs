//! Fast failover: replaces a leader whose process has exited without waiting for its lease to expire.
//!
//! A follower normally rejects votes until the leader's lease has expired, so that a slow leader is not disrupted. If
//! the sessions to and from the leader's node have closed and its peer listener refuses connections, the leader is
//! gone. Each follower then drops the lease, and the followers take turns to start a pre-vote. A follower grants the
//! pre-vote only if it has also detected the exit, so one broken link cannot depose a leader.
//!
//! A dropped lease is not renewed until the next term, even if the leader sends heartbeats again. For that reason it is
//! dropped only if the leader's node has also closed its own sessions to this node.
//!
//! Safety does not depend on this detection. The election is an ordinary one that starts earlier, and no read relies on
//! the lease.
//!
//! A proxy that refuses connections on behalf of a live node can therefore cause only needless leader changes. If
//! connections time out instead, as with a host without power or a paused process, the normal timeouts apply.
//! Shortening those timeouts would depose the leaders of slow nodes.

use std::time::{Duration, Instant};

use openraft::raft::TransferLeaderRequest;

use super::Group;
use super::membership::members_of;
use crate::model::ReplicaId;
use crate::types::Vote;

/// Delay between detecting the leader's exit and the first election attempt, so that the other followers can detect the
/// exit too. Detection takes up to 20 ms. A candidate that starts too early is rejected, and must wait until all other
/// followers have made their attempts.
const FIRST_TURN_DELAY: Duration = Duration::from_millis(30);
/// Interval between the election attempts of different followers, long enough for a pre-vote and a vote including their
/// fsyncs. Concurrent candidates could split the vote. Every follower gets an attempt, because the first candidate's
/// log may be out of date.
const TURN_INTERVAL: Duration = Duration::from_millis(40);
/// Maximum number of early election attempts by each follower. After that, the normal election timeout applies.
const ATTEMPTS: usize = 5;
/// A placeholder ID that no replica has.
const NO_REPLICA: u64 = 0;

/// State of a replica's leadership transfers.
#[derive(Debug, Default)]
pub(crate) struct TransferState {
    /// When a transfer was last requested.
    pub requested_at: Option<Instant>,
    /// The Raft vote (term and ID) with which this replica last started a transfer.
    pub started: Option<Vote>,
}

impl Group {
    /// Returns whether this replica has started a leadership transfer, and has not recorded a later term.
    pub(crate) fn is_transferring(&self) -> bool {
        let started = self.transfer.lock().started;
        started.is_some_and(|vote| self.metrics().vote == vote)
    }
}

/// Elects a successor to the leader `dead`, whose process has exited.
pub(crate) async fn replace_dead_leader(group: Group, dead: ReplicaId) {
    let metrics = group.metrics();
    let voters = members_of(&metrics).voters;
    if metrics.current_leader != Some(dead.get()) || !voters.contains(&group.replica) {
        return;
    }
    let former = metrics.vote;
    *group.idle.contact.lock() = None;
    // A transfer request makes openraft drop the leader's lease. The request names no replica, so it starts no
    // election.
    let drop_lease = TransferLeaderRequest::new(former, NO_REPLICA, None);
    if group.raft().handle_transfer_leader(drop_lease).await.is_err() {
        // The local replica has stopped.
        return;
    }
    let candidates: Vec<ReplicaId> = voters.into_iter().filter(|id| *id != dead).collect();
    let Some(turn) = turn_of(&candidates, group.replica, group.id.get()) else {
        return;
    };
    tokio::time::sleep(FIRST_TURN_DELAY + TURN_INTERVAL * turn).await;
    let round = TURN_INTERVAL * u32::try_from(candidates.len()).unwrap_or(u32::MAX);
    for _ in 0..ATTEMPTS {
        // Another replica has started an election or become the leader.
        if group.metrics().vote != former {
            return;
        }
        if group.raft().trigger().elect(true).await.is_err() {
            return;
        }
        tokio::time::sleep(round).await;
    }
}

/// Returns this replica's position in the order in which the followers attempt an election. The order varies by group
/// to spread the new leaders over the nodes.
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
    fn every_candidate_has_a_distinct_turn() {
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
