//! The state that both group protocols share. It performs no I/O and reads no clock.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use prost::Message;

use super::subscriptions::repeated_bytes;
use crate::error::{Code, Error, Result};
use crate::wire::internal::{self as pb, KafkaGroupState as State};

/// Limits a group's members, so that its record fits in one message together with the assignments.
const RECORD_BYTES_MAX: usize = 2 << 20;
/// Limits a group's memory, where each member has its own copy of its topics.
const EXPANDED_BYTES_MAX: usize = 32 << 20;
/// The rate at which a changing group is written, unless that would delay a response by more than [`SAVE_INTERVAL_MAX`].
const SAVED_BYTES_PER_SECOND: f64 = 1e6;
const SAVE_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// The protocol type of consumers, as opposed to the workers of Kafka Connect.
pub const CONSUMER: &str = "consumer";

/// The IDs with which a request claims to come from a member.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    pub id: &'a str,
    pub instance: Option<&'a str>,
}

pub struct Group {
    pub record: pb::KafkaGroup,
    pub revision: u64,
    /// Equal subscriptions are stored once.
    pub shares_subscriptions: bool,
    /// The record must be stored before a client receives a response.
    pub is_dirty: bool,
    /// Changes until this time share one write.
    pub save_after: Instant,
    pub now: Instant,
    /// A member's timeouts start no earlier, because the previous coordinator received its heartbeats.
    pub loaded: Instant,
    pub last_seen: HashMap<String, Instant>,
    /// The members that wait for the response to a join or sync request, and therefore send no heartbeats.
    pub waiting: HashSet<String>,
    /// IDs that were given to clients which have not joined yet, with their expiry.
    pub offered: HashMap<String, Instant>,
    /// The start of the current phase of a rebalance.
    pub phase_started: Instant,
    /// The first rebalance waits for further members until this time.
    pub gather_until: Instant,
    /// When each member of an incremental group was asked to release partitions.
    pub revoking_since: HashMap<String, Instant>,
}

pub fn ms(count: u32) -> Duration {
    Duration::from_millis(count.into())
}

pub fn topics_of(member: &pb::KafkaMember) -> impl Iterator<Item = &str> {
    member
        .topics
        .iter()
        .chain(member.matched.iter().map(|topic| &topic.name))
        .map(String::as_str)
}

/// Returns Kafka's name for the state of a group.
pub fn state_name(group: &pb::KafkaGroup) -> &'static str {
    let is_reconciling =
        |member: &pb::KafkaMember| member.epoch != group.generation || member.assigned != member.target;
    match group.state() {
        State::Empty => "Empty",
        State::PreparingRebalance => "PreparingRebalance",
        State::CompletingRebalance => "CompletingRebalance",
        State::Stable if group.incremental && group.members.values().any(is_reconciling) => "Reconciling",
        State::Stable => "Stable",
    }
}

impl Group {
    pub fn new(record: pb::KafkaGroup, revision: u64, now: Instant) -> Self {
        Self {
            record,
            revision,
            shares_subscriptions: false,
            is_dirty: false,
            save_after: now,
            now,
            loaded: now,
            last_seen: HashMap::new(),
            waiting: HashSet::new(),
            offered: HashMap::new(),
            phase_started: now,
            gather_until: now,
            revoking_since: HashMap::new(),
        }
    }

    /// Records the number of partitions of each newly subscribed topic, and forgets the topics without a subscriber.
    pub fn record_partitions(&mut self, count: impl Fn(&str) -> Option<u32>) {
        let record = &mut self.record;
        let topics = HashSet::<&str>::from_iter(record.members.values().flat_map(topics_of));
        let initial = |topic: &str| {
            let known = record.initial_partitions.get(topic).copied();
            Some((topic.to_owned(), known.or_else(|| count(topic))?))
        };
        record.initial_partitions = topics.into_iter().filter_map(initial).collect();
    }

    /// Returns the minimum time between two writes. Each write has the whole record, and every member changes it during a
    /// rebalance, so the bytes would otherwise grow with the square of the members.
    pub fn save_interval(&self) -> Duration {
        Duration::from_secs_f64(self.record.encoded_len() as f64 / SAVED_BYTES_PER_SECOND).min(SAVE_INTERVAL_MAX)
    }

    pub fn is_unused(&self) -> bool {
        self.record.members.is_empty() && self.offered.is_empty() && !self.is_dirty
    }

    /// Returns the ID of the member with this instance ID.
    pub fn static_member(&self, instance: Option<&str>) -> Option<&String> {
        let instance = Some(instance?);
        self.record
            .members
            .iter()
            .find(|(_, member)| member.instance_id.as_deref() == instance)
            .map(|(id, _)| id)
    }

