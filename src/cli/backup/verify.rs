//! `mainstem backup verify`.

use std::collections::BTreeMap;

use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;

use super::CONCURRENCY;
use super::manifest::{Manifest, RunId, Selection};
use super::object::{Inventory, ObjectRef};
use super::progress::Progress;
use super::store::Store;
use crate::client::proto::{AccessBackup, BackupPiece};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{show_quantity, show_size};

#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    selection: Selection,
    /// Check every run, not only the newest one of each backup
    #[arg(long, conflicts_with = "run")]
    all: bool,
    /// Check only that each object exists and has the right size, without downloading it
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Serialize)]
struct RunReport {
    #[serde(flatten)]
    id: RunId,
    objects: u64,
    bytes: u64,
    problems: Vec<String>,
}

struct Verifier<'a> {
    store: &'a Store,
    /// Set with `--quick`.
    inventory: Option<Inventory>,
    progress: Progress,
    /// The problem, if any, of each checked object. An object that several runs share is read only once.
    checked: BTreeMap<String, Option<String>>,
}

impl Verifier<'_> {
    async fn check_object(&self, object: &ObjectRef, is_access: bool) -> Result<Option<String>, Failure> {
        let damage = if let Some(inventory) = &self.inventory {
            inventory.check(object).err()
        } else if is_access {
            object.inspect::<AccessBackup>(self.store).await?.err()
        } else {
            let damage = object.inspect::<BackupPiece>(self.store).await?.err();
            self.progress.advance(object.raw_bytes).await;
            damage
        };
        Ok(damage.map(|damage| damage.to_string()))
    }

    async fn problems(&mut self, manifest: &Manifest) -> Result<Vec<String>, Failure> {
        let verifier = &*self;
        let unchecked = manifest.objects().filter(|o| !verifier.checked.contains_key(&o.key));
        let results: Vec<_> = stream::iter(unchecked)
            .map(|object| async move {
                let problem = verifier.check_object(object, manifest.access.as_ref() == Some(object));
                Ok::<_, Failure>((object.key.clone(), problem.await?))
            })
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await?;
        self.checked.extend(results);

        let problem = |object: &ObjectRef| self.checked.get(&object.key).cloned().flatten();
        let mut problems: Vec<_> = manifest.access.iter().filter_map(problem).collect();
        for stream in &manifest.streams {
            let name = super::qualified(&stream.namespace, &stream.name);
            let mut found: Vec<_> = stream.objects().filter_map(problem).collect();
            found.extend(stream.decode_spec().err().map(|damage| damage.to_string()));
            for (index, shard) in stream.shards.iter().enumerate() {
                let gaps = shard.segments.windows(2).filter(|pair| pair[0].end < pair[1].first);
                found.extend(gaps.map(|pair| format!("shard {index} has a gap at sequence {}", pair[0].end)));
            }
            problems.extend(found.into_iter().map(|problem| format!("{name}: {problem}")));
        }
        Ok(problems)
    }
}

impl VerifyArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let (store, mut ids) = self.selection.open().await?;
        if !self.all {
            let backups = ids.chunk_by(|a, b| a.name == b.name);
            ids = backups.filter_map(|runs| runs.last().cloned()).collect();
        }
        let mut verifier = Verifier {
            store: &store,
            inventory: if self.quick {
                Some(Inventory::list(&store).await?)
            } else {
                None
            },
            progress: Progress::new("checked", None),
            checked: BTreeMap::new(),
        };
        let mut reports = Vec::new();
        for id in ids {
            let (objects, bytes, problems) = match id.inspect(&store).await? {
                Ok(manifest) => {
                    let problems = verifier.problems(&manifest).await?;
                    (manifest.objects().count() as u64, manifest.bytes(), problems)
                }
                Err(damage) => (0, 0, vec![damage.to_string()]),
            };
            reports.push(RunReport {
                id,
                objects,
                bytes,
                problems,
            });
        }
        let printed = self.print(&reports);
        let damaged = reports.iter().filter(|report| !report.problems.is_empty()).count();
        if damaged == 0 {
            return printed;
        }
        let message = format!(
            "the backup is damaged: {} failed the check",
            show_quantity(damaged as u64, "run")
        );
        Err(Failure::new(Exit::Failed, message).hint(
            "make a new, independent copy with `mainstem backup run --full`. Streams that are not listed as damaged \
             can still be restored",
        ))
    }

    fn print(&self, reports: &[RunReport]) -> Result<(), Failure> {
        if self.format.format == Format::Json {
            return output::json(&reports);
        }
        for report in reports {
            if report.problems.is_empty() {
                let (objects, size) = (show_quantity(report.objects, "object"), show_size(report.bytes));
                let digests = if self.quick { "not checked" } else { "match" };
                output::line(format_args!(
                    "{}: complete, {objects}, {size}, digests {digests}",
                    report.id
                ))?;
            } else {
                output::line(format_args!(
                    "{}: DAMAGED\n  {}",
                    report.id,
                    report.problems.join("\n  ")
                ))?;
            }
        }
        Ok(())
    }
}
