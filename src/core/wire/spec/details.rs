//! The bounds of a stream's numeric fields, and the error details of a rejected stream spec.

use super::timed::MARKER_TTL_MIN_US;
use super::{
    apply_mask, as_declared, fields, is_fixed, normalise, permanent_setting_error, supported_at, with_queue_default,
};
use crate::model::limits::{
    DUPLICATE_IDS_MAX, DUPLICATE_WINDOW_MAX_US, FIRST_SEQUENCE_MAX, MAX_AGE_MIN_US, MESSAGE_BYTES_MAX, PER_SUBJECT_MAX,
    REPLICAS_MAX, SHARDS_MAX,
};
use crate::wire::spec_details::{Bounded, Details, differences, invalid};
use crate::wire::v1::StreamSpec;

pub(super) fn bounded(spec: &StreamSpec) -> Vec<Bounded> {
    let limits = spec.limits.unwrap_or_default();
    let (ids, message_bytes) = (
        spec.duplicate_ids_max.map(u64::from),
        limits.max_message_bytes.map(u64::from),
    );
    vec![
        (
            "duplicate_window_us",
            spec.duplicate_window_us,
            0..=DUPLICATE_WINDOW_MAX_US,
        ),
        ("duplicate_ids_max", ids, 1..=DUPLICATE_IDS_MAX.into()),
        (
            "delete_marker_ttl_us",
            spec.delete_marker_ttl_us,
            MARKER_TTL_MIN_US..=u64::MAX,
        ),
        ("shards", Some(spec.shards.max(1).into()), 1..=SHARDS_MAX.into()),
        ("replicas", Some(spec.replicas.max(1).into()), 1..=REPLICAS_MAX.into()),
        (
            "target_replicas",
            Some(spec.target_replicas.into()),
            0..=REPLICAS_MAX.into(),
        ),
        ("limits.max_age_us", limits.max_age_us, MAX_AGE_MIN_US..=u64::MAX),
        ("limits.max_bytes", limits.max_bytes, 1..=u64::MAX),
        ("limits.max_messages", limits.max_messages, 1..=u64::MAX),
        ("limits.max_message_bytes", message_bytes, 1..=MESSAGE_BYTES_MAX as u64),
        (
            "max_per_subject",
            Some(spec.max_per_subject.into()),
            0..=PER_SUBJECT_MAX.into(),
        ),
        ("first_sequence", Some(spec.first_sequence), 0..=FIRST_SEQUENCE_MAX),
    ]
}

/// Describes why `requested` is invalid at a feature level, or how it differs from the `current` stream.
pub fn create_details(current: Option<&StreamSpec>, requested: &StreamSpec, level: u32) -> Option<Details> {
    let requested = &with_queue_default(requested, current, level);
    Some(match normalise(requested).and_then(|spec| supported_at(spec, level)) {
        Err(error) => invalid(error, bounded(requested)),
        Ok(mut spec) => {
            if requested.replicas == 0 {
                spec.replicas = current?.replicas;
            }
            let requested = as_declared(&spec, current?);
            differences(fields(current?), fields(&requested), |_| true, is_fixed)
        }
    })
}

/// Describes why an update of the `current` stream is invalid at a feature level.
pub fn update_details(current: &StreamSpec, wanted: &StreamSpec, paths: &[String], level: u32) -> Option<Details> {
    let error = match apply_mask(current, wanted, paths).and_then(|spec| supported_at(spec, level)) {
        Ok(spec) => permanent_setting_error(current, &spec)?,
        Err(error) => error,
    };
    Some(invalid(error, bounded(wanted)))
}
