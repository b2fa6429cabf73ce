//! The object store of backups and tiered storage.

pub mod directory;
mod error;
mod s3;
mod store;

use std::fmt;
use std::path::PathBuf;

use object_store::ObjectMeta;
use object_store::path::Path;

pub use error::StoreError;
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

/// Where objects are stored. The enum is exhaustive, because each kind of location needs its own backend.
#[derive(Debug, Clone)]
pub enum Location {
    Directory(PathBuf),
    S3 { bucket: String, prefix: Path },
}

/// Parses a directory, `file://DIRECTORY` or `s3://BUCKET/PREFIX`.
pub fn location(text: &str) -> Result<Location, SetupError> {
    match text.split_once("://") {
        None if !text.is_empty() => Ok(Location::Directory(text.into())),
        Some(("file", path)) if path.starts_with('/') => Ok(Location::Directory(path.into())),
        Some(("s3", rest)) => {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            if bucket.is_empty() {
                return Err(SetupError::InvalidLocation(
                    "the bucket name is missing; expected s3://BUCKET/PREFIX".to_owned(),
                ));
            }
            Ok(Location::S3 {
                bucket: bucket.to_owned(),
                prefix: Path::parse(prefix).map_err(|e| SetupError::InvalidLocation(format!("invalid prefix: {e}")))?,
            })
        }
        _ => Err(SetupError::InvalidLocation(
            "expected a directory or s3://BUCKET/PREFIX".to_owned(),
        )),
    }
}

impl Location {
    /// Returns the location of a folder in this one. `folder` can have several levels.
    pub fn join(&self, folder: &str) -> Self {
        match self {
            Location::Directory(path) => Location::Directory(path.join(folder)),
            Location::S3 { bucket, prefix } => Location::S3 {
                bucket: bucket.clone(),
                prefix: Path::from_iter(prefix.parts().chain(Path::from(folder).parts())),
            },
        }
    }

    /// Returns a location that does not depend on the working directory.
    pub fn absolute(&self) -> Self {
        match self {
            Location::Directory(path) => {
                Location::Directory(std::path::absolute(path).unwrap_or_else(|_| path.clone()))
            }
            Location::S3 { .. } => self.clone(),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Directory(path) => write!(f, "{}", path.display()),
            Location::S3 { bucket, prefix } if prefix.is_root() => write!(f, "s3://{bucket}"),
            Location::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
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
