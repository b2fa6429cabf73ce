//! Protects the names of schedules. A named schedule is delivered only while it is the last message of its subject, so an
//! ordinary message on that subject would cancel it.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_protocol::feature::Feature;

use super::{Schedules, single};
use crate::machine::outcome::Duplicate;
use crate::machine::port::{ShardView, ViewError};
use crate::machine::shard::publish::subjects::Subjects;
use crate::machine::shard::store::MessageStore;
use crate::machine::shard::timers::{OWN_REVISION, positions};
use crate::model::Sequence;
use crate::model::batch::RecordView;
use crate::model::schedule::{TARGET, value_of, waits};
use crate::wire::internal::v1 as pb;

/// Returns whether a message is a schedule that its subject names.
pub(super) fn is_named(record: &RecordView<'_>) -> bool {
    let target = value_of(record.headers, TARGET);
    waits(record.headers) && target.is_some_and(|target| target != record.subject.as_bytes())
}

/// Returns the positions of the named schedules in a batch of `count` records.
pub(crate) fn named_positions(item: &pb::PublishItem, count: u32) -> BTreeSet<u32> {
    let schedules = item.instructions.iter().flat_map(|all| &all.schedules);
    let named = schedules.filter(|schedule| schedule.replaces);
    named.flat_map(|schedule| positions(&schedule.runs, count)).collect()
}

impl Schedules {
    /// Returns the position of the first message of a batch that would cancel a schedule without replacing it. The current log
    /// entry starts at `base`, `groups` has the index of each record's subject, and `named` is [`named_positions`].
    pub fn first_cancelling(
        &self,
        view: &dyn ShardView,
        store: &MessageStore,
        (base, item): (Sequence, &pb::PublishItem),
        (subjects, groups, duplicates): (&Subjects, &[u32], &[Duplicate]),
        named: &BTreeSet<u32>,
    ) -> Result<Option<u32>, ViewError> {
        let none = pb::Instructions::default();
        let instructions = item.instructions.as_ref().unwrap_or(&none);
        let has_schedules = self.has_timers() || !self.pending.is_empty() || !instructions.schedules.is_empty();
        // A copy renews the schedule instead.
        let is_published = item.stream_revision != OWN_REVISION && item.source.is_none();
        if !Feature::LastingSchedules.is_active(store.level()) || !has_schedules || !is_published || item.is_jetstream {
            return Ok(None);
        }
        let count = groups.len() as u32;
        let rollups = [&instructions.replace_subject, &instructions.replace_all];
        let rollups = BTreeSet::from_iter(rollups.into_iter().flat_map(|runs| positions(runs, count)));
        // Whether the last message of each subject that the batch has used so far is a named schedule.
        let mut is_name = BTreeMap::new();
        // The earlier messages to check, each with the position of the message that would follow it.
        let mut followed = BTreeMap::new();
        let mut first = None;
        for (position, group) in (0..).zip(groups) {
            if duplicates
                .binary_search_by_key(&position, |duplicate| duplicate.position)
                .is_ok()
            {
                continue;
            }
            let follows_schedule = is_name.insert(*group, named.contains(&position));
            if named.contains(&position) || rollups.contains(&position) {
                continue;
            }
            match follows_schedule {
                Some(true) => first = first.or(Some(position)),
                Some(false) => {}
                None => {
                    let subject = subjects.of_group(*group).0;
                    let last = match subjects.last(subject) {
                        Some(offset) => Some(base.plus(offset.into())),
                        None => store.last_by_subject(view, subject)?,
                    };
                    followed.extend(
                        last.filter(|last| *last >= store.floor())
                            .map(|last| (last.get(), position)),
                    );
                }
            }
        }
        let ranges = Vec::from_iter(followed.keys().copied().map(single));
        store.each_record(view, &ranges, &mut store.budget_to_completion(), |sequence, record| {
            if is_named(record) {
                first = first.into_iter().chain(followed.get(&sequence.get()).copied()).min();
            }
        })?;
        Ok(first)
    }
}
