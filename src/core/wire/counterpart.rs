//! Decides whether a mirror's local consumer can stand in for the origin's consumer of the same name.

use super::internal::ConsumerRecord;
use super::v1::start_position::At;
use super::v1::{self, AckPolicy};
use crate::model::subject::FilterSet;

/// The reason why a local consumer does not retain the same messages as the origin's consumer of that name.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    #[error("does not exist here")]
    Missing,
    #[error("has narrower filters here")]
    Filters,
    #[error("is ephemeral here")]
    Ephemeral,
    #[error("does not wait for acks here")]
    NoAcks,
    #[error("delivers only headers here")]
    HeadersOnly,
    #[error("starts here after messages that it has not acknowledged")]
    LateStart,
}

/// Returns whether a consumer may have started after the first retained message.
pub fn may_start_late(record: &ConsumerRecord) -> bool {
    let Some(spec) = &record.spec else { return false };
    let start = spec.start.as_ref().and_then(|start| start.at.as_ref());
    !matches!(start, None | Some(At::Beginning(_))) || spec.last_per_subject || record.reset_revision > 0
}

/// Returns whether a consumer with the settings `ours` retains every new message that one with `theirs` does.
pub fn retains_as_much(ours: &v1::ConsumerSpec, theirs: &v1::ConsumerSpec) -> bool {
    spec_mismatch(ours, theirs).is_none()
}

/// Returns why the settings `ours` retain fewer messages than `theirs`, if they do.
pub fn spec_mismatch(ours: &v1::ConsumerSpec, theirs: &v1::ConsumerSpec) -> Option<Mismatch> {
    if !covers(&ours.filters, &theirs.filters) {
        Some(Mismatch::Filters)
    } else if ours.inactive_us.unwrap_or(u64::MAX) < theirs.inactive_us.unwrap_or(u64::MAX) {
        Some(Mismatch::Ephemeral)
    } else if ours.ack() == AckPolicy::None && theirs.ack() != AckPolicy::None {
        Some(Mismatch::NoAcks)
    } else if ours.headers_only && !theirs.headers_only {
        Some(Mismatch::HeadersOnly)
    } else {
        None
    }
}

/// Returns true if every subject filter in `theirs` is covered by a filter in `ours`. An empty list matches every
/// subject.
fn covers(ours: &[String], theirs: &[String]) -> bool {
    let parse = |filters: &[String]| {
        if filters.is_empty() {
            FilterSet::parse([">"])
        } else {
            FilterSet::parse(filters)
        }
    };
    let (Ok(ours), Ok(theirs)) = (parse(ours), parse(theirs)) else {
        return false;
    };
    let mut theirs = theirs.filters().iter();
    theirs.all(|filter| ours.filters().iter().any(|own| own.covers(filter)))
}
