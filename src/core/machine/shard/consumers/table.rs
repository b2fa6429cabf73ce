//! The consumers of a shard, with indexes by name and by filter.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::machine::FilterIndex;
use crate::machine::consumer::{ConsumerState, filters_of};
use crate::model::Filter;
use crate::model::limits::CONSUMERS_MAX;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;

/// The reason why a consumer cannot be created or updated.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ConsumerConflict {
    #[error("another consumer has this name")]
    Exists(Box<pb::ConsumerRecord>),
    #[error("the consumer was changed concurrently and now has revision {revision}")]
    Revision { revision: u64 },
    #[error(
        "consumer {other:?} receives some of these messages: in a work queue, each message can have only one consumer"
    )]
    Overlaps { other: String },
    #[error("the stream has reached its limit of {CONSUMERS_MAX} consumers")]
    TooMany,
    #[error("the consumer was removed")]
    Removed,
}

/// Maximum number of removed consumer IDs that a shard remembers, so that neither a delayed command nor a recovery
/// recreates those consumers.
const REMOVED_MAX: usize = 16;

fn name_of(consumer: &pb::ConsumerRecord) -> &str {
    consumer.spec.as_ref().map_or("", |spec| &spec.name)
}

/// The consumers of a shard, indexed by name and by filter. A consumer's name never changes, and its filters change
/// only through [`update_filters`](Self::update_filters).
#[derive(Debug, Default)]
pub(crate) struct ConsumerTable {
    states: BTreeMap<u64, ConsumerState>,
    by_name: BTreeMap<String, u64>,
    unfiltered: BTreeSet<u64>,
    by_filter: FilterIndex,
    /// IDs of the most recently removed consumers, oldest first.
    removed: Vec<u64>,
}

impl ConsumerTable {
    /// Creates a table without consumers. `removed` lists the IDs of recently removed consumers.
    pub fn with_removed(removed: Vec<u64>) -> Self {
        Self {
            removed,
            ..Self::default()
        }
    }

    /// Returns the IDs of the most recently removed consumers, oldest first.
    pub fn removed(&self) -> &[u64] {
        &self.removed
    }

    pub fn was_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Remembers that a consumer was removed. Returns false if that was already known.
    pub fn record_removal(&mut self, id: u64) -> bool {
        if self.was_removed(id) {
            return false;
        }
        self.removed.push(id);
        let excess = self.removed.len().saturating_sub(REMOVED_MAX);
        self.removed.drain(..excess);
        true
    }

    /// Forgets that a consumer was removed. Returns whether its removal was known.
    pub fn forget_removal(&mut self, id: u64) -> bool {
        let was_removed = self.was_removed(id);
        self.removed.retain(|removed| *removed != id);
        was_removed
    }

    pub fn len(&self) -> usize {
        self.states.len()
    }

    pub fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    pub fn get(&self, id: u64) -> Option<&ConsumerState> {
        self.states.get(&id)
    }

    pub fn get_mut(&mut self, id: u64) -> Option<&mut ConsumerState> {
        self.states.get_mut(&id)
    }

    /// Returns all consumers in ID order.
    pub fn values(&self) -> impl Iterator<Item = &ConsumerState> {
        self.states.values()
    }

    fn named(&self, name: &str) -> Option<&ConsumerState> {
        self.get(*self.by_name.get(name)?)
    }

    pub fn unfiltered(&self) -> impl Iterator<Item = &ConsumerState> {
        self.unfiltered.iter().filter_map(|id| self.get(*id))
    }

    pub fn has_filtered(&self) -> bool {
        !self.by_filter.is_empty()
    }

    /// Returns whether `test` holds for any consumer with a filter that matches `subject`.
    pub fn any_filtered(&self, subject: &str, test: impl Fn(&ConsumerState) -> bool) -> bool {
        self.by_filter.any_match(subject, |id| self.get(id).is_some_and(&test))
    }

