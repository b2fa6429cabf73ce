//! Backs up streams to a directory or to S3, and restores them.
//!
//! The server exports and restores shards as opaque, versioned pieces. This client-side library stores those pieces, so
//! nodes need neither credentials for a backup nor its encryption key.
//!
//! Every operation works on a [`Store`]: [`Backup`] writes a run, [`verify()`] checks runs, [`Prune`] deletes them, and
//! [`Restorer`] restores the streams that a [`Source`] has planned.
//!
//! A location has this layout:
//!
//! ```text
//! runs/NAME/20260131T020004.512Z.json      the manifest of a run
//! data/STREAM_ID/SHARD/FIRST-END-DIGEST    a segment: the messages of the sequences FIRST..END
//! data/STREAM_ID/SHARD/state-DIGEST        deletions, message IDs, source positions and consumers
//! data/access/users-DIGEST                 users, roles and quotas
//! leases/PURPOSE-RANDOM                    commands in progress
//! leases/checkpoint-NAME                   the progress of an incomplete run
//! ```
//!
//! In an encrypted location, the keys of manifests, data objects and checkpoints end in `.sealed`. It also has:
//!
//! ```text
//! encryption-keys/DATA_KEY_ID-USER_KEY_ID.COPY    the wrapped data key
//! runs/NAME/encrypted-Z.json                      a marker that stops releases without encryption
//! ```

mod checkpoint;
mod cipher;
mod error;
mod export;
mod keyring;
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

pub use cipher::EncryptionKey;
pub use error::Error;
pub use keyring::rotate_key;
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
pub use target::{RestoreOptions, RestoreTarget, RestoredStream, with_qualified_owners};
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
