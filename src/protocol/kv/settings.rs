//! The settings of a bucket.

use std::time::Duration;

use super::BucketName;
use crate::model::instruction::MARKER_BYTES;
use crate::model::micros;
use crate::wire::v1;

const MARKER_TTL_DEFAULT: Duration = Duration::from_hours(1);
/// The deduplication window of a bucket. It is longer than the time for which the client retries a write.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(60);
/// The limit on message IDs that a client requests for a bucket. The server raises it.
const DUPLICATE_IDS_MAX: u32 = 1_000_000;

/// The settings of a bucket. Set the fields directly, or use the methods as a builder.
///
/// ```
/// use std::time::Duration;
/// # use mainstem_protocol::kv::BucketSettings;
///
/// let settings = BucketSettings::new().history(5).replicas(3).max_age(Duration::from_hours(24));
/// ```
#[derive(Debug, Clone, Default)]
#[cfg_attr(not(feature = "unstable-exhaustive-types"), non_exhaustive)]
pub struct BucketSettings {
    /// The number of revisions that are kept of each key, 1–64; 0 means 1.
    pub history: u32,
    /// The number of replicas; 0 means the cluster's default.
    pub replicas: u32,
    /// The number of shards over which the keys are distributed; 0 means 1.
    pub shards: u32,
    /// Values expire this long after they were written.
    pub max_age: Option<Duration>,
    /// How long the delete marker of a deleted or expired key is kept; at least a second. The key's history expires
    /// with the marker.
    ///
    /// `None` normally means an hour. The exception is a bucket whose `max_value_bytes` is below the 512 bytes that a
    /// marker needs. There, `None` means that expired keys leave no marker, and that the markers of deleted keys stay
    /// until `Bucket::compact` removes them.
    pub marker_ttl: Option<Duration>,
    /// The maximum size of a value together with its key, in bytes.
    pub max_value_bytes: Option<u32>,
    /// Whether writes and locks also wait for a standby region.
    pub durability: v1::Durability,
}

impl BucketSettings {
    /// The default settings: one revision per key, one shard, and the cluster's default number of replicas.
    pub fn new() -> Self {
        Self::default()
    }

    /// Keeps this many revisions of each key, 1–64.
    #[must_use]
    pub fn history(self, history: u32) -> Self {
        Self { history, ..self }
    }

    /// Sets the number of replicas.
    #[must_use]
    pub fn replicas(self, replicas: u32) -> Self {
        Self { replicas, ..self }
    }

    /// Distributes the keys over this many shards.
    #[must_use]
    pub fn shards(self, shards: u32) -> Self {
        Self { shards, ..self }
    }

    /// Expires values this long after they were written.
    #[must_use]
    pub fn max_age(mut self, age: Duration) -> Self {
        self.max_age = Some(age);
        self
    }

    /// Keeps the delete marker of a deleted or expired key for this long.
    #[must_use]
    pub fn marker_ttl(mut self, ttl: Duration) -> Self {
        self.marker_ttl = Some(ttl);
        self
    }

    /// Limits the size of a value together with its key.
    #[must_use]
    pub fn max_value_bytes(mut self, bytes: u32) -> Self {
        self.max_value_bytes = Some(bytes);
        self
    }

    /// Sets the guarantee of a successful write.
    #[must_use]
    pub fn durability(self, durability: v1::Durability) -> Self {
        Self { durability, ..self }
    }

    /// Returns the spec of the stream that stores a bucket with this name and these settings.
    pub fn stream_spec(&self, name: &str) -> v1::StreamSpec {
        let fits_marker = self.max_value_bytes.is_none_or(|max| max >= MARKER_BYTES);
        let marker_ttl = self.marker_ttl.or(fits_marker.then_some(MARKER_TTL_DEFAULT));
        v1::StreamSpec {
            name: BucketName::new(name).stream(),
            subjects: vec![BucketName::new(name).subject(">")],
            replicas: self.replicas,
            shards: self.shards,
            durability: self.durability.into(),
            max_per_subject: self.history.max(1),
            duplicate_window_us: Some(micros(DUPLICATE_WINDOW)),
            duplicate_ids_max: Some(DUPLICATE_IDS_MAX),
            allow_ttl: true,
            allow_rollup: true,
            delete_marker_ttl_us: marker_ttl.map(micros),
            limits: Some(v1::Limits {
                max_age_us: self.max_age.map(micros),
                max_message_bytes: self.max_value_bytes,
                ..v1::Limits::default()
            }),
            ..v1::StreamSpec::default()
        }
    }
}