    pub fn member(&self, caller: Caller<'_>) -> Result<&pb::KafkaMember> {
        if self.static_member(caller.instance).is_some_and(|id| id != caller.id) {
            return Err(Code::FencedInstanceId.into());
        }
        let member = self
            .record
            .members
            .get(caller.id)
            .filter(|member| caller.instance.is_none() || member.instance_id.as_deref() == caller.instance);
        member.ok_or(Code::UnknownMemberId.into())
    }

    /// Checks that the group can take a new or changed member.
    pub fn check_admission(&self, member: &pb::KafkaMember, replaces: &str, incremental: bool) -> Result<()> {
        if !self.record.members.is_empty() && self.record.incremental != incremental {
            let why = format!(
                "the members of group {:?} use another group.protocol; stop them before changing it",
                self.record.id
            );
            return Err(Error::new(Code::InconsistentGroupProtocol, why));
        }
        let growth = member
            .encoded_len()
            .saturating_sub(self.record.members.get(replaces).map_or(0, Message::encoded_len));
        if growth == 0 {
            return Ok(());
        }
        let bytes = self.record.encoded_len() + growth;
        let others = self.record.members.iter().filter(|(id, _)| *id != replaces);
        let repeated = if self.shares_subscriptions && bytes > RECORD_BYTES_MAX {
            repeated_bytes(others.map(|(_, other)| other).chain([member]))
        } else {
            0
        };
        let bytes_max = (RECORD_BYTES_MAX + repeated).min(EXPANDED_BYTES_MAX);
        if bytes > bytes_max {
            let why = format!("the members of group {:?} exceed {bytes_max} bytes", self.record.id);
            return Err(Error::new(Code::GroupMaxSizeReached, why));
        }
        Ok(())
    }

    pub fn touch(&mut self, id: &str) {
        self.last_seen.insert(id.to_owned(), self.now);
    }

    /// Removes a member without reassigning its partitions.
    pub fn take(&mut self, id: &str) -> Option<pb::KafkaMember> {
        self.last_seen.remove(id);
        self.waiting.remove(id);
        self.revoking_since.remove(id);
        self.is_dirty = true;
        self.record.members.remove(id)
    }

    pub fn ids_where(&self, is_selected: impl Fn(&String, &pb::KafkaMember) -> bool) -> Vec<String> {
        self.record
            .members
            .iter()
            .filter(|(id, member)| is_selected(id, member))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Removes a member. A static member can be named by its instance ID alone.
    pub fn leave(&mut self, caller: Caller<'_>) -> Result<()> {
        let id = match self.static_member(caller.instance) {
            Some(id) if caller.id.is_empty() => id.clone(),
            Some(_) | None => caller.id.to_owned(),
        };
        if self.offered.remove(&id).is_none() {
            self.member(Caller { id: &id, ..caller })?;
            self.remove(&[id]);
        }
        Ok(())
    }

    pub fn remove(&mut self, ids: &[String]) {
        for id in ids {
            self.take(id);
        }
        if self.record.incremental {
            self.reassign()
        } else {
            self.rebalance(None)
        }
    }

    /// Removes the members whose deadlines have passed.
    pub fn tick(&mut self) {
        self.offered.retain(|_, until| *until > self.now);
        let is_over = |since: Option<&Instant>, timeout| *since.unwrap_or(&self.loaded) + ms(timeout) <= self.now;
        let is_sync_late = self.record.state() == State::CompletingRebalance && self.is_phase_overdue();
        let expired = self.ids_where(|id, member| {
            let is_stuck =
                !member.revoking.is_empty() && is_over(self.revoking_since.get(id), member.rebalance_timeout_ms);
            !self.waiting.contains(id)
                && (is_stuck || is_sync_late || is_over(self.last_seen.get(id), member.session_timeout_ms))
        });
        if expired.is_empty() {
            return self.complete_join();
        }
        tracing::info!(group = self.record.id, members = ?expired, "removed unresponsive members of a Kafka group");
        self.remove(&expired);
    }

    /// Checks a commit, and returns the revision that fences it. A client outside the group may commit only if the group
    /// is empty.
    pub fn check_commit(&mut self, caller: Caller<'_>, generation: i32) -> Result<u64> {
        if generation < 0 && self.record.members.is_empty() {
            return Ok(self.revision);
        }
        if self.record.incremental {
            if self.member(caller)?.epoch != generation {
                return Err(Code::StaleMemberEpoch.into());
            }
        } else {
            self.check_generation(caller, generation)?;
            if self.record.state() == State::CompletingRebalance {
                return Err(Code::RebalanceInProgress.into());
            }
            self.touch(caller.id);
        }
        Ok(self.revision)
    }

    pub fn next_generation(&mut self) {
        self.record.generation = self.record.generation % i32::MAX + 1;
        self.is_dirty = true;
    }
}