    /// Returns another consumer that can receive some of the same messages as `consumer`. If there are several, returns
    /// the one with the lowest ID.
    pub fn first_overlap(&self, consumer: &pb::ConsumerRecord) -> Option<&ConsumerState> {
        let mut filters = filters_of(consumer);
        if filters.is_empty() {
            filters.extend(Filter::parse(">"));
        }
        let first_other = |ids: &BTreeSet<u64>| ids.iter().copied().find(|id| *id != consumer.id);
        let mut first = first_other(&self.unfiltered);
        for filter in &filters {
            self.by_filter.overlapping(filter, &mut |ids| {
                first = first.into_iter().chain(first_other(ids)).min();
            });
        }
        self.get(first?)
    }

    /// Returns the reason why a stream's first shard must reject `consumer`.
    pub fn first_shard_conflict(
        &self,
        consumer: &pb::ConsumerRecord,
        retention: RetentionPolicy,
    ) -> Option<ConsumerConflict> {
        self.revision_conflict(consumer)
            .or_else(|| self.conflict_of(consumer, retention))
    }

    /// Returns a conflict unless `consumer` is the current or the next revision.
    fn revision_conflict(&self, consumer: &pb::ConsumerRecord) -> Option<ConsumerConflict> {
        let known = self.get(consumer.id).map(ConsumerState::consumer);
        if let Some(known) = known.filter(|known| known.revision + 1 != consumer.revision && *known != consumer) {
            return Some(ConsumerConflict::Revision {
                revision: known.revision,
            });
        }
        (known.is_none() && consumer.revision > 1).then_some(ConsumerConflict::Removed)
    }

    /// Returns the reason why `consumer` cannot exist beside the others in a stream with this retention policy.
    fn conflict_of(&self, consumer: &pb::ConsumerRecord, retention: RetentionPolicy) -> Option<ConsumerConflict> {
        if let Some(other) = self.same_name(consumer) {
            return Some(ConsumerConflict::Exists(Box::new(other.clone())));
        }
        if self.get(consumer.id).is_none() && self.len() >= CONSUMERS_MAX {
            return Some(ConsumerConflict::TooMany);
        }
        if retention != RetentionPolicy::WorkQueue {
            return None;
        }
        let other = self.first_overlap(consumer)?;
        Some(ConsumerConflict::Overlaps {
            other: name_of(other.consumer()).to_owned(),
        })
    }

    /// Returns the consumer that has the same name but a different ID, if any.
    pub fn same_name(&self, consumer: &pb::ConsumerRecord) -> Option<&pb::ConsumerRecord> {
        let named = self.named(name_of(consumer))?.consumer();
        (named.id != consumer.id).then_some(named)
    }

    /// Returns the messages in `ranges` that no consumer without filters still needs.
    pub fn finished_by_unfiltered(&self, ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
        self.unfiltered().fold(ranges, |ranges, state| {
            ranges.into_iter().flat_map(|range| state.finished_in(range)).collect()
        })
    }

    pub fn insert(&mut self, state: ConsumerState) {
        let consumer = state.consumer();
        let id = consumer.id;
        self.by_name.insert(name_of(consumer).to_owned(), id);
        if !state.has_filters() {
            self.unfiltered.insert(id);
        }
        for filter in filters_of(consumer) {
            self.by_filter.insert(&filter, id);
        }
        self.states.insert(id, state);
    }

    /// Calls `change`, which may replace the consumer's filters, and updates the indexes.
    pub fn update_filters(&mut self, id: u64, change: impl FnOnce(&mut ConsumerState)) {
        if let Some(mut state) = self.take(id) {
            change(&mut state);
            self.insert(state);
        }
    }

    /// Removes a consumer and returns whether it existed.
    pub fn remove(&mut self, id: u64) -> bool {
        self.take(id).is_some()
    }

    fn take(&mut self, id: u64) -> Option<ConsumerState> {
        let state = self.states.remove(&id)?;
        self.by_name.remove(name_of(state.consumer()));
        self.unfiltered.remove(&id);
        for filter in filters_of(state.consumer()) {
            self.by_filter.remove(&filter, id);
        }
        Some(state)
    }
}
