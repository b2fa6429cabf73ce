//! `mainstem cluster tier`.

use std::time::{Duration, Instant};

use clap::Subcommand;
use serde_json::json;

use super::verify::{PROGRESS_INTERVAL, batch_json, describe};
use crate::client::Client;
use crate::client::proto::{DamagedBatch, SetTierRequest, Tier, VerifyTierRequest};
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{self, show_duration_us, show_size};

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
    /// Resume deleting unused objects after a rescue
    Claim {
        /// Do not ask for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

impl TierCommand {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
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
                format,
            } => {
                let delete_after_us = delete_after.map(|delay| u64::try_from(delay.as_micros()).unwrap_or(u64::MAX));
                show(
                    &client
                        .set_tier(SetTierRequest {
                            location,
                            delete_after_us,
                            claim: false,
                        })
                        .await?,
                    format.format,
                )
            }
            Self::Verify { format } => report(client, format.format).await,
            Self::AcceptLoss { shard, yes } => accept_loss(client, shard, yes).await,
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
    let pairs = [
        ("location", tier.location.clone()),
        ("delete after", show_duration_us(tier.delete_after_us)),
    ];
    match format {
        Format::Json => output::json(&json!({ "location": tier.location, "delete_after_us": tier.delete_after_us })),
        Format::Table => output::data(output::pairs(&pairs).as_bytes()),
    }
}

/// Verifies one shard, or all of them. Returns the size of the intact messages, and the lost frames.
async fn verify(client: &Client, shard: Option<u64>) -> Result<(u64, Vec<DamagedBatch>), Failure> {
    let is_wanted = |id| shard.is_none_or(|shard| shard == id);
    let mut next = Some(VerifyTierRequest {
        shard_id: shard.unwrap_or(0),
        sequence: 0,
    });
    let (mut bytes, mut lost, mut reported) = (0, Vec::new(), Instant::now());
    while let Some(request) = next.filter(|request| is_wanted(request.shard_id)) {
        let part = client.verify_tier(request).await?;
        (next, bytes) = (part.next, bytes + part.verified_bytes);
        lost.extend(part.damaged.into_iter().filter(|frame| is_wanted(frame.shard_id)));
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            output::status(format_args!("verifying: {}% ({})", part.percent, show_size(bytes)));
        }
    }
    Ok((bytes, lost))
}

/// Describes each run of adjacent frames in one object.
fn lines(lost: &[DamagedBatch]) -> impl Iterator<Item = String> {
    let runs = lost.chunk_by(|one, next| one.object == next.object && one.last_sequence + 1 == next.first_sequence);
    runs.map(|run| {
        let whole = DamagedBatch {
            last_sequence: run[run.len() - 1].last_sequence,
            ..run[0].clone()
        };
        format!("{}: missing or damaged in {}", describe(&whole), whole.object)
    })
}

async fn report(client: &Client, format: Format) -> Result<(), Failure> {
    let (bytes, lost) = verify(client, None).await?;
    match format {
        Format::Json => {
            let damaged = lost.iter().map(|frame| {
                let mut value = batch_json(frame);
                value["object"] = json!(frame.object);
                value
            });
            output::json(&json!({ "verified_bytes": bytes, "damaged": Vec::from_iter(damaged) }))?;
        }
        Format::Table => {
            output::line(format_args!("{} of offloaded messages are intact", show_size(bytes)))?;
            lines(&lost).try_for_each(output::line)?;
        }
    }
    let Some(first) = lost.first() else { return Ok(()) };
    Err(
        Failure::new(Exit::Unhealthy, "some offloaded messages cannot be read").hint(format!(
            "restore the objects, or delete their messages with `mainstem cluster tier accept-loss {}`",
            first.shard_id
        )),
    )
}

async fn accept_loss(client: &Client, shard: u64, yes: bool) -> Result<(), Failure> {
    let (_, lost) = verify(client, Some(shard)).await?;
    if lost.is_empty() {
        return Err(Failure::new(
            Exit::NotFound,
            format!("the tier has lost no messages of shard {shard}"),
        )
        .hint("`mainstem cluster tier verify` lists the affected shards"));
    }
    lines(&lost).for_each(output::status);
    if lost.iter().any(|frame| frame.stream.starts_with("KV_")) {
        output::warning(
            "if the bucket keeps a history, the affected keys return to earlier values, even if they were deleted",
        );
    }
    confirm(yes, "Permanently delete these messages?")?;
    for frame in &lost {
        client.accept_loss(frame).await?;
    }
    output::status("deleted the listed messages that were still lost");
    Ok(())
}
