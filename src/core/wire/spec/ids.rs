//! The limit on message ids in the deduplication window. Its default and maximum depend on the cluster version.
//!
//! From version 3, a stream with the default limit has no `duplicate_ids_max`. A cluster at an earlier version would
//! reject the value and could not mirror the stream.

use super::SpecError;
use crate::model::limits::{
    DUPLICATE_IDS_DEFAULT, DUPLICATE_IDS_DEFAULT_LEVEL_2, DUPLICATE_IDS_MAX, DUPLICATE_IDS_MAX_LEVEL_2,
};
use crate::wire::v1::StreamSpec;

// The catalog treats a change to an absent limit as an increase.
const _: () = assert!(DUPLICATE_IDS_DEFAULT == DUPLICATE_IDS_MAX);

/// Returns the maximum number of message ids per shard of the stream.
pub fn ids_max(spec: &StreamSpec) -> u32 {
    spec.duplicate_ids_max.unwrap_or(DUPLICATE_IDS_DEFAULT)
}

/// Adapts a normalised spec to the active feature level. Below level 3, shards keep the full text of each id in memory.
pub fn for_level(mut spec: StreamSpec, level: u32) -> Result<StreamSpec, SpecError> {
    if level < 3 && *spec.duplicate_ids_max.get_or_insert(DUPLICATE_IDS_DEFAULT_LEVEL_2) > DUPLICATE_IDS_MAX_LEVEL_2 {
        let why = format!(
            "a value above {DUPLICATE_IDS_MAX_LEVEL_2} needs cluster version 3; `mainstem cluster info` lists the nodes to upgrade"
        );
        return Err(SpecError::new("duplicate_ids_max", why));
    }
    Ok(spec)
}

/// Returns the spec to compare with an existing stream when `requested` is created again.
///
/// A request for the default limit also matches the default of cluster version 2, so that an application that creates
/// its streams on every start survives an upgrade.
pub fn keeping_ids_max(requested: &StreamSpec, current: &StreamSpec) -> StreamSpec {
    let earlier_default = current
        .duplicate_ids_max
        .filter(|max| *max == DUPLICATE_IDS_DEFAULT_LEVEL_2);
    StreamSpec {
        duplicate_ids_max: requested.duplicate_ids_max.or(earlier_default),
        ..requested.clone()
    }
}
