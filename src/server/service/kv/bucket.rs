//! Validated names of buckets and keys.

use std::fmt;

use mainstem_client::kv::{format, names};
use mainstem_client::{ClientError, Entry};

use super::requirements::Requirements;
use crate::ServiceError;
use crate::base::reason;
use crate::grpc_errors::grpc_code;
use crate::wire::v1;

pub(super) struct Bucket {
    pub namespace: String,
    pub name: String,
    pub stream: String,
    prefix: String,
}

impl Bucket {
    pub fn new(namespace: String, name: String) -> Result<Self, ServiceError> {
        names::check_bucket(&name, reason::BAD_REQUEST.word).map_err(bad_request)?;
        Ok(Self {
            namespace,
            stream: names::stream_of(&name),
            prefix: names::prefix_of(&name),
            name,
        })
    }

    pub fn subject(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    pub fn key_of(&self, subject: &str) -> String {
        subject.strip_prefix(&self.prefix).unwrap_or_default().to_owned()
    }

    /// Converts a key filter to a subject filter. An empty filter matches all keys.
    pub fn filter(&self, keys: &str) -> Result<String, ServiceError> {
        let keys = if keys.is_empty() { ">" } else { keys };
        names::check_filter(&self.prefix, keys)
            .map_err(|error| ServiceError::new(reason::BAD_FILTER, error.message))?;
        Ok(self.subject(keys))
    }

    pub fn entry(&self, message: v1::StoredMessage) -> Entry {
        format::entry_of(&self.prefix, message.into())
    }

    /// Rewrites an error about the stream so that it names the bucket.
    pub fn explain(&self, error: ServiceError) -> ServiceError {
        reword(error, |error| names::about_bucket(&self.name, error))
    }
}

pub(super) struct Key {
    pub bucket: Bucket,
    name: String,
    pub requirements: Requirements,
}

impl Key {
    pub fn new(namespace: String, bucket: String, name: String) -> Result<Self, ServiceError> {
        let bucket = Bucket::new(namespace, bucket)?;
        names::check_key(&bucket.prefix, &name, reason::BAD_REQUEST.word).map_err(bad_request)?;
        Ok(Self {
            bucket,
            name,
            requirements: Requirements::default(),
        })
    }

    pub fn subject(&self) -> String {
        self.bucket.subject(&self.name)
    }

    /// Rewrites an error about the stream so that it names the bucket and the key.
    pub fn explain(&self, error: ServiceError) -> ServiceError {
        reword(error, |error| names::about_key(&self.bucket.name, &self.name, error))
    }

    /// Hashes `text` together with the key, so that equal texts of different keys do not collide.
    pub fn hash_with(&self, text: &str) -> u128 {
        xxhash_rust::xxh3::xxh3_128(format!("{} {text}", self.subject()).as_bytes())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {:?} of bucket {:?}", self.name, self.bucket.name)
    }
}

fn bad_request(error: ClientError) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, error.message)
}

/// Gives an error the client library's wording. A redirect keeps its text, which names the other cluster.
fn reword(error: ServiceError, wording: impl FnOnce(ClientError) -> ClientError) -> ServiceError {
    if error.cluster.is_some() {
        return error;
    }
    let ClientError { message, .. } = wording(ClientError {
        reason: error.reason.word.to_owned(),
        retry: error.retry,
        message: error.message,
        leader: None,
        actual: error.actual,
        code: grpc_code(error.reason.code),
    });
    ServiceError { message, ..error }
}
