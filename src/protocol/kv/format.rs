//! How values, delete markers and locks are stored as messages. See `docs/reference/buckets.md`.
//!
//! A client can also share a lock without `AcquireLock`, through publishes and its own monotonic clock:
//!
//! 1. Cap the lease at the bucket's `limits.max_age_us`, as `GetStream` reports it in the region that writes the
//!    bucket. Otherwise the value can expire while the lock is held.
//! 2. Poll the key 20 times per lease period, and at least once a second. The lock is free if the key has no value, or
//!    if its revision has not changed for the holder's `lease_ms`.
//! 3. Publish the lock value conditionally, on the revision from the last poll, or on 0 if that poll found no message.
//!    The response gives the fencing token. Poll and acquire again if the response is lost, or if two thirds of the
//!    lease have passed since the poll began.
//! 4. Five times per lease period, publish the same value conditionally, on the revision of the last write. If that
//!    fails and the key still has the value, an earlier response was lost, so renew on the key's current revision.
//! 5. The lock is lost if the key has another value, or when two thirds of the lease have passed since the last
//!    successful write was sent.
//! 6. To release the lock, publish a `DEL` marker conditionally, on the revision of the last write.

use std::time::Duration;

use bytes::Bytes;

use super::{BucketName, Entry};
use crate::message::{Message, StoredMessage};
use crate::model::instruction::{KV_OPERATION, MARKER_REASON};
use crate::model::micros;
use crate::model::rollup::Rollup;
use crate::wire::v1::StreamSpec;

const DELETED: &str = "DEL";
/// Minimum lease of a lock.
const LEASE_MIN: Duration = Duration::from_millis(500);
/// The position of the bucket's epoch in a fencing token.
const EPOCH_SHIFT: u32 = 22;

/// The revision that is reported for a retried write whose first attempt was stored and has since been overwritten. The
/// ack then has no sequence. Like the true revision, 1 is outdated, so a later conditional write fails in the same way.
pub const OUTDATED_REVISION: u64 = 1;

pub fn value_message(subject: String, value: Bytes, ttl: Option<Duration>) -> Message {
    let message = Message::new(subject, value);
    match ttl {
        // Roll up the subject, so that an older value cannot reappear when this one expires.
        Some(ttl) => message.with_ttl(ttl).with_rollup(Rollup::Subject),
        None => message,
    }
}

pub fn delete_marker(subject: String) -> Message {
    Message::new(subject, Bytes::new()).with_header(KV_OPERATION, DELETED)
}

/// Returns whether the message is a delete marker, written by a client or on expiry.
pub fn is_delete_marker(message: &StoredMessage) -> bool {
    let mut headers = message.headers.iter();
    headers.any(|(name, _)| name == KV_OPERATION || name == MARKER_REASON)
}

/// Decodes a message of a bucket.
pub fn entry_of(bucket: BucketName<'_>, message: StoredMessage) -> Entry {
    let is_deleted = is_delete_marker(&message);
    let key = bucket.key_of(&message.subject).unwrap_or(&message.subject);
    Entry {
        key: key.to_owned(),
        value: (!is_deleted).then_some(message.payload),
        revision: message.sequence,
        time_us: message.append_time_us,
    }
}

/// The value of a lock that is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockValue {
    pub lease: Duration,
    /// Identifies one acquisition. `None` if another client wrote it in an unknown form.
    pub holder: Option<u128>,
}

impl LockValue {
    pub fn encode(lease: Duration, holder: u128) -> Bytes {
        format!("lease_ms={} by={holder:032x}", lease.as_millis()).into()
    }

    /// Returns `None` if the value is not a lock.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let mut fields = std::str::from_utf8(value).ok()?.split(' ');
        let lease = Duration::from_millis(fields.next()?.strip_prefix("lease_ms=")?.parse().ok()?);
        let holder = fields.find_map(|field| u128::from_str_radix(field.strip_prefix("by=")?, 16).ok());
        Some(Self { lease, holder })
    }
}

/// Returns the lease of a lock in this bucket, in whole milliseconds. The lease never exceeds the bucket's maximum age,
/// because the lock's value would otherwise expire while the lock is held.
pub fn granted_lease(requested: Duration, bucket: &StreamSpec) -> Duration {
    let max_age_us = bucket.limits.as_ref().and_then(|limits| limits.max_age_us);
    let max_us = max_age_us.filter(|age| *age > 0).unwrap_or(u64::MAX);
    Duration::from_millis((micros(requested.max(LEASE_MIN)).min(max_us) / 1_000).max(1))
}

/// Returns the fencing token of the acquisition that was acknowledged with this epoch and revision.
pub fn fencing_token(epoch: u64, revision: u64) -> u64 {
    (epoch.saturating_sub(1) << EPOCH_SHIFT).saturating_add(revision)
}
