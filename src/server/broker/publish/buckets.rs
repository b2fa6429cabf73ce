//! The defaults that the server gives key-value buckets, and the expiry of their delete markers.
//!
//! When a delete marker expires, the history of its key is deleted too. Buckets created before cluster version 3 keep
//! their delete markers, so that an upgrade deletes nothing. The server records in the stream's metadata whether
//! markers expire, so clients need not handle the difference.

use mainstem_protocol::kv::BucketName;

use crate::control::view::StreamView;
use crate::model::batch::Headers;
use crate::model::instruction::{EXPIRE_DELETE_MARKERS, KV_OPERATION};
use crate::model::limits::DUPLICATE_IDS_MAX_LEVEL_2;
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

/// Returns `true` if `spec` describes a bucket with the limit on message IDs that all clients send, because every
/// release accepts it.
pub fn has_client_id_limit(spec: &StreamSpec) -> bool {
    is_bucket(spec) && spec.duplicate_ids_max == Some(DUPLICATE_IDS_MAX_LEVEL_2)
}

/// Copies the server's defaults from an existing bucket, so that repeating the create request succeeds.
pub fn inherit_defaults(spec: &mut StreamSpec, existing: &StreamSpec) {
    if needs_marker_policy(spec) {
        set_marker_policy(spec, Some(existing));
    }
    if has_client_id_limit(spec) && crate::wire::spec::ids_max(existing) > DUPLICATE_IDS_MAX_LEVEL_2 {
        spec.duplicate_ids_max = existing.duplicate_ids_max;
    }
}

/// If a message is a delete marker in a bucket whose markers expire, returns the marker's default TTL.
pub(crate) fn delete_marker_ttl(stream: &StreamView, headers: Headers<'_>) -> Option<u64> {
    let ttl_us = stream.spec.delete_marker_ttl_us?;
    headers.into_iter().find(|(name, _)| *name == KV_OPERATION)?;
    let policy = stream.spec.metadata.get(EXPIRE_DELETE_MARKERS)?;
    (policy == "true").then_some(ttl_us)
}
