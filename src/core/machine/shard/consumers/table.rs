//! The consumers of a shard, with indexes by name and by filter.

use std::collections::{BTreeMap, BTreeSet};

use crate::machine::FilterIndex;
use crate::machine::consumer::{ConsumerState, filters_of};
use crate::model::Filter;
use crate::wire::internal::v1 as pb;

pub(crate) fn name_of(consumer: &pb::ConsumerRecord) -> &str {
    consumer.spec.as_ref().map_or("", |spec| &spec.name)
}

/// The indexes are derived from the states. They stay valid because a consumer's name and filters never change.
#[derive(Debug, Default)]
pub(crate) struct ConsumerTable {
    states: BTreeMap<u64, ConsumerState>,
    by_name: BTreeMap<String, u64>,
    unfiltered: BTreeSet<u64>,
    by_filter: FilterIndex,
}

impl ConsumerTable {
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

    /// Returns all consumers in id order.
    pub fn values(&self) -> impl Iterator<Item = &ConsumerState> {
        self.states.values()
    }

    pub fn named(&self, name: &str) -> Option<&ConsumerState> {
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

    /// Returns the other consumer with the lowest id that can receive some of the same messages as `consumer`.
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

    /// Returns whether the consumer existed.
    pub fn remove(&mut self, id: u64) -> bool {
        let Some(state) = self.states.remove(&id) else {
            return false;
        };
        self.by_name.remove(name_of(state.consumer()));
        self.unfiltered.remove(&id);
        for filter in filters_of(state.consumer()) {
            self.by_filter.remove(&filter, id);
        }
        true
    }
}
