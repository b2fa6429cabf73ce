//! Requests to a directory or an S3 bucket. Every request has a deadline.

use std::io::{self, Read as _, Seek as _};
use std::ops::Range;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{GetOptions, ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::{Entry, Location, SetupError, StoreError, directory, s3};

/// A request that waits for an outage is retried for this long.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(450);
/// An outage is reported once it has lasted this long.
const WARNING_DELAY: Duration = Duration::from_secs(2);
/// The delays before the retries that cover brief errors and throttling, and the delay before each further one.
const BRIEF_DELAYS: [Duration; 3] = [
    Duration::from_millis(100),
    Duration::from_millis(300),
    Duration::from_millis(900),
];
const OUTAGE_DELAY: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A request gets one more second for each of this many bytes, because several objects can share a slow link.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// The deadline of a listing, and of an object whose size is unknown.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of threads that a hung file system can block.
const THREADS_MAX: usize = 32;
/// A listing that starts with this many ascending keys is known to be sorted. Not every kind of bucket sorts its listings.
const SORTED_KEYS_MIN: usize = 1_000;

/// The retry policy for transient errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retries {
    /// It is retried for about a second. This suits a server, which repeats failed work.
    Brief,
    /// It waits for an outage once any request has succeeded, so that a wrong endpoint fails a command immediately.
    AfterSuccess,
    /// It waits for an outage.
    Always,
}

/// Receives the action, the key and the error of a request that waits for an outage.
pub type OutageListener = Arc<dyn Fn(&'static str, &str, &StoreError) + Send + Sync>;

#[derive(Clone)]
enum Backend {
    Directory(Directory),
    S3(Arc<PrefixStore<AmazonS3>>),
}

#[derive(Clone)]
struct Directory {
    root: PathBuf,
    threads: Arc<Semaphore>,
}

impl Directory {
    /// Calls `call` on a blocking thread, with the root and the key.
    async fn run<T: Send + 'static>(
        &self,
        key: &Path,
        call: impl FnOnce(&FilePath, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let permit = self.threads.clone().acquire_owned().await;
        let root = self.root.clone();
        let key = key.to_string();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            call(&root, &key)
        });
        Ok(task.await.map_err(io::Error::other)??)
    }
}

/// The objects in a location. Writes are atomic, and durable when they return. All requests are idempotent.
#[derive(Clone)]
pub struct Store {
    backend: Backend,
    retries: Retries,
    has_succeeded: Arc<AtomicBool>,
    on_outage: OutageListener,
}

impl Store {
    pub fn open(location: &Location, retries: Retries) -> Result<Self, SetupError> {
        let backend = match location.absolute() {
            Location::Directory(root) => Backend::Directory(Directory {
                root,
                threads: Arc::new(Semaphore::new(THREADS_MAX)),
            }),
            Location::S3 { bucket, prefix } => {
                // `request` retries, so that both kinds of location follow one rule.
                let mut builder = s3::builder(&bucket)?.with_retry(RetryConfig {
                    max_retries: 0,
                    ..RetryConfig::default()
                });
                // TLS already protects the body, and hashing an object blocks a server's thread for up to 25 ms.
                let is_unset = |name| std::env::var_os(name).is_none();
                if retries == Retries::Brief && is_unset("AWS_ALLOW_HTTP") && is_unset("AWS_UNSIGNED_PAYLOAD") {
                    builder = builder.with_unsigned_payload(true);
                }
                let client = builder.build().map_err(|error| SetupError::Client(error.to_string()))?;
                Backend::S3(Arc::new(PrefixStore::new(client, prefix)))
            }
        };
        Ok(Self {
            backend,
            retries,
            has_succeeded: Arc::default(),
            on_outage: Arc::new(|_, _, _| ()),
        })
    }

    pub fn on_outage(mut self, listener: OutageListener) -> Self {
        self.on_outage = listener;
        self
    }

    fn waits_for_outages(&self) -> bool {
        match self.retries {
            Retries::Brief => false,
            Retries::AfterSuccess => self.has_succeeded.load(Ordering::Relaxed),
            Retries::Always => true,
        }
    }

