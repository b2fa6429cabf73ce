//! Backs up streams to a directory or to S3, and restores them. The format is described in `docs/internals/backup.md`.
//!
//! Every operation works on a [`Store`]: [`Backup`] writes a run, [`verify()`] checks runs, [`Prune`] deletes them, and
//! [`Restorer`] restores the streams that a [`Source`] has planned. [`Store::on_event`] receives progress and warnings.

mod checkpoint;
mod error;
mod export;
mod lease;
mod manifest;
mod object;
mod order;
mod origin;
mod plan;
mod progress;
mod prune;
mod restore;
mod run;
mod segment;
mod store;
mod summary;
mod target;
mod upload;
mod verify;

use std::time::{Duration, Instant, SystemTime};

use mainstem_client::{ClientError, RetryClass};

pub use error::Error;
pub use mainstem_objects::{Location, SetupError, location};
pub use manifest::{RunId, backup_name};
pub use object::Damage;
pub use origin::ClusterRuns;
pub use plan::{RestoreWarning, Source, StreamPlan};
pub use progress::Event;
pub use prune::{Prune, Pruned};
pub use restore::Restorer;
pub use run::{Backup, other_namespaces};
pub use store::Store;
pub use summary::{RunSummary, StreamSummary};
pub use target::{RestoreOptions, RestoreTarget, RestoredStream};
pub use verify::{RunReport, verify};

/// Maximum number of shards or objects that an operation transfers at a time. Each needs memory for about three objects.
const CONCURRENCY: usize = 4;
/// Maximum number of small requests to the store at a time.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// A transfer survives an outage of this length, such as a leader election or a node restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Converts a timestamp. The result is capped at the end of the year 9999, which is the last time that can be formatted.
fn system_time(us: u64) -> SystemTime {
    const MAX_US: u64 = 253_402_300_799_999_999;
    SystemTime::UNIX_EPOCH + Duration::from_micros(us.min(MAX_US))
}

/// Formats a stream's name, with its namespace unless that is the default one.
pub fn qualified(namespace: &str, name: &str) -> String {
    if namespace == "default" {
        name.to_owned()
    } else {
        format!("{namespace}/{name}")
    }
}

/// Repeats an idempotent call while it fails with a transient error.
async fn retrying<T>(store: &Store, call: impl AsyncFnMut() -> Result<T, ClientError>) -> Result<T, ClientError> {
    retrying_with(&|warning| store.warn(warning), call).await
}

/// Like [`retrying`], but passes its warning to `warn`.
async fn retrying_with<T>(
    warn: &(dyn Fn(String) + Sync),
    mut call: impl AsyncFnMut() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let mut first_failure = None;
    loop {
        match call().await {
            Err(e) if e.retry != RetryClass::CannotWork => {
                if first_failure.is_none() {
                    warn(format!("{e}; retrying for up to {} s", RETRY_TIMEOUT.as_secs()));
                }
                if first_failure.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIMEOUT {
                    return Err(e);
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}
