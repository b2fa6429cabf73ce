//! Scans a shard for messages that no consumer needs, and deletes them. A scan starts after a consumer is removed or
//! reset, after a mirror is promoted, and after a source has copied messages.
//! In a large shard, the scan takes several log entries.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Retention;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardView, ViewError};
use crate::machine::shard::budget::WorkBudget;
use crate::machine::shard::consumers::table::ConsumerTable;
use crate::machine::shard::store::MessageStore;
use crate::model::Sequence;
use crate::wire::v1::RetentionPolicy;

impl Retention {
    /// Schedules a scan of the whole shard.
    pub fn schedule_scan(&mut self, store: &MessageStore) {
        self.unchecked = store.floor().get()..store.tail().get();
    }

    /// Schedules a scan of the messages from sequence `first` on.
    pub fn schedule_scan_from(&mut self, store: &MessageStore, first: Sequence) {
        self.unchecked = first.get()..store.tail().get();
    }

    /// Adds `range` to the scan in progress, or schedules a scan of it.
    pub fn extend_scan(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.unchecked = if self.is_cleaning_up() {
            self.unchecked.start.min(range.start)..self.unchecked.end.max(range.end)
        } else {
            range
        };
    }

    /// Schedules a scan of the messages that a promoted mirror has inherited, if its size limits could otherwise delete
    /// messages that are still needed. Returns whether it did so.
    ///
    /// A mirror receives new messages before the deletions that made space for them. After a forced promotion, it can
    /// therefore exceed its limits with messages that were superseded or acknowledged. Expiry commands delete those
    /// first, and the limits are not enforced until they have finished.
    pub fn schedule_inherited_scan(&mut self, store: &MessageStore, consumers: &ConsumerTable, level: u32) -> bool {
        let may_have_obsolete = match self.bounds.policy {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => self.bounds.max_per_subject > 0,
            RetentionPolicy::Interest | RetentionPolicy::WorkQueue => !consumers.is_empty(),
        };
        let is_needed = FrozenRule::PromotionCleanup.is_active(level) && self.has_size_limit() && may_have_obsolete;
        if is_needed {
            self.schedule_scan(store);
        }
        is_needed
    }

    /// Suspends the size limits of an interest stream that awaits the first shard's consumers. It keeps unneeded messages
    /// until then, which must not displace needed ones. The scan that deletes them ends the suspension.
    pub fn suspend_limits(&mut self) {
        self.limits_suspended = self.bounds.awaits_consumers && self.bounds.policy == RetentionPolicy::Interest;
    }

    pub fn resume_limits_if_clean(&mut self) {
        self.limits_suspended &= self.bounds.awaits_consumers || self.is_cleaning_up();
    }

    /// Returns whether a scan must wait for the first shard's consumers, because it is not known yet whose acks count. The size
    /// limits wait too, because they would otherwise delete unfinished messages in place of finished ones.
    pub fn postpones_scan(&self) -> bool {
        self.bounds.awaits_consumers && (self.limits_suspended || self.bounds.policy == RetentionPolicy::WorkQueue)
    }

    fn has_size_limit(&self) -> bool {
        self.bounds.max_messages.is_some() || self.bounds.max_bytes.is_some()
    }

    /// Returns whether a shard with a size limit is running the scan that follows its promotion.
    pub fn is_scanning_inherited(&self, epoch_start: Sequence, level: u32) -> bool {
        let is_inherited = self.limits_suspended || self.unchecked.end <= epoch_start.get();
        FrozenRule::PromotionCleanup.is_active(level) && self.is_cleaning_up() && is_inherited && self.has_size_limit()
    }

