//! Distinguishes buckets that have the same name and can use the same revisions for different values.

use crate::{StreamView, fencing_epoch};

/// Changes when a bucket is recreated, restored or promoted by force. Mirrors share the generation of their origin, and a
/// planned failover keeps it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketGeneration(pub u64);

impl BucketGeneration {
    pub(super) fn new(stream_id: &str, fencing_epoch: u64) -> Self {
        Self(xxhash_rust::xxh3::xxh3_64_with_seed(
            stream_id.as_bytes(),
            fencing_epoch,
        ))
    }

    pub(super) fn of(stream: &StreamView) -> Self {
        Self::new(&stream.id.to_string(), fencing_epoch::of(stream))
    }
}
