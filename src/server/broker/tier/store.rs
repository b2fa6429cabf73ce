//! Requests to one cluster's part of a directory or an S3 bucket. Every request has a deadline.

use std::io::{self, Read as _, Seek as _};
use std::ops::Range;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use mainstem_objects::{Entry, Location, SetupError, directory, s3};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{GetOptions, ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::sync::{Notify, Semaphore};

use super::TierError;
use crate::base::blocking::run_blocking;
use crate::base::error_chain;
use crate::base::metric_names as names;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A request gets one more second for each of this many bytes, because several segments can share a slow link.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;
const LISTING_TIMEOUT: Duration = Duration::from_secs(600);
/// Callers repeat failed work, so the retries of a request only have to cover brief errors and throttling.
const RETRIES_MAX: usize = 3;
/// Maximum number of threads that a hung file system can block.
const THREADS_MAX: usize = 32;
const LOCATION_BYTES_MAX: usize = 512;

enum Backend {
    Directory(Directory),
    S3(PrefixStore<AmazonS3>),
}

struct Directory {
    root: PathBuf,
    threads: Arc<Semaphore>,
}

impl Directory {
    async fn run<T: Send + 'static>(
        &self,
        key: &str,
        call: impl FnOnce(&FilePath, &str) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.threads.clone().acquire_owned().await;
        let (root, key) = (self.root.clone(), key.to_owned());
        run_blocking(move || {
            let _permit = permit;
            call(&root, &key)
        })
        .await?
    }
}

/// The objects below `tier/CLUSTER_ID` in a location. Writes are atomic, and durable when they return.
pub(super) struct Store {
    /// The location in its canonical form.
    pub location: String,
    pub prefix: String,
    backend: Backend,
}

impl Store {
    pub fn open(location: &str, cluster_id: &str) -> Result<Self, TierError> {
        let invalid = |error: SetupError| {
            let hint = if matches!(error, SetupError::InsecureEndpoint) {
                "; to allow that, set AWS_ALLOW_HTTP=true on every node"
            } else {
                ""
            };
            TierError::Invalid(format!("{error}{hint}"))
        };
        if location.len() > LOCATION_BYTES_MAX || location.contains(char::is_control) {
            return Err(TierError::Invalid(format!(
                "a location has at most {LOCATION_BYTES_MAX} bytes and no control characters"
            )));
        }
        let (mut location, prefix) = (
            mainstem_objects::location(location).map_err(invalid)?,
            format!("tier/{cluster_id}"),
        );
        let backend = match &mut location {
            Location::Directory(path) if path.is_relative() => {
                return Err(TierError::Invalid(
                    "a directory must have an absolute path, which is the same on every node".into(),
                ));
            }
            Location::Directory(path) => {
                *path = path.components().collect();
                Backend::Directory(Directory {
                    root: path.join(&prefix),
                    threads: Arc::new(Semaphore::new(THREADS_MAX)),
                })
            }
            Location::S3 { bucket, prefix: outer } => {
                let retry = RetryConfig {
                    max_retries: RETRIES_MAX,
                    ..RetryConfig::default()
                };
                let mut builder = s3::builder(bucket).map_err(invalid)?.with_retry(retry);
                // TLS already protects the body, and hashing a segment blocks a runtime thread for up to 25 ms.
                if ["AWS_ALLOW_HTTP", "AWS_UNSIGNED_PAYLOAD"]
                    .iter()
                    .all(|name| std::env::var_os(name).is_none())
                {
                    builder = builder.with_unsigned_payload(true);
                }
                let client = builder
                    .build()
                    .map_err(|error| TierError::Invalid(error_chain(&error)))?;
                let inner = Path::from(prefix.as_str());
                Backend::S3(PrefixStore::new(
                    client,
                    Path::from_iter(outer.parts().chain(inner.parts())),
                ))
            }
        };
        Ok(Self {
            location: location.to_string(),
            prefix,
            backend,
        })
    }

