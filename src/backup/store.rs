//! The directory or S3 prefix that holds backups.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_objects::{Entry, Location, OUTAGE_TIMEOUT, Retries, StoreError, directory};

use super::keyring::{Keyring, check_empty};
use super::{CONCURRENT_REQUESTS_MAX, Damage, EncryptionKey, Error, Event};

/// Ends the keys of encrypted objects. Releases without encryption do not recognise such a key as a run or a data object,
/// so they never prune it.
pub(super) const SEALED_SUFFIX: &str = ".sealed";
/// The number of entries in an S3 listing that cost about as much as looking up one object.
const ENTRIES_PER_LOOKUP: usize = 32;

type Listener = Arc<dyn Fn(Event) + Send + Sync>;

/// An open backup location. Writes are atomic, and durable when they return.
#[derive(Clone)]
#[non_exhaustive]
pub struct Store {
    listener: Listener,
    objects: mainstem_objects::Store,
    /// Set if the location is encrypted.
    keyring: Option<Arc<Keyring>>,
    pub location: Location,
}

impl Store {
    /// Opens a location for a run, and creates it if it is a directory that does not exist. With a `key`, an empty
    /// location becomes encrypted. Fails with [`Error::Stopped`] if `stop` completes.
    pub async fn create(
        location: &Location,
        key: Option<&EncryptionKey>,
        listener: impl Fn(Event) + Send + Sync + 'static,
        stop: impl Future<Output = ()>,
    ) -> Result<Self, Error> {
        if let Location::Directory(path) = location {
            directory::create(path).map_err(|e| Error::Create(location.clone(), e))?;
        }
        let mut store = Self::new(location, Retries::Always, Arc::new(listener))?;
        let mut stop = std::pin::pin!(stop);
        let mut keyring = tokio::select! {
            loaded = Keyring::load(&store, key) => loaded?,
            () = &mut stop => return Err(Error::Stopped),
        };
        if keyring.is_none()
            && let Some(key) = key
        {
            keyring = Some(Keyring::create(&store, key, stop).await?);
        }
        store.keyring = keyring.map(Arc::new);
        Ok(store)
    }

    /// Opens an existing location. `key` must be given if and only if it is encrypted. `listener` receives the events
    /// of the operations on this store. Unlike with [`create`](Self::create), an outage fails the first request.
    pub async fn open(
        location: &Location,
        key: Option<&EncryptionKey>,
        listener: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let mut store = Self::new(location, Retries::AfterSuccess, Arc::new(listener))?;
        let keyring = Keyring::load(&store, key).await?;
        if keyring.is_none() && key.is_some() {
            check_empty(&store).await?;
            return Err(Error::NoRuns(location.clone()));
        }
        store.keyring = keyring.map(Arc::new);
        Ok(store)
    }

    fn new(location: &Location, retries: Retries, listener: Listener) -> Result<Self, Error> {
        if matches!(location, Location::Directory(path) if !path.is_dir()) {
            return Err(Error::NoDirectory(location.clone()));
        }
        let (notify, shown) = (listener.clone(), location.clone());
        let objects = mainstem_objects::Store::open(location, retries)?;
        let objects = objects.on_outage(Arc::new(move |action, key, error| {
            let seconds = OUTAGE_TIMEOUT.as_secs();
            let warning = format!("cannot {action} {key} in {shown}: {error}; retrying for up to {seconds} s");
            notify(Event::Warning(warning));
        }));
        Ok(Store {
            listener,
            objects,
            keyring: None,
            location: location.clone(),
        })
    }

    pub(super) fn keyring(&self) -> Option<&Keyring> {
        self.keyring.as_deref()
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.keyring.is_some()
    }

    /// Returns the suffix of the keys of data objects, manifests and checkpoints.
    pub(super) fn suffix(&self) -> &'static str {
        if self.is_encrypted() { SEALED_SUFFIX } else { "" }
    }

    /// Returns the bytes to store under `key`. They are encrypted if the location is.
    pub(super) fn seal(&self, key: &str, content: Vec<u8>) -> Bytes {
        match self.keyring() {
            Some(keyring) => keyring.data_key().seal(key, &content).into(),
            None => content.into(),
        }
    }

    /// Reverses [`seal`](Self::seal). In an encrypted location, plaintext is damage.
    pub(super) fn unseal(&self, key: &str, stored: Bytes) -> Result<Bytes, Damage> {
        match self.keyring() {
            Some(keyring) => keyring.open(key, &stored).map(Bytes::from),
            None => Ok(stored),
        }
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
