//! Enforces a stream's restrictions: sealing, `deny_delete`, `deny_purge` and `discard_new_per_subject`.

use std::collections::HashMap;

use super::ShardMachine;
use super::lookup::history::newest_of_subject;
use super::publish::subjects::Subjects;
use crate::machine::outcome::{Duplicate, PurgeOutcome, PurgeRejection};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

impl ShardMachine {
    /// Returns the reason why the stream does not allow `purge`, if there is one.
    pub(super) fn check_purge_allowed(&self, purge: &pb::Purge) -> Option<PurgeRejection> {
        let is_single = purge.only_sequence.is_some();
        match &self.config {
            config if config.sealed => Some(PurgeRejection::Sealed),
            config if config.deny_delete && is_single => Some(PurgeRejection::DeleteDenied),
            config if config.deny_purge && !is_single => Some(PurgeRejection::PurgeDenied),
            _ => None,
        }
    }

    /// Deletes a single message and removes its ID from the deduplication window.
    pub(super) fn delete_one(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        sequence: u64,
    ) -> Result<PurgeOutcome, ViewError> {
        let before = self.messages;
        if sequence < self.tail.get() {
            let message = sequence..sequence + 1;
            self.delete_ranges(view, sink, vec![message])?;
        }
        if self.messages < before {
            let gone = [Sequence::new(sequence)];
            self.purge_ids(sink, |ids, rewrite| ids.purge(&gone, rewrite));
        }
        self.write(sink);
        Ok(PurgeOutcome {
            messages: before - self.messages,
            next: None,
        })
    }

    /// Returns the position of the first record in a batch that would exceed its subject's message limit.
    ///
    /// `groups` holds the index in `subjects` of each record's subject. `subjects` also counts the messages that
    /// earlier batches of the same log entry have stored.
    pub(super) fn first_over_subject_limit(
        &self,
        view: &dyn ShardView,
        subjects: &Subjects,
        groups: &[u32],
        duplicates: &[Duplicate],
    ) -> Result<Option<u32>, ViewError> {
        let max = self.config.max_per_subject as usize;
        if max == 0 || !self.config.discard_new_per_subject {
            return Ok(None);
        }
        let deleted = self.has_holes().then_some(&self.written.holes);
        let mut duplicates = duplicates.iter().map(|duplicate| duplicate.position).peekable();
        let mut used: HashMap<u32, usize> = HashMap::new();
        for (position, group) in (0..).zip(groups) {
            if duplicates.next_if_eq(&position).is_some() {
                continue;
            }
            let used = match used.entry(*group) {
                std::collections::hash_map::Entry::Occupied(used) => used.into_mut(),
                std::collections::hash_map::Entry::Vacant(new) => {
                    let (subject, in_entry) = subjects.of_group(*group);
                    let place = (self.shard, self.floor);
                    new.insert(in_entry + newest_of_subject(view, place, subject, deleted, max)?.len())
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
