//! `mainstem apply` and `mainstem export`: streams, consumers, buckets, roles, issuers and grants in one file.

mod access;
mod durability;
mod export;
mod file;
mod issuers;
mod overlaps;
mod plan;
mod settings;
mod step;

use std::path::PathBuf;

use clap::Args;

pub use self::export::ExportArgs;
use self::file::File;
use self::plan::Planner;
use self::step::{Kind, Step};
use crate::confirm::confirm;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::show_quantity;

/// Create or update the streams, consumers, buckets, roles and grants in a file
///
/// A setting has the name and the values of its flag in `stream create`, `consumer create` or `kv create`. The lists
/// are named `subjects`, `filters` and `sources`. `--discard new-per-subject` is written as `discard = "new"` and
/// `discard-new-per-subject = true`. `metadata` adds to the existing entries. A consumer's `from` is `beginning`, `new`
/// or `last-per-subject`, and applies only at creation.
///
/// Grants remain in the namespaces that a declared list does not name. Grants that are carried from another region are
/// ignored, because a local copy would survive their revocation.
///
/// The JSON output lists the `changes`, and under `kept` the deletions that would need --prune.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// TOML file in the format of `mainstem export`, or `-` for standard input
    file: PathBuf,
    /// Show the changes without making them
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run, exit with 10 if there is a change to make
    #[arg(long, requires = "dry_run")]
    exit_code: bool,
    /// Also delete the streams, buckets, consumers, roles and issuers that the file omits
    ///
    /// Only the kinds that have a section in the file are deleted. These are never deleted: users, mirrors and their
    /// consumers, the sources of a declared stream, roles in use, Kafka groups and topics, consumers with `inactive`,
    /// the streams of NATS clients, and buckets with locks.
    ///
    /// Deletions come last. To give a deleted stream's subjects to a new stream, apply two files in turn.
    #[arg(long)]
    prune: bool,
    /// Like --prune, but only for these kinds, separated by commas
    #[arg(long, value_name = "KINDS", value_delimiter = ',', conflicts_with = "prune")]
    prune_only: Vec<Kind>,
    /// Allow new limits and filters to delete messages
    #[arg(long)]
    shrink: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    format: FormatArg,
    #[command(flatten)]
    connect: Connect,
}

/// Fails if the `current` plan no longer has one of the `confirmed` removals.
fn check_still_planned(confirmed: &[Step], current: &[Step]) -> Result<(), Failure> {
    let removals = current.iter().filter(|step| step.is_removal());
    let planned = std::collections::BTreeSet::from_iter(removals.map(|step| &step.target));
    let is_planned = |step: &Step| planned.contains(&step.target);
    match confirmed.iter().find(|step| step.is_removal() && !is_planned(step)) {
        None => Ok(()),
        Some(step) => {
            let message = format!("{} changed during the confirmation; nothing was changed", step.target);
            Err(Failure::new(Exit::Failed, message).hint("run the command again"))
        }
    }
}

impl ApplyArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let file = File::read(&self.file)?;
        let client = self.connect.client(globals)?;
        let steps = Planner::plan(&client, &file, self.connect.namespace(globals)?).await?;
        // A declared list of roles or grants is complete, so that removing an entry from the file ends the access.
        let is_pruned = |kind| self.prune || kind == Kind::Grants || self.prune_only.contains(&kind);
        let is_selected = |step: &Step| !step.is_removal() || is_pruned(step.kind());
        let (steps, kept): (Vec<_>, Vec<_>) = steps.into_iter().partition(is_selected);
        match self.format.format {
            Format::Table => steps.iter().try_for_each(output::line)?,
            Format::Json => output::json(&serde_json::json!({
                "changes": Vec::from_iter(steps.iter().map(Step::to_json)),
                "kept": Vec::from_iter(kept.iter().map(Step::to_json)),
            }))?,
        }
        if !kept.is_empty() {
            let kept = show_quantity(kept.len() as u64, "item");
            output::status(format!(
                "kept {kept} that the file omits; list the deletions with --prune --dry-run"
            ));
        }
        let changes = show_quantity(steps.len() as u64, "change");
        if self.exit_code && !steps.is_empty() {
            return Err(Failure::new(
                Exit::Unhealthy,
                format!("the cluster differs from the file: {changes} to make"),
            ));
        }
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
            let message = format!(
                "the edit of {} would delete messages or their copies; nothing was changed",
                step.target
            );
            return Err(Failure::usage(message).hint("pass --shrink to allow that"));
        }
        if steps.iter().any(|step| step.is_removal() || step.loss.is_some()) {
            let namespace = self.connect.namespace(globals)?;
            confirm(
                self.yes,
                &format!("Make {changes} in namespace {namespace}, including the deletions above?"),
            )?;
            if !self.yes {
                // A program may have taken a lock while the prompt was open.
                check_still_planned(&steps, &Planner::plan(&client, &file, namespace).await?)?;
            }
        }
        // An unresponsive node must not hold back the remaining revocations.
        let mut unconfirmed: Option<Failure> = None;
        for (done, step) in steps.into_iter().enumerate() {
            let context = format!("stopped at {} after {done} of {changes}", step.target);
            match step.action.run(&client).await {
                Ok(failure) => unconfirmed = failure.or(unconfirmed),
                Err(mut failure) => {
                    if let Some(unconfirmed) = unconfirmed {
                        unconfirmed.print();
                    }
                    if done > 0 {
                        failure.outcome =
                            "the earlier changes remain; correct the cause, and apply the file again".into();
                    }
                    return Err(failure.context(context));
                }
            }
        }
        output::status(format!("made {changes}"));
        let checked = durability::check(&client, &file).await;
        let Some(unconfirmed) = unconfirmed else {
            return checked;
        };
        if let Err(failure) = checked {
            failure.print();
        }
        Err(unconfirmed)
    }
}
