//! The disk space and the publish rate of a compressed stream.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_client::{Message, Start};

use crate::compare::{Rounds, RunResult};
use crate::lab::{Lab, MAINSTEM};
use crate::mainstem::{STREAM, Server};
use crate::process::disk_held_bytes;
use crate::report::{Goal, Row, Rows};

const PLAIN: &str = "uncompressed";
const BATCH_MESSAGES: usize = 100;
const CALLS: usize = 16;

pub async fn log_lines(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    let Some(path) = &lab.log_lines else {
        rows.push(name, "msg/s", &[], None, None, None);
        rows.note("needs --log-lines FILE");
        return Ok(rows.done());
    };
    let text = std::fs::read(path).with_context(|| path.display().to_string())?;
    let lines = Vec::from_iter(text.split(|byte| *byte == b'\n').map(Bytes::copy_from_slice));
    ensure!(
        lines.len() >= BATCH_MESSAGES,
        "the log must have at least {BATCH_MESSAGES} lines"
    );
    let mut rounds = Rounds::default();
    rounds.add(MAINSTEM, |_| publish(lab, &lines, "zstd"));
    rounds.add(PLAIN, |_| publish(lab, &lines, "none"));
    let outcome = rounds.run(lab, "msg/s").await?;
    rows.condition("replicas", 3);
    rows.condition("message_bytes", text.len() / lines.len());
    outcome.push(&mut rows, name, PLAIN, Some(Goal::RatioAtLeast(0.7)), None);
    outcome.push_cpu(&mut rows, name, PLAIN);
    outcome.push_metric_of(&mut rows, name, "disk", "B/msg", [MAINSTEM, PLAIN]);
    rows.target(Goal::RatioAtMost(0.333), None);
    Ok(rows.done())
}

async fn publish(lab: &Lab, lines: &[Bytes], compression: &str) -> Result<RunResult> {
    let mut server = Server::with_stream(lab, 3).await?;
    server
        .command(lab, &["stream", "edit", STREAM, "--yes", "--compression", compression])
        .await?;
    let (client, messages) = (&server.client().await?, if lab.quick { 20_000 } else { 600_000 });
    let (begin, cpu) = (Instant::now(), server.cpu());
    let batch = |first: usize| async move {
        let messages = (first..first + BATCH_MESSAGES).map(|n| Message::new(STREAM, lines[n % lines.len()].clone()));
        client.publish(STREAM, messages.collect(), None).await.map(drop)
    };
    stream::iter((0..messages).step_by(BATCH_MESSAGES))
        .map(Ok)
        .try_for_each_concurrent(CALLS, batch)
        .await?;
    let result = RunResult::new(messages as f64 / begin.elapsed().as_secs_f64())
        .with_cpu(vec![cpu, server.cpu()], messages as u64)?;
    // This read makes the measured node apply every message.
    let (mut reader, mut stored) = (
        server
            .client_of(0)
            .await?
            .reader(STREAM)
            .from(Start::Beginning)
            .stop_at_tail()
            .open()
            .await?,
        0,
    );
    while let Some(batch) = reader.next_batch().await? {
        stored += (&batch).into_iter().count();
    }
    ensure!(stored == messages, "{messages} messages acknowledged, {stored} stored");
    server.terminate().await?;
    // The size of the log does not depend on the number of stored messages.
    let bytes = disk_held_bytes(&server.data_dir())? - disk_held_bytes(&server.data_dir().join("log"))?;
    Ok(result.with_metric("disk", bytes as f64 / messages as f64))
}
