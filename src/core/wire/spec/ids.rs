//! The limit on message IDs in the deduplication window. Its default and maximum depend on the cluster version.
//!
//! From cluster version 3, the spec of a stream with the default limit leaves `duplicate_ids_max` unset. If the spec
//! contained the default value, a cluster at an earlier version would reject it as too high and could not mirror the
//! stream.

use mainstem_protocol::feature::Feature;

use super::{SpecError, check_active};
use crate::model::limits::{
    DUPLICATE_IDS_DEFAULT, DUPLICATE_IDS_DEFAULT_LEVEL_2, DUPLICATE_IDS_MAX, DUPLICATE_IDS_MAX_LEVEL_2,
};
use crate::wire::options::{self, STREAM};
use crate::wire::raised_limits;
use crate::wire::v1::StreamSpec;

// The default must equal the maximum, because the catalog assumes that unsetting `duplicate_ids_max` raises the limit.
const _: () = assert!(DUPLICATE_IDS_DEFAULT == DUPLICATE_IDS_MAX);

/// Returns the maximum number of message IDs per shard of the stream.
pub fn ids_max(spec: &StreamSpec) -> u32 {
    spec.duplicate_ids_max.unwrap_or(DUPLICATE_IDS_DEFAULT)
}

const PER_SUBJECT_MAX_LEVEL_2: u32 = 64;

/// Adapts a normalised spec to the active feature level. Below level 3, the default and maximum of `duplicate_ids_max`
/// are lower, because shards keep the full text of each message ID in memory. So is the maximum of
/// `max_per_subject`.
pub fn for_level(mut spec: StreamSpec, level: u32) -> Result<StreamSpec, SpecError> {
    check_active(STREAM, &spec, level)?;
    crate::wire::jetstream::check_version(&spec, level)?;
    if !Feature::IdFingerprints.is_active(level)
        && *spec.duplicate_ids_max.get_or_insert(DUPLICATE_IDS_DEFAULT_LEVEL_2) > DUPLICATE_IDS_MAX_LEVEL_2
    {
        let why = format!(
            "a value above {DUPLICATE_IDS_MAX_LEVEL_2} needs cluster version 3; see `mainstem cluster upgrade`"
        );
        return Err(SpecError::new("duplicate_ids_max", why));
    }
    if !Feature::LongHistory.is_active(level) && spec.max_per_subject > PER_SUBJECT_MAX_LEVEL_2 {
        let why =
            format!("a value above {PER_SUBJECT_MAX_LEVEL_2} needs cluster version 3; see `mainstem cluster upgrade`");
        return Err(SpecError::new("max_per_subject", why));
    }
    raised_limits::check_stream(&spec, level)?;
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
