//! `mainstem backup prune`.

use std::time::Duration;

use clap::{ArgGroup, Args};
use mainstem_backup::{Prune, RunId};
use serde::Serialize;

use super::selection::Selection;
use super::until_signal;
use crate::confirm::confirm;
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::signals::Signals;
use crate::units::{self, show_quantity, show_size};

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
        let prune = if self.selection.run.is_some() {
            Prune::named(selected)
        } else {
            Prune::expired(&store, &selected, self.keep, self.keep_last.unwrap_or(1)).await?
        };
        let unused = if self.dry_run {
            prune.dry_run(&store).await?
        } else {
            if !prune.runs.is_empty() {
                let count = show_quantity(prune.runs.len() as u64, "run");
                confirm(
                    self.yes,
                    &format!("Permanently delete {count} from {}?", store.location),
                )?;
            }
            until_signal(&mut Signals::watch()?, async |stop| prune.run(&store, stop).await).await?
        };
        let report = Report {
            dry_run: self.dry_run,
            runs: &prune.runs,
            objects: unused.objects,
            bytes: unused.bytes,
        };
        if self.format.format == Format::Json {
            return output::json(&report);
        }
        let verb = if self.dry_run { "would delete" } else { "deleted" };
        for id in &prune.runs {
            output::line(format_args!("{verb} {id}"))?;
        }
        let objects = show_quantity(report.objects as u64, "unused object");
        output::line(format_args!("{verb} {objects}, {}", show_size(report.bytes)))
    }
}