    /// Calls `attempt` with the parsed key. `..` is rejected, so a key cannot lead out of the location.
    async fn request<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        action: &'static str,
        key: &str,
        timeout: Duration,
        attempt: impl Fn(Path) -> F,
    ) -> Result<T, StoreError> {
        let path = Path::parse(key).map_err(|_| StoreError::InvalidKey)?;
        let started = Instant::now();
        let mut brief_delays = BRIEF_DELAYS.into_iter();
        let mut is_reported = false;
        loop {
            let result = tokio::time::timeout(timeout, Box::pin(attempt(path.clone()))).await;
            let error = match result.unwrap_or(Err(StoreError::TimedOut)) {
                Err(error) if error.is_transient() => error,
                result => {
                    self.has_succeeded.fetch_or(result.is_ok(), Ordering::Relaxed);
                    return result;
                }
            };
            let waits = self.waits_for_outages() && started.elapsed() < OUTAGE_TIMEOUT;
            let delay = match brief_delays.next() {
                Some(delay) if started.elapsed() < REQUEST_TIMEOUT => delay,
                _ if waits => OUTAGE_DELAY,
                _ => return Err(error),
            };
            if waits && started.elapsed() + delay >= WARNING_DELAY && !is_reported {
                is_reported = true;
                (self.on_outage)(action, key, &error);
            }
            tokio::time::sleep(delay).await;
        }
    }

    pub async fn write(&self, key: &str, content: &Bytes) -> Result<(), StoreError> {
        let attempt = |key: Path| async move {
            let content = content.clone();
            match &self.backend {
                Backend::Directory(files) => {
                    let write = move |root: &FilePath, key: &str| directory::write(&root.join(key), &content);
                    files.run(&key, write).await
                }
                Backend::S3(objects) => Ok(objects.put(&key, content.into()).await.map(drop)?),
            }
        };
        self.request("write", key, transfer_timeout(content.len() as u64), attempt)
            .await
    }

    /// Returns `None` if the object does not exist.
    pub async fn read(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        let attempt = |key: Path| async move {
            match &self.backend {
                Backend::Directory(files) => {
                    let read = |root: &FilePath, key: &str| directory::if_found(std::fs::read(root.join(key)));
                    Ok(files.run(&key, read).await?.map(Bytes::from))
                }
                Backend::S3(objects) => Ok(s3::if_found(async { objects.get(&key).await?.bytes().await }.await)?),
            }
        };
        self.request("read", key, LONG_TIMEOUT, attempt).await
    }

    /// Returns `None` if the object does not exist, and fewer bytes if it ends before the range does. Notifies `progress`
    /// whenever bytes arrive from S3.
    pub async fn read_range(
        &self,
        key: &str,
        range: &Range<u64>,
        progress: &Notify,
    ) -> Result<Option<Bytes>, StoreError> {
        let attempt = |key: Path| async move {
            let range = range.clone();
            match &self.backend {
                Backend::Directory(files) => {
                    let read = |root: &FilePath, key: &str| directory::if_found(read_file(&root.join(key), range));
                    files.run(&key, read).await
                }
                Backend::S3(objects) => {
                    match s3::if_found(read_s3(objects, &key, range, progress).await).map_err(Into::into) {
                        // The range starts beyond the end.
                        Err(StoreError::Status { status: 416, .. }) => Ok(Some(Bytes::new())),
                        found => found,
                    }
                }
            }
        };
        self.request("read", key, transfer_timeout(range.end - range.start), attempt)
            .await
    }

    /// Describes an object. Returns `None` if it does not exist.
    pub async fn entry(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        let attempt = |key: Path| async move {
            match &self.backend {
                Backend::Directory(files) => {
                    let describe = |root: &FilePath, key: &str| directory::entries(root, vec![key.to_owned()]);
                    Ok(files.run(&key, describe).await?.pop())
                }
                Backend::S3(objects) => Ok(s3::if_found(objects.head(&key).await)?.map(Entry::of)),
            }
        };
        self.request("read", key, REQUEST_TIMEOUT, attempt).await
    }

    /// Deletes an object if it exists.
    pub async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let attempt = |key: Path| async move {
            match &self.backend {
                Backend::Directory(files) => {
                    let delete = |root: &FilePath, key: &str| directory::if_found(std::fs::remove_file(root.join(key)));
                    files.run(&key, delete).await
                }
                Backend::S3(objects) => Ok(s3::if_found(objects.delete(&key).await)?),
            }
        };
        self.request("delete", key, REQUEST_TIMEOUT, attempt).await.map(drop)
    }

    /// Lists the first `max` objects below `prefix` whose keys sort after `after`, in order. Includes the temporary files of a
    /// directory. Other tools can add objects, including empty ones for subfolders, so ignore the keys that you do not know.
    pub async fn list(&self, prefix: &str, after: &str, max: usize) -> Result<Vec<Entry>, StoreError> {
        let attempt = |prefix: Path| async move {
            match &self.backend {
                Backend::Directory(files) => {
                    let after = after.to_owned();
                    let list = move |root: &FilePath, prefix: &str| {
                        let mut keys = directory::keys(&root.join(prefix), prefix)?;
                        keys.retain(|key| *key > after);
                        keys.sort_unstable();
                        keys.truncate(max);
                        directory::entries(root, keys)
                    };
                    files.run(&prefix, list).await
                }
                Backend::S3(objects) => Ok(list_s3(objects, &prefix, after, max).await?),
            }
        };
        self.request("list", prefix, LONG_TIMEOUT, attempt).await
    }

    /// Lists the names of the folders directly below `prefix`, in order.
    pub async fn folders(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let attempt = |prefix: Path| async move {
            match &self.backend {
                Backend::Directory(files) => {
                    files
                        .run(&prefix, |root, prefix| directory::folders(&root.join(prefix)))
                        .await
                }
                Backend::S3(objects) => {
                    let found = objects.list_with_delimiter(Some(&prefix)).await?.common_prefixes;
                    Ok(found.iter().filter_map(Path::filename).map(str::to_owned).collect())
                }
            }
        };
        let mut names = self.request("list", prefix, LONG_TIMEOUT, attempt).await?;
        names.sort_unstable();
        Ok(names)
    }
}

