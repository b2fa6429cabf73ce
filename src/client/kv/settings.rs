//! The settings of a bucket.

use std::time::Duration;

use super::names::{about_bucket, check_bucket, prefix_of, stream_of};
use crate::error::ClientError;
use crate::model::instruction::MARKER_BYTES;
use crate::model::micros;
use crate::wire::v1;
use crate::{Client, StreamConfig};

const MARKER_TTL_DEFAULT: Duration = Duration::from_secs(3_600);
/// The deduplication window of a bucket. It is longer than the time for which the client retries a write.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(60);
/// The maximum number of writes to one shard within the deduplication window.
const DUPLICATE_IDS_MAX: u32 = 1_000_000;

/// The settings of a bucket. Set the fields directly, or use the methods as a builder.
///
/// ```
/// use std::time::Duration;
/// use mainstem_client::BucketSettings;
///
/// let settings = BucketSettings::new().history(5).replicas(3).max_age(Duration::from_secs(86_400));
/// ```
#[derive(Debug, Clone, Default)]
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
    /// until [`Bucket::compact`](crate::Bucket::compact) removes them.
    pub marker_ttl: Option<Duration>,
    /// The maximum size of a value together with its key, in bytes.
    pub max_value_bytes: Option<u32>,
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

    /// Returns the spec of the stream that stores a bucket with this name and these settings.
    pub fn stream_spec(&self, name: &str) -> v1::StreamSpec {
        let fits_marker = self.max_value_bytes.is_none_or(|max| max >= MARKER_BYTES);
        let marker_ttl = self.marker_ttl.or(fits_marker.then_some(MARKER_TTL_DEFAULT));
        v1::StreamSpec {
            name: stream_of(name),
            subjects: vec![format!("{}>", prefix_of(name))],
            replicas: self.replicas,
            shards: self.shards,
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

impl Client {
    /// Creates a bucket. Succeeds if the bucket exists with the same settings.
    pub async fn create_bucket(&self, name: &str, settings: BucketSettings) -> Result<(), ClientError> {
        check_bucket(name, "BAD_SPEC")?;
        let created = self.create_stream(settings.stream_spec(name)).await;
        created.map(drop).map_err(|error| about_bucket(name, error))
    }

    /// Changes how many revisions of each key a bucket keeps; 0 means 1. Lowering it deletes the older revisions.
    pub async fn set_bucket_history(&self, name: &str, history: u32) -> Result<(), ClientError> {
        let config = StreamConfig::new(stream_of(name)).max_per_subject(history.max(1));
        let edited = self.edit_stream(config).await;
        edited.map(drop).map_err(|error| about_bucket(name, error))
    }

    /// Returns the stream that stores a bucket, which reports the bucket's settings and size.
    pub async fn bucket_stream(&self, name: &str) -> Result<v1::Stream, ClientError> {
        let stream = self.get_stream(&stream_of(name)).await;
        stream.map_err(|error| about_bucket(name, error))
    }

    /// Lists the names of all buckets.
    pub async fn buckets(&self) -> Result<Vec<String>, ClientError> {
        let streams = self.list_streams("KV_").await?;
        let specs = streams.into_iter().filter_map(|stream| stream.spec);
        Ok(specs
            .filter_map(|spec| Some(spec.name.strip_prefix("KV_")?.to_owned()))
            .collect())
    }

    /// Deletes a bucket and all of its values.
    pub async fn delete_bucket(&self, name: &str) -> Result<(), ClientError> {
        let deleted = self.delete_stream(&stream_of(name), None).await;
        deleted.map(drop).map_err(|error| about_bucket(name, error))
    }
}
