//! `mainstem backup`: the flags and the output for the operations of `mainstem_backup`.

mod failure;
mod list;
mod prune;
mod restore;
pub(crate) mod restored;
mod run;
mod selection;
mod users;
mod verify;

use clap::{Args, Subcommand};
use futures_util::future::LocalBoxFuture;
use mainstem_backup::{Error, Event};

use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::signals::{Signals, StopSignal};
use crate::units::{self, show_size};

/// Back up streams to a directory or to S3, and restore them
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Back up streams and buckets with their consumers, while they stay in use
    ///
    /// A run copies only the messages that the previous run with the same name does not have. S3 credentials and the
    /// endpoint come from the AWS_* environment variables.
    Run(run::RunArgs),
    /// List the runs in a location, or without --from the last run of each backup that the cluster has recorded
    #[command(visible_alias = "list")]
    Ls(list::ListArgs),
    /// Check that the newest run of each backup is complete and undamaged; needs no server
    Verify(verify::VerifyArgs),
    /// Create streams from a backup, with their original sequences and their consumers
    ///
    /// A stream rejects publishes and reads until it is complete. Repeat an interrupted command to resume it. An existing
    /// stream is never overwritten.
    Restore(restore::RestoreArgs),
    /// Delete old runs, and the objects that no remaining run needs; needs no server
    Prune(prune::PruneArgs),
    /// Stop monitoring a backup, so that it is no longer reported as overdue; its data stays
    Forget {
        /// Backup name
        name: String,
    },
}

impl BackupArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let connect = &self.connect;
        match self.command {
            BackupCommand::Run(args) => args.run(connect, globals).await,
            BackupCommand::Ls(args) => args.run(connect, globals).await,
            BackupCommand::Verify(args) => args.run().await,
            BackupCommand::Restore(args) => args.run(connect, globals).await,
            BackupCommand::Prune(args) => args.run().await,
            BackupCommand::Forget { name } => {
                match connect.client(globals)?.forget_backup(&name).await {
                    Err(e) if e.is_not_found() => {
                        return Err(Failure::from(e).hint("`mainstem backup ls` lists the recorded backups"));
                    }
                    result => result?,
                }
                output::status(format_args!(
                    "backup {name} is no longer monitored; its data was not deleted"
                ));
                Ok(())
            }
        }
    }
}

/// Parses `--rate`, such as `20MiB` or `20MiB/s`.
fn rate(text: &str) -> Result<u64, String> {
    match units::size(text.strip_suffix("/s").unwrap_or(text))? {
        0 => Err("the rate must be positive; omit the flag for no limit".to_owned()),
        rate => Ok(rate),
    }
}

/// Prints an event to standard error.
fn print_event(event: Event) {
    match event {
        Event::Warning(warning) => output::warning(warning),
        Event::Progress {
            verb,
            bytes,
            bytes_per_second,
        } => {
            output::status(format_args!(
                "{verb} {}, {}/s",
                show_size(bytes),
                show_size(bytes_per_second)
            ));
        }
        Event::Waiting {
            operation,
            lease,
            expiry,
        } => output::status(format_args!(
            "waiting for another `backup {operation}` to finish; if it was killed, {lease} expires within {} minutes",
            expiry.as_secs() / 60,
        )),
        _ => {}
    }
}

/// Runs an operation that holds a lease. A signal stops it, but lets it release the lease first.
async fn until_signal<T>(
    signals: &mut Signals,
    operation: impl AsyncFnOnce(LocalBoxFuture<'_, ()>) -> Result<T, Error>,
) -> Result<T, Failure> {
    let mut received = None;
    let result = operation(Box::pin(async { received = Some(signals.next().await) })).await;
    result.map_err(|error| match received {
        Some(StopSignal::Interrupt) => Failure::new(Exit::Interrupted, "interrupted"),
        Some(StopSignal::Terminate) => Failure::new(Exit::Terminated, "terminated"),
        None => error.into(),
    })
}
