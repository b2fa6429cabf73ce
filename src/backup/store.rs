//! The directory or S3 prefix that holds backups.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_objects::{Entry, Location, directory, s3};
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _};

use super::error::Cause;
use super::s3::{Bucket, Objects};
use super::{CONCURRENT_REQUESTS_MAX, Error, Event};

/// A request that fails with a transient error is retried for this long.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(450);
pub(super) const OUTAGE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The number of entries in an S3 listing that cost about as much as looking up one object.
const ENTRIES_PER_LOOKUP: usize = 32;

#[derive(Clone)]
enum Backend {
    Directory(PathBuf),
    S3(Arc<Bucket>),
}

/// An open backup location. Writes are atomic, and durable when they return.
#[derive(Clone)]
#[non_exhaustive]
pub struct Store {
    listener: Arc<dyn Fn(Event) + Send + Sync>,
    backend: Backend,
    pub location: Location,
}

impl Store {
    /// Opens a location for a run, and creates it if it is a directory that does not exist.
    pub fn create(location: &Location) -> Result<Self, Error> {
        if let Location::Directory(path) = location {
            directory::create(path).map_err(|e| Error::Create(location.clone(), e))?;
        }
        Self::new(location, true)
    }

    /// Opens an existing location. Unlike with [`create`](Self::create), an outage of S3 fails the first request.
    pub fn open(location: &Location) -> Result<Self, Error> {
        Self::new(location, false)
    }

