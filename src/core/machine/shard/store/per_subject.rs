//! Enforces `max_per_subject`, by deleting the oldest messages of each subject or by rejecting new messages.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use super::index::StalePosting;
use super::{MessageStore, single};
use crate::machine::outcome::Duplicate;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::publish::subjects::Subjects;
use crate::model::Sequence;
use crate::model::limits::POSTING_OFFSETS_MAX;
use crate::wire::internal::v1 as pb;

impl MessageStore {
    /// Returns whether some subjects may still exceed a lowered limit.
    pub fn has_excess(&self) -> bool {
        !self.excess.is_empty()
    }

    /// Returns whether the current log entry has deleted the message at `sequence`.
    fn is_deleted_now(&self, sequence: Sequence) -> bool {
        let (base, holes) = match self.written.holes.range(..=sequence).next_back() {
            Some(found) => found,
            None => return false,
        };
        u32::try_from(sequence.since(*base)).is_ok_and(|offset| holes.binary_search(&offset).is_ok())
    }

    /// Deletes the oldest messages of each subject in `subjects` until `max_per_subject` is met. The new messages start
    /// at sequence `base` and are not in the subject index yet. The current writer epoch begins at `epoch_start`.
    ///
    /// Returns the subject index entries that [`put_postings`](Self::put_postings) must drop.
    pub fn keep_newest(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        config: &pb::ShardConfig,
        epoch_start: Sequence,
        subjects: &mut Subjects,
        base: Sequence,
    ) -> Result<Vec<StalePosting>, ViewError> {
        let max = config.max_per_subject as usize;
        // A due message cannot be rejected, so it exceeds the limit instead of replacing another one.
        if max == 0 || (config.discard_new_per_subject && config.allow_schedules) {
            return Ok(Vec::new());
        }
        let (mut gone, mut known, mut stale) = (Vec::new(), Vec::new(), Vec::new());
        // Counter streams do not use the cache. Their totals are written into the batches, so the stored message sizes
        // differ from the sizes that were sent.
        let is_cached = max == 1 && !config.counters;
        for (position, (subject, all, size)) in subjects.sorted().enumerate() {
            let mut drop_posting = |base, last| stale.push(StalePosting { position, base, last });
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
                Some(last) if last.sequence >= epoch_start => {
                    gone.push(single(last.sequence));
                    known.push(last);
                    drop_posting(last.posting, last.sequence);
                    continue;
                }
                Some(_) | None => {}
            }
            // A subject normally has at most `max` messages. On a former mirror it can have more, because the origin
            // sends new messages first and reports the resulting deletions later. After the limit was lowered, the
            // number is unbounded, so the older messages are left to the scan for excess messages.
            let mut before = self.newest_of_subject(view, subject, max)?;
            if !self.has_excess() && before.last().is_some_and(|oldest| oldest.sequence < epoch_start) {
                before = self.newest_of_subject(view, subject, usize::MAX)?;
            }
            for old in before.into_iter().skip(max - new.len()) {
                gone.push(single(old.sequence));
                known.extend(old.located);
                // The subject index entry has no retained messages left, so drop it to speed up later lookups. An
                // entry from before the limit was lowered may still list excess messages.
                if old.is_last && old.posting.get() >= self.excess.end {
                    drop_posting(old.posting, old.sequence);
                }
            }
        }
        if gone.is_empty() {
            return Ok(stale);
        }
        gone.sort_unstable_by_key(|one| one.start);
        // Keys that are overwritten in turn free the oldest messages, and one trim removes all of those.
        let floor = self.floor.get();
        let oldest = gone
            .iter()
            .zip(floor..)
            .take_while(|(one, next)| one.start == *next)
            .count();
        let trimmed = floor..floor + oldest as u64;
        known.retain(|last| last.sequence.get() >= trimmed.end);
        known.sort_unstable_by_key(|last| last.sequence);
        let ranges = [&[trimmed], &gone[oldest..]].concat();
        self.delete_located(view, sink, ranges, &known)?;
        gone.iter()
            .for_each(|one| self.last_messages.replaced(Sequence::new(one.start)));
        Ok(stale)
    }

    /// Returns the position of the first record in a batch that would exceed its subject's message limit.
    ///
    /// `groups` holds the index in `subjects` of each record's subject. `subjects` also counts the messages that
    /// earlier batches of the same log entry have stored. The records at the positions `exempt` are not checked.
    pub fn first_over_subject_limit(
        &self,
        view: &dyn ShardView,
        config: &pb::ShardConfig,
        (subjects, groups, duplicates): (&Subjects, &[u32], &[Duplicate]),
        exempt: &BTreeSet<u32>,
    ) -> Result<Option<u32>, ViewError> {
        let max = config.max_per_subject as usize;
        if max == 0 || !config.discard_new_per_subject {
            return Ok(None);
        }
        let mut duplicates = duplicates.iter().map(|duplicate| duplicate.position).peekable();
        let mut used: HashMap<u32, usize> = HashMap::new();
        for (position, group) in (0..).zip(groups) {
            if duplicates.next_if_eq(&position).is_some() || exempt.contains(&position) {
                continue;
            }
            let used = match used.entry(*group) {
                std::collections::hash_map::Entry::Occupied(used) => used.into_mut(),
                std::collections::hash_map::Entry::Vacant(new) => {
                    let (subject, in_entry) = subjects.of_group(*group);
                    new.insert(in_entry + self.newest_of_subject(view, subject, max)?.len())
                }
            };
            if *used >= max {
                return Ok(Some(position));
            }
            *used += 1;
        }
        Ok(None)
    }
}