    /// Returns the messages in `range` whose subject has at least `max_per_subject` newer messages.
    fn superseded(
        &self,
        view: &dyn ShardView,
        store: &MessageStore,
        range: Range<u64>,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        let mut by_subject: BTreeMap<String, Vec<Sequence>> = BTreeMap::new();
        let (mut at, end) = (Sequence::new(range.start), Sequence::new(range.end));
        while at < end {
            let batch = store.batch_at(view, at)?;
            store.retained(view, &batch, at, end, |sequence, _, subject| {
                by_subject.entry(subject.to_owned()).or_default().push(sequence);
            })?;
            at = batch.end();
        }
        let max = self.bounds.max_per_subject;
        let mut found = Vec::new();
        for (subject, sequences) in by_subject {
            let newest = store.newest_of_subject(view, &subject, max)?;
            if let Some(oldest_kept) = newest.get(max - 1) {
                let older = sequences
                    .into_iter()
                    .filter(|sequence| *sequence < oldest_kept.sequence);
                found.extend(older.map(|sequence| sequence.get()..sequence.get() + 1));
            }
        }
        Ok(found)
    }

    /// Returns whether a scan for messages that no consumer needs is in progress.
    pub fn is_cleaning_up(&self) -> bool {
        !self.unchecked.is_empty()
    }

    /// Continues the scan for messages that no consumer needs, as far as the work budget allows. Returns the messages
    /// that it found, which may include scheduled messages.
    pub fn continue_scan(
        &mut self,
        view: &dyn ShardView,
        store: &MessageStore,
        consumers: &ConsumerTable,
        epoch_start: Sequence,
        work: &mut WorkBudget,
    ) -> Result<Vec<Range<u64>>, ViewError> {
        if self.postpones_scan() {
            return Ok(Vec::new());
        }
        let left = self.unchecked.start.max(store.floor().get())..self.unchecked.end;
        let checks_subjects =
            self.can_infer_superseded(work.level()) && self.is_scanning_inherited(epoch_start, work.level());
        let first = if store.messages() == 0 || left.is_empty() {
            None
        } else if checks_subjects {
            Some(left.start)
        } else {
            self.first_done(consumers, left.clone())
        };
        let Some(from) = first else {
            self.unchecked = 0..0;
            return Ok(Vec::new());
        };
        let mut at = Sequence::new(from);
        while at.get() < left.end && !work.is_spent() {
            let batch = store.batch_at(view, at)?;
            work.add(&batch);
            if checks_subjects {
                work.add_subjects(batch.record_count as usize);
            }
            at = batch.end();
        }
        let part = from..at.get().min(left.end);
        self.unchecked = part.end..left.end;
        let mut gone = match self.bounds.policy {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => Vec::new(),
            RetentionPolicy::Interest => consumers.finished_by_all(view, store, vec![part.clone()])?,
            RetentionPolicy::WorkQueue => consumers.finished_by_any(view, store, part.clone())?,
        };
        if checks_subjects {
            gone.extend(self.superseded(view, store, part)?);
        }
        Ok(gone)
    }

    /// Returns whether the origin must have deleted the oldest messages of a subject that exceeds its limit. Otherwise it may
    /// have made room by deleting a later one, such as a finished job, or have raised a limit that rejects new messages.
    fn can_infer_superseded(&self, level: u32) -> bool {
        let has_acks = matches!(
            self.bounds.policy,
            RetentionPolicy::Interest | RetentionPolicy::WorkQueue
        );
        match self.bounds.max_per_subject {
            0 => false,
            _ if !FrozenRule::CompleteCopies.is_active(level) => true,
            _ if self.bounds.discard_new_per_subject => false,
            1 => true,
            _ => !has_acks,
        }
    }

    /// Returns the first sequence in `range` that may be deletable. All earlier messages in `range` are still needed by
    /// a consumer.
    fn first_done(&self, consumers: &ConsumerTable, range: Range<u64>) -> Option<u64> {
        let done = match self.bounds.policy {
            RetentionPolicy::Unspecified | RetentionPolicy::Limits => Vec::new(),
            RetentionPolicy::Interest => consumers.finished_by_unfiltered(vec![range]),
            RetentionPolicy::WorkQueue => {
                let states = consumers.values();
                states.flat_map(|state| state.finished_in(range.clone())).collect()
            }
        };
        done.into_iter().map(|range| range.start).min()
    }
}
