//! Rollups: messages that replace the earlier messages of their subject or of the whole shard.
//!
//! The earlier messages are deleted in the log entry that stores the rollup, so readers see both changes atomically.
//!
//! A rollup is not spread over several entries, because every read, count and mirror would have to allow for the
//! pending deletion. The number of messages that one batch may replace is limited instead. Mirrors ignore the header,
//! and receive the deletions after the new message.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use super::subjects::Subjects;
use crate::machine::outcome::Duplicate;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::budget::batches_max;
use crate::machine::shard::lookup::cache::MessageLocation;
use crate::machine::shard::lookup::history::SubjectHistory;
use crate::machine::shard::store::trim::Rule;
use crate::machine::shard::store::{MessageStore, single};
use crate::machine::shard::timers::positions;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// The messages that the rollups of the current log entry replace.
#[derive(Debug, Default)]
pub(crate) struct RollupState {
    /// The messages that each subject had before the current log entry. They move to `gone` once a rollup replaces
    /// them.
    before: BTreeMap<String, SubjectHistory>,
    gone: Vec<Range<u64>>,
    /// The messages of `gone` that can be deleted without reading their batches.
    located: Vec<MessageLocation>,
}

/// Returns whether a batch contains a rollup.
pub(super) fn replaces(instructions: &pb::Instructions) -> bool {
    !instructions.replace_subject.is_empty() || !instructions.replace_all.is_empty()
}

impl RollupState {
    /// Finds the previously stored messages that the rollups in a batch replace. If there are more than one publish may
    /// delete, returns the position of the record whose rollup crosses that limit.
    pub fn find_replaced(
        &mut self,
        view: &dyn ShardView,
        store: &MessageStore,
        config: &pb::ShardConfig,
        item: &pb::PublishItem,
        (subjects, groups): (&Subjects, &[u32]),
        duplicates: &[Duplicate],
    ) -> Result<Option<u32>, ViewError> {
        let Some(instructions) = &item.instructions else {
            return Ok(None);
        };
        let mut left = batches_max(config);
        let mut counted = HashSet::new();
        for position in positions(&instructions.replace_subject, groups.len() as u32) {
            let group = groups[position as usize];
            let is_duplicate = duplicates.binary_search_by_key(&position, |one| one.position).is_ok();
            if is_duplicate || !counted.insert(group) {
                continue;
            }
            let subject = subjects.of_group(group).0;
            let known = self.before.get(subject).map(|before| before.messages.len());
            let count = match known {
                Some(count) => count,
                None => {
                    let Some(before) = store.all_of_subject(view, subject, left)? else {
                        return Ok(Some(position));
                    };
                    let count = before.messages.len();
                    self.before.insert(subject.to_owned(), before);
                    count
                }
            };
            left = match left.checked_sub(count) {
                Some(left) => left,
                None => return Ok(Some(position)),
            };
        }
        Ok(None)
    }

    /// Deletes all messages if the batch that is about to be stored contains a rollup of the whole shard. Returns the
    /// position of the batch's last record that is a rollup of the whole shard.
    pub fn clear_for_rollup(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        item: &pb::PublishItem,
        (count, duplicates): (u32, &[Duplicate]),
    ) -> Result<Option<u32>, ViewError> {
        let instructions = item.instructions.as_ref();
        let mut found = instructions
            .into_iter()
            .flat_map(|instructions| positions(&instructions.replace_all, count));
        let is_new = |position: &u32| duplicates.binary_search_by_key(position, |one| one.position).is_err();
        let last = found.rfind(is_new);
        if last.is_some() {
            // Advancing the first retained sequence takes constant time, regardless of the number of messages.
            store.jump_to(view, sink, store.tail())?;
            *self = Self::default();
        }
        Ok(last)
    }

    /// Applies the rollups in a batch that has just been stored.
    ///
    /// Messages replaced by subject are collected here and deleted at the end of the log entry, whose first sequence is
    /// `base`. `all` is the position of the last record that replaces the whole shard.
    pub fn apply(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
        (item, all): (&pb::PublishItem, Option<u32>),
        base: Sequence,
        (subjects, groups): (&mut Subjects, &[u32]),
    ) -> Result<(), ViewError> {
        let instructions = item.instructions.as_ref().filter(|instructions| replaces(instructions));
        let (Some(instructions), Some(batch)) = (instructions, store.last_appended().cloned()) else {
            return Ok(());
        };
        if let Some(at) = all.and_then(|all| batch.sequence_of(all)) {
            subjects.drop_before(at.since(base) as u32);
            let mut work = store.budget_to_completion();
            store.trim(view, sink, Rule::Below(at), &mut work)?;
        }
        // Start at the end of the batch, because a subject's last rollup also replaces its earlier rollups.
        for position in positions(&instructions.replace_subject, batch.record_count).rev() {
            let Some(at) = batch.sequence_of(position) else {
                continue;
            };
            let group = groups[position as usize];
            let earlier = subjects.take_before(group, at.since(base) as u32);
            self.gone
                .extend(earlier.map(|offset| single(base.plus(u64::from(offset)))));
            let subject = subjects.of_group(group).0;
            let before = self.before.get_mut(subject).map(std::mem::take).unwrap_or_default();
            self.gone.extend(before.messages.into_iter().map(single));
            self.located.extend(before.located);
            // Drop the subject index entries of the replaced messages, so that later lookups and rollups need not skip
            // them.
            for posting in before.postings {
                sink.drop_posting(store.shard(), subject, posting);
            }
        }
        Ok(())
    }

    /// Deletes the messages that the log entry's rollups have replaced.
    pub fn remove_replaced(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        store: &mut MessageStore,
    ) -> Result<(), ViewError> {
        let Self { gone, located, .. } = std::mem::take(self);
        if gone.is_empty() {
            return Ok(());
        }
        store.delete_replaced(view, sink, gone, located)
    }
}
