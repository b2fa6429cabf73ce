//! `mainstem backup verify`.

use clap::Args;
use mainstem_backup::{RunReport, verify};

use super::selection::Selection;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{show_quantity, show_size};

#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    selection: Selection,
    /// Check every run, not only the newest one of each backup and cluster
    #[arg(long, conflicts_with = "run")]
    all: bool,
    /// Check only that each object exists and has the right size, without downloading it
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    format: FormatArg,
}

impl VerifyArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let (store, mut ids) = self.selection.open().await?;
        if !self.all {
            let backups = mainstem_backup::ClusterRuns::of(&store, &ids).await?;
            ids = backups.into_iter().filter_map(|mut backup| backup.runs.pop()).collect();
        }
        let reports = verify(&store, ids, self.quick).await?;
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
