//! Scans a shard for messages that no consumer needs, and deletes them. A scan starts after a consumer is removed or
//! reset, or after a mirror is promoted. In a large shard, the scan takes several log entries.

use std::ops::Range;

use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::machine::shard::retention::trim::{Rule, WorkBudget};
use crate::model::Sequence;
use crate::wire::v1::RetentionPolicy;

impl ShardMachine {
    /// Starts a scan for deletable messages if the stream retains messages only until all consumers have acknowledged
    /// them.
    pub(super) fn clean_up_if_interest(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
    ) -> Result<(), ViewError> {
        match self.config.retention() {
            RetentionPolicy::Interest => self.start_cleanup(view, sink),
            RetentionPolicy::Unspecified | RetentionPolicy::Limits | RetentionPolicy::WorkQueue => Ok(()),
        }
    }

    /// Starts a scan of the whole shard that deletes messages which no consumer needs any more. Later expiry commands
    /// continue the scan.
    pub(crate) fn start_cleanup(&mut self, view: &dyn ShardView, sink: &mut dyn ShardSink) -> Result<(), ViewError> {
        if self.config.follows {
            return Ok(());
        }
        self.unchecked = self.floor.get()..self.tail.get();
        let mut work = WorkBudget::of(2, &self.config);
        self.continue_cleanup(view, sink, &mut work)?;
        self.write(sink);
        Ok(())
    }

    /// Returns whether an expiry command has work to do regardless of the time: enforcing size limits, trimming fully
    /// deleted batches, or continuing a scan for messages that no consumer needs.
    pub(crate) fn has_pending_work(&self) -> bool {
        Rule::Limits.wants(self) || self.is_unsettled() || self.is_cleaning_up()
    }

    /// Returns whether a scan for messages that no consumer needs is in progress.
    pub(crate) fn is_cleaning_up(&self) -> bool {
        !self.unchecked.is_empty()
    }

    /// Continues the scan for messages that no consumer needs, as far as the work budget allows.
    pub(crate) fn continue_cleanup(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        work: &mut WorkBudget,
    ) -> Result<(), ViewError> {
        let left = self.unchecked.start.max(self.floor.get())..self.unchecked.end;
        let first = if self.messages > 0 {
            self.first_done(left.clone())
        } else {
            None
        };
        let Some(from) = first else {
            self.unchecked = 0..0;
            return Ok(());
        };
        let mut at = Sequence::new(from);
        while at.get() < left.end && !work.is_spent() {
            let batch = self.batch_at(view, at)?;
            work.add(&batch);
            at = batch.end();
        }
        let part = from..at.get().min(left.end);
        self.unchecked = part.end..left.end;
        let gone = match self.config.retention() {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => Vec::new(),
            RetentionPolicy::Interest => self.finished_by_all(view, vec![part])?,
            RetentionPolicy::WorkQueue => self.finished_by_any(view, part)?,
        };
        let gone = self.without_scheduled(view, gone)?;
        self.delete_ranges(view, sink, gone)
    }

    /// Returns the first sequence in `range` that may be deletable. All earlier messages in `range` are still needed by
    /// a consumer.
    fn first_done(&self, range: Range<u64>) -> Option<u64> {
        if range.is_empty() {
            return None;
        }
        let done = match self.config.retention() {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => Vec::new(),
            RetentionPolicy::Interest => self.consumers.finished_by_unfiltered(vec![range]),
            RetentionPolicy::WorkQueue => {
                let states = self.consumers.values();
                states.flat_map(|state| state.finished_in(range.clone())).collect()
            }
        };
        done.into_iter().map(|range| range.start).min()
    }
}
