//! Keeps runs, prunes and changes of the encryption key apart.
//!
//! A running backup has objects that no manifest lists yet, and it inherits segments from a manifest that a prune may
//! delete. Runs can overlap, and so can prunes. A change of the key excludes every other command that takes a lease.
//!
//! A command writes its lease before it lists the others, so at least one of two concurrent commands finds the other. This
//! needs consistent listings, but no conditional writes. A run waits with its lease in place, and other commands withdraw
//! theirs while they wait, so they cannot deadlock.
//!
//! A holder checks its lease before it writes a manifest or deletes an object. A process that is suspended between that
//! check and its request can still act late; `verify` detects the resulting damage. Restores take no lease, so that they
//! work with read-only credentials. A restore fails if its run is pruned concurrently.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::store::Store;
use super::{Error, Event};

pub(super) const PREFIX: &str = "leases";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// Other commands ignore a lease that has not been renewed for this long.
const EXPIRY: Duration = Duration::from_secs(600);
/// The holder stops relying on its lease after this long. The margin covers requests that are in flight.
const VALIDITY: Duration = Duration::from_secs(480);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Run,
    Prune,
    CreateKey,
    RotateKey,
}

impl Purpose {
    /// Returns the purpose of the lease with this key, or `None` for any other object.
    fn of(key: &str) -> Option<Self> {
        let name = key.strip_prefix(PREFIX)?.strip_prefix('/')?;
        let all = [Purpose::Run, Purpose::Prune, Purpose::CreateKey, Purpose::RotateKey];
        let is_match = |purpose: &Purpose| name.starts_with(&format!("{}-", purpose.name()));
        // Longer keys belong to a nested backup.
        if name.contains('/') {
            None
        } else {
            all.into_iter().find(is_match)
        }
    }

    fn name(self) -> &'static str {
        match self {
            Purpose::Run => "run",
            Purpose::Prune => "prune",
            Purpose::CreateKey => "create-key",
            Purpose::RotateKey => "rotate-key",
        }
    }

    /// Returns the operation that takes such a lease.
    fn operation(self) -> &'static str {
        if self == Purpose::CreateKey { "run" } else { self.name() }
    }

    fn excludes(self, other: Self) -> bool {
        self != other || matches!(self, Purpose::CreateKey | Purpose::RotateKey)
    }
}

pub(super) struct Lease<'a> {
    store: &'a Store,
    purpose: Purpose,
    key: String,
    /// Whether to wait for a conflicting lease, instead of failing with [`Error::Busy`].
    pub(super) waits: bool,
    /// Start of the last successful write. This is wall-clock time, which also advances while the host is suspended.
    renewed: Mutex<SystemTime>,
    /// Held during each write of the lease.
    writing: tokio::sync::Mutex<()>,
}

impl<'a> Lease<'a> {
    pub(super) fn new(store: &'a Store, purpose: Purpose) -> Self {
        Lease {
            store,
            purpose,
            key: format!("{PREFIX}/{}-{:016x}", purpose.name(), rand::random::<u64>()),
            waits: true,
            renewed: Mutex::new(SystemTime::UNIX_EPOCH),
            writing: tokio::sync::Mutex::new(()),
        }
    }

    /// Acquires the lease, runs `work`, and releases the lease, also after an error or when `stop` completes.
    pub(super) async fn hold<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
        stop: impl Future<Output = ()>,
    ) -> Result<T, Error> {
        let acquired = Notify::new();
        let upkeep = async {
            if let Err(error) = self.acquire().await {
                return error;
            }
            acquired.notify_one();
            self.renew_until_lost().await
        };
        let mut upkeep = std::pin::pin!(upkeep.fuse());
        let result = tokio::select! {
            result = acquired.notified().then(|()| work) => result,
            error = &mut upkeep => Err(error),
            () = stop => Err(Error::Stopped),
        };
        let release = async {
            // A cancelled write can still take effect, and would recreate the lease. Let it finish first.
            let _writing = tokio::select! {
                biased;
                writing = self.writing.lock() => Some(writing),
                _ = &mut upkeep => None,
            };
            self.store.delete(&self.key).await
        };
        let released = tokio::time::timeout(RELEASE_TIMEOUT, release).await;
        if result.is_ok() && !matches!(released, Ok(Ok(()))) {
            let (key, minutes) = (&self.key, EXPIRY.as_secs() / 60);
            self.store
                .warn(format!("cannot delete {key}; it expires within {minutes} minutes"));
        }
        result
    }

    /// Fails if other commands may regard the lease as expired.
    pub(super) fn check(&self) -> Result<(), Error> {
        let age = self.renewed.lock().elapsed().unwrap_or_default();
        if age < VALIDITY {
            return Ok(());
        }
        Err(Error::LeaseLost(self.store.location.clone()))
    }

    async fn write(&self) -> Result<SystemTime, Error> {
        let _writing = self.writing.lock().await;
        let started = SystemTime::now();
        // An empty file needs no space, so a prune works on a full disk.
        self.store.put(&self.key, Bytes::new()).await?;
        Ok(started)
    }

    async fn acquire(&self) -> Result<(), Error> {
        let mut is_reported = false;
        loop {
            let written = self.write().await?;
            *self.renewed.lock() = written;
            let Some((purpose, other)) = self.conflicting_lease().await? else {
                // An outage may have used up most of the lease.
                if written.elapsed().unwrap_or_default() > EXPIRY - VALIDITY {
                    continue;
                }
                return Ok(());
            };
            if !self.waits {
                return Err(Error::Busy(other));
            }
            if self.purpose != Purpose::Run {
                self.store.delete(&self.key).await?;
            }
            if !std::mem::replace(&mut is_reported, true) {
                self.store.notify(Event::Waiting {
                    operation: purpose.operation(),
                    lease: other,
                    expiry: EXPIRY,
                });
            }
            tokio::time::sleep(POLL_INTERVAL.mul_f64(0.5 + rand::random::<f64>())).await;
        }
    }

    /// Returns the purpose and key of a live lease that excludes this one. Ages are measured against this lease's own
    /// timestamp, so only the store's clock matters. A prune also deletes the expired leases.
    async fn conflicting_lease(&self) -> Result<Option<(Purpose, String)>, Error> {
        let leases = self.store.list(PREFIX).await?;
        let Some(own) = leases.iter().find(|lease| lease.key == self.key) else {
            return Err(Error::InconsistentListing(self.store.location.clone()));
        };
        for lease in leases.iter().filter(|lease| lease.key != self.key) {
            let Some(purpose) = Purpose::of(&lease.key) else {
                continue;
            };
            let age_ms = u64::try_from(own.modified_ms.saturating_sub(lease.modified_ms)).unwrap_or(0);
            let is_expired = Duration::from_millis(age_ms) > EXPIRY;
            if self.purpose.excludes(purpose) && !is_expired {
                return Ok(Some((purpose, lease.key.clone())));
            }
            if is_expired && self.purpose == Purpose::Prune {
                self.store.delete(&lease.key).await?;
            }
        }
        Ok(None)
    }

    async fn renew_until_lost(&self) -> Error {
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + RENEWAL_INTERVAL, RENEWAL_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            // Without the timeout, an outage would keep the lapse undetected while the holder retries its requests.
            let written = tokio::time::timeout(RENEWAL_INTERVAL, self.write()).await;
            // A write that completes after the lease has lapsed does not revive it.
            if let Err(error) = self.check() {
                return error;
            }
            if let Ok(Ok(written)) = written {
                *self.renewed.lock() = written;
            }
        }
    }
}
