//! Explores every interleaving of three replicas. Replica 0 is the proposer, and replica 2 may be absent.

use std::collections::HashSet;

use tokio::time::Instant;

use super::*;
use crate::model::{Sequence, ShardId};
use crate::storage::BatchId;

const THIRD: u64 = 0b100;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Kind {
    Rejection,
    RejectionWithoutThird,
    Deletion,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum State {
    /// The replica does not have the entry.
    Absent,
    Blocked,
    Promised(Kind),
    Executed(Kind),
    Applied,
    AppliedBlank,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Replica {
    state: State,
    has_restarted: bool,
    has_sent_to_third: bool,
}

type Cluster = [Replica; 3];

fn kind_of(resolution: pb::Resolution) -> Kind {
    match (resolution.drops_batch, resolution.absent) {
        (true, 0) => Kind::Deletion,
        (false, 0) => Kind::Rejection,
        (false, THIRD) => Kind::RejectionWithoutThird,
        other => panic!("{other:?}"),
    }
}

fn describe(id: usize, replica: Replica) -> (Blocked, pb::ResolutionStatus) {
    let is_first_attempt = !replica.has_restarted;
    let mut at = Blocked {
        index: 9,
        batch: BatchId {
            shard: ShardId::new(1),
            base: Sequence::FIRST,
        },
        since: Instant::now(),
        promised: None,
        round: 0,
        members: vec![0, 1, 2],
        is_proposer: is_first_attempt && id == 0,
        is_first_attempt,
        step: None,
    };
    let rejection = at.rejection();
    let resolution = |kind| pb::Resolution {
        drops_batch: kind == Kind::Deletion,
        absent: if kind == Kind::RejectionWithoutThird { THIRD } else { 0 },
        ..rejection
    };
    let mut status = pb::ResolutionStatus {
        replica_id: id as u64,
        ..Default::default()
    };
    if matches!(replica.state, State::Blocked | State::Promised(_)) {
        status.rejection = is_first_attempt.then_some(rejection);
        status.sent_to =
            at.mask(|to| !is_first_attempt || (id, to) == (0, 1) || (to == 2 && replica.has_sent_to_third));
    }
    match replica.state {
        State::Absent | State::Blocked => {}
        State::Promised(kind) => status.promised = Some(resolution(kind)),
        State::Executed(kind) => (status.executed, status.has_applied) = (Some(resolution(kind)), true),
        State::Applied | State::AppliedBlank => status.has_applied = true,
    }
    at.promised = status.promised;
    (at, status)
}

/// Returns the clusters that an action of replica `id` can lead to.
fn successors(cluster: Cluster, id: usize) -> Vec<Cluster> {
    let (own, mut next) = (cluster[id], Vec::new());
    let mut change = |edit: &dyn Fn(&mut Cluster)| {
        let mut changed = cluster;
        edit(&mut changed);
        next.extend((changed != cluster).then_some(changed));
    };
    if cluster[2].state == State::Absent && id < 2 {
        if own.state == State::Executed(Kind::RejectionWithoutThird) {
            change(&|cluster| cluster[2].state = State::AppliedBlank);
        } else if own.state != State::Promised(Kind::RejectionWithoutThird) {
            change(&|cluster| cluster[id].has_sent_to_third = true);
        }
        // The entry can arrive at any time after it was sent.
        if own.has_sent_to_third {
            change(&|cluster| cluster[2].state = State::Blocked);
        }
    }
    if !matches!(own.state, State::Blocked | State::Promised(_)) {
        return next;
    }
    change(&|cluster| cluster[id].has_restarted = true);
    if own.state == State::Blocked {
        // It receives an operator's order, or can read its batch again.
        change(&|cluster| cluster[id].state = State::Promised(Kind::Deletion));
        change(&|cluster| cluster[id].state = State::Applied);
    }
    for reachable in 0..8_usize {
        let status = |peer: usize| (reachable & (1 << peer) != 0).then(|| describe(peer, cluster[peer]).1);
        let all = [0, 1, 2].map(|peer| (peer as u64, status(peer)));
        let state = match describe(id, own).0.next_step(id as u64, &all) {
            None => continue,
            // The gate refuses.
            Some(ResolutionStep::Promise(promise)) if promise.absent != 0 && own.has_sent_to_third => continue,
            Some(ResolutionStep::Promise(resolution)) => State::Promised(kind_of(resolution)),
            Some(ResolutionStep::Execute(resolution)) => State::Executed(kind_of(resolution)),
            Some(ResolutionStep::Withdraw) => State::Blocked,
        };
        change(&|cluster| cluster[id].state = state);
    }
    next
}

/// Returns the state that has the same effect on the data, once the replica is past the entry.
fn result(replica: &Replica) -> Option<State> {
    match replica.state {
        State::Absent | State::Blocked | State::Promised(_) => None,
        State::AppliedBlank => Some(State::Executed(Kind::RejectionWithoutThird)),
        State::Applied | State::Executed(_) => Some(replica.state),
    }
}

#[test]
fn no_interleaving_diverges_or_deadlocks() {
    let start = [State::Blocked, State::Blocked, State::Absent].map(|state| Replica {
        state,
        has_restarted: false,
        has_sent_to_third: false,
    });
    let (mut queue, mut seen, mut outcomes) = (vec![start], HashSet::new(), HashSet::new());
    while let Some(cluster) = queue.pop() {
        if !seen.insert(cluster) {
            continue;
        }
        let results: Vec<_> = cluster.iter().filter_map(result).collect();
        assert!(results.iter().all(|one| *one == results[0]), "diverged: {cluster:?}");
        let queued = queue.len();
        queue.extend((0..3).flat_map(|id| successors(cluster, id)));
        assert!(results.len() == 3 || queue.len() > queued, "deadlocked: {cluster:?}");
        outcomes.extend((results.len() == 3).then(|| results[0]));
    }
    assert_eq!(outcomes.len(), 4, "{outcomes:?}");
}
