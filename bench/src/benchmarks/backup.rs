//! Backup to a folder and restore from it: throughput, the size of an incremental run, and the effect on publishers.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use hdrhistogram::Histogram;
use mainstem_client::Message;
use mainstem_client::proto::StreamSpec;
use rand::{Rng as _, SeedableRng as _};
use tokio_util::sync::CancellationToken;

use crate::compare::{Rounds, RunResult};
use crate::lab::{BASELINE, Lab};
use crate::load::settle;
use crate::mainstem::{STREAM, Server};
use crate::payload::Payloads;
use crate::process::disk_held_bytes;
use crate::report::{Baseline, Goal, Row, Rows};

const NODES: usize = 3;
const MESSAGE_BYTES: usize = 1_024;
const MIB: f64 = (1 << 20) as f64;
/// The stream whose publish latency is measured. It is not backed up.
const LIVE_STREAM: &str = "live";
const LIVE_MESSAGE_BYTES: usize = 128;
const MESSAGES_PER_TICK: u64 = 100;
const TICK: Duration = Duration::from_millis(10);

fn messages(lab: &Lab) -> u64 {
    lab.variant.messages(if lab.quick { 1 << 15 } else { 1 << 20 })
}

/// Publishes messages that cannot be compressed. [`Payloads`] would repeat, which a backup's compression could exploit.
async fn fill(server: &Server, messages: u64, seed: u64) -> Result<()> {
    let publisher = server.publisher(STREAM).await?;
    let (mut random, mut payload) = (rand::rngs::StdRng::seed_from_u64(seed), [0; MESSAGE_BYTES]);
    let subject = format!("{STREAM}.0");
    for _ in 0..messages {
        random.fill_bytes(&mut payload);
        publisher.send(&subject, &payload).await?;
    }
    Ok(publisher.close().await?)
}

async fn filled_cluster(lab: &Lab) -> Result<Server> {
    let server = Server::with_stream(lab, NODES).await?;
    fill(&server, messages(lab), 0).await?;
    settle(lab.scratch()).await?;
    Ok(server)
}

async fn back_up(lab: &Lab, server: &Server, folder: &Path, flags: &[&str]) -> Result<()> {
    let folder = folder.to_str().context("the scratch directory's name is not UTF-8")?;
    let command = ["backup", "run", "bench", "--stream", STREAM, "--to", folder];
    server.command(lab, &[&command, flags].concat()).await
}

fn rows(lab: &Lab, name: &str) -> Rows {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("messages", messages(lab));
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("target", "a folder on the nodes' disk");
    rows
}

/// Backs up a stream, restores it under another name, and backs it up again after it has grown by 1 %.
async fn back_up_and_restore(lab: &Lab) -> Result<RunResult> {
    let mebibytes = (messages(lab) * MESSAGE_BYTES as u64) as f64 / MIB;
    let (server, folder) = (filled_cluster(lab).await?, lab.dir()?);
    let (begin, before) = (Instant::now(), server.cpu());
    back_up(lab, &server, folder.path(), &[]).await?;
    let result = RunResult::new(mebibytes / begin.elapsed().as_secs_f64())
        .with_cpu(vec![before, server.cpu()], messages(lab))?;
    let first = disk_held_bytes(folder.path())?;

    settle(lab.scratch()).await?;
    let (begin, from) = (Instant::now(), folder.path().to_string_lossy());
    let command = ["backup", "restore", STREAM, "--from", &from, "--as", "restored"];
    server.command(lab, &command).await?;
    let restore = mebibytes / begin.elapsed().as_secs_f64();
    let restored = server.stored("restored").await?.messages;
    ensure!(restored == messages(lab), "{restored} messages were restored");

    fill(&server, messages(lab) / 100, 1).await?;
    back_up(lab, &server, folder.path(), &[]).await?;
    let increment = disk_held_bytes(folder.path())?.saturating_sub(first) as f64 * 100.0 / first as f64;
    Ok(result
        .with_metric("restore", restore)
        .with_metric("second-run", increment))
}

pub async fn throughput(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let lab = &lab.with_rounds_max(3);
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| back_up_and_restore(lab));
    }
    let outcome = rounds.run(lab, "MiB/s").await?;
    let (mut rows, run) = (rows(lab, name), format!("{name}/run"));
    outcome.push_value(&mut rows, &run, Some(Goal::ValueAtLeast(100.0)));
    outcome.push_cpu(&mut rows, &run, BASELINE);
    for (metric, unit, goal) in [
        ("restore", "MiB/s", Goal::ValueAtLeast(80.0)),
        ("second-run", "% of the first", Goal::ValueBelow(5.0)),
    ] {
        outcome.push_metric(&mut rows, name, metric, unit, Some(goal));
    }
    Ok(rows.done())
}

