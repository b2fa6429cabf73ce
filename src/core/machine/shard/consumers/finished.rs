//! Finds the messages that consumers have finished with.

use std::ops::Range;

use super::table::ConsumerTable;
use crate::machine::consumer::ConsumerState;
use crate::machine::port::{ShardView, ViewError};
use crate::machine::shard::store::MessageStore;

impl ConsumerTable {
    /// Returns the messages in `ranges` that no consumer needs. A consumer does not need a message that it has
    /// acknowledged or that does not match its filters.
    pub fn finished_by_all(
        &self,
        view: &dyn ShardView,
        store: &MessageStore,
        ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        let ranges = self.finished_by_unfiltered(ranges);
        if !self.has_filtered() {
            return Ok(ranges);
        }
        store.select(view, ranges, |message, subject| {
            let needs_it = |state: &ConsumerState| state.finished_in(message.clone()).is_empty();
            !self.any_filtered(subject, needs_it)
        })
    }

    /// Returns the messages in `range` that at least one matching consumer has acknowledged or skipped. The result may
    /// contain a message twice.
    pub fn finished_by_any(
        &self,
        view: &dyn ShardView,
        store: &MessageStore,
        range: Range<u64>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        let unfiltered = self.unfiltered();
        let mut done: Vec<_> = unfiltered.flat_map(|state| state.finished_in(range.clone())).collect();
        if self.has_filtered() {
            done.extend(store.select(view, vec![range], |message, subject| {
                let is_done = |state: &ConsumerState| !state.finished_in(message.clone()).is_empty();
                self.any_filtered(subject, is_done)
            })?);
        }
        Ok(done)
    }

    /// Returns the messages in `ranges` that match the consumer's filters. This is needed because an acknowledged range
    /// can include messages that do not match.
    pub fn matching_consumer(
        &self,
        view: &dyn ShardView,
        store: &MessageStore,
        consumer: u64,
        ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        match self.get(consumer).filter(|state| state.has_filters()) {
            Some(state) => store.select(view, ranges, |_, subject| state.wants(subject)),
            None => Ok(ranges),
        }
    }
}
