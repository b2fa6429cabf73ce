//! Reads and writes a shard's subject index.

use std::collections::BTreeMap;

use super::MessageStore;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{Location, ShardSink, ShardView, ViewError};
use crate::machine::shard::lookup::cache::MessageLocation;
use crate::machine::shard::lookup::history::{
    SubjectHistory, SubjectMessage, all_of_subject, last_of_subject, newest_of_subject, walk,
};
use crate::machine::shard::publish::subjects::Subjects;
use crate::model::Sequence;
use crate::model::limits::POSTING_OFFSETS_MAX;
use crate::wire::internal::v1 as pb;

/// The sequences of deleted messages, grouped by the subject index entry that lists them. An entry is identified by its
/// subject and its starting sequence.
pub(crate) type Postings = BTreeMap<(String, Sequence), Vec<u64>>;

/// A subject index entry whose messages the current log entry has replaced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StalePosting {
    /// The position of its subject in [`Subjects::sorted`].
    pub position: usize,
    pub base: Sequence,
    /// Its newest message that had not been deleted earlier.
    pub last: Sequence,
}

impl MessageStore {
    /// Returns the last retained message of `subject`, as of the previous log entry. Wildcards are not expanded.
    pub fn last_by_subject(&self, view: &dyn ShardView, subject: &str) -> Result<Option<Sequence>, ViewError> {
        if let Some(last) = self.last_messages.get(subject) {
            return Ok(Some(last).filter(|last| *last >= self.floor));
        }
        last_of_subject(view, (self.shard, self.floor), subject, self.pending_holes())
    }

    /// Returns the last `count` retained messages of `subject`, newest first.
    pub fn newest_of_subject(
        &self,
        view: &dyn ShardView,
        subject: &str,
        count: usize,
    ) -> Result<Vec<SubjectMessage>, ViewError> {
        newest_of_subject(view, (self.shard, self.floor), subject, self.pending_holes(), count)
    }

    /// Returns all retained messages of `subject`, or `None` if there are more than `max`.
    pub fn all_of_subject(
        &self,
        view: &dyn ShardView,
        subject: &str,
        max: usize,
    ) -> Result<Option<SubjectHistory>, ViewError> {
        all_of_subject(view, (self.shard, self.floor), subject, self.pending_holes(), max)
    }

    /// Calls `each` with the retained messages of `subject` before `end`, newest first, until it returns false.
    pub fn walk_before(
        &self,
        view: &dyn ShardView,
        subject: &str,
        end: Sequence,
        mut each: impl FnMut(SubjectMessage) -> bool,
    ) -> Result<(), ViewError> {
        let each = |found: SubjectMessage| found.sequence >= end || each(found);
        walk(
            view,
            (self.shard, self.floor),
            (subject, Some(end)),
            self.pending_holes(),
            |_| (),
            each,
        )
    }

    /// Returns the deletions of the current log entry, or `None` if the shard has no holes at all.
    fn pending_holes(&self) -> Option<&BTreeMap<Sequence, Vec<u32>>> {
        self.has_holes().then_some(&self.written.holes)
    }

    /// Clears the cache of each subject's last message.
    pub fn forget_last_messages(&mut self) {
        self.last_messages.clear();
    }

    /// Writes one subject index entry for each subject of a log entry, and drops the `stale` ones. The storage engine
    /// inserts adjacent keys much faster than keys in two passes.
    pub fn put_postings(
        &self,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        subjects: &mut Subjects,
        base: Sequence,
        stale: &[StalePosting],
    ) {
        // Entries before the first retained sequence are dropped together with their batches.
        let mut stale = stale.iter().filter(|old| old.last >= self.floor).peekable();
        for (position, (subject, offsets, size)) in subjects.sorted().enumerate() {
            while let Some(old) = stale.next_if(|old| old.position == position) {
                sink.drop_posting(self.shard, subject, old.base);
            }
            if let Some(location) = self.location_of_last(config, base, offsets, size) {
                sink.put_located_posting(self.shard, subject, base, offsets, location);
                continue;
            }
            let mut parts = offsets.chunks(POSTING_OFFSETS_MAX);
            sink.put_posting(self.shard, subject, base, parts.next().unwrap_or_default());
            // A subject needs more than one index entry only if the log entry has many highly compressed batches.
            for part in parts {
                let first = part[0];
                let rebased: Vec<u32> = part.iter().map(|offset| offset - first).collect();
                sink.put_posting(self.shard, subject, base.plus(u64::from(first)), &rebased);
            }
        }
    }

    /// Drops the subject index entries whose messages were all deleted, so that lookups of a subject's last message
    /// need not skip them.
    pub fn drop_postings(
        &self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        postings: Postings,
    ) -> Result<(), ViewError> {
        for ((subject, base), mut gone) in postings {
            gone.sort_unstable();
            // Subject index entries before the first retained sequence are dropped together with their batches.
            if gone.last().is_none_or(|last| *last < self.floor.get()) {
                continue;
            }
            let found = view.posting_before(self.shard, &subject, base.plus(1))?;
            let is_gone = |offset: &u32| gone.binary_search(&(base.get() + u64::from(*offset))).is_ok();
            if found.is_some_and(|(found, offsets)| found == base && offsets.iter().all(is_gone)) {
                sink.drop_posting(self.shard, &subject, base);
            }
        }
        Ok(())
    }

    /// Returns the batch and size of a subject's last new message, to be stored in the subject index. Returns `None` if
    /// the stream never replaces messages.
    ///
    /// The stored location lets a later publish delete the message without reading its batch.
    fn location_of_last(
        &self,
        config: &pb::ShardConfig,
        base: Sequence,
        offsets: &[u32],
        size: u32,
    ) -> Option<Location> {
        // Counter streams are excluded, because the stored size of their messages differs from the size that was sent.
        let is_replaceable = config.locates_messages() && !config.counters;
        if !FrozenRule::SubjectLocations.is_active(self.written.level)
            || !is_replaceable
            || offsets.len() > POSTING_OFFSETS_MAX
        {
            return None;
        }
        let last = self.locate(base, *offsets.last()?, size)?;
        Some(Location {
            batch_offset: u32::try_from(last.batch.since(base)).ok()?,
            batch_messages: last.stored,
            size,
        })
    }

    /// Returns the location of the message at sequence `base + offset`, which the current log entry has stored.
    pub(super) fn locate(&self, base: Sequence, offset: u32, size: u32) -> Option<MessageLocation> {
        let sequence = base.plus(u64::from(offset));
        let batches = &self.written.batches;
        let batch = batches[..batches.partition_point(|batch| batch.base <= sequence)].last()?;
        Some(MessageLocation {
            sequence,
            size,
            stored: u32::try_from(batch.stored_count()).ok()?,
            batch: batch.base,
            posting: base,
        })
    }
}
