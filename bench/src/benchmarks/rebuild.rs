//! Speed of rebuilding a replica from scratch, and the impact on concurrent publishers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mainstem_client::proto::{GroupReport, StreamSpec};
use mainstem_client::{Client, Target};
use tokio::task::JoinSet;

use crate::lab::Lab;
use crate::load::{Meter, settle};
use crate::mainstem::{STREAM, Server};
use crate::payload::Payloads;
use crate::report::{Baseline, Goal, Row, Rows, number};

/// One more than the replica count, so that there is a node for the new replica.
const NODES: usize = 4;
const REPLICAS: u32 = 3;
const MESSAGE_BYTES: usize = 1_024;
const PUBLISHERS: usize = 2;
const YIELD_EVERY: u64 = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(300);
const MIB: f64 = 1_048_576.0;

async fn group(client: &Client) -> Result<GroupReport> {
    let report = client.cluster_report(Some(STREAM), Vec::new()).await?;
    report.groups.into_iter().next().context("the stream has no group")
}

/// Waits until the planner is idle and the stream's replicas are stable. A cluster rebalances its groups when it is new
/// and after a replica has moved.
async fn wait_until_balanced(client: &Client) -> Result<()> {
    let begin = Instant::now();
    loop {
        let plan = client.plan().await?;
        let now = group(client).await?;
        if plan.actions.is_empty() && now.change.is_none() && now.replicas.len() == REPLICAS as usize {
            return Ok(());
        }
        ensure!(
            begin.elapsed() < TIMEOUT,
            "replicas are still moving after {TIMEOUT:?}: {plan:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Moves a follower to the node without a replica. Returns the time until the new replica is a voter and the old one is
/// gone.
async fn replace(client: &Client) -> Result<Duration> {
    let before = group(client).await?;
    let follower = before.replicas.iter().find(|replica| !replica.leader);
    let from = follower.context("there is no follower")?.node_name.clone();
    let nodes = client.nodes(false).await?;
    let free = nodes
        .iter()
        .find(|node| before.replicas.iter().all(|replica| replica.node_id != node.node_id));
    let to = free.context("every node has a replica")?.name.clone();
    let shard = Target::Shard {
        stream: STREAM.to_owned(),
        index: 0,
    };
    let begin = Instant::now();
    client.move_replica(shard, &from, &to, true).await?;
    loop {
        let now = group(client).await?;
        let there = now
            .replicas
            .iter()
            .any(|replica| replica.node_name == to && replica.voter);
        if there && now.change.is_none() && now.replicas.iter().all(|replica| replica.node_name != from) {
            return Ok(begin.elapsed());
        }
        ensure!(
            begin.elapsed() < TIMEOUT,
            "no replica on {to} after {TIMEOUT:?}: {:?}",
            now.change
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Starts publishers that run until the meter stops.
async fn publish(client: &Client, meter: &Meter) -> Result<JoinSet<Result<()>>> {
    let mut tasks = JoinSet::new();
    for n in 0..PUBLISHERS {
        let counted = meter.clone();
        let builder = client.publisher(STREAM).on_batch(move |report| {
            if report.outcome.is_ok() {
                counted.add(n, u64::from(report.messages));
            }
        });
        let (publisher, meter) = (builder.open().await?, meter.clone());
        let payloads = Payloads::new(MESSAGE_BYTES, n as u64);
        tasks.spawn(async move {
            let (mut number, subject) = (0, format!("{STREAM}.0"));
            while !meter.stopped() {
                publisher.send(&subject, &payloads.nth(number)).await?;
                number += 1;
                if number % YIELD_EVERY == 0 {
                    tokio::task::yield_now().await;
                }
            }
            publisher.close().await?;
            Ok(())
        });
    }
    Ok(tasks)
}

fn rate(meter: &Meter, before: u64, elapsed: Duration) -> f64 {
    (meter.total() - before) as f64 / elapsed.as_secs_f64()
}

pub async fn from_scratch(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let bytes: u64 = if lab.quick { 64 << 20 } else { 1 << 30 };
    let (mut idle, mut loaded, mut alone, mut during) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for round in 0..lab.rounds {
        // A new cluster for each round: the stream grows under load.
        settle(lab.scratch()).await?;
        let server = Server::cluster(lab, NODES, None).await?;
        let spec = StreamSpec {
            name: STREAM.to_owned(),
            replicas: REPLICAS,
            dedicated: true,
            ..StreamSpec::default()
        };
        server.create_as(spec).await?;
        let client = server.client().await?;
        wait_until_balanced(&client).await?;
        server
            .fill(STREAM, MESSAGE_BYTES, bytes / MESSAGE_BYTES as u64, 2)
            .await?;
        let stored = server.stored(STREAM).await?.bytes as f64 / MIB;
        wait_until_balanced(&client).await?;
        let took = replace(&client).await?;
        idle.push(stored / took.as_secs_f64());
        wait_until_balanced(&client).await?;

        let meter = Meter::new(PUBLISHERS);
        let mut tasks = publish(&client, &meter).await?;
        tokio::time::sleep(lab.warmup).await;
        let (begin, before) = (Instant::now(), meter.total());
        tokio::time::sleep(lab.measure).await;
        alone.push(rate(&meter, before, begin.elapsed()));
        let stored = server.stored(STREAM).await?.bytes as f64 / MIB;
        let before = meter.total();
        let took = replace(&client).await?;
        during.push(rate(&meter, before, took));
        loaded.push(stored / took.as_secs_f64());
        meter.stop();
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        eprintln!(
            "  round {}: {} MiB/s idle; {} MiB/s under load, with publishing at {} of {} msg/s",
            round + 1,
            number(idle[round]),
            number(loaded[round]),
            number(during[round]),
            number(alone[round])
        );
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("nodes", NODES);
    rows.condition("replicas", REPLICAS);
    rows.condition("stored", format!("{} MiB", bytes >> 20));
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("publishers", format!("{PUBLISHERS}, at full speed, to the same stream"));
    rows.condition("raft.snapshot_rate", "the default");
    rows.push(name, "MiB/s", &idle, None, Some(Goal::ValueAtLeast(100.0)), None);
    rows.note("stream size divided by the time from the request until the new replica votes and the old one is gone");
    let against = Some(Baseline {
        name: "without",
        rounds: &alone,
    });
    let publishing = format!("{name}/publishing");
    rows.push(
        &publishing,
        "msg/s",
        &during,
        against,
        Some(Goal::RatioAtLeast(0.7)),
        None,
    );
    rows.note("publish rate during a rebuild, compared with just before it");
    rows.push(&format!("{name}/under-load"), "MiB/s", &loaded, None, None, None);
    Ok(rows.done())
}
