//! The cost of the Kafka listener relative to the native sessions, and the recovery of librdkafka.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mainstem_harness::kafka::{Connection, record};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

use crate::compare::{Rounds, RunResult};
use crate::lab::{Lab, MAINSTEM};
use crate::mainstem::{STREAM, Server};
use crate::payload::Payloads;
use crate::process::free_ports;
use crate::report::{Goal, Row, Rows};

const NATIVE: &str = "native sessions";
const NODES: usize = 3;
const MESSAGE_BYTES: usize = 128;
/// The limit of idempotent producers.
const IN_FLIGHT: u64 = 5;
/// librdkafka doubles its backoff with each reconnection to a broker, and resets it only after 10 s without one.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(15);

/// Also returns the list of brokers.
pub(super) async fn cluster(lab: &Lab, shards: u32) -> Result<(Server, String)> {
    let brokers = Vec::from_iter(free_ports(NODES)?.iter().map(|port| format!("127.0.0.1:{port}")));
    let server = Server::cluster_with(lab, NODES, None, |node| {
        vec![format!("--kafka-listen={}", brokers[node])]
    })
    .await?;
    create_topic(lab, &server, STREAM, shards).await?;
    Ok((server, brokers.join(",")))
}

pub(super) async fn create_topic(lab: &Lab, server: &Server, name: &str, shards: u32) -> Result<()> {
    let (shards, replicas) = (format!("--shards={shards}"), format!("--replicas={NODES}"));
    let arguments = ["stream", "create", name, "--explicit-shards", &shards, &replicas];
    server.command(lab, &arguments).await.map(drop)
}

pub async fn cpu(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("message_bytes", MESSAGE_BYTES);
    // The default batch sizes of the Java client and of librdkafka.
    for (label, batch_bytes) in [("16k", 16 << 10), ("1m", 1_000_000)] {
        let mut rounds = Rounds::default();
        rounds.add(MAINSTEM, move |_| transfer(lab, batch_bytes, true));
        rounds.add(NATIVE, move |_| transfer(lab, batch_bytes, false));
        let (outcome, row) = (rounds.run(lab, "msg/s").await?, format!("{name}/{label}"));
        rows.condition("batch_bytes", batch_bytes);
        outcome.push(&mut rows, &row, NATIVE, None, None);
        for metric in ["publish-cpu", "read-cpu"] {
            outcome.push_metric_of(&mut rows, &row, metric, "ns/msg", [MAINSTEM, NATIVE]);
            rows.target(Goal::RatioAtMost(2.0), None);
        }
    }
    Ok(rows.done())
}

/// Publishes and reads through one protocol.
async fn transfer(lab: &Lab, batch_bytes: usize, is_kafka: bool) -> Result<RunResult> {
    let (server, payloads) = (cluster(lab, 1).await?.0, Payloads::new(MESSAGE_BYTES, 0));
    let per_batch = (batch_bytes / (MESSAGE_BYTES + 10)) as u64;
    let batches = if lab.quick { 100_000 } else { 2_000_000 } / per_batch;
    let messages = batches * per_batch;
    let mut leader = Connection::to_node(&server.nodes()[server.leader(STREAM).await?].ports_file()).await?;
    let (begin, idle) = (Instant::now(), server.cpu()?);
    if is_kafka {
        for batch in 0..batches + IN_FLIGHT {
            if let Some(oldest) = batch.checked_sub(IN_FLIGHT) {
                ensure!(
                    leader.ack().await? as u64 == oldest * per_batch,
                    "batch {oldest} has the wrong offset"
                );
            }
            if batch < batches {
                let records = Vec::from_iter(
                    (batch * per_batch..(batch + 1) * per_batch).map(|n| record(1, n as i32, payloads.nth(n))),
                );
                leader.produce(STREAM, 0, &records).await?;
            }
        }
    } else {
        let publisher = server
            .client()
            .await?
            .publisher(STREAM)
            .batch_bytes(batch_bytes)
            .open()
            .await?;
        for number in 0..messages {
            publisher.send(STREAM, &payloads.nth(number)).await?;
        }
        publisher.close().await?;
    }
    let rate = messages as f64 / begin.elapsed().as_secs_f64();
    // The followers' remaining work belongs to the publishes.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let published = server.cpu()?;
    if is_kafka {
        let (mut offset, mut next) = (0, 0);
        while next < messages {
            for record in leader.fetch(STREAM, 0, &mut offset).await? {
                ensure!(
                    payloads.is_nth(next, &record.value.unwrap_or_default()),
                    "record {next} differs"
                );
                next += 1;
            }
        }
    } else {
        server.read(&payloads, messages).await?;
    }
    let per_message = |cpu: Duration| cpu.as_nanos() as f64 / messages as f64;
    Ok(RunResult::new(rate)
        .with_metric("publish-cpu", per_message(published - idle))
        .with_metric("read-cpu", per_message(server.cpu()? - published)))
}

pub async fn failover(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    if Command::new("kcat").arg("-V").output().await.is_err() {
        rows.push(name, "s", &[], None, None, None);
        rows.note("needs kcat");
        return Ok(rows.done());
    }
    let (mut server, brokers) = cluster(lab, 1).await?;
    let kcat = |flags: &[&str]| {
        let mut command = Command::new("kcat");
        command
            .args(["-E", "-b", &brokers])
            .args(flags)
            .arg(STREAM)
            .kill_on_drop(true);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
    };
    let mut producer = kcat(&["-P", "-Xenable.idempotence=true", "-t"])?;
    let mut consumer = kcat(&["-u", "-Xauto.offset.reset=earliest", "-Gbench"])?;
    let (mut input, output) = producer
        .stdin
        .take()
        .zip(consumer.stdout.take())
        .context("kcat has no pipes")?;
    let (mut output, mut seconds) = (BufReader::new(output).lines(), Vec::new());
    for number in 0..=if lab.quick { 3 } else { 10 } {
        let (leader, begin) = (server.leader(STREAM).await?, Instant::now());
        if number > 0 {
            server.kill(leader)?;
        }
        // kcat reads its input in blocks, and skips empty lines.
        input.write_all(format!("{number:\n<8192}").as_bytes()).await?;
        let line = tokio::time::timeout(Duration::from_secs(60), output.next_line()).await??;
        ensure!(
            line == Some(number.to_string()),
            "expected record {number}, but received {line:?}"
        );
        if number > 0 {
            seconds.push(begin.elapsed().as_secs_f64());
            server.restart(leader).await?;
            server.healthy().await?;
            if !lab.quick {
                tokio::time::sleep(BACKOFF_RESET_TIME).await;
            }
        }
    }
    rows.condition(
        "clients",
        "an idempotent producer and a group member, with librdkafka's default backoffs",
    );
    rows.push(name, "s", &seconds, None, Some(Goal::ValueBelow(2.0)), None);
    rows.push_worst(name, &seconds, 2.0);
    Ok(rows.done())
}
