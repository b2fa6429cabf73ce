//! Lets replicas agree on how to continue when all of them are blocked at the same entry.
//!
//! The log cannot carry that decision, because it would follow the blocked entry. Each replica therefore durably
//! *promises* a resolution, and then no longer applies the entry on its own, even if the batch becomes readable. It
//! *executes* the resolution once all replicas have promised it, and *withdraws* once a replica has applied the entry
//! instead. Every replica polls the others, so there is no coordinator whose message could be missed.

use std::io;

use super::unreadable::Blocked;
use crate::Groups;
use crate::codec::AppliedMarker;
use crate::model::{GroupId, LogIndex};
use crate::wire::internal as pb;

/// An action of a blocked replica.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ResolutionStep {
    Promise(pb::Resolution),
    Execute(pb::Resolution),
    Withdraw,
}

/// At most one resolution is executed per slot.
fn slot(resolution: &pb::Resolution) -> (u64, u64) {
    (resolution.index, resolution.round)
}

/// Orders the competing resolutions of a slot. Only a replica without a promise introduces a resolution, and a promise
/// only changes to a higher rank. No resolution except the highest can therefore be promised by all replicas.
fn rank(resolution: &pb::Resolution) -> (bool, [u64; 5]) {
    let batch = resolution.batch.unwrap_or_default();
    (
        resolution.drops_batch,
        [
            batch.shard_id,
            batch.base,
            batch.count.into(),
            batch.append_time_us,
            batch.term,
        ],
    )
}

impl Blocked {
    fn rejection(&self) -> pb::Resolution {
        pb::Resolution {
            index: self.index,
            round: self.round,
            drops_batch: false,
            batch: Some(pb::DropLostBatch {
                shard_id: self.batch.shard.get(),
                base: self.batch.base.get(),
                ..pb::DropLostBatch::default()
            }),
        }
    }

    /// Returns the step that starts the deletion of a lost batch, unless another resolution is in progress.
    pub fn accept_loss(&self, lost: pb::DropLostBatch) -> Option<ResolutionStep> {
        self.promised
            .is_none()
            .then_some(ResolutionStep::Promise(pb::Resolution {
                drops_batch: true,
                batch: Some(lost),
                ..self.rejection()
            }))
    }

    /// Chooses the next step. `all` has the status of every replica including this one, or `None` if it did not respond.
    pub fn next_step(&self, all: &[Option<pb::ResolutionStatus>]) -> Option<ResolutionStep> {
        let (rejection, responses) = (self.rejection(), || all.iter().flatten());
        let is_current = |resolution: &pb::Resolution| slot(resolution) == slot(&rejection);
        if let Some(executed) = responses().filter_map(|peer| peer.executed).find(is_current) {
            return Some(ResolutionStep::Execute(executed));
        }
        if responses().any(|peer| peer.has_applied && peer.executed.as_ref().map(slot) < Some(slot(&rejection))) {
            return self.promised.map(|_| ResolutionStep::Withdraw);
        }
        if let Some(highest) = responses()
            .filter_map(|peer| peer.promised)
            .filter(is_current)
            .max_by_key(rank)
            && Some(rank(&highest)) > self.promised.as_ref().map(rank)
        {
            return (highest.drops_batch || self.is_first_attempt).then_some(ResolutionStep::Promise(highest));
        }
        // An empty replica will receive the result in a snapshot. A snapshot in flight predates the result.
        let is_unanimous = |agrees: &dyn Fn(&pb::ResolutionStatus) -> bool| {
            responses().any(agrees)
                && responses().count() == all.len()
                && responses().all(|peer| !peer.is_transferring_snapshot && (peer.is_empty || agrees(peer)))
        };
        if let Some(promised) = self.promised {
            return is_unanimous(&|peer| peer.promised == Some(promised)).then_some(ResolutionStep::Execute(promised));
        }
        // Only the proposer knows that the entry has not been acknowledged.
        let may_reject = self.is_proposer
            && self
                .members
                .iter()
                .all(|id| responses().any(|peer| peer.replica_id == *id))
            && is_unanimous(&|peer| peer.rejection == Some(rejection));
        may_reject.then_some(ResolutionStep::Promise(rejection))
    }
}

