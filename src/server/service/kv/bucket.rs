//! Validated names of buckets and keys.

use std::fmt;

use mainstem_protocol::kv::{BucketName, Entry, InvalidName, StreamFailure, format};

use super::requirements::Requirements;
use crate::ServiceError;
use crate::base::reason;
use crate::wire::v1;

pub(super) struct Bucket {
    pub namespace: String,
    pub name: String,
    pub stream: String,
}

impl Bucket {
    pub fn new(namespace: String, name: String) -> Result<Self, ServiceError> {
        let stream = BucketName::parse(&name).map_err(bad_request)?.stream();
        Ok(Self {
            namespace,
            name,
            stream,
        })
    }

    fn name(&self) -> BucketName<'_> {
        BucketName::new(&self.name)
    }

    pub fn subject(&self, key: &str) -> String {
        self.name().subject(key)
    }

    pub fn key_of(&self, subject: &str) -> String {
        self.name().key_of(subject).unwrap_or_default().to_owned()
    }

    /// Converts a key filter to a subject filter. An empty filter matches all keys.
    pub fn filter(&self, keys: &str) -> Result<String, ServiceError> {
        let keys = if keys.is_empty() { ">" } else { keys };
        self.name()
            .check_filter(keys)
            .map_err(|error| ServiceError::new(reason::BAD_FILTER, error.to_string()))?;
        Ok(self.subject(keys))
    }

    pub fn entry(&self, message: v1::StoredMessage) -> Entry {
        format::entry_of(self.name(), message.into())
    }

    /// Rewrites an error about the stream so that it names the bucket.
    pub fn explain(&self, error: ServiceError) -> ServiceError {
        reword(self.name(), None, error)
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
        bucket.name().check_key(&name).map_err(bad_request)?;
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
        reword(self.bucket.name(), Some(&self.name), error)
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

fn bad_request(error: InvalidName) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, error.to_string())
}

/// A redirect keeps its text, which names the other cluster.
fn reword(bucket: BucketName<'_>, key: Option<&str>, error: ServiceError) -> ServiceError {
    if error.cluster.is_some() {
        return error;
    }
    let failure = StreamFailure {
        reason: error.reason.word,
        message: &error.message,
        actual: error.actual,
        is_redirect: false,
    };
    let message = bucket.explain(key, &failure);
    ServiceError { message, ..error }
}
