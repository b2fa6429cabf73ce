//! Validates the stream settings for schedules and delete markers.

use super::SpecError;
use crate::model::instruction::MARKER_BYTES;
use crate::wire::v1::{RetentionPolicy, StreamSpec};

fn check_schedules(spec: &StreamSpec) -> Result<(), SpecError> {
    if spec.allow_schedules && spec.counters {
        let why = "cannot be combined with counters: a scheduled message has no total and would reset its counter";
        return Err(SpecError::new("allow_schedules", why));
    }
    Ok(())
}

const FIELD: &str = "delete_marker_ttl_us";
/// Minimum TTL of a delete marker. There is a minimum because storing and expiring delete markers costs extra log
/// entries.
pub(super) const MARKER_TTL_MIN_US: u64 = 1_000_000;

pub(super) fn check(spec: &StreamSpec, by_key: bool) -> Result<(), SpecError> {
    check_schedules(spec)?;
    if spec.delete_marker_ttl_us.is_none() {
        return Ok(());
    }
    let reject = |why: &str| Err(SpecError::new(FIELD, why));
    if !spec.allow_ttl {
        return reject(
            "delete markers have a TTL, which the stream does not allow: also set allow_ttl, or disable delete \
             markers",
        );
    }
    if by_key {
        return reject(
            "not supported on a stream partitioned by key: a subject's messages are spread over several shards, so \
             no shard knows which is the last",
        );
    }
    let retention = spec.retention();
    if !matches!(retention, RetentionPolicy::Unspecified | RetentionPolicy::Limits) {
        return reject(
            "not supported with work queue or interest retention: consumers would mistake delete markers for messages",
        );
    }
    let limits = spec.limits.unwrap_or_default();
    if limits.max_message_bytes.is_some_and(|max| max < MARKER_BYTES) {
        return reject("a delete marker can be up to 512 bytes: raise limits.max_message_bytes");
    }
    Ok(())
}