fn transfer_timeout(bytes: u64) -> Duration {
    REQUEST_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
}

fn read_file(path: &FilePath, range: Range<u64>) -> io::Result<Bytes> {
    let mut file = std::fs::File::open(path)?;
    let length = range.end - range.start;
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(io::SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

async fn list_s3(
    objects: &PrefixStore<AmazonS3>,
    prefix: &Path,
    after: &str,
    max: usize,
) -> object_store::Result<Vec<Entry>> {
    let mut listing = match after {
        "" => objects.list(Some(prefix)),
        after => objects.list_with_offset(Some(prefix), &after.into()),
    };
    let (mut entries, mut is_sorted) = (Vec::<Entry>::new(), true);
    while !(is_sorted && entries.len() >= max.max(SORTED_KEYS_MIN))
        && let Some(object) = listing.try_next().await?
    {
        // The library removes the slash from the object `PREFIX/`, which some tools store for a folder.
        if object.location == *prefix || object.location.as_ref() <= after {
            continue;
        }
        let entry = Entry::of(object);
        is_sorted &= entries.last().is_none_or(|last| last.key <= entry.key);
        entries.push(entry);
    }
    entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    entries.truncate(max);
    Ok(entries)
}

async fn read_s3(
    objects: &PrefixStore<AmazonS3>,
    key: &Path,
    range: Range<u64>,
    progress: &Notify,
) -> object_store::Result<Bytes> {
    let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
    let options = GetOptions::new().with_range(Some(range));
    let mut chunks = objects.get_opts(key, options).await?.into_stream();
    while let Some(chunk) = chunks.try_next().await? {
        bytes.extend_from_slice(&chunk);
        progress.notify_one();
    }
    Ok(bytes.into())
}
