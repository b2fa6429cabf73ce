//! Deletes runs and unused objects.
//!
//! Only keys with exactly the layout of a backup are deleted, and their temporary files, so locations can be nested.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_client::proto::{AccessBackup, BackupPiece};

use super::checkpoint::{self, PartialRun};
use super::lease::{self, Lease, Purpose};
use super::manifest::{self, Manifest, RunId};
use super::object::Inventory;
use super::store::Store;
use super::{CONCURRENCY, CONCURRENT_REQUESTS_MAX, ClusterRuns, Damage, Error};
use mainstem_objects::directory::unfinished_key;

/// The objects of an interrupted run are kept for this long, so that the next run can continue it.
const CHECKPOINT_LIFETIME: Duration = Duration::from_hours(7 * 24);

/// The name of a backup, and the ID of the cluster that wrote it.
type Origin = (String, String);

/// A set of runs to delete, together with the objects that no remaining run needs.
#[derive(Debug)]
#[non_exhaustive]
pub struct Prune {
    pub runs: Vec<RunId>,
    /// Whether to wait for running backups, which is the default, instead of failing with [`Error::Busy`].
    pub waits: bool,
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
        Prune {
            runs,
            waits: true,
            is_named: true,
        }
    }

    /// Selects the runs that are older than `keep`, except for the `keep_last` newest ones of each backup and
    /// cluster. `selected` must be sorted as by [`RunId::list`].
    pub async fn expired(
        store: &Store,
        selected: &[RunId],
        keep: Option<Duration>,
        keep_last: usize,
    ) -> Result<Self, Error> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut expired = Vec::new();
        for ClusterRuns { runs, .. } in ClusterRuns::of(store, selected).await? {
            for id in &runs[..runs.len().saturating_sub(keep_last)] {
                // An unreadable run may be the only one of another cluster.
                let manifest = id
                    .inspect(store)
                    .await?
                    .map_err(|e| Error::PruneBlocked(id.clone(), e))?;
                if keep.is_some_and(|keep| now.saturating_sub(Duration::from_micros(manifest.finished_us)) <= keep) {
                    break;
                }
                expired.push(id.clone());
            }
        }
        Ok(Prune {
            runs: expired,
            waits: true,
            is_named: false,
        })
    }

    /// Counts the objects that [`run`](Self::run) would delete.
    pub async fn dry_run(&self, store: &Store) -> Result<Pruned, Error> {
        unused_objects(store, &self.runs, self.is_named).await.map(Pruned::new)
    }

    /// Waits for running backups, and deletes the runs and objects. Fails with [`Error::Stopped`] if `stop` completes.
    pub async fn run(&self, store: &Store, stop: impl Future<Output = ()>) -> Result<Pruned, Error> {
        let mut lease = Lease::new(store, Purpose::Prune);
        lease.waits = self.waits;
        let work = delete(store, &lease, &self.runs, self.is_named);
        lease.hold(work, stop).await.map(Pruned::new)
    }
}

/// Returns the objects that no run needs, apart from the runs in `expired`. Unless those are named, fails if all
/// remaining runs of their backup are damaged.
async fn unused_objects(store: &Store, expired: &[RunId], is_named: bool) -> Result<Inventory, Error> {
    let stored = Inventory::list(store).await?;
    let mut unused = Inventory(stored.0.clone());
    let (expired, mut remaining) = (BTreeSet::from_iter(expired), BTreeSet::new());
    for entry in store.list(manifest::PREFIX).await? {
        remaining.extend(RunId::parse(&entry.key).filter(|id| !expired.contains(id)));
        if unfinished_key(&entry.key).and_then(RunId::parse).is_some() {
            unused.0.insert(entry.key, entry.bytes);
        }
    }
    let manifests = stream::iter(&remaining).map(|id| async move {
        let manifest = id.inspect(store).await?;
        manifest
            .map(|manifest| (id, manifest))
            .map_err(|e| Error::PruneBlocked(id.clone(), e))
    });
    let mut manifests = manifests.buffered(CONCURRENCY);
    let mut kept: BTreeMap<Origin, Vec<&RunId>> = BTreeMap::new();
    while let Some((id, manifest)) = manifests.try_next().await? {
        for object in manifest.objects() {
            unused.0.remove(&object.key);
        }
        kept.entry((id.name.clone(), manifest.cluster_id)).or_default().push(id);
    }
    if !is_named {
        for (origin, common) in common_objects(store, &expired).await? {
            if let Some(runs) = kept.get(&origin) {
                require_intact_run(store, &stored, runs, common).await?;
            }
        }
    }
    keep_resumable(store, &remaining, &mut unused).await?;
    Ok(unused)
}

