//! The classic group protocol. All members join, and their leader then sends assignments that are opaque to the server.

use std::time::Duration;

use bytes::Bytes;

use super::state::{Caller, Group, ms};
use crate::error::{Code, Result};
use crate::wire::internal::{self as pb, KafkaGroupState as State};

/// Time that a new group waits for each further member, so that members which start together cause one rebalance.
pub const GATHER_DELAY: Duration = Duration::from_secs(1);
const SESSION_TIMEOUTS_MS: std::ops::RangeInclusive<u32> = 1_000..=1_800_000;
const OFFERED_MAX: usize = 10_000;

pub struct Join<'a> {
    pub id: &'a str,
    /// The server has just generated the ID.
    pub is_new: bool,
    /// The client can repeat the request with its ID, so that a lost response leaves no member behind.
    pub can_repeat: bool,
    pub protocol_type: &'a str,
    pub member: pb::KafkaMember,
}

/// Returns a member's metadata for a protocol, if it supports that protocol.
pub fn metadata(member: &pb::KafkaMember, protocol: &str) -> Option<Bytes> {
    member
        .protocols
        .iter()
        .find(|known| known.name == protocol)
        .map(|known| known.metadata.clone())
}

impl Group {
    /// Adds or updates a member. It receives its response when it is no longer waiting.
    pub fn join(&mut self, join: Join<'_>) -> Result<()> {
        let Join { id, mut member, .. } = join;
        let instance = member.instance_id.as_deref();
        if !SESSION_TIMEOUTS_MS.contains(&member.session_timeout_ms) {
            return Err(Code::InvalidSessionTimeout.into());
        }
        if !join.is_new && (instance.is_some() || !self.offered.contains_key(id)) {
            self.member(Caller { id, instance })?;
        }
        let previous = self.static_member(instance).map_or(id, String::as_str).to_owned();
        self.check_admission(&member, &previous, false)?;
        let others = || self.record.members.iter().filter(|(other, _)| **other != previous);
        let is_common =
            |protocol: &pb::KafkaProtocol| others().all(|(_, other)| metadata(other, &protocol.name).is_some());
        let has_other_type = others().next().is_some() && self.record.protocol_type != join.protocol_type;
        if join.protocol_type.is_empty() || has_other_type || !member.protocols.iter().any(is_common) {
            return Err(Code::InconsistentGroupProtocol.into());
        }
        if join.is_new && join.can_repeat && instance.is_none() {
            if self.offered.len() >= OFFERED_MAX {
                return Err(Code::CoordinatorLoadInProgress.into());
            }
            self.offered
                .insert(id.to_owned(), self.now + ms(member.session_timeout_ms));
            return Err(Code::MemberIdRequired.into());
        }

        self.offered.remove(id);
        let is_restart = previous != id;
        let old = if is_restart {
            self.take(&previous)
        } else {
            self.record.members.remove(id)
        };
        let state = self.record.state();
        if state == State::Empty || (old.is_none() && self.now < self.gather_until) {
            self.gather_until = self.now + GATHER_DELAY;
        }
        if state == State::Empty || self.record.leader == previous {
            id.clone_into(&mut self.record.leader);
        }
        let keeps_generation = old.as_ref().is_some_and(|old| match state {
            State::Stable if is_restart => {
                old.topics == member.topics && metadata(&member, &self.record.protocol).is_some()
            }
            // The leader rejoins when the topics have changed.
            State::Stable => old.protocols == member.protocols && self.record.leader != id,
            State::CompletingRebalance => !is_restart && old.protocols == member.protocols,
            State::Empty | State::PreparingRebalance => false,
        });
        member.assignment = old.unwrap_or_default().assignment;
        (self.record.protocol_type, self.record.incremental) = (join.protocol_type.to_owned(), false);
        self.record.members.insert(id.to_owned(), member);
        self.touch(id);
        if keeps_generation {
            self.waiting.remove(id);
        } else {
            self.rebalance(Some(id));
        }
        Ok(())
    }