    fn new(location: &Location, waits_for_outages: bool) -> Result<Self, Error> {
        let backend = match location {
            Location::Directory(path) if !path.is_dir() => return Err(Error::NoDirectory(location.clone())),
            Location::Directory(path) => Backend::Directory(std::path::absolute(path)?),
            Location::S3 { bucket, prefix } => {
                Backend::S3(Arc::new(Bucket::open(location, bucket, prefix, waits_for_outages)?))
            }
        };
        Ok(Store {
            listener: Arc::new(drop),
            backend,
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

    /// Performs an idempotent operation on `key`, and retries it during an outage. `in_directory` receives the location's
    /// directory and the validated key.
    async fn request<T: Send + 'static>(
        &self,
        action: &'static str,
        key: &str,
        in_directory: impl FnOnce(PathBuf, &str) -> std::io::Result<T> + Clone + Send + 'static,
        in_s3: impl AsyncFn(&Objects, &Path) -> object_store::Result<T>,
    ) -> Result<T, Error> {
        let path = path(key)?;
        let error = |source: Cause| Error::Store {
            action,
            key: key.to_owned(),
            location: self.location.clone(),
            source,
        };
        let report = |source: Cause| {
            self.warn(format!(
                "{}; retrying for up to {} s",
                error(source),
                OUTAGE_TIMEOUT.as_secs()
            ))
        };
        let root = match &self.backend {
            Backend::Directory(root) => root,
            Backend::S3(bucket) => {
                let request = bucket.request(async |objects| in_s3(objects, &path).await, |e| report(e.into()));
                return Box::pin(request).await.map_err(|e| error(e.into()));
            }
        };
        let (started, mut is_reported) = (Instant::now(), false);
        loop {
            let (call, root, key) = (in_directory.clone(), root.clone(), path.to_string());
            let result = tokio::task::spawn_blocking(move || call(root, &key)).await;
            match result.map_err(std::io::Error::other)? {
                Err(e) if directory::is_transient(&e) && started.elapsed() < OUTAGE_TIMEOUT => {
                    if !std::mem::replace(&mut is_reported, true) {
                        report(e.into());
                    }
                    tokio::time::sleep(OUTAGE_RETRY_INTERVAL).await;
                }
                result => return result.map_err(|e| error(e.into())),
            }
        }
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<(), Error> {
        let content = bytes.clone();
        self.request(
            "write",
            key,
            move |root, key| directory::write(&root.join(key), &content),
            async |objects, path| objects.put(path, bytes.clone().into()).await.map(drop),
        )
        .await
    }

    /// Reads an object. Returns `None` if it does not exist.
    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        self.request(
            "read",
            key,
            |root, key| directory::if_found(std::fs::read(root.join(key)).map(Bytes::from)),
            async |objects, path| s3::if_found(async { objects.get(path).await?.bytes().await }.await),
        )
        .await
    }

    /// Deletes an object if it exists.
    pub(super) async fn delete(&self, key: &str) -> Result<(), Error> {
        self.request(
            "delete",
            key,
            |root, key| directory::if_found(std::fs::remove_file(root.join(key))).map(drop),
            async |objects, path| s3::if_found(objects.delete(path).await).map(drop),
        )
        .await
    }

    /// Makes the deletions in a directory durable. S3 needs no such step.
    pub(super) fn sync_deletions(&self, directory: &str) -> Result<(), Error> {
        if let Location::Directory(root) = &self.location {
            std::fs::File::open(root.join(directory))?.sync_all()?;
        }
        Ok(())
    }

    /// Lists the keys below a prefix. The keys that sort before `after` may be left out.
    pub(super) async fn keys(&self, prefix: &str, after: Option<&str>) -> Result<Vec<String>, Error> {
        let after = after.map(Path::from);
        let in_s3 = async |objects: &Objects, prefix: &Path| {
            let listing = match &after {
                Some(after) => objects.list_with_offset(Some(prefix), after),
                None => objects.list(Some(prefix)),
            };
            listing
                .map_ok(|object| object.location.to_string())
                .try_collect::<Vec<_>>()
                .await
        };
        self.request(
            "list",
            prefix,
            |root, prefix| directory::keys(&root.join(prefix), prefix),
            in_s3,
        )
        .await
    }

    /// Describes the objects that exist among `keys`, which are below `prefix`. The cost is bounded by the number of keys,
    /// however many objects the store has.
    pub(super) async fn find(&self, prefix: &str, mut keys: BTreeSet<&str>) -> Result<Vec<Entry>, Error> {
        let mut found = Vec::new();
        if keys.len() > ENTRIES_PER_LOOKUP {
            let limit = keys.len() * ENTRIES_PER_LOOKUP;
            let in_s3 = async |objects: &Objects, prefix: &Path| {
                objects
                    .list(Some(prefix))
                    .take(limit)
                    .map_ok(Entry::of)
                    .try_collect::<Vec<_>>()
                    .await
            };
            // In a directory, a listing is no cheaper than the lookups.
            found = self.request("list", prefix, |_, _| Ok(Vec::new()), in_s3).await?;
            found.retain(|entry| keys.remove(entry.key.as_str()));
        }
        let mut lookups = stream::iter(keys)
            .map(|key| self.entry(key))
            .buffer_unordered(CONCURRENT_REQUESTS_MAX);
        while let Some(entry) = lookups.try_next().await? {
            found.extend(entry);
        }
        Ok(found)
    }

    async fn entry(&self, key: &str) -> Result<Option<Entry>, Error> {
        self.request(
            "read",
            key,
            |root, key| Ok(directory::entries(&root, vec![key.to_owned()])?.pop()),
            async |objects, path| s3::if_found(objects.head(path).await.map(Entry::of)),
        )
        .await
    }

    /// Lists all objects below a prefix, including the temporary files of a directory.
    pub(super) async fn list(&self, prefix: &str) -> Result<Vec<Entry>, Error> {
        self.request(
            "list",
            prefix,
            |root, prefix| directory::entries(&root, directory::keys(&root.join(prefix), prefix)?),
            async |objects, prefix| {
                objects
                    .list(Some(prefix))
                    .map_ok(Entry::of)
                    .try_collect::<Vec<_>>()
                    .await
            },
        )
        .await
    }
}

/// Parses a key. `..` is rejected, so a key from a manifest cannot lead out of the location.
fn path(key: &str) -> Result<Path, Error> {
    Path::parse(key).map_err(|e| Error::InvalidKey(e.into()))
}
