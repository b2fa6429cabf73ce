//! How busy streams spread over Raft groups, leaders and nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mainstem_client::{Client, Publisher};
use tokio::task::JoinSet;

use super::many_streams::{create_streams, stream};
use crate::compare::{Rounds, RunResult};
use crate::lab::Lab;
use crate::load::Meter;
use crate::mainstem::Server;
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};

const STREAMS: usize = 32;
const MESSAGE_BYTES: usize = 1 << 10;
/// Number of messages after which a publisher waits for its acks.
const BURST: u64 = 64;
/// Time for the planner to detect the load, split a group and balance the leaders.
const SPREAD_TIME: Duration = Duration::from_secs(40);

/// Publishes to one stream until the meter stops, and checks its count. Returns the longest wait for acks.
async fn publish(client: Client, publisher: Publisher, index: usize, meter: Meter) -> Result<Duration> {
    let (name, payloads) = (stream(index), Payloads::new(MESSAGE_BYTES, 0));
    let (mut sent, mut longest) = (0, Duration::ZERO);
    while !meter.stopped() {
        let begin = Instant::now();
        for number in sent..sent + BURST {
            publisher.send(&name, &payloads.nth(number)).await?;
        }
        publisher.flush().await?;
        longest = longest.max(begin.elapsed());
        sent += BURST;
        meter.add(index, BURST);
    }
    publisher.close().await?;
    let shards = client.get_stream(&name).await?.shards;
    let stored: u64 = shards.iter().map(|shard| shard.messages).sum();
    ensure!(stored == sent, "{name}: {stored} messages stored, {sent} acknowledged");
    Ok(longest)
}

/// Returns the number of groups that have shards, and the number of nodes that lead them.
async fn groups_and_leaders(client: &Client) -> Result<(f64, f64)> {
    let shards = client.cluster_report(None, Vec::new()).await?.shards;
    let groups = BTreeSet::from_iter(shards.iter().map(|shard| shard.group_id));
    let leaders = BTreeSet::from_iter(shards.iter().filter_map(|shard| shard.leader_node));
    Ok((groups.len() as f64, leaders.len() as f64))
}

async fn run(lab: &Lab, nodes: usize) -> Result<RunResult> {
    let server = Server::cluster(lab, nodes, None).await?;
    let client = server.client().await?;
    create_streams(&client, STREAMS).await?;
    let (idle_groups, _) = groups_and_leaders(&client).await?;
    let (meter, mut tasks) = (Meter::new(STREAMS), JoinSet::new());
    for index in 0..STREAMS {
        let publisher = client.publisher(stream(index)).open().await?;
        tasks.spawn(publish(client.clone(), publisher, index, meter.clone()));
    }
    let mut readings = Vec::new();
    let read_cpu = || readings.extend(server.nodes().iter().map(|node| node.process().cpu()));
    let warmup = if lab.quick { lab.warmup } else { SPREAD_TIME };
    let (rate, _) = meter.measure(warmup, lab.measure, read_cpu).await;
    let mut longest = Duration::ZERO;
    while let Some(done) = tasks.join_next().await {
        longest = longest.max(done??);
    }
    let readings = readings.into_iter().collect::<Result<Vec<_>>>()?;
    let used = (0..nodes).map(|node| (readings[nodes + node] - readings[node]).as_secs_f64());
    let mean = used.clone().sum::<f64>() / nodes as f64;
    let (groups, leaders) = groups_and_leaders(&client).await?;
    Ok(RunResult::new(rate)
        .with_metric("least-cpu", used.clone().fold(f64::MAX, f64::min) / mean)
        .with_metric("most-cpu", used.fold(0.0, f64::max) / mean)
        .with_metric("idle-groups", idle_groups)
        .with_metric("groups", groups)
        .with_metric("leaders", leaders)
        .with_metric("pause", longest.as_secs_f64()))
}

/// On three nodes, the streams start in one group, which only their load can split.
pub async fn busy_streams(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let lab = &lab.with_rounds_max(1);
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", 3);
    rows.condition("streams", STREAMS);
    rows.condition("message_bytes", MESSAGE_BYTES);
    for nodes in [3, 5] {
        let mut rounds = Rounds::default();
        for (system, lab) in lab.builds() {
            rounds.add(system, move |_| run(lab, nodes));
        }
        let (outcome, row) = (rounds.run(lab, "msg/s").await?, format!("{name}/{nodes}"));
        outcome.push_value(&mut rows, &row, None);
        for (metric, unit, target) in [
            ("least-cpu", "x mean", Some(Goal::ValueAtLeast(0.5))),
            ("most-cpu", "x mean", None),
            ("idle-groups", "groups", None),
            ("groups", "groups", None),
            ("leaders", "nodes", Some(Goal::ValueAtLeast(2.0))),
            ("pause", "s", None),
        ] {
            outcome.push_metric(&mut rows, &row, metric, unit, target);
        }
    }
    Ok(rows.done())
}
