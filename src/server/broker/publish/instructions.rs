//! Parses the TTL, schedule and rollup headers of a batch into instructions for the state machine. The instructions are
//! stored in the Raft log next to the batch, so the state machine never parses headers.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::buckets::delete_marker_ttl;
use super::rollup::Rollups;
use super::schedule_owners::{has_repetitions, set_owners, stored_owner};
use super::schedules::{check_no_target, check_schedule, parse_schedule};
use super::transform::stored_subject;
use crate::base::clock::Clock;
use crate::control::view::StreamView;
use crate::error::PublishError;
use crate::machine::Timing;
use crate::model::batch::{BatchView, RecordView};
use crate::model::instruction::{TTL, TTL_IGNORED, may_ask, span_text, span_us};
use crate::model::limits::MAX_AGE_MIN_US;
use crate::model::schedule::{SCHEDULE, value_of, waits};
use crate::wire::internal as pb;

/// Collects the TTLs, schedules and rollups from the headers of a batch, record by record.
#[derive(Default)]
pub struct InstructionsBuilder {
    /// For each TTL, the records that have it, as `(first position, count)` pairs. See [`pb::TimeToLive`].
    ttls: BTreeMap<u64, Vec<u32>>,
    /// For each delivery schedule, the records that have it, as `(first position, count)` pairs.
    waits: BTreeMap<Timing, Vec<u32>>,
    rollups: Rollups,
}

/// Adds a record position to a flat list of `(first position, count)` pairs. Positions must be pushed in ascending
/// order.
pub(crate) fn push_run(runs: &mut Vec<u32>, position: u32) {
    if let [.., first, count] = runs.as_mut_slice()
        && *first + *count == position
    {
        *count += 1;
    } else {
        runs.extend([position, 1]);
    }
}

fn ttl_of(record: &RecordView<'_>) -> Result<Option<u64>, PublishError> {
    let Some(value) = value_of(record.headers, TTL) else {
        return Ok(None);
    };
    if record.headers.get(TTL_IGNORED).is_some() {
        return Ok(None);
    }
    let text = std::str::from_utf8(value).unwrap_or_default();
    match span_us(text) {
        Some(ttl) if ttl >= MAX_AGE_MIN_US => Ok(Some(ttl)),
        Some(_) => Err(PublishError::BadMessage(format!(
            "the header {TTL} is {text:?}; the minimum TTL is {}",
            span_text(MAX_AGE_MIN_US)
        ))),
        None => Err(PublishError::BadMessage(format!(
            "the header {TTL} is {text:?}; expected a number of seconds or a duration such as 90s, 15m, 1h30m or \
             200ms"
        ))),
    }
}

impl InstructionsBuilder {
    /// Parses the headers of the next record. Fails if the stream does not allow them.
    pub fn add(&mut self, stream: &StreamView, record: &RecordView<'_>, clock: &Clock) -> Result<(), PublishError> {
        let default_ttl = delete_marker_ttl(stream, record.headers);
        if default_ttl.is_none() && !may_ask(record.headers) {
            return Ok(());
        }
        self.rollups.add(stream, record)?;
        let not_allowed = |header, setting| {
            let stream = stream.spec.name.clone();
            Err(PublishError::NotAllowed {
                header,
                stream,
                setting,
            })
        };
        let ttl = ttl_of(record)?.or(default_ttl);
        if ttl.is_some() && !stream.spec.allow_ttl {
            return not_allowed(TTL, "--allow-ttl");
        }
        if !waits(record.headers) {
            check_no_target(record)?;
            self.push(ttl, None, record.position);
            return Ok(());
        }
        if !stream.spec.allow_schedules {
            return not_allowed(SCHEDULE, "--allow-schedules");
        }
        let own = stored_subject(stream, record.subject)?;
        let wait = parse_schedule(stream, record, &own)?;
        if let Some(wait) = &wait {
            check_schedule(stream, record, &own, wait, clock)?;
        }
        self.push(ttl, wait, record.position);
        Ok(())
    }

