//! Lets replicas agree on how to continue when all of them are blocked at the same entry.
//!
//! The log cannot carry that decision, because it would follow the blocked entry. Each replica therefore durably
//! *promises* a resolution, and then no longer applies the entry on its own, even if the batch becomes readable. It
//! *executes* the resolution once all replicas have promised it, and *withdraws* once a replica has applied the entry
//! instead. Every replica polls the others, so there is no coordinator whose message could be missed.
//!
//! A rejection does not need the *absent* replicas, which have never been sent the entry. A promise includes withholding
//! the entry from them, and they later [receive a blank entry](crate::transport::EntryGate) in its place. A replica that may
//! have sent them the entry can never make that promise, so the others withdraw theirs.
//!
//! Only the entry's proposer starts a rejection, and only an operator starts a deletion, which overrides a rejection. A
//! replica that has promised sends no snapshot either.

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
fn rank(resolution: &pb::Resolution) -> (bool, [u64; 6]) {
    let batch = resolution.batch.unwrap_or_default();
    (
        resolution.drops_batch,
        [
            !resolution.absent,
            batch.shard_id,
            batch.base,
            batch.count.into(),
            batch.append_time_us,
            batch.term,
        ],
    )
}

/// Returns the members whose bits are set.
pub(super) fn members_in(mask: u64, members: &[u64]) -> impl Iterator<Item = u64> {
    let bits = (0..u64::BITS).zip(members);
    bits.filter(move |(bit, _)| mask >> bit & 1 == 1).map(|(_, id)| *id)
}

impl Blocked {
    /// Returns the bits of the members that satisfy `test`.
    fn mask(&self, test: impl Fn(u64) -> bool) -> u64 {
        let bits = (0..u64::BITS).zip(&self.members);
        bits.map(|(bit, id)| u64::from(test(*id)) << bit).sum()
    }

    fn rejection(&self) -> pb::Resolution {
        pb::Resolution {
            index: self.index,
            round: self.round,
            drops_batch: false,
            absent: 0,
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

    /// Chooses the next step. `all` has the ID and status of every replica including `own`, or `None` if it did not
    /// respond.
    pub fn next_step(&self, own: u64, all: &[(u64, Option<pb::ResolutionStatus>)]) -> Option<ResolutionStep> {
        let rejection = self.rejection();
        let is_absent = |absent: u64, id: u64| members_in(absent, &self.members).any(|member| member == id);
        let statuses = |absent: u64| {
            let present = all.iter().filter(move |(id, _)| !is_absent(absent, *id));
            present.map(|(_, status)| status.as_ref())
        };
        let responses = |absent: u64| statuses(absent).flatten();
        let is_current = |resolution: &pb::Resolution| slot(resolution) == slot(&rejection);
        if let Some(executed) = responses(0).filter_map(|peer| peer.executed).find(is_current) {
            return Some(ResolutionStep::Execute(executed));
        }
        let is_refused = |absent| responses(absent).any(|peer| peer.promised.is_none() && peer.sent_to & absent != 0);
        // An absent replica also counts a blank entry as applied.
        let absent = self.promised.map_or(0, |promised| promised.absent);
        if is_refused(absent)
            || responses(absent)
                .any(|peer| peer.has_applied && peer.executed.as_ref().map(slot) < Some(slot(&rejection)))
        {
            return self.promised.map(|_| ResolutionStep::Withdraw);
        }
        if let Some(highest) = responses(0)
            .filter_map(|peer| peer.promised)
            .filter(|promised| is_current(promised) && !is_refused(promised.absent) && !is_absent(promised.absent, own))
            .max_by_key(rank)
            && Some(rank(&highest)) > self.promised.as_ref().map(rank)
        {
            return (highest.drops_batch || self.is_first_attempt).then_some(ResolutionStep::Promise(highest));
        }
        // An empty replica will receive the result in a snapshot. A snapshot in flight predates the result.
        let is_unanimous = |absent, agrees: &dyn Fn(&pb::ResolutionStatus) -> bool| {
            let is_settled =
                |peer: &pb::ResolutionStatus| !peer.is_transferring_snapshot && (peer.is_empty || agrees(peer));
            responses(absent).any(agrees) && statuses(absent).all(|peer| peer.is_some_and(is_settled))
        };
        if let Some(promised) = self.promised {
            let has_promised = |peer: &pb::ResolutionStatus| peer.promised == Some(promised);
            return is_unanimous(absent, &has_promised).then_some(ResolutionStep::Execute(promised));
        }
        let sent_to = responses(0).fold(0, |mask, peer| mask | peer.sent_to);
        let is_blocked = |id| responses(0).any(|peer| peer.replica_id == id && peer.rejection.is_some());
        let absent = self.mask(|id| id != own && !is_blocked(id)) & !sent_to;
        let has_responded = |id: &u64| is_absent(absent, *id) || responses(0).any(|peer| peer.replica_id == *id);
        // Only the proposer knows that the entry has not been acknowledged.
        let may_reject = self.is_proposer
            && self.members.iter().all(has_responded)
            && is_unanimous(absent, &|peer| peer.rejection == Some(rejection));
        may_reject.then_some(ResolutionStep::Promise(pb::Resolution { absent, ..rejection }))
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
        // An earlier run may have sent the entry to anyone.
        let at_entry = blocked.as_ref().filter(|at| at.index == poll.index).zip(group.as_ref());
        let sent_to = at_entry.map_or(0, |(at, group)| {
            at.mask(|id| !at.is_first_attempt || group.containment.gate.has_sent(id, at.index))
        });
        Ok(pb::ResolutionStatus {
            sent_to,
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
mod tests;
