//! The expiry of delete markers in key-value buckets.
//!
//! An expiring marker takes the key's history with it. Buckets that were created before cluster version 3 keep their markers, so that
//! an upgrade deletes nothing. The server records the choice in the stream's metadata, which means that clients need no logic for it.

use crate::control::view::StreamView;
use crate::model::batch::Headers;
use crate::model::instruction::{EXPIRE_DELETE_MARKERS, KV_OPERATION};
use crate::wire::v1::StreamSpec;

/// Whether a request to create this stream leaves it to the server to decide if delete markers expire.
pub fn needs_marker_policy(spec: &StreamSpec) -> bool {
    let is_bucket = spec.name.starts_with("KV_") && spec.max_per_subject > 0;
    is_bucket && spec.delete_marker_ttl_us.is_some() && !spec.metadata.contains_key(EXPIRE_DELETE_MARKERS)
}

/// Makes the delete markers of a new bucket expire. If the bucket exists, its own setting is used, so that repeating the request that
/// created it succeeds.
pub fn set_marker_policy(spec: &mut StreamSpec, existing: Option<&StreamView>) {
    let policy = match existing {
        Some(stream) => stream.spec.metadata.get(EXPIRE_DELETE_MARKERS).cloned(),
        None => Some("true".to_owned()),
    };
    if let Some(policy) = policy {
        spec.metadata.insert(EXPIRE_DELETE_MARKERS.to_owned(), policy);
    }
}

/// The default TTL of a message with these headers, if it is a delete marker in a bucket whose markers expire.
pub(super) fn delete_marker_ttl(stream: &StreamView, headers: Headers<'_>) -> Option<u64> {
    let ttl_us = stream.spec.delete_marker_ttl_us?;
    headers.into_iter().find(|(name, _)| *name == KV_OPERATION)?;
    let policy = stream.spec.metadata.get(EXPIRE_DELETE_MARKERS)?;
    (policy == "true").then_some(ttl_us)
}