/// Returns, for each backup and cluster, the keys of the objects that all of its runs in `runs` need.
async fn common_objects(store: &Store, runs: &BTreeSet<&RunId>) -> Result<BTreeMap<Origin, BTreeSet<String>>, Error> {
    let manifests = stream::iter(runs).map(|id| async move { id.inspect(store).await.map(|manifest| (id, manifest)) });
    let mut manifests = manifests.buffered(CONCURRENCY);
    let mut common: BTreeMap<Origin, BTreeSet<String>> = BTreeMap::new();
    while let Some((id, manifest)) = manifests.try_next().await? {
        // A concurrent prune may have deleted the run.
        let Ok(manifest) = manifest else {
            continue;
        };
        let keys = BTreeSet::from_iter(manifest.objects().map(|object| object.key.clone()));
        common
            .entry((id.name.clone(), manifest.cluster_id))
            .and_modify(|common| common.retain(|key| keys.contains(key)))
            .or_insert(keys);
    }
    Ok(common)
}

/// Fails if all `runs`, which are sorted from oldest to newest, are damaged.
///
/// The objects in `exempt` are checked only by size. Every expired run needs them, so keeping those runs would not help.
/// The oldest run shares the most objects with the expired runs, so a prune usually reads only as much as those runs added.
async fn require_intact_run(
    store: &Store,
    stored: &Inventory,
    runs: &[&RunId],
    mut exempt: BTreeSet<String>,
) -> Result<(), Error> {
    let (mut damaged, mut blocked) = (BTreeSet::<String>::new(), None);
    for &id in runs {
        let manifest = id.read(store).await?;
        if manifest.objects().any(|object| damaged.contains(&object.key)) {
            continue;
        }
        let Some((key, damage)) = find_damage(store, stored, &manifest, &mut exempt).await? else {
            return Ok(());
        };
        damaged.insert(key);
        blocked = blocked.or_else(|| Some(Error::NoIntactRun(id.name.clone(), damage)));
    }
    blocked.map_or(Ok(()), Err)
}

/// Returns the key and the damage of an unusable object. Reads the objects that are not in `exempt`, and adds the intact ones.
async fn find_damage(
    store: &Store,
    stored: &Inventory,
    manifest: &Manifest,
    exempt: &mut BTreeSet<String>,
) -> Result<Option<(String, Damage)>, Error> {
    for object in manifest.objects() {
        if let Err(damage) = stored.check(object) {
            return Ok(Some((object.key.clone(), damage)));
        }
    }
    let unread = Vec::from_iter(manifest.objects().filter(|object| !exempt.contains(&object.key)));
    let reads = stream::iter(unread).map(|object| async move {
        let damage = if manifest.access.as_ref() == Some(object) {
            object.inspect::<AccessBackup>(store).await?.err()
        } else {
            object.inspect::<BackupPiece>(store).await?.err()
        };
        Ok::<_, Error>((object.key.clone(), damage))
    });
    let mut reads = reads.buffer_unordered(CONCURRENCY);
    while let Some((key, damage)) = reads.try_next().await? {
        if let Some(damage) = damage {
            return Ok(Some((key, damage)));
        }
        exempt.insert(key);
    }
    Ok(None)
}

/// Removes the objects of resumable runs from `unused`, and adds the obsolete checkpoints.
async fn keep_resumable(store: &Store, runs: &BTreeSet<RunId>, unused: &mut Inventory) -> Result<(), Error> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    for entry in store.list(lease::PREFIX).await? {
        let Some(name) = entry
            .key
            .strip_prefix(checkpoint::KEY_PREFIX)
            .filter(|name| !name.contains('/'))
        else {
            continue;
        };
        let age = now.saturating_sub(Duration::from_millis(entry.modified_ms.try_into().unwrap_or(0)));
        let text = store.get(&entry.key).await?.unwrap_or_default();
        let name = name.strip_suffix(store.suffix()).unwrap_or(name);
        match PartialRun::decode(store, &entry.key, text, runs.iter().rfind(|id| id.name == name)) {
            Some(run) if age < CHECKPOINT_LIFETIME && unfinished_key(name).is_none() => {
                for segment in run.shards.values().flat_map(|shard| &shard.segments) {
                    unused.0.remove(&segment.object.key);
                }
            }
            Some(_) | None => {
                unused.0.insert(entry.key, entry.bytes);
            }
        }
    }
    Ok(())
}

async fn delete_manifests(store: &Store, runs: &[RunId]) -> Result<(), Error> {
    for id in runs {
        id.delete(store).await?;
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
    let unused = unused_objects(store, expired, is_named).await?;
    if !is_named {
        delete_manifests(store, expired).await?;
    }
    stream::iter(unused.0.keys().map(Ok::<_, Error>))
        .try_for_each_concurrent(CONCURRENT_REQUESTS_MAX, |key| async move {
            lease.check()?;
            store.delete(key).await
        })
        .await?;
    Ok(unused)
}
