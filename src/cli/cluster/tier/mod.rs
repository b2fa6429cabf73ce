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
    /// Set the tier, after every node has probed it
    ///
    /// Every node must be online. Nodes take their S3 credentials from their environment, and must be able to get, put,
    /// list and delete objects. `SSL_CERT_FILE` names a private CA. If the bucket requires signed bodies or checksums,
    /// set `AWS_UNSIGNED_PAYLOAD=false` or `AWS_CHECKSUM_ALGORITHM=sha256`.
    ///
    /// Once a stream has been tiered, only `tier move` changes the location. A location without the cluster's marker
    /// counts as unavailable. Setting the same location again restores the marker.
    Set {
        /// `s3://BUCKET/PREFIX`, or the absolute path of a directory that all nodes share
        #[arg(required_unless_present = "delete_after")]
        location: Option<String>,
        /// Keep an object for this long after it is no longer needed; initially 24h
        ///
        /// It must exceed the duration of a backup run.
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
    ///
    /// A key or a counter whose latest value is lost returns to its previous retained value, even if it had been
    /// deleted.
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
    ///
    /// The command needs the role `admin`, and can be repeated after an interruption. STREAM can also be the name of a
    /// bucket or a Kafka topic. It prints where each shard ends, and from when deletions may be missing. If the newest
    /// objects are missing and no sweep has recorded them, the shard ends earlier without an error.
    ///
    /// Size limits that would delete restored messages are left unset, and interest retention becomes limits retention.
    /// Streams that have this stream as a source resume copying. The messages are offloaded again, into this cluster's
    /// own tier.
    Restore(restore::RestoreArgs),
    /// Permanently delete the objects of a lost stream
    ///
    /// The objects of a lost cluster, or of a stream that was removed after a shard lost its quorum, stay until this
    /// command deletes them. It needs --force if another cluster has used them in the last 3 hours.
    Rm(stored::RemoveArgs),
    /// Remove a stream's deleted messages from the tier now, without the usual delay
    ///
    /// This can make a running backup fail. A mirror erases only the deletions that it has received. A deleted message
    /// stays in its batch if the producer compressed the batch so well that the rest would exceed 8 MiB.
    Erase {
        /// Stream name
        stream: String,
    },
    /// Return a stream's offloaded messages to the disks, after its local limits have been removed
    Recall {
        /// Stream name
        stream: String,
    },
    /// Copy the objects to another location, verify them there, and switch to it
    ///
    /// The target can be in any region or store that accepts the nodes' credentials. Objects that it already has are
    /// only verified. During the move, new objects go to both locations, and none is deleted. Repeat the command after
    /// an interruption. To cancel the move, run `tier set` with the current location.
    ///
    /// The old location is left as it is, including deleted messages and the objects of lost streams. If you move back
    /// there, use `tier rm` on the streams that were deleted in between.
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
