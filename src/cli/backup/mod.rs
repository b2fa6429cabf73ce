//! `mainstem backup`. The format is described in `docs/internals/backup.md`.

mod export;
mod lease;
mod list;
mod manifest;
mod object;
mod plan;
mod progress;
mod prune;
mod restore;
mod run;
mod store;
mod upload;
mod verify;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};

use crate::client::{ClientError, RetryClass};
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::{output, units};

/// Maximum number of shards or objects that a command transfers at a time. Each needs memory for about three objects.
const CONCURRENCY: usize = 4;
/// A transfer survives an outage of this length, such as a leader election or a node restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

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

/// Formats a stream's name, with its namespace unless that is the default one.
fn qualified(namespace: &str, name: &str) -> String {
    if namespace == "default" {
        name.to_owned()
    } else {
        format!("{namespace}/{name}")
    }
}

/// Repeats an idempotent call while it fails with a transient error.
async fn retrying<T>(mut call: impl AsyncFnMut() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let mut first_failure = None;
    loop {
        match call().await {
            Err(e) if e.retry != RetryClass::CannotWork => {
                if first_failure.is_none() {
                    output::warning(format_args!("{e}; retrying for up to {} s", RETRY_TIMEOUT.as_secs()));
                }
                if first_failure.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIMEOUT {
                    return Err(e);
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}
