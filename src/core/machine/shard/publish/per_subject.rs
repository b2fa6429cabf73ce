//! Enforces `max_per_subject` by deleting the oldest messages of each subject.

use std::borrow::Cow;
use std::ops::Range;

use super::subjects::Subjects;
use crate::machine::port::{Location, ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::machine::shard::lookup::cache::MessageLocation;
use crate::machine::shard::lookup::history::newest_of_subject;
use crate::model::Sequence;
use crate::model::limits::POSTING_OFFSETS_MAX;

pub(crate) fn single(sequence: Sequence) -> Range<u64> {
    sequence.get()..sequence.get() + 1
}

impl ShardMachine {
    /// Returns whether the current log entry has deleted the message at `sequence`.
    fn is_deleted_now(&self, sequence: Sequence) -> bool {
        let (base, holes) = match self.written.holes.range(..=sequence).next_back() {
            Some(found) => found,
            None => return false,
        };
        u32::try_from(sequence.since(*base)).is_ok_and(|offset| holes.binary_search(&offset).is_ok())
    }

    /// Deletes the oldest messages of each subject in `subjects` until `max_per_subject` is met. The new messages start
    /// at sequence `base` and are not in the subject index yet.
    pub(super) fn keep_newest(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        subjects: &mut Subjects,
        base: Sequence,
    ) -> Result<(), ViewError> {
        let max = self.config.max_per_subject as usize;
        if max == 0 {
            return Ok(());
        }
        let (mut gone, mut known) = (Vec::new(), Vec::new());
        // Counter streams do not use the cache. Their totals are written into the batches, so the stored message sizes
        // differ from the sizes that were sent.
        let is_cached = max == 1 && !self.config.counters;
        for (subject, all, size) in subjects.sorted() {
            // In a log entry with mirrored data, some messages may have been deleted before they arrived.
            let is_deleted = |offset: &u32| self.is_deleted_now(base.plus(u64::from(*offset)));
            let offsets: Cow<'_, [u32]> = if !self.written.holes.is_empty() && all.iter().any(is_deleted) {
                all.iter().copied().filter(|offset| !is_deleted(offset)).collect()
            } else {
                all.into()
            };
            let (old, new) = offsets.split_at(offsets.len().saturating_sub(max));
            gone.extend(old.iter().map(|offset| single(base.plus(u64::from(*offset)))));
            let is_cacheable = is_cached && all.len() <= POSTING_OFFSETS_MAX;
            let last = new.last().filter(|last| is_cacheable && all.last() == Some(last));
            let before = match last.and_then(|last| self.locate(base, *last, size)) {
                Some(last) => self.last_messages.replace(subject, last),
                None => self.last_messages.take(subject),
            };
            match before {
                Some(_) if new.is_empty() => {}
                Some(last) if last.sequence < self.floor => continue,
                Some(last) if last.sequence >= self.epochs.newest_start() => {
                    gone.push(single(last.sequence));
                    known.push(last);
                    sink.drop_posting(self.shard, subject, last.posting);
                    continue;
                }
                Some(_) | None => {}
            }
            // A subject normally has at most `max` messages. On a former mirror it can have more, because the origin
            // sends new messages first and reports the resulting deletions later.
            let deleted = self.has_holes().then_some(&self.written.holes);
            let place = (self.shard, self.floor);
            let mut before = newest_of_subject(view, place, subject, deleted, max)?;
            if before
                .last()
                .is_some_and(|oldest| oldest.sequence < self.epochs.newest_start())
            {
                before = newest_of_subject(view, place, subject, deleted, usize::MAX)?;
            }
            for old in before.into_iter().skip(max - new.len()) {
                gone.push(single(old.sequence));
                known.extend(old.located);
                // The subject index entry has no retained messages left, so drop it to speed up later lookups.
                if old.is_last {
                    sink.drop_posting(self.shard, subject, old.posting);
                }
            }
        }
        if gone.is_empty() {
            return Ok(());
        }
        known.sort_unstable_by_key(|last| last.sequence);
        self.delete_located(view, sink, gone.clone(), &known)?;
        gone.iter()
            .for_each(|one| self.last_messages.replaced(Sequence::new(one.start)));
        Ok(())
    }

    /// Returns the batch and size of a subject's last new message, to be stored in the subject index. Returns `None` if
    /// the stream never replaces messages.
    ///
    /// The stored location lets a later publish delete the message without reading its batch.
    pub(super) fn location_of_last(&self, base: Sequence, offsets: &[u32], size: u32) -> Option<Location> {
        let config = &self.config;
        // Counter streams are excluded, because the stored size of their messages differs from the size that was sent.
        let is_replaceable = (config.max_per_subject > 0 || config.allow_rollup) && !config.counters;
        if self.written.level < 3 || !is_replaceable || offsets.len() > POSTING_OFFSETS_MAX {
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
    fn locate(&self, base: Sequence, offset: u32, size: u32) -> Option<MessageLocation> {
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
