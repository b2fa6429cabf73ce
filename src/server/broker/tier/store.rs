//! Requests to one folder of a tier's location, with their metrics.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::try_join_all;
use mainstem_objects::{Entry, Location, Retries, SetupError, StoreError};
use tokio::sync::Notify;

use super::TierError;
use crate::base::metric_names as names;
use crate::wire::outline::{TIER_FOLDER, cluster_folder};

pub(super) const CONCURRENT_REQUESTS_MAX: usize = 16;
/// Maximum number of objects in one listing.
pub(super) const PAGE_OBJECTS: usize = 1_000;
const LOCATION_BYTES_MAX: usize = 512;

/// The objects below `tier/CLUSTER_ID` in a location. Writes are atomic, and durable when they return.
pub(super) struct Store {
    /// The location in its canonical form.
    pub location: String,
    pub prefix: String,
    objects: mainstem_objects::Store,
}

/// The result of reading an object.
pub(super) enum Found {
    Content(Bytes),
    Missing,
    /// The object is in a storage class that cannot be read.
    Archived,
}

impl Found {
    pub fn content(self) -> Option<Bytes> {
        match self {
            Self::Content(content) => Some(content),
            Self::Missing | Self::Archived => None,
        }
    }
}

fn invalid(error: SetupError) -> TierError {
    let hint = if matches!(error, SetupError::InsecureEndpoint) {
        "; to allow that, set AWS_ALLOW_HTTP=true on every node"
    } else {
        ""
    };
    TierError::Invalid(format!("{error}{hint}"))
}

fn parse_location(text: &str) -> Result<Location, TierError> {
    if text.len() > LOCATION_BYTES_MAX || text.contains(char::is_control) {
        return Err(TierError::Invalid(format!(
            "a location has at most {LOCATION_BYTES_MAX} bytes and no control characters"
        )));
    }
    match mainstem_objects::location(text).map_err(invalid)? {
        Location::Directory(path) if path.is_relative() => Err(TierError::Invalid(
            "a directory must have an absolute path, which is the same on every node".into(),
        )),
        Location::Directory(path) => Ok(Location::Directory(path.components().collect())),
        bucket @ Location::S3 { .. } => Ok(bucket),
    }
}

impl Store {
    pub fn open(location: &str, cluster_id: &str) -> Result<Self, TierError> {
        if cluster_id.is_empty()
            || !cluster_id
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        {
            return Err(TierError::Invalid(format!("{cluster_id:?} is not the ID of a cluster")));
        }
        Self::open_folder(location, cluster_folder(cluster_id))
    }

    /// Lists the IDs of the clusters that have a folder in a location, in order.
    pub async fn clusters(location: &str) -> Result<Vec<String>, TierError> {
        let store = Self::open_folder(location, String::new())?;
        match store.objects.folders(TIER_FOLDER).await {
            Err(error @ StoreError::WrongRegion) => Err(TierError::Invalid(format!("{}: {error}", store.location))),
            listed => store.finish("list", listed),
        }
    }

    fn open_folder(location: &str, prefix: String) -> Result<Self, TierError> {
        let location = parse_location(location)?;
        let objects = mainstem_objects::Store::open(&location.join(&prefix), Retries::Brief);
        Ok(Self {
            objects: objects.map_err(invalid)?,
            location: location.to_string(),
            prefix,
        })
    }

    fn finish<T>(&self, action: &'static str, result: Result<T, StoreError>) -> Result<T, TierError> {
        let outcome = if result.is_ok() { "ok" } else { "error" };
        metrics::counter!(names::STORAGE_TIER_REQUESTS_TOTAL, "action" => action, "result" => outcome).increment(1);
        result.map_err(|error| TierError::Unavailable(format!("cannot {action} objects in {}: {error}", self.location)))
    }

    pub async fn write(&self, key: &str, content: Bytes) -> Result<(), TierError> {
        self.finish("write", self.objects.write(key, &content).await)
    }

    fn found(&self, result: Result<Option<Bytes>, StoreError>) -> Result<Found, TierError> {
        let result = match result {
            Err(error) if error.is_archived() => Ok(Found::Archived),
            result => result.map(|content| content.map_or(Found::Missing, Found::Content)),
        };
        self.finish("read", result)
    }

    /// Returns `None` if the object is missing or archived.
    pub async fn read(&self, key: &str) -> Result<Option<Bytes>, TierError> {
        Ok(self.found(self.objects.read(key).await)?.content())
    }

    /// Returns fewer bytes if the object ends before the range does. Notifies `progress` whenever bytes arrive from S3.
    pub async fn read_range(&self, key: &str, range: Range<u64>, progress: &Notify) -> Result<Found, TierError> {
        self.found(self.objects.read_range(key, &range, progress).await)
    }

    pub async fn exists(&self, key: &str) -> Result<bool, TierError> {
        Ok(self.finish("read", self.objects.entry(key).await)?.is_some())
    }

    /// Writes an object, and reads it back.
    pub async fn write_verified(&self, key: &str, content: Bytes) -> Result<(), TierError> {
        self.write(key, content.clone()).await?;
        if self.read(key).await? != Some(content) {
            return Err(TierError::Unavailable(format!(
                "{} did not return an object as it was written",
                self.location
            )));
        }
        Ok(())
    }

    pub async fn delete(&self, key: &str) -> Result<(), TierError> {
        self.finish("delete", self.objects.delete(key).await)
    }

    /// Lists the objects below `prefix`, including the temporary files of a directory.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Entry>, TierError> {
        self.list_after(prefix, "", usize::MAX).await
    }

    /// Lists the first `max` objects below `prefix` whose keys sort after `after`.
    pub async fn list_after(&self, prefix: &str, after: &str, max: usize) -> Result<Vec<Entry>, TierError> {
        self.finish("list", self.objects.list(prefix, after, max).await)
    }

    /// Converts the next page of objects below `prefix` that has any known key. The result is empty only if none is left.
    pub async fn next_known<T>(
        &self,
        prefix: &str,
        mut after: String,
        convert: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, TierError> {
        loop {
            let entries = self.list_after(prefix, &after, PAGE_OBJECTS).await?;
            let known = Vec::from_iter(entries.iter().filter_map(|entry| convert(&entry.key)));
            match entries.get(PAGE_OBJECTS - 1) {
                Some(last) if known.is_empty() => after.clone_from(&last.key),
                Some(_) | None => return Ok(known),
            }
        }
    }

    pub async fn delete_all(&self, keys: &[String]) -> Result<(), TierError> {
        for keys in keys.chunks(CONCURRENT_REQUESTS_MAX) {
            try_join_all(Vec::from_iter(keys.iter().map(|key| self.delete(key)))).await?;
        }
        Ok(())
    }
}
