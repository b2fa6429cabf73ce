//! The object store of backups and tiered storage.

pub mod directory;
mod error;
mod location;
mod s3;
mod store;

use object_store::ObjectMeta;

pub use error::StoreError;
pub use location::{Bucket, Location, location};
pub use store::{OUTAGE_TIMEOUT, OutageListener, Retries, Store};

/// A location or its settings are invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    #[error("{0}")]
    InvalidLocation(String),
    #[error("{name} {problem}")]
    InvalidSetting { name: &'static str, problem: &'static str },
    #[error("the S3 endpoint does not use TLS")]
    InsecureEndpoint,
    #[error(
        "cannot verify the S3 endpoint, because the system has no CA certificates; install the ca-certificates package, \
         or set SSL_CERT_FILE to a readable PEM file"
    )]
    NoTrustStore,
    #[error("the S3 settings are invalid: {0}")]
    Client(String),
}

/// An entry of a listing.
#[derive(Debug)]
#[non_exhaustive]
pub struct Entry {
    pub key: String,
    pub bytes: u64,
    /// Time of the last write, by the store's clock.
    pub modified_ms: i64,
}

impl Entry {
    fn of(object: ObjectMeta) -> Self {
        Entry {
            key: object.location.to_string(),
            bytes: object.size,
            modified_ms: object.last_modified.timestamp_millis(),
        }
    }
}
