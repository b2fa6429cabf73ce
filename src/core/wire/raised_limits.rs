//! Enforces the lower limits that apply below cluster version 4, where a node of an earlier release may be present.

use bytes::Bytes;
use mainstem_protocol::feature::Feature;

use super::options::CONSUMER;
use super::spec::{SpecError, check_active};
use super::v1::{ConsumerSpec, StreamSpec};
use crate::model::batch::{BatchView, has_long_subjects};
use crate::model::limits::{ACK_PENDING_MAX, FILTERS_BYTES_MAX, SHORT_SUBJECT_BYTES_MAX};
use crate::model::schedule::{TARGET, value_of};
use crate::model::subject::SubjectError;

const FILTERS_MAX_LEVEL_3: usize = 64;
const DUPLICATE_WINDOW_MAX_US_LEVEL_3: u64 = 86_400_000_000;
const CONSUMER_NAME_BYTES_MAX_LEVEL_3: usize = 64;
const BACKOFF_MAX_LEVEL_3: usize = 16;
const ACK_WAIT_MIN_US_LEVEL_3: u64 = 100_000;

const LONG_FILTER: &str = "a filter of more than 255 bytes";
const MANY_FILTERS: &str = "a list of more than 64 filters";
const SHORT_WAIT: &str = "a wait below 100 ms";

/// Returns whether any subject or filter is too long for a node of an earlier release.
pub fn any_long<'a>(texts: impl IntoIterator<Item = &'a String>) -> bool {
    texts.into_iter().any(|text| text.len() > SHORT_SUBJECT_BYTES_MAX)
}

/// Returns whether a stored batch has a long subject, or a scheduled message that will be delivered on one.
pub fn needs_long_subjects(batch: &Bytes, has_schedules: bool) -> bool {
    let has_long_target = |view: BatchView| {
        let mut targets = view
            .records()
            .flatten()
            .filter_map(|record| value_of(record.headers, TARGET));
        targets.any(|target| target.len() > SHORT_SUBJECT_BYTES_MAX)
    };
    has_long_subjects(batch) || (has_schedules && BatchView::trusted(batch.clone()).is_ok_and(has_long_target))
}

/// Checks that a subject or filter of this length is allowed at a feature level.
pub fn check_length(bytes: usize, level: u32) -> Result<(), SubjectError> {
    if !Feature::RaisedLimits.is_active(level) && bytes > SHORT_SUBJECT_BYTES_MAX {
        return Err(SubjectError::TooLong { bytes });
    }
    Ok(())
}

/// Checks the total length of a list of filters. Every list that an earlier release accepts is within the limit.
pub fn check_total_length(field: &str, filters: &[String]) -> Result<(), SpecError> {
    let bytes: usize = filters.iter().map(String::len).sum();
    if bytes > FILTERS_BYTES_MAX {
        let why = format!("they have {bytes} bytes in total; at most {FILTERS_BYTES_MAX} are allowed");
        return Err(SpecError::new(field, why));
    }
    Ok(())
}

/// Rejects the first field that exceeds its former limit, unless `level` allows that.
fn check_fields(level: u32, fields: &[(&str, bool, &str)]) -> Result<(), SpecError> {
    match fields.iter().find(|(_, exceeds, _)| *exceeds) {
        Some((field, _, what)) if !Feature::RaisedLimits.is_active(level) => {
            let why = format!(
                "{what} needs cluster version {}; see `mainstem cluster upgrade`",
                Feature::RaisedLimits.version()
            );
            Err(SpecError::new(field, why))
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that every node at a feature level can parse the filters that the catalog indexes for a stream.
pub fn check_stream_filters(spec: &StreamSpec, level: u32) -> Result<(), SpecError> {
    let transform = spec.transform.iter().flat_map(|one| [&one.filter, &one.subject]);
    let fields = [
        ("subjects", any_long(&spec.subjects), LONG_FILTER),
        ("transform", any_long(transform), LONG_FILTER),
    ];
    check_fields(level, &fields)
}

/// Checks that a stream's settings are allowed at a feature level.
pub fn check_stream(spec: &StreamSpec, level: u32) -> Result<(), SpecError> {
    check_stream_filters(spec, level)?;
    let sources = spec.sources.iter().flat_map(|one| [&one.filter, &one.subject]);
    let has_long_window = spec.duplicate_window_us() > DUPLICATE_WINDOW_MAX_US_LEVEL_3;
    let fields = [
        ("subjects", spec.subjects.len() > FILTERS_MAX_LEVEL_3, MANY_FILTERS),
        ("sources", any_long(sources), LONG_FILTER),
        ("duplicate_window_us", has_long_window, "a window of more than 1 day"),
    ];
    check_fields(level, &fields)
}

/// Checks that a consumer's settings are allowed at a feature level.
pub fn check_consumer(spec: &ConsumerSpec, level: u32) -> Result<(), SpecError> {
    check_active(CONSUMER, spec, level)?;
    let is_short = |wait: &u64| *wait < ACK_WAIT_MIN_US_LEVEL_3;
    let has_long_name = spec.name.len() > CONSUMER_NAME_BYTES_MAX_LEVEL_3;
    let has_many_steps = spec.backoff_us.len() > BACKOFF_MAX_LEVEL_3;
    let has_many_pending = u64::from(spec.max_ack_pending) > ACK_PENDING_MAX;
    let fields = [
        ("name", has_long_name, "a name of more than 64 bytes"),
        ("filters", any_long(&spec.filters), LONG_FILTER),
        ("filters", spec.filters.len() > FILTERS_MAX_LEVEL_3, MANY_FILTERS),
        ("backoff_us", has_many_steps, "a list of more than 16 steps"),
        ("backoff_us", spec.backoff_us.iter().any(is_short), SHORT_WAIT),
        ("ack_wait_us", spec.ack_wait_us.iter().any(is_short), SHORT_WAIT),
        ("max_ack_pending", has_many_pending, "a value above 1000000"),
    ];
    check_fields(level, &fields)
}
