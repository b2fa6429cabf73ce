//! `mainstem cluster tier verify` and `accept-loss`.

use std::time::Instant;

use serde_json::json;

use crate::client::Client;
use crate::client::proto::{DamagedBatch, VerifyTierRequest};
use crate::cluster::verify::{PROGRESS_INTERVAL, batch_json, describe};
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::units::show_size;

#[derive(Default)]
struct Findings {
    /// The size of the intact messages.
    bytes: u64,
    lost: Vec<DamagedBatch>,
    /// Describes the shards and objects that could not be verified.
    problems: Vec<String>,
}

/// Verifies one shard, or all of them.
async fn verify(client: &Client, shard: Option<u64>) -> Result<Findings, Failure> {
    let is_wanted = |id| shard.is_none_or(|shard| shard == id);
    let mut next = Some(VerifyTierRequest {
        shard_id: shard.unwrap_or(0),
        sequence: 0,
        lists_problems: shard.is_none(),
    });
    let mut found = Findings::default();
    let mut reported = Instant::now();
    while let Some(request) = next.filter(|request| is_wanted(request.shard_id)) {
        let part = client.verify_tier(request).await?;
        next = part.next;
        found.bytes += part.verified_bytes;
        found
            .lost
            .extend(part.damaged.into_iter().filter(|frame| is_wanted(frame.shard_id)));
        found.problems.extend(part.problems);
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            output::status(format_args!(
                "verifying: {}% ({})",
                part.percent,
                show_size(found.bytes)
            ));
        }
    }
    found.problems.dedup();
    Ok(found)
}

/// Describes each run of adjacent frames in one object.
fn lines(lost: &[DamagedBatch]) -> impl Iterator<Item = String> {
    let runs = lost.chunk_by(|one, next| one.object == next.object && one.last_sequence + 1 == next.first_sequence);
    runs.map(|run| {
        let whole = DamagedBatch {
            last_sequence: run[run.len() - 1].last_sequence,
            ..run[0].clone()
        };
        let state = match whole.object_state.as_str() {
            "archived" => "archived",
            _ => "missing or damaged",
        };
        format!("{}: {state} in {}", describe(&whole), whole.object)
    })
}

pub(super) async fn report(client: &Client, format: Format) -> Result<(), Failure> {
    let Findings { bytes, lost, problems } = verify(client, None).await?;
    match format {
        Format::Json => {
            let damaged = lost.iter().map(|frame| {
                let mut value = batch_json(frame);
                value["object"] = json!(frame.object);
                value["object_state"] = json!(frame.object_state);
                value
            });
            output::json(
                &json!({ "verified_bytes": bytes, "damaged": Vec::from_iter(damaged), "problems": problems }),
            )?;
        }
        Format::Table => {
            output::line(format_args!("{} of offloaded messages are intact", show_size(bytes)))?;
            lines(&lost).chain(problems.clone()).try_for_each(output::line)?;
        }
    }
    if lost.is_empty() && !problems.is_empty() {
        return Err(Failure::new(
            Exit::Unavailable,
            "some offloaded messages could not be verified",
        ));
    }
    let Some(first) = lost.first() else { return Ok(()) };
    Err(
        Failure::new(Exit::Unhealthy, "some offloaded messages cannot be read").hint(format!(
            "restore the objects, or delete their messages with `mainstem cluster tier accept-loss {}`. First try `mainstem \
             cluster tier restore --as`, which also reads any other copy in the tier",
            first.shard_id
        )),
    )
}

pub(super) async fn accept_loss(client: &Client, shard: u64, yes: bool) -> Result<(), Failure> {
    let lost = verify(client, Some(shard)).await?.lost;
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
