//! Stores a named schedule again if it would otherwise end unasked.
//!
//! The age limit deletes a prefix of the shard, so it cannot spare one message. A delivery or a source's copy cannot be
//! rejected, but would follow the schedule on its subject. The renewed schedule has an explicit start time, so neither the
//! shard nor its mirrors shift the deliveries.

use std::collections::BTreeMap;
use std::ops::Range;

use mainstem_protocol::feature::Feature;

use super::names::is_named;
use super::timing::Timing;
use super::{Schedules, schedule_of, single};
use crate::machine::port::{ShardView, TimerKind, ViewError};
use crate::machine::shard::publish::subjects::Subjects;
use crate::machine::shard::store::MessageStore;
use crate::machine::shard::timers::OWN_REVISION;
use crate::model::TimeUs;
use crate::model::batch::{BatchBuilder, Codec, RecordFields, RecordView};
use crate::model::instruction::{TTL, TTL_IGNORED, span_us};
use crate::model::schedule::{SCHEDULE, When, value_of};
use crate::model::{Sequence, ShardId};
use crate::wire::internal::v1 as pb;

/// The copies of the repeating schedules that the current log entry deletes for their age.
#[derive(Default)]
pub(crate) struct Renewals(BTreeMap<String, Renewal>);

struct Renewal {
    original: Sequence,
    item: pb::PublishItem,
}

/// Returns whether a batch is a renewed schedule.
pub(crate) fn is_renewal(item: &pb::PublishItem) -> bool {
    let has_schedule = item.instructions.as_ref().is_some_and(|all| !all.schedules.is_empty());
    item.stream_revision == OWN_REVISION && has_schedule
}

/// Returns whether a batch is a delivery or comes from a source, so that no client could handle its rejection.
pub(crate) fn is_copy(item: &pb::PublishItem) -> bool {
    item.waited.is_some() || item.source.is_some()
}

fn repetitions(item: &mut pb::PublishItem) -> impl Iterator<Item = &mut pb::Schedule> {
    let schedules = item.instructions.iter_mut().flat_map(|all| &mut all.schedules);
    schedules.filter(|schedule| schedule.repeats)
}

fn header<'a>(record: &RecordView<'a>, name: &str) -> Option<&'a str> {
    str::from_utf8(value_of(record.headers, name)?).ok()
}

/// Builds the copy of a message that was appended at `stored`, if the message is a schedule.
fn copy_of(record: &RecordView<'_>, stored: TimeUs) -> Option<pb::PublishItem> {
    let (interval_us, start_us) = match When::parse(header(record, SCHEDULE)?)? {
        When::Every(interval_us) => (Some(interval_us), stored.get()),
        When::EveryFrom { interval_us, start_us } => (Some(interval_us), start_us),
        When::At(at_us) => (None, at_us),
        When::In(delay_us) => (None, stored.plus_us(delay_us).get()),
    };
    let when = interval_us.map_or(When::At(start_us), |interval_us| When::EveryFrom {
        interval_us,
        start_us,
    });
    let when = when.to_string();
    let mut headers = Vec::from_iter(record.headers);
    for (name, value) in &mut headers {
        if name.eq_ignore_ascii_case(SCHEDULE) {
            *value = when.as_bytes();
        }
    }
    let mut batch = BatchBuilder::new();
    let fields = RecordFields {
        // With the same ID, the copy could be dropped as a duplicate.
        message_id: None,
        ..record.with_headers(&headers)
    };
    batch.push(&fields).ok()?;
    let ttl_us = header(record, TTL).and_then(span_us);
    let timing = Timing {
        at_us: Some(start_us),
        after_us: interval_us.unwrap_or(0),
        repeats: interval_us.is_some(),
        replaces: true,
        ttl_us: ttl_us
            .filter(|_| record.headers.get(TTL_IGNORED).is_none())
            .unwrap_or(0),
    };
    Some(pb::PublishItem {
        // Do not compress: all replicas must store the same bytes.
        batch: batch.build(Codec::None)?,
        stream_revision: OWN_REVISION,
        instructions: Some(pb::Instructions {
            schedules: vec![timing.with(vec![0, 1])],
            ..pb::Instructions::default()
        }),
        ..pb::PublishItem::default()
    })
}

