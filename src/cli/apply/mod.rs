//! `mainstem apply` and `mainstem export`: streams, consumers, buckets, roles and grants in one file.

mod access;
mod durability;
mod export;
mod file;
mod plan;
mod settings;
mod step;

use std::path::PathBuf;

use clap::Args;

pub use self::export::ExportArgs;
use self::file::File;
use self::plan::Planner;
use crate::confirm::confirm;
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output;
use crate::units::show_quantity;

/// Create or update the streams, consumers, buckets, roles and grants in a file
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// TOML file in the format of `mainstem export`, or `-` for standard input
    file: PathBuf,
    /// Show the changes without making them
    #[arg(long)]
    dry_run: bool,
    /// Also delete what the file omits
    #[arg(long)]
    prune: bool,
    /// Allow new limits and filters to delete messages
    #[arg(long)]
    shrink: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    connect: Connect,
}

impl ApplyArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let file = File::read(&self.file)?;
        let client = self.connect.client(globals)?;
        let mut steps = Planner::plan(&client, &file, self.connect.namespace(globals)?).await?;
        let planned = steps.len();
        steps.retain(|step| self.prune || !step.is_removal());
        steps.iter().try_for_each(output::line)?;
        if planned > steps.len() {
            let kept = show_quantity((planned - steps.len()) as u64, "item");
            output::status(format!(
                "kept {kept} that the file omits; list the deletions with --prune --dry-run"
            ));
        }
        let changes = show_quantity(steps.len() as u64, "change");
        if self.dry_run {
            output::status(format!("{changes} to make"));
            return Ok(());
        }
        if steps.is_empty() {
            output::status(format!("{changes} to make"));
            return durability::check(&client, &file).await;
        }
        if let Some(step) = steps
            .iter()
            .find(|step| step.loss.is_some() && !step.is_removal() && !self.shrink)
        {
            let message = format!("the edit of {} would delete messages; nothing was changed", step.target);
            return Err(Failure::usage(message).hint("pass --shrink to allow that"));
        }
        if steps.iter().any(|step| step.is_removal() || step.loss.is_some()) {
            let namespace = self.connect.namespace(globals)?;
            confirm(
                self.yes,
                &format!("Make {changes} in namespace {namespace}, including the deletions above?"),
            )?;
        }
        for (done, step) in steps.into_iter().enumerate() {
            let context = format!("stopped at {} after {done} of {changes}", step.target);
            if let Err(mut failure) = step.action.run(&client).await {
                if done > 0 {
                    failure.outcome = "the earlier changes remain; correct the cause, and apply the file again".into();
                }
                return Err(failure.context(context));
            }
        }
        output::status(format!("made {changes}"));
        durability::check(&client, &file).await
    }
}
