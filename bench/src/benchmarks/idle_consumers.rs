//! Idle cost and failover time of many consumers on one stream.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use mainstem_client::Client;
use mainstem_client::proto::ConsumerSpec;

use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
/// Number of consumers that are created concurrently.
const CONCURRENCY: usize = 32;
/// Number of consumers that are checked after the kill.
const SAMPLED: usize = 20;

fn consumer(n: usize) -> String {
    format!("c{n}")
}

async fn create_consumers(client: &Client, consumers: usize) -> Result<()> {
    let makers = (0..CONCURRENCY).map(|maker| async move {
        for n in (maker..consumers).step_by(CONCURRENCY) {
            let spec = ConsumerSpec {
                name: consumer(n),
                ..ConsumerSpec::default()
            };
            client.create_consumer(STREAM, spec).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(makers).await?;
    Ok(())
}

fn memory(server: &Server) -> Result<Vec<u64>> {
    let nodes = server.nodes().iter();
    nodes.map(|node| node.process().resident_bytes()).collect()
}

pub async fn idle(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (consumers, settle, window) = if lab.quick {
        (500, Duration::from_secs(2), Duration::from_secs(5))
    } else {
        (10_000, Duration::from_secs(20), Duration::from_secs(30))
    };
    let mut server = Server::with_stream(lab, NODES).await?;
    server.publish_one(STREAM).await?;
    let before = memory(&server)?;
    let client = server.client().await?;
    let begin = Instant::now();
    create_consumers(&client, consumers).await?;
    let making = begin.elapsed();
    tokio::time::sleep(settle).await;
    let (begin, used) = (Instant::now(), server.cpu()?);
    tokio::time::sleep(window).await;
    let cores = (server.cpu()? - used).as_secs_f64() / begin.elapsed().as_secs_f64();
    let more = memory(&server)?.into_iter().zip(before);
    let more = more.map(|(after, before)| after.saturating_sub(before)).max();
    let more = more.context("no node")? as f64 / f64::from(1 << 20);

    let victim = server.leader(STREAM).await?;
    let begin = Instant::now();
    server.kill(victim)?;
    let tried = (0..SAMPLED).map(|n| {
        let (client, name) = (&client, consumer(n * (consumers / SAMPLED)));
        async move {
            let found = client.pull(STREAM, &name, 1, Duration::from_secs(20)).await?;
            ensure!(found.len() == 1, "{name} got {} messages", found.len());
            Ok(())
        }
    });
    try_join_all(tried).await?;
    let failover = begin.elapsed().as_secs_f64();

    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("rounds", 1);
    rows.condition("replicas", NODES);
    rows.condition("consumers", consumers);
    rows.condition(
        "made_in",
        format!("{:.1} s, {CONCURRENCY} at a time", making.as_secs_f64()),
    );
    rows.push(name, "cores", &[cores], None, Some(Goal::ValueBelow(0.1)), None);
    rows.note("CPU time of all three nodes per second");
    let row = format!("{name}/memory");
    rows.push(&row, "MiB", &[more], None, Some(Goal::ValueBelow(300.0)), None);
    rows.note("largest increase in resident memory on any node");
    let row = format!("{name}/failover");
    rows.push(&row, "s", &[failover], None, Some(Goal::ValueBelow(2.0)), None);
    rows.note(format!(
        "from kill -9 of the leader until {SAMPLED} sampled consumers have delivered a message"
    ));
    Ok(rows.done())
}