/// Backs up the same batches in `runs` runs. Returns the mean time of a further run and of a restore, in milliseconds.
async fn times_after(lab: &Lab, runs: u64) -> Result<(f64, f64)> {
    const BATCHES: u64 = 1_000;
    const BATCH_MESSAGES: u64 = 16;
    // Enough runs to include merges of segments.
    const TIMED_RUNS: u64 = 20;
    const TIMED_RESTORES: u64 = 5;

    let (server, folder) = (Server::with_stream(lab, 1).await?, lab.dir()?);
    for batch in 1..=BATCHES {
        fill(&server, BATCH_MESSAGES, batch).await?;
        if batch.is_multiple_of(BATCHES / runs) {
            back_up(lab, &server, folder.path(), &[]).await?;
        }
    }
    settle(lab.scratch()).await?;
    let (mut run, mut restore) = (Duration::ZERO, Duration::ZERO);
    for copy in 0..TIMED_RESTORES {
        let (begin, from, name) = (Instant::now(), folder.path().to_string_lossy(), format!("copy{copy}"));
        server
            .command(lab, &["backup", "restore", STREAM, "--from", &from, "--as", &name])
            .await?;
        restore += begin.elapsed();
        let restored = server.stored(&name).await?.messages;
        ensure!(
            restored == BATCHES * BATCH_MESSAGES,
            "{restored} messages were restored"
        );
    }
    // The eleventh run merges all ten segments. Timing that run would inflate the baseline.
    fill(&server, BATCH_MESSAGES, 0).await?;
    back_up(lab, &server, folder.path(), &[]).await?;
    settle(lab.scratch()).await?;
    for batch in 1..=TIMED_RUNS {
        fill(&server, BATCH_MESSAGES, BATCHES + batch).await?;
        let begin = Instant::now();
        back_up(lab, &server, folder.path(), &[]).await?;
        run += begin.elapsed();
    }
    let mean_ms = |total: Duration, count: u64| total.as_secs_f64() * 1e3 / count as f64;
    Ok((mean_ms(run, TIMED_RUNS), mean_ms(restore, TIMED_RESTORES)))
}

/// Compares a run and a restore after 1,000 runs with those after 10 runs.
pub async fn many_runs(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let runs = if lab.quick { 100 } else { 1_000 };
    let (mut few, mut many) = (
        (Vec::<f64>::new(), Vec::<f64>::new()),
        (Vec::<f64>::new(), Vec::<f64>::new()),
    );
    for _ in 0..lab.rounds.min(3) {
        few.extend([times_after(lab, 10).await?]);
        many.extend([times_after(lab, runs).await?]);
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("runs", runs);
    rows.condition("target", "a folder on the node's disk");
    for (row, many, few) in [("run", &many.0, &few.0), ("restore", &many.1, &few.1)] {
        let against = Baseline {
            name: "after 10 runs",
            rounds: few,
        };
        rows.push(
            &format!("{name}/{row}"),
            "ms",
            many,
            Some(against),
            Some(Goal::RatioAtMost(2.0)),
            None,
        );
    }
    Ok(rows.done())
}

/// Publishes 10,000 messages a second while `work` runs. Returns the p99 time from a message's planned publish time to
/// its ack, in milliseconds.
async fn latency_during(server: &Server, work: impl Future<Output = Result<()>>) -> Result<f64> {
    let publisher = server.client().await?.publisher(LIVE_STREAM).open().await?;
    let (payloads, subject) = (Payloads::new(LIVE_MESSAGE_BYTES, 0), format!("{LIVE_STREAM}.0"));
    let stop = CancellationToken::new();
    let load = async {
        let (mut ticks, mut pending) = (tokio::time::interval(TICK), FuturesOrdered::new());
        let mut times = Histogram::<u64>::new(3)?;
        while !stop.is_cancelled() || !pending.is_empty() {
            tokio::select! {
                due = ticks.tick(), if !stop.is_cancelled() => {
                    for number in 0..MESSAGES_PER_TICK {
                        let ack = publisher.publish(&Message::new(&*subject, payloads.nth(number))).await?;
                        pending.push_back(async move { ack.await.map(|_| due.elapsed()) });
                    }
                }
                Some(latency) = pending.next() => times.record(u64::try_from(latency?.as_micros())?)?,
            }
        }
        anyhow::Ok(times.value_at_quantile(0.99) as f64 / 1e3)
    };
    let work = async {
        let _stop = stop.drop_guard_ref();
        work.await
    };
    Ok(tokio::try_join!(load, work)?.0)
}

/// Compares the publish latency during a rate-limited backup with the latency without one.
pub async fn publish_latency(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let server = filled_cluster(lab).await?;
    let spec = StreamSpec {
        name: LIVE_STREAM.to_owned(),
        replicas: NODES as u32,
        ..StreamSpec::default()
    };
    server.create_as(spec).await?;
    let (mut without, mut during) = (Vec::new(), Vec::new());
    for _ in 0..lab.rounds.min(3) {
        let (folder, begin) = (lab.dir()?, Instant::now());
        let backup = back_up(lab, &server, folder.path(), &["--rate", "20MiB"]);
        during.push(latency_during(&server, backup).await?);
        let as_long = begin.elapsed();
        settle(lab.scratch()).await?;
        let wait = async {
            tokio::time::sleep(as_long).await;
            Ok(())
        };
        without.push(latency_during(&server, wait).await?);
    }
    let mut rows = rows(lab, name);
    rows.condition("load", "10,000 messages of 128 B a second, 100 at a time");
    let against = Baseline {
        name: "no backup",
        rounds: &without,
    };
    rows.push(name, "ms", &during, Some(against), Some(Goal::RatioAtMost(2.0)), None);
    Ok(rows.done())
}