    fn push(&mut self, ttl: Option<u64>, wait: Option<Timing>, position: u32) {
        let runs = match (ttl, wait) {
            // The TTL of a scheduled message starts at its delivery.
            (ttl, Some(wait)) => {
                let ttl_us = ttl.unwrap_or(0);
                self.waits.entry(Timing { ttl_us, ..wait }).or_default()
            }
            (Some(ttl), None) => self.ttls.entry(ttl).or_default(),
            (None, None) => return,
        };
        push_run(runs, position);
    }

    /// Returns the collected TTLs, schedules and rollups, or `None` if no record has any.
    pub fn instructions(self) -> Option<pb::Instructions> {
        let ttls = self.ttls.into_iter();
        let ttls: Vec<_> = ttls.map(|(ttl_us, runs)| pb::TimeToLive { ttl_us, runs }).collect();
        let waits = self.waits.into_iter();
        let mut instructions = pb::Instructions {
            ttls,
            schedules: waits.map(|(wait, runs)| wait.with(runs)).collect(),
            ..pb::Instructions::default()
        };
        self.rollups.fill(&mut instructions);
        (instructions != pb::Instructions::default()).then_some(instructions)
    }
}

/// Parses the TTL, schedule and rollup headers of a batch that another stream or cluster has already accepted.
///
/// Invalid headers are ignored, because they had no effect at the origin either. `has_schedules` is `true` if the
/// origin may contain scheduled messages.
pub fn for_accepted_batch(stream: &StreamView, batch: &Bytes, has_schedules: bool) -> Option<pb::Instructions> {
    for_stored_batch(stream, batch, (stream.spec.allow_ttl, has_schedules))
}

/// Parses the TTL and rollup headers of a batch from a source. Only a mirror applies a rollup of all messages, which
/// would otherwise delete the messages of other sources.
pub fn for_sourced_batch(stream: &StreamView, batch: &Bytes) -> Option<pb::Instructions> {
    // The source's pending scheduled messages are never copied.
    let instructions = for_accepted_batch(stream, batch, false);
    if !stream.spec.allow_rollup {
        return instructions;
    }
    let (mut instructions, mut rollups) = (instructions.unwrap_or_default(), Rollups::default());
    let view = BatchView::trusted(batch.clone()).ok()?;
    for record in view.records().map_while(Result::ok) {
        // An invalid header had no effect in the source either.
        let _ = rollups.add(stream, &record);
    }
    rollups.fill(&mut instructions);
    if !stream.is_jetstream_mirror() {
        instructions.replace_all.clear();
    }
    Some(instructions)
}

/// Like [`for_accepted_batch`], but `has_ttls` decides whether TTLs are parsed, whatever the stream allows.
pub fn for_stored_batch(
    stream: &StreamView,
    batch: &Bytes,
    (has_ttls, has_schedules): (bool, bool),
) -> Option<pb::Instructions> {
    if !has_ttls && !has_schedules {
        return None;
    }
    // A batch that keeps Kafka's encoding has no such headers.
    let view = BatchView::trusted(batch.clone())
        .ok()
        .filter(|view| view.kafka().is_none())?;
    let mut builder = InstructionsBuilder::default();
    for record in view.records().map_while(Result::ok) {
        let default_ttl = delete_marker_ttl(stream, record.headers);
        if default_ttl.is_none() && !may_ask(record.headers) {
            continue;
        }
        let ttl = ttl_of(&record).ok().flatten().or(default_ttl);
        let ttl = if has_ttls { ttl } else { None };
        let wait = parse_schedule(stream, &record, record.subject).ok().flatten();
        let wait = if has_schedules { wait } else { None };
        builder.push(ttl, wait, record.position);
        if has_schedules {
            // A mirror must know that the record may have deleted a scheduled message.
            let _ = builder.rollups.add(stream, &record);
        }
    }
    let mut instructions = builder.instructions()?;
    if has_repetitions(&instructions) {
        set_owners(&mut instructions, batch, stored_owner);
    }
    Some(instructions)
}
