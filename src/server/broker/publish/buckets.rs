//! Expiry of delete markers in key-value buckets.
//!
//! When a delete marker expires, the history of its key is deleted too. Buckets created before cluster version 3 keep
//! their delete markers, so that an upgrade deletes nothing. The server records in the stream's metadata whether
//! markers expire, so clients need not handle the difference.

use mainstem_protocol::kv::BucketName;

use crate::control::view::StreamView;
use crate::model::batch::Headers;
use crate::model::instruction::{EXPIRE_DELETE_MARKERS, KV_OPERATION};
use crate::wire::v1::StreamSpec;

/// Returns `true` if `spec` describes a bucket.
pub fn is_bucket(spec: &StreamSpec) -> bool {
    BucketName::with_history(spec).is_some()
}

/// Returns `true` if `spec` describes a bucket and does not specify whether delete markers expire.
pub fn needs_marker_policy(spec: &StreamSpec) -> bool {
    is_bucket(spec) && spec.delete_marker_ttl_us.is_some() && !spec.metadata.contains_key(EXPIRE_DELETE_MARKERS)
}

/// Enables the expiry of delete markers in the spec of a new bucket. If the bucket already exists, copies its setting
/// instead, so that repeating the create request succeeds.
pub fn set_marker_policy(spec: &mut StreamSpec, existing: Option<&StreamSpec>) {
    let policy = match existing {
        Some(existing) => existing.metadata.get(EXPIRE_DELETE_MARKERS).cloned(),
        None => Some("true".to_owned()),
    };
    if let Some(policy) = policy {
        spec.metadata.insert(EXPIRE_DELETE_MARKERS.to_owned(), policy);
    }
}

/// If a message is a delete marker in a bucket whose markers expire, returns the marker's default TTL.
pub(crate) fn delete_marker_ttl(stream: &StreamView, headers: Headers<'_>) -> Option<u64> {
    let ttl_us = stream.spec.delete_marker_ttl_us?;
    headers.into_iter().find(|(name, _)| *name == KV_OPERATION)?;
    let policy = stream.spec.metadata.get(EXPIRE_DELETE_MARKERS)?;
    (policy == "true").then_some(ttl_us)
}
