//! The rules for adding shards to a stream.
//!
//! The shard map keeps its original shards, so native publishers are unaffected. Only producers that choose a shard
//! themselves use the added ones.
//!
//! An update records the original count in `hashed_shards`. The new shards are *pending* until each has reported the
//! update, and a node's view hides them until then. A consumer has no start in a new shard, so it begins with the
//! shard's first message.

use super::SpecError;
use crate::wire::v1::{RetentionPolicy, StreamSpec};

/// Returns `spec` with another number of shards. The number must not be below the original one.
pub fn with_shards(spec: &StreamSpec, shards: u32) -> StreamSpec {
    let original = spec.original_shards();
    StreamSpec {
        shards,
        hashed_shards: if shards == original { 0 } else { original },
        ..spec.clone()
    }
}

/// Returns whether `new` has the shards of `old` and further ones.
pub fn adds_shards(old: &StreamSpec, new: &StreamSpec) -> bool {
    old.explicit_shards && new.shards > old.shards && new.hashed_shards == old.original_shards()
}

/// Checks that a request may change the number of shards to `shards`.
pub fn check_shard_change(spec: &StreamSpec, shards: u32) -> Result<(), SpecError> {
    let why = if shards == spec.shards {
        return Ok(());
    } else if shards < spec.shards {
        format!("the stream has {} shards, and none can be removed", spec.shards)
    } else if matches!(spec.retention(), RetentionPolicy::Interest | RetentionPolicy::WorkQueue) {
        "shards can be added only with limits retention".to_owned()
    } else if !spec.sources.is_empty() {
        "shards cannot be added to a stream with sources".to_owned()
    } else if spec.sealed {
        "the stream is sealed".to_owned()
    } else {
        return Ok(());
    };
    Err(SpecError::new("shards", why))
}

/// Checks the `hashed_shards` of a spec, which a restore or a mirror passes on.
pub(super) fn check_hashed(spec: &StreamSpec) -> Result<(), SpecError> {
    if spec.hashed_shards > 0 && !(spec.explicit_shards && spec.hashed_shards < spec.shards) {
        let why = "it requires explicit_shards, and must be below shards";
        return Err(SpecError::new("hashed_shards", why));
    }
    Ok(())
}