    fn enter(&mut self, state: State) {
        self.record.set_state(state);
        self.last_seen.extend(self.waiting.drain().map(|id| (id, self.now)));
        (self.phase_started, self.is_dirty) = (self.now, true);
    }

    /// Starts or continues a rebalance, which a member may have `joined`.
    pub fn rebalance(&mut self, joined: Option<&str>) {
        if self.record.state() != State::PreparingRebalance {
            self.enter(State::PreparingRebalance);
        }
        self.waiting.extend(joined.map(str::to_owned));
        self.complete_join();
    }

    pub fn is_phase_overdue(&self) -> bool {
        self.record
            .members
            .values()
            .all(|member| self.phase_started + ms(member.rebalance_timeout_ms) <= self.now)
    }

    /// Starts the next generation if all members have joined, or the rebalance has timed out.
    pub fn complete_join(&mut self) {
        let is_complete = self.waiting.len() == self.record.members.len() && self.now >= self.gather_until;
        if self.record.state() != State::PreparingRebalance || !(is_complete || self.is_phase_overdue()) {
            return;
        }
        // A static member stays until its session expires.
        for id in self.ids_where(|id, member| !self.waiting.contains(id) && member.instance_id.is_none()) {
            self.take(&id);
        }
        let members = &self.record.members;
        if members.is_empty() {
            self.record.protocol.clear();
            self.next_generation();
            return self.enter(State::Empty);
        }
        let Some(leader) = self.waiting.get(&self.record.leader).or(self.waiting.iter().min()) else {
            return;
        };
        let mut common = Vec::from_iter(members[leader].protocols.iter().map(|protocol| &protocol.name));
        common.retain(|name| members.values().all(|member| metadata(member, name).is_some()));
        let votes = Vec::from_iter(members.values().filter_map(|member| {
            member
                .protocols
                .iter()
                .find(|protocol| common.contains(&&protocol.name))
        }));
        let winner = common
            .iter()
            .rev()
            .max_by_key(|name| votes.iter().filter(|vote| vote.name == ***name).count());
        (self.record.protocol, self.record.leader) = (winner.copied().cloned().unwrap_or_default(), leader.clone());
        self.next_generation();
        self.enter(State::CompletingRebalance);
    }

    pub fn check_generation(&self, caller: Caller<'_>, generation: i32) -> Result<&pb::KafkaMember> {
        let member = self.member(caller)?;
        if generation != self.record.generation || self.record.incremental {
            return Err(Code::IllegalGeneration.into());
        }
        Ok(member)
    }

    /// Returns a member's assignment, or `None` until the leader has sent it.
    pub fn assignment(&self, caller: Caller<'_>, generation: i32) -> Result<Option<Bytes>> {
        let member = self.check_generation(caller, generation)?;
        match self.record.state() {
            State::Empty | State::PreparingRebalance => Err(Code::RebalanceInProgress.into()),
            State::CompletingRebalance => Ok(None),
            State::Stable => Ok(Some(member.assignment.clone())),
        }
    }

    pub fn heartbeat(&mut self, caller: Caller<'_>, generation: i32) -> Result<()> {
        self.check_generation(caller, generation)?;
        self.touch(caller.id);
        self.assignment(caller, generation).map(drop)
    }

    pub fn sync(
        &mut self,
        caller: Caller<'_>,
        generation: i32,
        assignment_of: impl Fn(&str) -> Option<Bytes>,
    ) -> Result<()> {
        self.heartbeat(caller, generation)?;
        if self.record.state() == State::CompletingRebalance {
            self.waiting.insert(caller.id.to_owned());
            if caller.id == self.record.leader {
                for (id, member) in &mut self.record.members {
                    member.assignment = assignment_of(id).unwrap_or_default();
                }
                self.enter(State::Stable);
            }
        }
        Ok(())
    }
}
