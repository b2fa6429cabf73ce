//! Exempts repeating schedules from the age limit.
//!
//! The age limit deletes a prefix of the shard, so it cannot spare one message. The shard stores the schedule again instead.
//! The copy has an explicit start time, so neither the shard nor its mirrors shift the deliveries.

use std::collections::BTreeMap;

use super::schedule_of;
use super::timing::Timing;
use crate::machine::port::{ShardView, TimerKind, ViewError};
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

/// Returns whether a batch is the copy of a schedule that has reached the age limit.
pub(crate) fn is_renewal(item: &pb::PublishItem) -> bool {
    let has_schedule = item.instructions.as_ref().is_some_and(|all| !all.schedules.is_empty());
    item.stream_revision == OWN_REVISION && has_schedule
}

fn header<'a>(record: &RecordView<'a>, name: &str) -> Option<&'a str> {
    str::from_utf8(value_of(record.headers, name)?).ok()
}

/// Builds the copy of a message that was appended at `stored`, if the message is a repeating schedule.
fn copy_of(record: &RecordView<'_>, stored: TimeUs) -> Option<pb::PublishItem> {
    let (interval_us, start_us) = match When::parse(header(record, SCHEDULE)?)? {
        When::Every(interval_us) => (interval_us, stored.get()),
        When::EveryFrom { interval_us, start_us } => (interval_us, start_us),
        When::At(_) | When::In(_) => return None,
    };
    let when = When::EveryFrom { interval_us, start_us }.to_string();
    let mut headers = Vec::from_iter(record.headers);
    for (name, value) in &mut headers {
        if name.eq_ignore_ascii_case(SCHEDULE) {
            *value = when.as_bytes();
        }
    }
    let mut batch = BatchBuilder::new();
    let fields = RecordFields {
        subject: record.subject,
        key: record.key,
        // With the same ID, the copy could be dropped as a duplicate.
        message_id: None,
        event_time: record.event_time,
        headers: &headers,
        payload: record.payload,
    };
    batch.push(&fields).ok()?;
    let ttl_us = header(record, TTL).and_then(span_us);
    let timing = Timing {
        at_us: Some(start_us),
        after_us: interval_us,
        repeats: true,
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

impl Renewals {
    /// Records a message that expires. Returns true if it is a repeating schedule.
    pub fn note(&mut self, original: Sequence, record: &RecordView<'_>, stored: TimeUs) -> bool {
        // A later message on its subject has replaced or cancelled an earlier schedule.
        self.0.remove(record.subject);
        let Some(item) = copy_of(record, stored) else {
            return false;
        };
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
        for (subject, Renewal { original, mut item }) in self.0 {
            if original >= store.floor() || store.last_by_subject(view, &subject)?.is_some() {
                continue;
            }
            for schedule in item.instructions.iter_mut().flat_map(|all| &mut all.schedules) {
                schedule.owner = owner_of(view, store.shard(), original, (Timing::of(schedule), now))?;
            }
            items.push(item);
        }
        Ok(items)
    }
}
