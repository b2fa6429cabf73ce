//! `mainstem cluster verify` and `mainstem cluster accept-loss`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use crate::client::Client;
use crate::client::proto::{DamagedBatch, NodeVerification};
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{show_count, show_size};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A node restarts to salvage a damaged table. It counts as offline if it is unreachable for this long.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of times that the verification is started again after a restart.
const REPEATS_MAX: u32 = 8;

/// Verify and repair the stored data of all nodes now; exits with 10 if damage remains
#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    /// Only show the damage that is already known
    #[arg(long)]
    status: bool,
    #[command(flatten)]
    format: FormatArg,
}

/// Permanently delete the messages of a shard that no replica can read
///
/// The command needs an administrator. It deletes up to 1,000 batches per run, even from a stream that denies
/// deletions. The shard's size is then an estimate until the shard is next empty.
///
/// A key or a counter whose latest value is lost returns to its previous retained value, even if it had been deleted.
#[derive(Debug, Args)]
pub(super) struct AcceptLossArgs {
    /// Shard ID, as shown by `mainstem cluster verify`
    #[arg(value_parser = crate::quarantine::shard_id)]
    shard: u64,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

impl VerifyArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let nodes = if self.status {
            client.verification().await?.nodes
        } else {
            verify(client).await?
        };
        match self.format.format {
            Format::Json => output::json(&json!({ "nodes": nodes.iter().map(node_json).collect::<Vec<_>>() }))?,
            Format::Table => show(&nodes)?,
        }
        if let Some(lost) = nodes.iter().flat_map(|node| &node.damaged).find(|batch| batch.lost) {
            return Err(
                Failure::new(Exit::Unhealthy, "no replica can read some messages").hint(format!(
                    "restore the stream from a backup, or delete the messages with `mainstem cluster accept-loss {}`",
                    lost.shard_id
                )),
            );
        }
        if nodes
            .iter()
            .any(|node| node.damaged_batches > 0 || !node.error.is_empty())
        {
            return Err(
                Failure::new(Exit::Unhealthy, "some data is damaged or was not verified")
                    .hint("`mainstem cluster health` names the nodes that are offline or need a rebuild"),
            );
        }
        Ok(())
    }
}

/// Starts a verification, and reports its progress until every node has finished.
async fn verify(client: &Client) -> Result<Vec<NodeVerification>, Failure> {
    let mut nodes = client.start_verification().await?.nodes;
    let started: BTreeSet<String> = nodes
        .iter()
        .filter(|node| node.started)
        .map(|node| node.node_name.clone())
        .collect();
    let is_interrupted = |node: &NodeVerification| !node.started && started.contains(&node.node_name);
    let (mut reported, mut all_online, mut repeats) = (Instant::now(), Instant::now(), 0);
    while nodes
        .iter()
        .any(|node| node.running || (is_interrupted(node) && all_online.elapsed() < RESTART_TIMEOUT))
    {
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            let progress = nodes.iter().map(|node| {
                format!(
                    "{} {}% ({})",
                    node.node_name,
                    node.percent,
                    show_size(node.verified_bytes)
                )
            });
            output::status(format_args!("verifying: {}", progress.collect::<Vec<_>>().join(", ")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let has_restarted = nodes.iter().any(|node| is_interrupted(node) && node.error.is_empty());
        let response = if has_restarted && repeats < REPEATS_MAX {
            repeats += 1;
            output::status("a node has restarted; verifying again");
            client.start_verification().await
        } else {
            client.verification().await
        };
        match response {
            Err(_) if all_online.elapsed() < RESTART_TIMEOUT => continue,
            response => nodes = response?.nodes,
        }
        if !nodes.iter().any(is_interrupted) {
            all_online = Instant::now();
        }
    }
    for node in nodes.iter_mut().filter(|node| node.error.is_empty()) {
        if !node.started || !started.contains(&node.node_name) {
            node.error = "the node was offline during the verification".into();
        }
    }
    Ok(nodes)
}

fn show(nodes: &[NodeVerification]) -> Result<(), Failure> {
    let mut table = output::table(&["node", "verified", "repaired batches", "damaged batches"]);
    for node in nodes {
        table.add_row([
            node.node_name.clone(),
            show_size(node.verified_bytes),
            show_count(node.repaired_batches),
            show_count(node.damaged_batches),
        ]);
    }
    output::line(table)?;
    for node in nodes {
        if !node.error.is_empty() {
            output::line(format_args!("{}: {}", node.node_name, node.error))?;
        }
        for batch in &node.damaged {
            let state = if batch.lost { "lost" } else { "not repaired yet" };
            output::line(format_args!("{}: {}: {state}", node.node_name, describe(batch)))?;
        }
    }
    Ok(())
}

pub(super) fn describe(batch: &DamagedBatch) -> String {
    let stream = if batch.stream.is_empty() {
        "a removed stream".to_owned()
    } else {
        format!("{}/{} in namespace {}", batch.stream, batch.shard, batch.namespace)
    };
    format!(
        "sequences {} to {} of {stream} (shard ID {})",
        batch.first_sequence, batch.last_sequence, batch.shard_id
    )
}

pub(super) fn batch_json(batch: &DamagedBatch) -> Value {
    json!({
        "shard_id": batch.shard_id,
        "namespace": batch.namespace,
        "stream": batch.stream,
        "shard": batch.shard,
        "first_sequence": batch.first_sequence,
        "last_sequence": batch.last_sequence,
        "lost": batch.lost,
    })
}

fn node_json(node: &NodeVerification) -> Value {
    let damaged = node.damaged.iter().map(batch_json);
    json!({
        "name": node.node_name,
        "error": node.error,
        "running": node.running,
        "verified_bytes": node.verified_bytes,
        "repaired_batches": node.repaired_batches,
        "damaged_batches": node.damaged_batches,
        "damaged": damaged.collect::<Vec<_>>(),
    })
}

impl AcceptLossArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let mut lost = self.lost(client).await?;
        if lost.is_empty() {
            return Err(
                Failure::new(Exit::NotFound, format!("shard {} has no lost messages", self.shard))
                    .hint("run `mainstem cluster verify` while all nodes are online"),
            );
        }
        lost.iter().for_each(|batch| output::status(describe(batch)));
        confirm(self.yes, "Permanently delete these messages?")?;
        let mut confirmed: BTreeSet<u64> = lost.iter().map(|batch| batch.first_sequence).collect();
        // List the batches again each time, because the one that blocks the replicas must be deleted first.
        while let Some(batch) = lost.iter().find(|batch| confirmed.remove(&batch.first_sequence)) {
            client.accept_loss(batch).await?;
            lost = self.lost(client).await?;
        }
        output::status("deleted the listed messages; `mainstem cluster verify` shows whether damage remains");
        Ok(())
    }

    async fn lost(&self, client: &Client) -> Result<Vec<DamagedBatch>, Failure> {
        let (nodes, mut seen) = (client.verification().await?.nodes, BTreeSet::new());
        let damaged = nodes.into_iter().flat_map(|node| node.damaged);
        Ok(damaged
            .filter(|batch| batch.lost && batch.shard_id == self.shard && seen.insert(batch.first_sequence))
            .collect())
    }
}
