//! The epoch that keeps the fencing tokens of locks increasing when a restore, a recreated bucket or a forced promotion reuses
//! revisions.
//!
//! A client computes a token as `((epoch - 1) << 22) + revision`. The epoch is 1 until one of those events occurs, so
//! until then the token equals that of a client that ignores the epoch.

use crate::broker::publish::buckets::is_bucket;
use crate::control::view::StreamView;
use crate::model::StreamId;
use crate::wire::fencing;

/// The start of 2025. Tokens fit in 63 bits for 69 years from then.
const TIME_ORIGIN_MS: u64 = 1_735_689_600_000;

/// Returns whether an ID is that of a restored stream or of a recreated bucket.
pub(crate) fn is_restored(id: StreamId) -> bool {
    fencing::marked_time_ms(id).is_some()
}

/// Returns the epoch for the response to a unary publish.
pub(crate) fn of(stream: &StreamView) -> u64 {
    let mut epoch = stream.epoch.get();
    if !is_bucket(&stream.spec) {
        return epoch;
    }
    // A counter in the backup would not do, because one backup can be restored more than once.
    let created_ms = fencing::marked_time_ms(stream.id).unwrap_or(0);
    let writer = stream.copy.as_ref().and_then(|copy| copy.epoch).unwrap_or_default();
    let fenced_ms = stream.fenced_from_us.max(writer.fenced_from_us) / 1_000;
    epoch += created_ms.max(fenced_ms).saturating_sub(TIME_ORIGIN_MS);
    epoch.saturating_add(writer.takeover_rank())
}
