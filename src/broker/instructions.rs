//! Reads what the headers of messages ask of their shard. It goes into the log beside the batch, so that no apply reads headers.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::buckets::delete_marker_ttl;
use super::error::PublishError;
use super::renaming::stored_subject;
use super::replacing::Replacing;
use super::schedules::{check_no_target, check_wait, wait_of};
use crate::base::clock::Clock;
use crate::control::view::StreamView;
use crate::machine::Wait;
use crate::model::batch::{BatchView, RecordView};
use crate::model::instruction::{TTL, may_ask, span_text, span_us};
use crate::model::limits::MAX_AGE_MIN_US;
use crate::model::schedule::{SCHEDULE, value_of, waits};
use crate::wire::internal as pb;

/// What the messages of a batch ask for.
#[derive(Default)]
pub struct Asked {
    /// Runs of positions by time to live: see [`pb::TimeToLive`].
    ttls: BTreeMap<u64, Vec<u32>>,
    /// Likewise, of messages that wait.
    waits: BTreeMap<Wait, Vec<u32>>,
    replacing: Replacing,
}

/// Adds a position behind all others to runs: pairs of a first one, and how many.
pub(super) fn push_run(runs: &mut Vec<u32>, position: u32) {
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
    let text = std::str::from_utf8(value).unwrap_or_default();
    match span_us(text) {
        Some(ttl) if ttl >= MAX_AGE_MIN_US => Ok(Some(ttl)),
        Some(_) => Err(PublishError::BadMessage(format!(
            "the header {TTL} is {text:?}; the shortest time to live is {}",
            span_text(MAX_AGE_MIN_US)
        ))),
        None => Err(PublishError::BadMessage(format!(
            "the header {TTL} is {text:?}; write a time to live in seconds, or as 90s, 15m, 1h30m or 200ms"
        ))),
    }
}

impl Asked {
    /// Reads the headers of the next record, which the stream must allow.
    pub fn add(&mut self, stream: &StreamView, record: &RecordView<'_>, clock: &Clock) -> Result<(), PublishError> {
        let default_ttl = delete_marker_ttl(stream, record.headers);
        if default_ttl.is_none() && !may_ask(record.headers) {
            return Ok(());
        }
        self.replacing.add(stream, record)?;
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
        let wait = wait_of(stream, record, &own)?;
        if let Some(wait) = &wait {
            check_wait(stream, record, &own, wait, clock)?;
        }
        self.push(ttl, wait, record.position);
        Ok(())
    }

    fn push(&mut self, ttl: Option<u64>, wait: Option<Wait>, position: u32) {
        let runs = match (ttl, wait) {
            // Its time to live begins when it is delivered.
            (ttl, Some(wait)) => {
                let ttl_us = ttl.unwrap_or(0);
                self.waits.entry(Wait { ttl_us, ..wait }).or_default()
            }
            (Some(ttl), None) => self.ttls.entry(ttl).or_default(),
            (None, None) => return,
        };
        push_run(runs, position);
    }

    /// `None`: nothing.
    pub fn instructions(self) -> Option<pb::Instructions> {
        let ttls = self.ttls.into_iter();
        let ttls: Vec<_> = ttls.map(|(ttl_us, runs)| pb::TimeToLive { ttl_us, runs }).collect();
        let waits = self.waits.into_iter();
        let mut asked = pb::Instructions {
            ttls,
            schedules: waits.map(|(wait, runs)| wait.with(runs)).collect(),
            ..pb::Instructions::default()
        };
        self.replacing.fill(&mut asked);
        (asked != pb::Instructions::default()).then_some(asked)
    }
}

/// What a batch that another stream or cluster has accepted asks of this one. What cannot be read was of no effect there, either.
/// `has_schedules`: messages may wait there.
pub fn of_accepted(stream: &StreamView, batch: &Bytes, has_schedules: bool) -> Option<pb::Instructions> {
    if !stream.spec.allow_ttl && !has_schedules {
        return None;
    }
    let view = BatchView::trusted(batch.clone()).ok()?;
    let mut asked = Asked::default();
    for record in view.records().map_while(Result::ok) {
        let default_ttl = delete_marker_ttl(stream, record.headers);
        if default_ttl.is_none() && !may_ask(record.headers) {
            continue;
        }
        let ttl = ttl_of(&record).ok().flatten().or(default_ttl);
        let ttl = ttl.filter(|_| stream.spec.allow_ttl);
        let wait = wait_of(stream, &record, record.subject).ok().flatten();
        asked.push(ttl, wait.filter(|_| has_schedules), record.position);
    }
    asked.instructions()
}
