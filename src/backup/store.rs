//! The directory or S3 prefix that holds backups.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_objects::{Entry, Location, OUTAGE_TIMEOUT, Retries, StoreError, directory};

use super::{CONCURRENT_REQUESTS_MAX, Error, Event};

/// The number of entries in an S3 listing that cost about as much as looking up one object.
const ENTRIES_PER_LOOKUP: usize = 32;

/// An open backup location. Writes are atomic, and durable when they return.
#[derive(Clone)]
#[non_exhaustive]
pub struct Store {
    listener: Arc<dyn Fn(Event) + Send + Sync>,
    objects: mainstem_objects::Store,
    pub location: Location,
}

impl Store {
    /// Opens a location for a run, and creates it if it is a directory that does not exist.
    pub fn create(location: &Location) -> Result<Self, Error> {
        if let Location::Directory(path) = location {
            directory::create(path).map_err(|e| Error::Create(location.clone(), e))?;
        }
        Self::new(location, Retries::Always)
    }

    /// Opens an existing location. Unlike with [`create`](Self::create), an outage fails the first request.
    pub fn open(location: &Location) -> Result<Self, Error> {
        Self::new(location, Retries::AfterSuccess)
    }

    fn new(location: &Location, retries: Retries) -> Result<Self, Error> {
        if matches!(location, Location::Directory(path) if !path.is_dir()) {
            return Err(Error::NoDirectory(location.clone()));
        }
        Ok(Store {
            listener: Arc::new(drop),
            objects: mainstem_objects::Store::open(location, retries)?,
            location: location.clone(),
        })
    }

    /// Sets the function that receives the events of the operations on this store.
    pub fn on_event(mut self, listener: impl Fn(Event) + Send + Sync + 'static) -> Self {
        self.listener = Arc::new(listener);
        let listener = self.listener.clone();
        let location = self.location.clone();
        self.objects = self.objects.on_outage(Arc::new(move |action, key, error| {
            let seconds = OUTAGE_TIMEOUT.as_secs();
            let warning = format!("cannot {action} {key} in {location}: {error}; retrying for up to {seconds} s");
            listener(Event::Warning(warning));
        }));
        self
    }

    pub(super) fn notify(&self, event: Event) {
        (self.listener)(event);
    }

    pub(super) fn warn(&self, warning: String) {
        self.notify(Event::Warning(warning));
    }

    fn failed(&self, action: &'static str, key: &str, source: StoreError) -> Error {
        if matches!(source, StoreError::InvalidKey) {
            return Error::InvalidKey(key.to_owned());
        }
        Error::Store {
            action,
            key: key.to_owned(),
            location: self.location.clone(),
            source,
        }
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<(), Error> {
        let result = self.objects.write(key, &bytes).await;
        result.map_err(|error| self.failed("write", key, error))
    }

    /// Reads an object. Returns `None` if it does not exist.
    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>, Error> {
        let result = self.objects.read(key).await;
        result.map_err(|error| self.failed("read", key, error))
    }

    /// Deletes an object if it exists.
    pub(super) async fn delete(&self, key: &str) -> Result<(), Error> {
        let result = self.objects.delete(key).await;
        result.map_err(|error| self.failed("delete", key, error))
    }

    /// Makes the deletions in a directory durable. S3 needs no such step.
    pub(super) fn sync_deletions(&self, directory: &str) -> Result<(), Error> {
        if let Location::Directory(root) = &self.location {
            std::fs::File::open(root.join(directory))?.sync_all()?;
        }
        Ok(())
    }

    /// Lists the keys below a prefix that sort after `after`.
    pub(super) async fn keys(&self, prefix: &str, after: Option<&str>) -> Result<Vec<String>, Error> {
        let entries = self.list_part(prefix, after.unwrap_or_default(), usize::MAX).await?;
        Ok(entries.into_iter().map(|entry| entry.key).collect())
    }

    /// Describes the objects that exist among `keys`, which are below `prefix`. The cost is bounded by the number of keys,
    /// however many objects the store has.
    pub(super) async fn find(&self, prefix: &str, mut keys: BTreeSet<&str>) -> Result<Vec<Entry>, Error> {
        let mut found = Vec::new();
        // In a directory, a listing is no cheaper than the lookups.
        if keys.len() > ENTRIES_PER_LOOKUP && matches!(self.location, Location::S3 { .. }) {
            found = self.list_part(prefix, "", keys.len() * ENTRIES_PER_LOOKUP).await?;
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
        let result = self.objects.entry(key).await;
        result.map_err(|error| self.failed("read", key, error))
    }

    /// Lists all objects below a prefix, including the temporary files of a directory.
    pub(super) async fn list(&self, prefix: &str) -> Result<Vec<Entry>, Error> {
        self.list_part(prefix, "", usize::MAX).await
    }

    async fn list_part(&self, prefix: &str, after: &str, max: usize) -> Result<Vec<Entry>, Error> {
        let result = self.objects.list(prefix, after, max).await;
        result.map_err(|error| self.failed("list", prefix, error))
    }
}
