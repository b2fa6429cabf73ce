//! The properties that a bucket must have to accept a write.

use mainstem_protocol::kv::BucketName;

use super::BucketGeneration;
use crate::base::reason;
use crate::model::instruction::MARKER_BYTES;
use crate::{ServiceError, StreamView};

#[derive(Clone, Copy, Default)]
pub(super) struct Requirements {
    /// The value has a TTL, so watches need a delete marker when it expires.
    pub expiry_markers: bool,
    /// The generation to which the expected revision belongs.
    pub generation: Option<BucketGeneration>,
}

impl Requirements {
    pub fn check(self, stream: &StreamView) -> Result<(), ServiceError> {
        if self
            .generation
            .is_some_and(|expected| expected != BucketGeneration::of(stream))
        {
            let message = "the bucket has been recreated, restored or promoted by force; read the key again";
            return Err(ServiceError::new(reason::EXPECTATION_FAILED, message));
        }
        if self.expiry_markers && stream.spec.delete_marker_ttl_us.is_none() {
            let name = BucketName::of_stream(&stream.spec.name).map_or("", BucketName::as_str);
            let message = format!(
                "bucket {name:?} has no marker TTL, so watches would not report that the key has expired; omit the TTL, \
                 or run `mainstem kv edit {name} --marker-ttl 1h` and raise a --max-value-size below {MARKER_BYTES}"
            );
            return Err(ServiceError::new(reason::HEADER_NOT_ALLOWED, message));
        }
        Ok(())
    }
}