impl Groups {
    /// Describes the local replica to a blocked replica. Blocks on disk I/O.
    pub fn resolution_status(&self, poll: pb::ResolutionPoll) -> io::Result<pb::ResolutionStatus> {
        let (id, state) = (GroupId::new(poll.group_id), self.state());
        let group = self.get(id);
        let blocked = group.as_ref().and_then(|group| group.containment.blocked());
        let stored = state.applied(id).map_err(io::Error::other)?;
        let marker = stored
            .map(|(_, raw)| AppliedMarker::decode(&raw))
            .transpose()?
            .unwrap_or_default();
        // A snapshot that ends just before the entry may already include the deletion of a batch.
        let has_applied = marker.applied.is_some_and(|last| last.index >= poll.index)
            && marker.installed.is_none_or(|last| last.index + 1 < poll.index);
        if has_applied && state.durable_applied(id) < Some(LogIndex::new(poll.index)) {
            state.flush().map_err(io::Error::other)?;
        }
        Ok(pb::ResolutionStatus {
            replica_id: group.as_ref().map_or(0, |group| group.replica.get()),
            is_empty: marker.applied.is_none() && group.is_some_and(|group| group.log().last().is_none()),
            has_applied,
            rejection: blocked
                .as_ref()
                .filter(|at| at.is_first_attempt)
                .map(Blocked::rejection),
            promised: blocked.and_then(|at| at.promised),
            executed: marker.resolutions.executed,
            is_transferring_snapshot: self.snapshots().iter().any(|transfer| transfer.group == id),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use tokio::time::Instant;

    use super::*;
    use crate::model::{Sequence, ShardId};
    use crate::storage::BatchId;

    /// A resolution is represented by whether it drops the batch.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    enum State {
        Blocked { has_restarted: bool },
        Promised(bool),
        Executed(bool),
        Applied,
    }

    fn replica(id: usize, state: State) -> (Blocked, pb::ResolutionStatus) {
        let is_first_attempt = state == State::Blocked { has_restarted: false };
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
        let mut status = pb::ResolutionStatus {
            replica_id: id as u64,
            ..Default::default()
        };
        match state {
            State::Blocked { .. } => status.rejection = is_first_attempt.then_some(rejection),
            State::Promised(drops_batch) => {
                status.promised = Some(pb::Resolution {
                    drops_batch,
                    ..rejection
                })
            }
            State::Executed(drops_batch) => {
                (status.executed, status.has_applied) = (
                    Some(pb::Resolution {
                        drops_batch,
                        ..rejection
                    }),
                    true,
                );
            }
            State::Applied => status.has_applied = true,
        }
        at.promised = status.promised;
        (at, status)
    }

    /// Returns the states that replica `id` can enter next.
    fn successors(states: [State; 3], id: usize) -> Vec<State> {
        let mut next = match states[id] {
            State::Executed(_) | State::Applied => return Vec::new(),
            // It restarts, receives an operator's order, or can read its batch again.
            State::Blocked { .. } => vec![
                State::Blocked { has_restarted: true },
                State::Promised(true),
                State::Applied,
            ],
            State::Promised(_) => Vec::new(),
        };
        for reachable in 0..8_usize {
            let all = [0, 1, 2_usize].map(|peer| (reachable & (1 << peer) != 0).then(|| replica(peer, states[peer]).1));
            next.extend(replica(id, states[id]).0.next_step(&all).map(|step| match step {
                ResolutionStep::Promise(resolution) => State::Promised(resolution.drops_batch),
                ResolutionStep::Execute(resolution) => State::Executed(resolution.drops_batch),
                ResolutionStep::Withdraw => State::Blocked { has_restarted: true },
            }));
        }
        next
    }

    #[test]
    fn no_interleaving_diverges_or_deadlocks() {
        let (mut queue, mut seen) = (vec![[State::Blocked { has_restarted: false }; 3]], HashSet::new());
        while let Some(states) = queue.pop() {
            if !seen.insert(states) {
                continue;
            }
            let results: Vec<_> = states
                .iter()
                .filter(|state| matches!(state, State::Executed(_) | State::Applied))
                .collect();
            assert!(
                results.iter().all(|result| *result == results[0]),
                "diverged: {states:?}"
            );
            let queued = queue.len();
            for id in 0..3 {
                queue.extend(successors(states, id).into_iter().map(|state| {
                    let mut next = states;
                    next[id] = state;
                    next
                }));
            }
            assert!(results.len() == 3 || queue.len() > queued, "deadlocked: {states:?}");
        }
        for result in [State::Applied, State::Executed(false), State::Executed(true)] {
            assert!(seen.contains(&[result; 3]));
        }
    }
}
