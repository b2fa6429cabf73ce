//! The directory or S3 prefix that holds backups.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, ObjectStoreExt as _, RetryConfig};

use super::Error;
use super::Event;

/// Timeout of one S3 request. The library's default of 30 s is too short for several full objects on a slow link.
const S3_REQUEST_TIMEOUT: &str = "5m";
/// A failed S3 request is retried at most this many times.
const S3_RETRIES_MAX: usize = 6;
/// No retry starts later than this after the first attempt.
const S3_RETRY_TIMEOUT: Duration = Duration::from_secs(180);

/// Where backups are stored.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Location {
    Directory(PathBuf),
    S3 { bucket: String, prefix: Path },
}

/// Parses a directory, `file://DIRECTORY` or `s3://BUCKET/PREFIX`.
pub fn location(text: &str) -> Result<Location, Error> {
    match text.split_once("://") {
        None if !text.is_empty() => Ok(Location::Directory(text.into())),
        Some(("file", path)) if path.starts_with('/') => Ok(Location::Directory(path.into())),
        Some(("s3", rest)) => {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            if bucket.is_empty() {
                return Err(Error::InvalidLocation(
                    "the bucket name is missing; expected s3://BUCKET/PREFIX".to_owned(),
                ));
            }
            Ok(Location::S3 {
                bucket: bucket.to_owned(),
                prefix: Path::parse(prefix).map_err(|e| Error::InvalidLocation(format!("invalid prefix: {e}")))?,
            })
        }
        _ => Err(Error::InvalidLocation(
            "expected a directory or s3://BUCKET/PREFIX".to_owned(),
        )),
    }
}

impl Location {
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
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) bytes: u64,
    /// Time of the last write, by the store's clock.
    pub(super) modified_ms: i64,
}

/// An open backup location. Writes are atomic, and durable when they return.
#[derive(Clone)]
#[non_exhaustive]
pub struct Store {
    listener: Arc<dyn Fn(Event) + Send + Sync>,
    objects: Arc<dyn ObjectStore>,
    pub location: Location,
}

impl Store {
    /// Opens a location, and creates it if it is a directory that does not exist.
    pub fn create(location: &Location) -> Result<Self, Error> {
        if let Location::Directory(path) = location {
            create_directory(path).map_err(|e| Error::Create(location.clone(), e))?;
        }
        Self::open(location)
    }

    /// Opens an existing location.
    pub fn open(location: &Location) -> Result<Self, Error> {
        let invalid = |e: object_store::Error| Error::Open(location.clone(), e.into());
        let objects: Arc<dyn ObjectStore> = match location {
            Location::Directory(path) if !path.is_dir() => {
                return Err(Error::NoDirectory(location.clone()));
            }
            Location::Directory(path) => {
                let directory = LocalFileSystem::new_with_prefix(path).map_err(invalid)?;
                Arc::new(directory.with_fsync(true))
            }
            Location::S3 { bucket, prefix } => {
                let bucket = s3_builder(bucket)?.build().map_err(invalid)?;
                Arc::new(PrefixStore::new(bucket, prefix.clone()))
            }
        };
        Ok(Store {
            listener: Arc::new(drop),
            objects,
            location: location.clone(),
        })
    }

    /// Sets the function that receives the events of the operations on this store.
    pub fn on_event(mut self, listener: impl Fn(Event) + Send + Sync + 'static) -> Self {
        self.listener = Arc::new(listener);
        self
    }

    pub(super) fn notify(&self, event: Event) {
        (self.listener)(event);
    }

    pub(super) fn warn(&self, warning: String) {
        self.notify(Event::Warning(warning));
    }

    fn error(&self, action: &'static str, key: &str, source: object_store::Error) -> Error {
        Error::Store {
            action,
            key: key.to_owned(),
            location: self.location.clone(),
            source: source.into(),
        }
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<(), Error> {
        let written = self.objects.put(&path(key)?, bytes.into()).await;
        written.map(drop).map_err(|e| self.error("write", key, e))
    }

    /// Reads an object. Returns `None` if it does not exist.
    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        let path = path(key)?;
        match async { self.objects.get(&path).await?.bytes().await }.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(e) => Err(self.error("read", key, e)),
        }
    }

    /// Deletes an object if it exists.
    pub(super) async fn delete(&self, key: &str) -> Result<(), Error> {
        match self.objects.delete(&path(key)?).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(e) => Err(self.error("delete", key, e)),
        }
    }

    /// Makes the deletions in a directory durable. S3 needs no such step.
    pub(super) fn sync_deletions(&self, directory: &str) -> Result<(), Error> {
        if let Location::Directory(root) = &self.location {
            std::fs::File::open(root.join(directory))?.sync_all()?;
        }
        Ok(())
    }

    /// Lists all objects below a prefix, sorted by key.
    pub(super) async fn list(&self, prefix: &str) -> Result<Vec<Entry>, Error> {
        let entries = self.objects.list(Some(&path(prefix)?)).map_ok(|meta| Entry {
            key: meta.location.to_string(),
            bytes: meta.size,
            modified_ms: meta.last_modified.timestamp_millis(),
        });
        let listed = entries.try_collect::<Vec<_>>().await;
        let mut entries = listed.map_err(|e| self.error("list", prefix, e))?;
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(entries)
    }
}

/// Parses a key. `..` is rejected, so a key from a manifest cannot lead out of the location.
fn path(key: &str) -> Result<Path, Error> {
    Path::parse(key).map_err(|e| Error::InvalidKey(e.into()))
}

/// Creates a directory and its missing parents durably. Only the owner can read them, because they hold messages.
fn create_directory(path: &std::path::Path) -> std::io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;

    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|directory| !directory.exists()).count();
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    for parent in path.ancestors().skip(1).take(missing) {
        std::fs::File::open(parent)?.sync_all()?;
    }
    Ok(())
}

fn s3_builder(bucket: &str) -> Result<AmazonS3Builder, Error> {
    let is_unset = |name| std::env::var(name).unwrap_or_default().is_empty();
    // This fails only if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(RetryConfig {
            max_retries: S3_RETRIES_MAX,
            retry_timeout: S3_RETRY_TIMEOUT,
            ..RetryConfig::default()
        });
    if is_unset("AWS_TIMEOUT") {
        builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), S3_REQUEST_TIMEOUT);
    }
    let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
    if endpoint.is_some_and(|url| url.starts_with("http://")) && is_unset("AWS_ALLOW_HTTP") {
        return Err(Error::InsecureEndpoint);
    }
    Ok(builder)
}
