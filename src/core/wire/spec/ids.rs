//! The limit on message IDs in the deduplication window. The spec of a stream with the default limit leaves
//! `duplicate_ids_max` unset.

use mainstem_protocol::feature::Feature;

use super::{SpecError, check_active};
use crate::model::limits::{DUPLICATE_IDS_DEFAULT, DUPLICATE_IDS_DEFAULT_LEVEL_2, DUPLICATE_IDS_MAX};
use crate::wire::options::{self, STREAM};
use crate::wire::v1::StreamSpec;

// The default must equal the maximum, because the catalog assumes that unsetting `duplicate_ids_max` raises the limit.
const _: () = assert!(DUPLICATE_IDS_DEFAULT == DUPLICATE_IDS_MAX);

/// Returns the maximum number of message IDs per shard of the stream.
pub fn ids_max(spec: &StreamSpec) -> u32 {
    spec.duplicate_ids_max.unwrap_or(DUPLICATE_IDS_DEFAULT)
}

/// Returns a normalised spec, unless it needs a higher feature level.
pub fn supported_at(spec: StreamSpec, level: u32) -> Result<StreamSpec, SpecError> {
    check_active(STREAM, &spec, level)?;
    if !Feature::RejectingQueues.is_active(level) && spec.allow_schedules && spec.discard_new_per_subject {
        let why = "with discard_new_per_subject, it needs cluster version 7; see `mainstem cluster upgrade`";
        return Err(SpecError::new("allow_schedules", why));
    }
    Ok(spec)
}

/// Returns the spec to compare with the `current` one when a client asks to create a stream that already exists.
///
/// A request that leaves `duplicate_ids_max` unset also matches a stream that has the default of cluster version 2. An
/// application that creates its streams on every start therefore keeps working after an upgrade. For the same reason,
/// an added option that the request leaves unset matches any value.
pub fn as_declared(requested: &StreamSpec, current: &StreamSpec) -> StreamSpec {
    let earlier_default = current
        .duplicate_ids_max
        .filter(|max| *max == DUPLICATE_IDS_DEFAULT_LEVEL_2);
    let mut spec = requested.clone();
    spec.duplicate_ids_max = requested.duplicate_ids_max.or(earlier_default);
    // The cluster may have added replicas since the program created the stream.
    if current.target_replicas != 0 && requested.replicas <= current.replicas {
        (spec.replicas, spec.target_replicas) = (current.replicas, current.target_replicas);
    }
    // A failover changes the standby.
    spec.standby.clear();
    options::inherit(STREAM, &mut spec, current, |_| false);
    spec
}
