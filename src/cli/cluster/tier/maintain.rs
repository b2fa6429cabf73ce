//! `mainstem cluster tier erase`, `recall`, `move` and `unset`.

use super::retrying;
use crate::client::Client;
use crate::client::proto::{MoveTierRequest, RunTierJobRequest, TierJobKind, UnsetTierRequest};
use crate::failure::Failure;
use crate::output;
use crate::units::show_size;

/// Runs a job on each shard of a stream. The failure of one shard does not stop the others.
pub(super) async fn run_job(client: &Client, name: &str, kind: TierJobKind) -> Result<(), Failure> {
    let mut failure = None;
    let stream = client.get_stream(name).await?;
    for shard in stream.shards {
        let mut request = RunTierJobRequest::default();
        request.set_kind(kind);
        request.shard_id = shard.shard_id;
        request.stream_id.clone_from(&stream.stream_id);
        request.job_id = rand::random();
        let finish = async {
            // Each call waits for the job briefly.
            while !retrying(async || client.run_tier_job(request.clone()).await)
                .await?
                .done
            {}
            Ok::<(), Failure>(())
        };
        if let Err(error) = finish.await
            && let Some(earlier) = failure.replace(error.context(format_args!("shard {}", shard.index)))
        {
            output::warning(earlier.message);
        }
    }
    failure.map_or(Ok(()), Err)?;
    if kind == TierJobKind::Erase && !stream.written_in.is_empty() {
        output::warning(format_args!(
            "{name} is a mirror, and has erased only the deletions that it has received; repeat the command if `mainstem mirror \
             status` shows a lag"
        ));
    }
    if kind == TierJobKind::Recall {
        output::status(format_args!("all messages of {name} are on the disks"));
    } else {
        output::status(format_args!(
            "this cluster's tier has no deleted message of {name}; backups, the tiers of mirrors and former streams of that name keep their copies"
        ));
    }
    Ok(())
}

pub(super) async fn relocate(client: &Client, location: String, accept_loss: bool) -> Result<(), Failure> {
    let mut request = MoveTierRequest {
        location,
        accept_loss,
        ..Default::default()
    };
    let mut bytes = 0;
    loop {
        let part = retrying(async || client.move_tier(request.clone()).await).await;
        let part = part.map_err(|error| {
            if error.reason == "NO_QUORUM" {
                return error.into();
            }
            Failure::from(error).hint(
                "repeat the command to continue, with --accept-loss to skip what cannot be read. `mainstem cluster tier set` \
                 with the current location cancels the move",
            )
        })?;
        bytes += part.bytes;
        part.skipped
            .iter()
            .for_each(|what| output::warning(format_args!("skipped: {what}")));
        let Some(next) = part.next else { break };
        output::status(format_args!("moving: {} verified", show_size(bytes)));
        request = next;
    }
    output::status(format_args!(
        "the tier is now {}; the cluster no longer reads or deletes the objects in its former location",
        request.location
    ));
    Ok(())
}

pub(super) async fn unset(client: &Client) -> Result<(), Failure> {
    let folder = client.unset_tier(UnsetTierRequest::default()).await?.folder;
    output::status("the cluster has no tier");
    if !folder.is_empty() {
        output::status(format_args!(
            "unused objects, and those of lost streams, may remain in {folder}"
        ));
    }
    Ok(())
}
