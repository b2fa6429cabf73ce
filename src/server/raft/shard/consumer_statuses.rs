//! The latest applied status of each of a shard's consumers, indexed by ID, by name and by the order of their changes.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;

use super::ShardHandle;
use crate::machine::advisories::ADVISORY_QUEUE_ID;
use crate::machine::shard::ConsumerWait;
use crate::machine::{ConsumerStatus, ShardMachine};
use crate::wire::internal as pb;

/// Number of queued advisories that are visible to readers.
const ADVISORIES_SHOWN: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct ConsumerStatuses {
    /// Each consumer's status, and the position of its last change.
    by_id: BTreeMap<u64, (Arc<ConsumerStatus>, u64)>,
    ids: BTreeMap<String, u64>,
    /// Consumer IDs by the position of their last change.
    by_change: BTreeMap<u64, u64>,
    /// The position of the latest change. Its `history` is 0 until the statuses have been loaded from the machine.
    cursor: pb::ConsumerCursor,
    /// The position of the latest removal.
    last_removal: u64,
    /// The IDs of the most recently removed consumers.
    removed: Vec<u64>,
    role: Role,
    set: pb::ConsumerSet,
    advisory_counters: pb::AdvisoryCounters,
    first_advisories: Vec<Bytes>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Role {
    /// Whether the shard rejects publishes.
    follows: bool,
    /// The revision of the shard's settings.
    revision: u64,
    wait: ConsumerWait,
    predates_promotion: bool,
}

/// The consumers that have changed since a cursor.
pub struct ChangedConsumers {
    /// The position of the last change and the ID of each consumer, in the order of the changes.
    pub consumers: Vec<(u64, u64)>,
    /// The IDs of all consumers, if any consumer may have been removed.
    pub existing: Option<Vec<u64>>,
    /// Whether the shard is a mirror, whose local consumers stand for the originals that they hide.
    pub follows: bool,
    /// The version of the writer's consumers.
    pub version: Option<pb::ConsumerSetVersion>,
    pub cursor: pb::ConsumerCursor,
    /// Whether there are changes after `cursor`.
    pub more: bool,
}

fn role_of(machine: &ShardMachine) -> Role {
    Role {
        follows: machine.follows(),
        revision: machine.revision().get(),
        wait: machine.config().consumer_wait(),
        predates_promotion: machine.config().consumers_predate_promotion,
    }
}

impl ConsumerStatuses {
    fn of(machine: &ShardMachine) -> Self {
        let mut statuses = Self {
            cursor: pb::ConsumerCursor {
                history: rand::random_range(1..=u64::MAX),
                position: 0,
            },
            removed: machine.removed_consumers().to_vec(),
            role: role_of(machine),
            set: machine.consumer_set(),
            ..Self::default()
        };
        for (_, state) in machine.consumers() {
            statuses.insert(state.status());
        }
        statuses
    }

    fn is_indexed(&self) -> bool {
        !self.by_id.is_empty() || self.role.wait.can_end()
    }

    fn is_loaded(&self) -> bool {
        self.cursor.history != 0
    }

    pub fn get(&self, id: u64) -> Option<Arc<ConsumerStatus>> {
        self.by_id.get(&id).map(|(status, _)| status.clone())
    }

    pub fn all(&self) -> Vec<Arc<ConsumerStatus>> {
        self.by_id.values().map(|(status, _)| status.clone()).collect()
    }

    pub fn by_name(&self, from: Bound<&str>, max: usize) -> Vec<Arc<ConsumerStatus>> {
        let ids = self.ids.range::<str, _>((from, Bound::Unbounded));
        ids.filter_map(|(_, id)| self.get(*id)).take(max).collect()
    }

    /// Returns whether the shard's mirrors follow this consumer. They do not follow the local consumers of a mirror.
    fn is_followed(&self, status: &ConsumerStatus) -> bool {
        status.standby || !self.role.follows
    }

    /// Returns the ID of the origin's consumer that a local consumer hides, if it can be restored.
    fn original_of(&self, status: &ConsumerStatus) -> Option<u64> {
        let original = status.shadowed.as_ref()?.record.as_ref()?;
        self.role.follows.then_some(original.id)
    }

    /// Refreshes the status of the consumers that were created, changed or removed by a log entry. Returns whether an
    /// active consumer became a standby consumer.
    fn update(&mut self, machine: &ShardMachine, changed: &[u64]) -> bool {
        self.role = role_of(machine);
        self.set = machine.consumer_set();
        machine.removed_consumers().clone_into(&mut self.removed);
        let mut is_deactivated = false;
        for id in changed {
            match machine.consumer(*id) {
                Some(state) => {
                    let old = self.insert(state.status());
                    is_deactivated |= state.is_standby() && old.is_some_and(|old| !old.standby);
                }
                None => self.remove(*id),
            }
        }
        is_deactivated
    }

    /// Stores a status and returns the previous one.
    fn insert(&mut self, mut status: ConsumerStatus) -> Option<Arc<ConsumerStatus>> {
        if let Some((previous, _)) = self.by_id.get(&status.consumer.id) {
            status.continue_from(previous);
        }
        let (id, status) = (status.consumer.id, Arc::new(status));
        self.cursor.position += 1;
        self.by_change.insert(self.cursor.position, id);
        let old = self.by_id.insert(id, (status.clone(), self.cursor.position));
        if let Some((old, position)) = &old {
            self.by_change.remove(position);
            if self
                .original_of(old)
                .is_some_and(|id| Some(id) != self.original_of(&status))
            {
                self.last_removal = self.cursor.position;
            }
            if old.name() == status.name() {
                return Some(old.clone());
            }
            self.release_name(old);
        }
        self.ids.insert(status.name().to_owned(), id);
        old.map(|(old, _)| old)
    }

    fn remove(&mut self, id: u64) {
        if let Some((status, position)) = self.by_id.remove(&id) {
            self.by_change.remove(&position);
            self.release_name(&status);
            self.cursor.position += 1;
            self.last_removal = self.cursor.position;
        }
    }

    fn release_name(&mut self, status: &ConsumerStatus) {
        // The same entry may have given the name to a new consumer.
        if self.ids.get(status.name()) == Some(&status.consumer.id) {
            self.ids.remove(status.name());
        }
    }

    fn changed_since(&self, since: pb::ConsumerCursor, max: usize) -> ChangedConsumers {
        let is_known = since.history == self.cursor.history;
        let after = if is_known { since.position } else { 0 };
        let changes = self.by_change.range((Bound::Excluded(after), Bound::Unbounded));
        let is_exported = |status: &ConsumerStatus| self.is_followed(status) || self.original_of(status).is_some();
        let originals = self.by_id.values().filter_map(|(status, _)| self.original_of(status));
        let mut followed = changes
            .filter(|(_, id)| self.by_id.get(*id).is_some_and(|(status, _)| is_exported(status)))
            .map(|(position, id)| (*position, *id));
        let consumers = followed.by_ref().take(max).collect();
        let omitted = followed.next();
        ChangedConsumers {
            consumers,
            existing: (!is_known || self.last_removal > after)
                .then(|| self.by_id.keys().copied().chain(originals).collect()),
            follows: self.role.follows,
            version: self.set.versions.and_then(|versions| versions.writer),
            cursor: pb::ConsumerCursor {
                position: omitted.map_or(self.cursor.position, |(position, _)| position - 1),
                ..self.cursor
            },
            more: omitted.is_some(),
        }
    }
}

impl ShardHandle {
    /// Makes the status of the `changed` consumers visible to readers.
    pub(crate) fn publish_consumers(&self, machine: &ShardMachine, changed: &[u64]) {
        let (is_loaded, was_indexed, is_current) = {
            let statuses = self.consumers.read();
            let is_current = statuses.role == role_of(machine)
                && statuses.set == machine.consumer_set()
                && statuses.removed == machine.removed_consumers();
            (statuses.is_loaded(), statuses.is_indexed(), is_current)
        };
        if !is_loaded {
            return self.publish_all_consumers(machine);
        }
        if changed.is_empty() && is_current {
            return;
        }
        if changed.contains(&ADVISORY_QUEUE_ID) {
            self.publish_advisories(machine);
        }
        let is_deactivated = self.consumers.write().update(machine, changed);
        if self.consumers.read().is_indexed() != was_indexed {
            self.index_consumers(!was_indexed);
        }
        self.consumer_changes.send_replace(());
        if is_deactivated {
            self.standby_changes.send_replace(());
        }
    }

    /// Makes the status of every consumer visible to readers.
    pub(crate) fn publish_all_consumers(&self, machine: &ShardMachine) {
        let statuses = ConsumerStatuses::of(machine);
        self.index_consumers(statuses.is_indexed());
        *self.consumers.write() = statuses;
        self.publish_advisories(machine);
        self.consumer_changes.send_replace(());
        self.standby_changes.send_replace(());
    }

    fn publish_advisories(&self, machine: &ShardMachine) {
        let queue = machine.advisories();
        let mut statuses = self.consumers.write();
        statuses.advisory_counters = queue.counters();
        statuses.first_advisories = queue.after(0).take(ADVISORIES_SHOWN).cloned().collect();
        drop(statuses);
        self.index_advisories(queue.after(0).next().is_some());
    }

    pub fn advisory_counters(&self) -> pb::AdvisoryCounters {
        self.consumers.read().advisory_counters
    }

    /// Returns the oldest queued advisories, as encoded [`pb::DeliveryAdvisory`] records.
    pub fn first_advisories(&self) -> Vec<Bytes> {
        self.consumers.read().first_advisories.clone()
    }

    /// Returns a receiver that is notified when any consumer changes.
    pub fn watch_consumers(&self) -> watch::Receiver<()> {
        self.consumer_changes.subscribe()
    }

    /// Returns a receiver that is notified when an active consumer may have become a standby consumer.
    pub fn watch_standby(&self) -> watch::Receiver<()> {
        self.standby_changes.subscribe()
    }

    /// Returns up to `max` consumers from position `offset` in name order, and the number of all consumers.
    pub fn consumer_page(&self, offset: usize, max: usize) -> (Vec<Arc<ConsumerStatus>>, usize) {
        let statuses = self.consumers.read();
        let ids = statuses.ids.values().skip(offset).take(max);
        (ids.filter_map(|id| statuses.get(*id)).collect(), statuses.ids.len())
    }

    /// Returns whether the shard has a standby consumer with this ID.
    pub fn is_standby(&self, consumer: u64) -> bool {
        self.consumer(consumer).is_some_and(|status| status.standby)
    }

    /// Returns the revision of the shard's settings if it awaits consumers that the other shards can supply now.
    pub fn awaits_consumers(&self) -> Option<u64> {
        let role = self.consumers.read().role;
        role.wait.can_end().then_some(role.revision)
    }

    /// Returns whether this is a recovered first shard that has yet to receive the consumers of the other shards.
    pub fn collects_consumers(&self) -> bool {
        self.consumers.read().role.wait == ConsumerWait::Collecting
    }

    /// Answers a query for the shard's set of consumers. Returns `None` if they are not loaded yet.
    pub fn consumer_set(&self, query: &pb::ConsumerSetQuery) -> Option<pb::ConsumerSet> {
        let statuses = self.consumers.read();
        let records = statuses
            .by_id
            .values()
            .filter_map(|(status, _)| status.record_for(query));
        statuses
            .is_loaded()
            .then(|| query.answer(statuses.set.clone(), records))
    }

    /// See [`pb::ShardConfig::consumers_predate_promotion`].
    pub fn consumers_predate_promotion(&self) -> bool {
        self.consumers.read().role.predates_promotion
    }

    /// Returns the IDs of the most recently removed consumers.
    pub fn removed_consumers(&self) -> Vec<u64> {
        self.consumers.read().removed.clone()
    }

    /// Returns the record of the origin's consumer that a mirror's local consumer hides.
    pub fn original_behind(&self, local: &ConsumerStatus) -> Option<pb::ConsumerRecord> {
        self.consumers.read().original_of(local)?;
        local.shadowed.as_ref()?.record.clone()
    }

    /// Returns the position of the latest change to a consumer.
    pub fn consumer_cursor(&self) -> pb::ConsumerCursor {
        self.consumers.read().cursor
    }

    /// Returns up to `max` followed consumers that have changed since the cursor, or `None` if the consumers are not
    /// loaded yet.
    pub fn changed_consumers(&self, since: pb::ConsumerCursor, max: usize) -> Option<ChangedConsumers> {
        let statuses = self.consumers.read();
        statuses.is_loaded().then(|| statuses.changed_since(since, max))
    }

    /// Returns a summary whose digest covers only the name conflicts, and the IDs of the followed consumers. Returns
    /// `None` if the consumers are not loaded yet.
    pub fn consumer_summary(&self) -> Option<(pb::ConsumerSummary, Vec<u64>)> {
        let statuses = self.consumers.read();
        let (mut summary, mut followed) = (pb::ConsumerSummary::default(), Vec::new());
        let mut records = Vec::new();
        (summary.follows, summary.revision) = (statuses.role.follows, statuses.role.revision);
        summary.awaits_consumers = statuses.role.wait != ConsumerWait::None;
        for (id, (status, _)) in &statuses.by_id {
            if statuses.is_followed(status) {
                summary.consumers += 1;
                followed.push(*id);
                records.push(&status.consumer);
            } else if let Some(shadowed) = &status.shadowed {
                summary.conflicts.push(status.name().to_owned());
                match &shadowed.record {
                    Some(original) => records.push(original),
                    None => summary.namesakes.extend(status.consumer.spec.clone()),
                }
                summary.digest = summary.digest.wrapping_add(shadowed.digest);
            }
        }
        records.sort_unstable_by_key(|record| record.id);
        for record in records {
            summary.push(record.version());
        }
        summary.conflicts.sort_unstable();
        statuses.is_loaded().then_some((summary, followed))
    }
}