/// Returns the owner of the schedule at `sequence`, which only its timer records.
fn owner_of(
    view: &dyn ShardView,
    shard: ShardId,
    sequence: Sequence,
    (timing, now): (Timing, TimeUs),
) -> Result<Option<pb::ScheduleOwner>, ViewError> {
    // The timer is due at the next delivery, unless deliveries are suspended or a clock was corrected.
    let start = timing.first(now);
    let expected = if start > now { start } else { timing.next(start, now) };
    for (earliest, latest) in [(expected, expected), (TimeUs::new(0), TimeUs::new(u64::MAX))] {
        let (mut at, mut first) = (earliest, Sequence::new(0));
        while let Some((due, from, raw)) = view.due_from(shard, TimerKind::Delivery, at, first)?
            && due <= latest
        {
            (at, first) = (due, from.plus(1));
            let (_, schedule) = schedule_of(shard, due, &raw)?;
            let has_sequence = |&[offset, length]: &[u32; 2]| {
                let start = from.plus(offset.into());
                (start..start.plus(length.into())).contains(&sequence)
            };
            if schedule.runs.as_chunks().0.iter().any(has_sequence) {
                return Ok(schedule.owner);
            }
        }
    }
    Ok(None)
}

impl Renewal {
    fn with_owner(mut self, view: &dyn ShardView, shard: ShardId, now: TimeUs) -> Result<pb::PublishItem, ViewError> {
        for schedule in repetitions(&mut self.item) {
            schedule.owner = owner_of(view, shard, self.original, (Timing::of(schedule), now))?;
        }
        Ok(self.item)
    }
}

impl Schedules {
    /// Renews the named schedules that only copies follow on their subjects. `copies` has the ascending offsets of the
    /// current log entry's copies.
    pub fn displaced(
        &self,
        view: &dyn ShardView,
        (store, config): (&MessageStore, &pb::ShardConfig),
        (subjects, copies): (&mut Subjects, &[Range<u32>]),
        now: TimeUs,
    ) -> Result<Vec<pb::PublishItem>, ViewError> {
        // The renewed schedule would delete the copy.
        let keeps_one = config.max_per_subject == 1 && !config.discard_new_per_subject;
        if copies.is_empty() || !self.has_timers() || keeps_one || !Feature::LastingSchedules.is_active(store.level()) {
            return Ok(Vec::new());
        }
        let is_copy = |offset: &u32| {
            let place = copies.partition_point(|range| range.end <= *offset);
            copies.get(place).is_some_and(|range| range.contains(offset))
        };
        let mut followed = Vec::new();
        for (subject, offsets, _) in subjects.sorted() {
            if offsets.iter().all(is_copy) {
                followed.extend(store.last_by_subject(view, subject)?.map(|last| single(last.get())));
            }
        }
        followed.sort_unstable_by_key(|range| range.start);
        let mut named = Vec::new();
        store.each_record(
            view,
            &followed,
            &mut store.budget_to_completion(),
            |sequence, record| {
                named.extend(is_named(record).then_some(sequence));
            },
        )?;
        let mut items = Vec::new();
        for original in named {
            let (stored, mut copy) = (store.batch_at(view, original)?.append_time, None);
            let mut work = store.budget_to_completion();
            store.each_record(view, &[single(original.get())], &mut work, |_, record| {
                copy = copy_of(record, stored);
            })?;
            if let Some(item) = copy {
                items.push(Renewal { original, item }.with_owner(view, store.shard(), now)?);
            }
        }
        Ok(items)
    }
}

impl Renewals {
    /// Records a message that expires. Returns true if it is a repeating schedule.
    pub fn note(&mut self, original: Sequence, record: &RecordView<'_>, stored: TimeUs) -> bool {
        // A later message on its subject has replaced or cancelled an earlier schedule.
        self.0.remove(record.subject);
        let Some(mut item) = copy_of(record, stored) else {
            return false;
        };
        if repetitions(&mut item).next().is_none() {
            return false;
        }
        self.0.insert(record.subject.to_owned(), Renewal { original, item });
        true
    }

    /// Returns the copies of the schedules that were deleted while they were the last messages of their subjects.
    pub fn into_items(
        self,
        view: &dyn ShardView,
        store: &MessageStore,
        now: TimeUs,
    ) -> Result<Vec<pb::PublishItem>, ViewError> {
        let mut items = Vec::new();
        for (subject, renewal) in self.0 {
            if renewal.original < store.floor() && store.last_by_subject(view, &subject)?.is_none() {
                items.push(renewal.with_owner(view, store.shard(), now)?);
            }
        }
        Ok(items)
    }
}
