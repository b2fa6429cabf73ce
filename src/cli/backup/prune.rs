//! `mainstem backup prune`.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use clap::{ArgGroup, Args};
use futures_util::{TryStreamExt as _, stream};
use serde::Serialize;

use super::lease::{Lease, Purpose};
use super::manifest::{RunId, Selection};
use super::object::Inventory;
use super::store::Store;
use crate::confirm::confirm;
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{self, show_quantity, show_size};

const CONCURRENT_DELETIONS_MAX: usize = 16;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("policy").required(true).multiple(true).args(["keep", "keep_last", "run"]))]
pub(super) struct PruneArgs {
    #[command(flatten)]
    selection: Selection,
    /// Keep the runs that finished within this time, such as 30days
    #[arg(long, value_name = "DURATION", value_parser = units::duration, conflicts_with = "run")]
    keep: Option<Duration>,
    /// Keep this many of the newest runs of each backup, regardless of their age [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "run")]
    keep_last: Option<usize>,
    /// Show what would be deleted, without deleting it
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Serialize)]
struct Report<'a> {
    dry_run: bool,
    runs: &'a [RunId],
    objects: usize,
    bytes: u64,
}

impl PruneArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let (store, selected) = self.selection.open().await?;
        let expired = self.expired_runs(&store, selected).await?;
        let unused = if self.dry_run {
            unused_objects(&store, &expired).await?
        } else {
            if !expired.is_empty() {
                let count = show_quantity(expired.len() as u64, "run");
                confirm(
                    self.yes,
                    &format!("Permanently delete {count} from {}?", store.location),
                )?;
            }
            let lease = Lease::new(&store, Purpose::Prune);
            lease
                .hold(delete(&store, &lease, &expired, self.selection.run.is_some()))
                .await?
        };
        let report = Report {
            dry_run: self.dry_run,
            runs: &expired,
            objects: unused.0.len(),
            bytes: unused.0.values().sum(),
        };
        if self.format.format == Format::Json {
            return output::json(&report);
        }
        let verb = if self.dry_run { "would delete" } else { "deleted" };
        for id in &expired {
            output::line(format_args!("{verb} {id}"))?;
        }
        let objects = show_quantity(report.objects as u64, "unused object");
        output::line(format_args!("{verb} {objects}, {}", show_size(report.bytes)))
    }

    async fn expired_runs(&self, store: &Store, selected: Vec<RunId>) -> Result<Vec<RunId>, Failure> {
        if self.selection.run.is_some() {
            return Ok(selected);
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut expired = Vec::new();
        for runs in selected.chunk_by(|a, b| a.name == b.name) {
            for id in &runs[..runs.len().saturating_sub(self.keep_last.unwrap_or(1))] {
                if let Some(keep) = self.keep {
                    let manifest = id.inspect(store).await?.map_err(|e| blocked_by(id, e.into()))?;
                    if now.saturating_sub(Duration::from_micros(manifest.finished_us)) <= keep {
                        continue;
                    }
                }
                expired.push(id.clone());
            }
        }
        Ok(expired)
    }
}

fn blocked_by(id: &RunId, mut failure: Failure) -> Failure {
    failure.outcome = "no data object was deleted, because this run may need any of them".into();
    failure.hint(format!(
        "delete the damaged run first, with `mainstem backup prune --name {} --run {}`",
        id.name, id.run
    ))
}

/// Returns the objects that no run needs, apart from the runs in `expired`.
async fn unused_objects(store: &Store, expired: &[RunId]) -> Result<Inventory, Failure> {
    let mut unused = Inventory::list(store).await?;
    for id in RunId::list(store).await?.iter().filter(|id| !expired.contains(id)) {
        let manifest = id.inspect(store).await?.map_err(|e| blocked_by(id, e.into()))?;
        for object in manifest.objects() {
            unused.0.remove(&object.key);
        }
    }
    Ok(unused)
}

async fn delete_manifests(store: &Store, runs: &[RunId]) -> Result<(), Failure> {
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
async fn delete(store: &Store, lease: &Lease<'_>, expired: &[RunId], is_named: bool) -> Result<Inventory, Failure> {
    if is_named {
        delete_manifests(store, expired).await?;
    }
    let unused = unused_objects(store, expired).await?;
    if !is_named {
        delete_manifests(store, expired).await?;
    }
    stream::iter(unused.0.keys().map(Ok::<_, Failure>))
        .try_for_each_concurrent(CONCURRENT_DELETIONS_MAX, |key| async move {
            lease.check()?;
            store.delete(key).await
        })
        .await?;
    Ok(unused)
}
