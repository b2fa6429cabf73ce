//! Scans a shard for messages that no consumer needs, and deletes them. A scan starts after a consumer is removed or
//! reset, or after a mirror is promoted. In a large shard, the scan takes several log entries.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::machine::shard::lookup::history::newest_of_subject;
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

    /// Schedules a scan of the messages that a promoted mirror has inherited, if its size limits could otherwise delete
    /// messages that are still needed. Returns whether it did so.
    ///
    /// A mirror receives new messages before the deletions that made space for them. After a forced promotion, it can
    /// therefore exceed its limits with messages that were superseded or acknowledged. Expiry commands delete those
    /// first, and the limits are not enforced until they have finished.
    pub(crate) fn schedule_inherited_scan(&mut self, level: u32) -> bool {
        let may_have_obsolete = match self.config.retention() {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => self.config.max_per_subject > 0,
            RetentionPolicy::Interest | RetentionPolicy::WorkQueue => !self.consumers.is_empty(),
        };
        let is_needed = level >= 3 && self.has_size_limit() && may_have_obsolete;
        if is_needed {
            self.unchecked = self.floor.get()..self.tail.get();
        }
        is_needed
    }

    fn has_size_limit(&self) -> bool {
        self.bounds.max_messages.is_some() || self.bounds.max_bytes.is_some()
    }

    /// Returns whether a shard with a size limit is scanning messages that all precede its current writer epoch.
    pub(crate) fn is_scanning_inherited(&self, level: u32) -> bool {
        let is_inherited = self.unchecked.end <= self.epochs.newest_start().get();
        level >= 3 && self.is_cleaning_up() && is_inherited && self.has_size_limit()
    }

    /// Returns the messages in `range` whose subject has at least `max_per_subject` newer messages.
    fn superseded(&self, view: &dyn ShardView, range: Range<u64>) -> Result<Vec<Range<u64>>, ViewError> {
        let mut by_subject: BTreeMap<String, Vec<Sequence>> = BTreeMap::new();
        let (mut at, end) = (Sequence::new(range.start), Sequence::new(range.end));
        while at < end {
            let batch = self.batch_at(view, at)?;
            self.retained(view, &batch, at, end, |sequence, _, subject| {
                by_subject.entry(subject.to_owned()).or_default().push(sequence);
            })?;
            at = batch.end();
        }
        let max = self.config.max_per_subject as usize;
        let deleted = self.has_holes().then_some(&self.written.holes);
        let mut found = Vec::new();
        for (subject, sequences) in by_subject {
            let newest = newest_of_subject(view, (self.shard, self.floor), &subject, deleted, max)?;
            if let Some(oldest_kept) = newest.get(max - 1) {
                let older = sequences
                    .into_iter()
                    .filter(|sequence| *sequence < oldest_kept.sequence);
                found.extend(older.map(|sequence| sequence.get()..sequence.get() + 1));
            }
        }
        Ok(found)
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
        let checks_subjects = self.config.max_per_subject > 0 && self.is_scanning_inherited(work.level());
        let first = if self.messages == 0 || left.is_empty() {
            None
        } else if checks_subjects {
            Some(left.start)
        } else {
            self.first_done(left.clone())
        };
        let Some(from) = first else {
            self.unchecked = 0..0;
            return Ok(());
        };
        let mut at = Sequence::new(from);
        while at.get() < left.end && !work.is_spent() {
            let batch = self.batch_at(view, at)?;
            work.add(&batch);
            if checks_subjects {
                work.add_subjects(batch.record_count as usize);
            }
            at = batch.end();
        }
        let part = from..at.get().min(left.end);
        self.unchecked = part.end..left.end;
        let mut gone = match self.config.retention() {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => Vec::new(),
            RetentionPolicy::Interest => self.finished_by_all(view, vec![part.clone()])?,
            RetentionPolicy::WorkQueue => self.finished_by_any(view, part.clone())?,
        };
        if checks_subjects {
            gone.extend(self.superseded(view, part)?);
        }
        let gone = self.without_scheduled(view, gone)?;
        self.delete_ranges(view, sink, gone)
    }

    /// Returns the first sequence in `range` that may be deletable. All earlier messages in `range` are still needed by
    /// a consumer.
    fn first_done(&self, range: Range<u64>) -> Option<u64> {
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
