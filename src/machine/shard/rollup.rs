//! Messages that replace earlier ones: those of their subject, or all of the shard. That happens in the entry that stores them, so no
//! reader sees the one without the other.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use super::ShardMachine;
use super::last::{OfSubject, all_of_subject};
use super::newest::Last;
use super::per_subject::one;
use super::subjects::Subjects;
use super::timed::positions;
use super::trim::{Rule, Work, batches_max};
use crate::machine::outcome::Duplicate;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// What the entry replaces that is being applied.
#[derive(Debug, Default)]
pub(super) struct Replaced {
    /// What subjects had before the entry. Nothing once it is in `gone`.
    before: BTreeMap<String, OfSubject>,
    gone: Vec<Range<u64>>,
    /// The messages of `gone` whose batches need not be read.
    located: Vec<Last>,
}

/// Whether messages of a batch replace earlier ones.
fn replaces(asked: &pb::Instructions) -> bool {
    !asked.replace_subject.is_empty() || !asked.replace_all.is_empty()
}

impl ShardMachine {
    /// Whether a batch asks for what the stream does not allow.
    pub(super) fn forbids_rollup(&self, asked: &pb::Instructions) -> bool {
        replaces(asked) && !self.config.allow_rollup
    }

    /// Looks for the messages of earlier entries that an item replaces. Returns the first one of the item for which there are more than
    /// a publish may remove.
    pub(super) fn find_replaced(
        &mut self,
        view: &dyn ShardView,
        item: &pb::PublishItem,
        (subjects, groups): (&Subjects, &[u32]),
        duplicates: &[Duplicate],
    ) -> Result<Option<u32>, ViewError> {
        let Some(asked) = &item.instructions else {
            return Ok(None);
        };
        let mut left = batches_max(&self.config);
        let mut counted = HashSet::new();
        for position in positions(&asked.replace_subject, groups.len() as u32) {
            let group = groups[position as usize];
            let is_duplicate = duplicates.binary_search_by_key(&position, |one| one.position).is_ok();
            if is_duplicate || !counted.insert(group) {
                continue;
            }
            let subject = subjects.of_group(group).0;
            let known = self
                .written
                .rollup
                .before
                .get(subject)
                .map(|before| before.messages.len());
            let count = match known {
                Some(count) => count,
                None => {
                    let deleted = self.has_holes().then_some(&self.written.holes);
                    let Some(before) = all_of_subject(view, (self.shard, self.floor), subject, deleted, left)? else {
                        return Ok(Some(position));
                    };
                    let count = before.messages.len();
                    self.written.rollup.before.insert(subject.to_owned(), before);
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

    /// Removes everything, if a message of an item that is about to be stored replaces all others. Returns its position.
    pub(super) fn make_way(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        item: &pb::PublishItem,
        (count, duplicates): (u32, &[Duplicate]),
    ) -> Result<Option<u32>, ViewError> {
        let asked = item.instructions.as_ref();
        let mut found = asked.into_iter().flat_map(|asked| positions(&asked.replace_all, count));
        let is_new = |position: &u32| duplicates.binary_search_by_key(position, |one| one.position).is_err();
        let last = found.rfind(is_new);
        if last.is_some() {
            // However many there are: none is looked at.
            self.jump_to(view, sink, self.tail)?;
            self.written.rollup = Replaced::default();
        }
        Ok(last)
    }

    /// Removes what the messages of an item replace whose batch has just been stored. What their subjects had before goes at the end of the
    /// entry, whose postings begin at `base`. `all`: the last message that replaces all others.
    pub(super) fn replace(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        (item, all): (&pb::PublishItem, Option<u32>),
        base: Sequence,
        (subjects, groups): (&mut Subjects, &[u32]),
    ) -> Result<(), ViewError> {
        let asked = item.instructions.as_ref().filter(|asked| replaces(asked));
        let (Some(asked), Some(batch)) = (asked, self.written.batches.last().cloned()) else {
            return Ok(());
        };
        if let Some(at) = all.and_then(|all| batch.sequence_of(all)) {
            subjects.drop_before(at.since(base) as u32);
            self.trim(view, sink, Rule::Below(at), &mut Work::whole(&self.config))?;
        }
        // The last one of a subject leaves nothing to the others.
        for position in positions(&asked.replace_subject, batch.record_count).rev() {
            let Some(at) = batch.sequence_of(position) else {
                continue;
            };
            let group = groups[position as usize];
            let replaced = &mut self.written.rollup;
            let earlier = subjects.take_before(group, at.since(base) as u32);
            replaced
                .gone
                .extend(earlier.map(|offset| one(base.plus(u64::from(offset)))));
            let subject = subjects.of_group(group).0;
            let before = replaced.before.get_mut(subject).map(std::mem::take).unwrap_or_default();
            replaced.gone.extend(before.messages.into_iter().map(one));
            replaced.located.extend(before.located);
            // Who looks for the last message of the subject need not pass them, and nor does the next message that replaces others.
            for posting in before.postings {
                sink.drop_posting(self.shard, subject, posting);
            }
        }
        Ok(())
    }

    /// Removes what the items of an entry have replaced.
    pub(super) fn remove_replaced(&mut self, view: &dyn ShardView, sink: &mut dyn ShardSink) -> Result<(), ViewError> {
        let Replaced { gone, mut located, .. } = std::mem::take(&mut self.written.rollup);
        if gone.is_empty() {
            return Ok(());
        }
        located.sort_unstable_by_key(|last| last.sequence);
        located.iter().for_each(|last| self.newest.forget(last.sequence));
        self.remove_known(view, sink, gone, &located)
    }
}
