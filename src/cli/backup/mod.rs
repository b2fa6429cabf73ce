//! `mainstem backup`: the flags and the output for the operations of `mainstem_backup`.

mod encryption;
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
    /// A run copies only the messages that the previous run with the same name does not have. It covers the streams that
    /// its user can see, and fails if there is nothing to copy.
    ///
    /// S3 credentials come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, or else from the host's web
    /// identity, container or instance role, never from ~/.aws. They apply to all locations. AWS_REGION (by default
    /// us-east-1) and AWS_ENDPOINT_URL apply unless the location names a region or an endpoint. Listings must be strongly
    /// consistent, but need not be sorted. Objects of other tools are ignored.
    ///
    /// For server-side encryption, set AWS_SERVER_SIDE_ENCRYPTION to AES256; to aws:kms, with AWS_SSE_KMS_KEY_ID and
    /// optionally AWS_SSE_BUCKET_KEY_ENABLED=true; or to sse-c, with AWS_SSE_CUSTOMER_KEY_BASE64 for every command. With KMS,
    /// a run needs kms:Decrypt and kms:GenerateDataKey. Runs reuse old objects, so use a new location when you change such
    /// a key.
    ///
    /// Server errors, throttling, connection failures and I/O errors are retried for about 7 minutes. Other backup commands
    /// fail immediately if their first request to S3 fails. In a directory, new files have mode 0600 and new directories
    /// 0700.
    ///
    /// With --every and --keep, the command exits with code 0 on SIGINT or SIGTERM. Until its first successful run, it also
    /// exits on any error other than an unavailable cluster. It prunes ten times per --keep period, so a run can remain 10%
    /// longer. It does not prune while another run uses the location.
    Run(run::RunArgs),
    /// List the runs in a location, or without --from the last run of each backup that the cluster has recorded
    #[command(visible_alias = "list")]
    Ls(list::ListArgs),
    /// Check that the newest run of each backup is complete and undamaged; needs no server
    ///
    /// Names each damaged object and its stream, and exits with code 1. A restore also checks the objects that it reads. An
    /// ordinary run replaces only missing and truncated objects, because it does not read old ones.
    Verify(verify::VerifyArgs),
    /// Create streams from a backup, with their original sequences and their consumers
    ///
    /// A stream rejects publishes and reads until it is complete. Repeat an interrupted command to resume it. An existing
    /// stream is never overwritten. A failed stream fails the command but does not stop the others, and a repeated command
    /// skips finished streams.
    ///
    /// With --as, the stream gets default subjects and no transform, and stored messages keep their subjects. A renamed
    /// bucket can therefore be read only with `mainstem sub`. New messages neither replace restored ones in a stream that
    /// is compacted by subject, nor match their message IDs. A stream that is compacted by key keeps its keys, but new
    /// messages need an explicit key.
    ///
    /// With --at, size limits apply again when the restore finishes. Without a run before that time, no consumers are
    /// restored. A time after the newest run restores that run with a warning. A shard is restored from the earlier run only
    /// if a whole batch is missing between the two runs, or if the later run is a full copy that is missing some of the
    /// earlier run's messages. The warning then names the later run, which --run restores under another name. For
    /// individually deleted messages, the warning gives an upper bound; a resumed restore counts only what it transfers.
    ///
    /// With --users, a user that was removed from this cluster returns without its credentials, and a credential that was
    /// revoked here stays revoked.
    Restore(restore::RestoreArgs),
    /// Delete old runs, and the objects that no remaining run needs; needs no server
    ///
    /// The objects of an interrupted run are kept for 7 days, or until a later run completes. The command fails if every
    /// remaining run is damaged; it reads only the objects that some expired run does not share. Prunes and runs in one
    /// location wait for each other. A killed command delays the others for up to 10 minutes.
    Prune(prune::PruneArgs),
    /// Replace the encryption key of a location; needs no server
    ///
    /// The key only wraps the location's data key, so no backup data is rewritten. The command waits for running backups.
    /// If it is interrupted, keep both keys and repeat it.
    ///
    /// The old key still opens earlier copies of the location, including noncurrent versions in a bucket, and the data key
    /// in such a copy also decrypts later runs. After a leak, back up to a new location with a key that was never used.
    RotateKey(encryption::RotateKeyArgs),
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
            BackupCommand::RotateKey(args) => args.run().await,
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