    async fn finish<T>(
        &self,
        action: &'static str,
        timeout: Duration,
        request: impl Future<Output = io::Result<T>>,
    ) -> Result<T, TierError> {
        let result = tokio::time::timeout(timeout, request)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let outcome = if result.is_ok() { "ok" } else { "error" };
        metrics::counter!(names::STORAGE_TIER_REQUESTS_TOTAL, "action" => action, "result" => outcome).increment(1);
        result.map_err(|error| {
            TierError::Unavailable(format!(
                "cannot {action} objects in {}: {}",
                self.location,
                error_chain(&error)
            ))
        })
    }

    pub async fn write(&self, key: &str, content: Bytes) -> Result<(), TierError> {
        let timeout = transfer_timeout(content.len() as u64);
        let request = async {
            match &self.backend {
                Backend::Directory(files) => {
                    files
                        .run(key, move |root, key| directory::write(&root.join(key), &content))
                        .await
                }
                Backend::S3(objects) => Ok(objects.put(&key.into(), content.into()).await.map(drop)?),
            }
        };
        self.finish("write", timeout, request).await
    }

    /// Returns `None` if the object does not exist, and fewer bytes if it ends before the range does.
    pub async fn read(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>, TierError> {
        self.read_with_progress(key, range, &Notify::new()).await
    }

    /// Like [`read`](Self::read), and notifies `progress` whenever bytes arrive from S3.
    pub async fn read_with_progress(
        &self,
        key: &str,
        range: Range<u64>,
        progress: &Notify,
    ) -> Result<Option<Bytes>, TierError> {
        let timeout = transfer_timeout(range.end - range.start);
        let request = async {
            match &self.backend {
                Backend::Directory(files) => {
                    files
                        .run(key, move |root, key| {
                            directory::if_found(read_file(&root.join(key), range))
                        })
                        .await
                }
                Backend::S3(objects) => {
                    let (key, start) = (Path::from(key), range.start);
                    let read = async {
                        let mut bytes = Vec::with_capacity((range.end - start) as usize);
                        let options = GetOptions::new().with_range(Some(range));
                        let mut chunks = objects.get_opts(&key, options).await?.into_stream();
                        while let Some(chunk) = chunks.try_next().await? {
                            bytes.extend_from_slice(&chunk);
                            progress.notify_one();
                        }
                        Ok(Bytes::from(bytes))
                    };
                    let read = s3::if_found(read.await);
                    // The library does not distinguish the status for a range beyond the end from an outage.
                    if read.is_err() && objects.head(&key).await.is_ok_and(|object| object.size <= start) {
                        return Ok(Some(Bytes::new()));
                    }
                    Ok(read?)
                }
            }
        };
        self.finish("read", timeout, request).await
    }

    /// Writes an object, and reads it back.
    pub async fn write_verified(&self, key: &str, content: Bytes) -> Result<(), TierError> {
        self.write(key, content.clone()).await?;
        if self.read(key, 0..content.len() as u64).await? != Some(content) {
            return Err(TierError::Unavailable(format!(
                "{} did not return an object as it was written",
                self.location
            )));
        }
        Ok(())
    }

    pub async fn delete(&self, key: &str) -> Result<(), TierError> {
        let request = async {
            match &self.backend {
                Backend::Directory(files) => {
                    files
                        .run(key, |root, key| {
                            directory::if_found(std::fs::remove_file(root.join(key)))
                        })
                        .await
                }
                Backend::S3(objects) => Ok(s3::if_found(objects.delete(&key.into()).await)?),
            }
        };
        self.finish("delete", REQUEST_TIMEOUT, request).await.map(drop)
    }

    /// Lists the objects below `prefix`, including the temporary files of a directory.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Entry>, TierError> {
        let request = async {
            match &self.backend {
                Backend::Directory(files) => {
                    files
                        .run(prefix, |root, prefix| {
                            directory::entries(root, directory::keys(&root.join(prefix), prefix)?)
                        })
                        .await
                }
                Backend::S3(objects) => Ok(objects
                    .list(Some(&prefix.into()))
                    .map_ok(Entry::of)
                    .try_collect()
                    .await?),
            }
        };
        self.finish("list", LISTING_TIMEOUT, request).await
    }
}

fn transfer_timeout(bytes: u64) -> Duration {
    REQUEST_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
}

fn read_file(path: &FilePath, range: Range<u64>) -> io::Result<Bytes> {
    let (mut file, length) = (std::fs::File::open(path)?, range.end - range.start);
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(io::SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}
