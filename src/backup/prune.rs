//! Deletes runs and unused objects.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use futures_util::{TryStreamExt as _, stream};

use super::Error;
use super::directory::unfinished_key;
use super::lease::{Lease, Purpose};
use super::manifest::{self, RunId};
use super::object::Inventory;
use super::store::Store;

const CONCURRENT_DELETIONS_MAX: usize = 16;

/// A set of runs to delete, together with the objects that no remaining run needs.
#[derive(Debug)]
#[non_exhaustive]
pub struct Prune {
    pub runs: Vec<RunId>,
    is_named: bool,
}

/// The number and total size of the objects that a prune deletes.
#[derive(Debug)]
#[non_exhaustive]
pub struct Pruned {
    pub objects: usize,
    pub bytes: u64,
}

impl Pruned {
    fn new(unused: Inventory) -> Self {
        Pruned {
            objects: unused.0.len(),
            bytes: unused.0.values().sum(),
        }
    }
}

impl Prune {
    /// Selects exactly these runs. They are deleted even if another run is damaged.
    pub fn named(runs: Vec<RunId>) -> Self {
        Prune { runs, is_named: true }
    }

    /// Selects the runs that are older than `keep`, except for the `keep_last` newest ones of each backup. `selected` must
    /// be sorted as by [`RunId::list`].
    pub async fn expired(
        store: &Store,
        selected: &[RunId],
        keep: Option<Duration>,
        keep_last: usize,
    ) -> Result<Self, Error> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut expired = Vec::new();
        for runs in selected.chunk_by(|a, b| a.name == b.name) {
            for id in &runs[..runs.len().saturating_sub(keep_last)] {
                if let Some(keep) = keep {
                    let manifest = id
                        .inspect(store)
                        .await?
                        .map_err(|e| Error::PruneBlocked(id.clone(), e))?;
                    if now.saturating_sub(Duration::from_micros(manifest.finished_us)) <= keep {
                        continue;
                    }
                }
                expired.push(id.clone());
            }
        }
        Ok(Prune {
            runs: expired,
            is_named: false,
        })
    }

    /// Counts the objects that [`run`](Self::run) would delete.
    pub async fn dry_run(&self, store: &Store) -> Result<Pruned, Error> {
        unused_objects(store, &self.runs).await.map(Pruned::new)
    }

    /// Waits for running backups, and deletes the runs and objects. Fails with [`Error::Stopped`] if `stop` completes.
    pub async fn run(&self, store: &Store, stop: impl Future<Output = ()>) -> Result<Pruned, Error> {
        let lease = Lease::new(store, Purpose::Prune);
        let work = delete(store, &lease, &self.runs, self.is_named);
        lease.hold(work, stop).await.map(Pruned::new)
    }
}

/// Returns the objects that no run needs, apart from the runs in `expired`.
async fn unused_objects(store: &Store, expired: &[RunId]) -> Result<Inventory, Error> {
    let mut unused = Inventory::list(store).await?;
    for entry in store.list(manifest::PREFIX).await? {
        if unfinished_key(&entry.key).and_then(RunId::parse).is_some() {
            unused.0.insert(entry.key, entry.bytes);
        }
    }
    for id in RunId::list(store).await?.iter().filter(|id| !expired.contains(id)) {
        let manifest = id
            .inspect(store)
            .await?
            .map_err(|e| Error::PruneBlocked(id.clone(), e))?;
        for object in manifest.objects() {
            unused.0.remove(&object.key);
        }
    }
    Ok(unused)
}

async fn delete_manifests(store: &Store, runs: &[RunId]) -> Result<(), Error> {
    for id in runs {
        store.delete(&id.key()).await?;
    }
    for directory in runs.iter().map(RunId::directory).collect::<BTreeSet<_>>() {
        store.sync_deletions(&directory)?;
    }
    Ok(())
}

/// Deletes the manifests before the objects, so that an interruption never leaves a run with missing objects.
///
/// If a remaining manifest is damaged, the expired runs may be the only usable ones, so they are deleted only if the user
/// has named them. That exception allows several damaged runs to be deleted one by one.
async fn delete(store: &Store, lease: &Lease<'_>, expired: &[RunId], is_named: bool) -> Result<Inventory, Error> {
    if is_named {
        delete_manifests(store, expired).await?;
    }
    let unused = unused_objects(store, expired).await?;
    if !is_named {
        delete_manifests(store, expired).await?;
    }
    stream::iter(unused.0.keys().map(Ok::<_, Error>))
        .try_for_each_concurrent(CONCURRENT_DELETIONS_MAX, |key| async move {
            lease.check()?;
            store.delete(key).await
        })
        .await?;
    Ok(unused)
}
