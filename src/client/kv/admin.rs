//! Creates, lists and deletes buckets.

use super::errors::{about_bucket, invalid};
use super::{BucketName, BucketSettings};
use crate::error::ClientError;
use crate::wire::v1;
use crate::{Client, StreamConfig};

impl Client {
    /// Creates a bucket. Succeeds if the bucket exists with the same settings.
    pub async fn create_bucket(&self, name: &str, settings: BucketSettings) -> Result<(), ClientError> {
        BucketName::parse(name).map_err(invalid("BAD_SPEC"))?;
        let created = self.create_stream(settings.stream_spec(name)).await;
        created.map(drop).map_err(|error| about_bucket(name, error))
    }

    /// Like [`create_bucket`](Self::create_bucket), but treats an existing bucket as
    /// [`ensure_stream`](Self::ensure_stream) treats a stream.
    pub async fn ensure_bucket(&self, name: &str, settings: BucketSettings) -> Result<(), ClientError> {
        BucketName::parse(name).map_err(invalid("BAD_SPEC"))?;
        let ensured = self.ensure_stream(settings.stream_spec(name)).await;
        ensured.map(drop).map_err(|error| about_bucket(name, error))
    }

    /// Changes how many revisions of each key a bucket keeps; 0 means 1. Lowering it deletes the older revisions.
    pub async fn set_bucket_history(&self, name: &str, history: u32) -> Result<(), ClientError> {
        let config = StreamConfig::new(BucketName::new(name).stream()).max_per_subject(history.max(1));
        let edited = self.edit_stream(config).await;
        edited.map(drop).map_err(|error| about_bucket(name, error))
    }

    /// Returns the stream that stores a bucket, which reports the bucket's settings and size.
    pub async fn bucket_stream(&self, name: &str) -> Result<v1::Stream, ClientError> {
        let stream = self.get_stream(&BucketName::new(name).stream()).await;
        stream.map_err(|error| about_bucket(name, error))
    }

    /// Lists the names of all buckets.
    pub async fn buckets(&self) -> Result<Vec<String>, ClientError> {
        let streams = self.list_streams(BucketName::STREAM_PREFIX).await?;
        let specs = streams.into_iter().filter_map(|stream| stream.spec);
        Ok(specs
            .filter_map(|spec| Some(BucketName::of_stream(&spec.name)?.to_string()))
            .collect())
    }

    /// Deletes a bucket and all of its values.
    pub async fn delete_bucket(&self, name: &str) -> Result<(), ClientError> {
        let deleted = self.delete_stream(&BucketName::new(name).stream(), None).await;
        deleted.map(drop).map_err(|error| about_bucket(name, error))
    }
}
