//! `mainstem cluster tier`.

mod maintain;
mod restore;
mod stored;
mod verify;

use std::time::{Duration, Instant};

use clap::Subcommand;
use serde_json::json;

use super::is_transient;
use crate::client::proto::{SetTierRequest, Tier, TierJobKind};
use crate::client::{Client, ClientError};
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{self, show_duration_us};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum TierCommand {
    /// Show the tier's location and settings
    Info {
        #[command(flatten)]
        format: FormatArg,
    },
    /// Set the tier, after every node has probed it. Nodes take their S3 credentials from their environment
    Set {
        /// `s3://BUCKET/PREFIX`, or the absolute path of a directory that all nodes share
        #[arg(required_unless_present = "delete_after")]
        location: Option<String>,
        /// Keep an object for this long after it is no longer needed; initially 24h
        #[arg(long, value_name = "DURATION", value_parser = units::duration)]
        delete_after: Option<Duration>,
        /// Use the current location although it is missing objects of this cluster
        #[arg(long, requires = "location")]
        accept_loss: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Download and verify all offloaded messages; exits with 10 if some are missing or damaged
    Verify {
        #[command(flatten)]
        format: FormatArg,
    },
    /// Permanently delete the offloaded messages of a shard that are missing or damaged
    AcceptLoss {
        /// Shard ID, as shown by `mainstem cluster tier verify`
        #[arg(value_parser = crate::quarantine::shard_id)]
        shard: u64,
        /// Do not ask for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
    /// List the streams that a location has, including those of lost clusters
    Ls(stored::ListArgs),
    /// Restore a lost stream from its objects, with its settings, sequences and times
    Restore(restore::RestoreArgs),
    /// Permanently delete the objects of a lost stream
    Rm(stored::RemoveArgs),
    /// Remove a stream's deleted messages from the tier now, without the usual delay
    Erase {
        /// Stream name
        stream: String,
    },
    /// Return a stream's offloaded messages to the disks, after its local limits have been removed
    Recall {
        /// Stream name
        stream: String,
    },
    /// Copy the objects to another location, verify them there, and switch to it. Existing copies are only verified
    Move {
        /// `s3://BUCKET/PREFIX`, or the absolute path of a directory that all nodes share
        location: String,
        /// Skip the objects and shards that cannot be read
        #[arg(long)]
        accept_loss: bool,
    },
    /// Remove the tier from the cluster, if no stream needs it
    Unset,
    /// Resume deleting unused objects after a rescue
    Claim {
        /// Do not ask for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

impl TierCommand {
    pub(super) async fn run(self, client: &Client, namespace: &str) -> Result<(), Failure> {
        match self {
            Self::Info { format } => {
                let none = || {
                    Failure::new(Exit::NotFound, "the cluster has no tier")
                        .hint("set one with `mainstem cluster tier set`")
                };
                show(&client.tier().await?.ok_or_else(none)?, format.format)
            }
            Self::Set {
                location,
                delete_after,
                accept_loss,
                format,
            } => {
                let delete_after_us = delete_after.map(|delay| u64::try_from(delay.as_micros()).unwrap_or(u64::MAX));
                let unfinished = client.tier().await?.unwrap_or_default().next_location;
                let request = SetTierRequest {
                    location,
                    delete_after_us,
                    claim: false,
                    accept_loss,
                };
                let tier = client.set_tier(request).await?;
                if ![&tier.next_location, &tier.location, &String::new()].contains(&&unfinished) {
                    output::warning(format_args!(
                        "the move is cancelled; the cluster neither deletes nor erases the objects that it has copied to {unfinished}"
                    ));
                }
                show(&tier, format.format)
            }
            Self::Verify { format } => verify::report(client, format.format).await,
            Self::AcceptLoss { shard, yes } => verify::accept_loss(client, shard, yes).await,
            Self::Ls(args) => args.run(client).await,
            Self::Restore(args) => args.run(client, namespace).await,
            Self::Rm(args) => args.run(client, namespace).await,
            Self::Erase { stream } => maintain::run_job(client, &stream, TierJobKind::Erase).await,
            Self::Recall { stream } => maintain::run_job(client, &stream, TierJobKind::Recall).await,
            Self::Move { location, accept_loss } => maintain::relocate(client, location, accept_loss).await,
            Self::Unset => maintain::unset(client).await,
            Self::Claim { yes } => {
                confirm(
                    yes,
                    "Delete the objects that this cluster does not need, even if another copy of it does?",
                )?;
                client
                    .set_tier(SetTierRequest {
                        claim: true,
                        ..Default::default()
                    })
                    .await?;
                output::status("unused objects will be deleted");
                Ok(())
            }
        }
    }
}

fn show(tier: &Tier, format: Format) -> Result<(), Failure> {
    let mut pairs = vec![
        ("location", tier.location.clone()),
        ("delete after", show_duration_us(tier.delete_after_us)),
    ];
    let mut value = json!({ "location": tier.location, "delete_after_us": tier.delete_after_us });
    if !tier.next_location.is_empty() {
        pairs.push(("moving to", tier.next_location.clone()));
        value["next_location"] = json!(tier.next_location);
    }
    match format {
        Format::Json => output::json(&value),
        Format::Table => output::data(output::pairs(&pairs).as_bytes()),
    }
}

/// Repeats an idempotent call while it fails with a transient error, other than a lost quorum.
async fn retrying<T>(mut call: impl AsyncFnMut() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let mut deadline = None;
    loop {
        match call().await {
            Err(error) if is_transient(&error) && error.reason != "NO_QUORUM" => {
                if deadline.is_none() {
                    output::warning(format_args!(
                        "{error}; retrying for up to {} s",
                        RETRY_TIMEOUT.as_secs()
                    ));
                }
                if Instant::now() >= *deadline.get_or_insert(Instant::now() + RETRY_TIMEOUT) {
                    return Err(error);
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}
