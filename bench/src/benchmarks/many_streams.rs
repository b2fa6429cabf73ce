//! Many replicated streams: idle cost, failover time, and publish throughput compared with a single stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, Message};
use tokio::task::JoinSet;

use crate::lab::Lab;
use crate::load::{Meter, settle};
use crate::mainstem::Server;
use crate::payload::Payloads;
use crate::report::{Baseline, Goal, Row, Rows, number};

const NODES: usize = 3;
/// Number of streams that are created concurrently.
const CONCURRENCY: usize = 32;
/// Time for the flushes and purges that follow stream creation to finish.
const SETTLE_DELAY: Duration = Duration::from_secs(20);
const MESSAGE_BYTES: usize = 128;
const YIELD_EVERY: u64 = 64;
/// Memory per publisher. It is small because there is one publisher per stream, all in this process.
const PUBLISHER_BYTES: usize = 128 << 10;
const BATCH_BYTES: usize = 32 << 10;

fn stream(n: usize) -> String {
    format!("s{n}")
}

/// Creates `streams` streams with three replicas and returns the time taken.
pub(super) async fn create_streams(client: &Client, streams: usize) -> Result<Duration> {
    let begin = Instant::now();
    let next = Arc::new(AtomicUsize::new(0));
    let mut makers = JoinSet::new();
    for _ in 0..CONCURRENCY {
        let (client, next) = (client.clone(), next.clone());
        makers.spawn(async move {
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if n >= streams {
                    return anyhow::Ok(());
                }
                let spec = StreamSpec {
                    name: stream(n),
                    replicas: NODES as u32,
                    ..StreamSpec::default()
                };
                client
                    .create_stream(spec)
                    .await
                    .with_context(|| format!("stream {n}"))?;
                if n > 0 && n % 1_000 == 0 {
                    eprintln!("  {n} streams after {} s", number(begin.elapsed().as_secs_f64()));
                }
            }
        });
    }
    while let Some(done) = makers.join_next().await {
        done??;
    }
    Ok(begin.elapsed())
}

/// Returns one stream from each group that has any.
async fn one_of_each_group(client: &Client) -> Result<Vec<String>> {
    let report = client.cluster_report(None, Vec::new()).await?;
    let groups: BTreeMap<u64, String> = report.shards.into_iter().map(|s| (s.group_id, s.stream)).collect();
    Ok(groups.into_values().collect())
}

/// Publishes one message to each stream concurrently. When this returns, all their groups have a leader.
async fn publish_to(client: &Client, streams: &[String]) -> Result<()> {
    let all = streams.iter().map(|name| async move {
        let publisher = client.publisher(name).open().await?;
        let message = Message::new(format!("{name}.0"), "is it led?");
        publisher.publish(&message).await?.await?;
        publisher.close().await
    });
    try_join_all(all).await?;
    Ok(())
}

/// Measures the nodes' idle CPU time and memory, then the failover time after a kill.
pub async fn idle(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (streams, window) = if lab.quick {
        (500, Duration::from_secs(5))
    } else {
        (10_000, Duration::from_secs(30))
    };
    settle(lab.scratch()).await?;
    let mut server = Server::cluster(lab, NODES, None).await?;
    let client = server.client().await?;
    let making = create_streams(&client, streams).await?;
    let groups = one_of_each_group(&client).await?;
    tokio::time::sleep(if lab.quick { SETTLE_DELAY / 10 } else { SETTLE_DELAY }).await;

    let (begin, before) = (Instant::now(), server.cpu()?);
    tokio::time::sleep(window).await;
    let cores = (server.cpu()? - before).as_secs_f64() / begin.elapsed().as_secs_f64();
    let memory = server.nodes().iter().map(|node| node.process().resident_bytes());
    let memory = memory.collect::<Result<Vec<u64>>>()?;
    let most = memory.iter().copied().max().context("no node")? as f64 / f64::from(1 << 20);

    // Kill the leader of the first group, which is usually the founding node and leads the most groups.
    let victim = server.leader(&groups[0]).await?;
    let begin = Instant::now();
    server.kill(victim)?;
    publish_to(&client, &groups).await?;
    let led_again = begin.elapsed();
    let report = client.cluster_report(None, Vec::new()).await?;
    let summary = report.summary.unwrap_or_default();
    ensure!(
        summary.shards == streams as u64 && summary.leaderless_shards == 0,
        "{} shards, {} of them without a leader",
        summary.shards,
        summary.leaderless_shards
    );

    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("rounds", 1);
    rows.condition("replicas", NODES);
    rows.condition("streams", streams);
    rows.condition("shards", 1);
    rows.condition("groups", groups.len());
    rows.condition(
        "made_in",
        format!("{:.1} s, {CONCURRENCY} at a time", making.as_secs_f64()),
    );
    rows.condition("looked_for", format!("{} s", window.as_secs()));
    rows.condition(
        "memory_of_each",
        memory
            .iter()
            .map(|b| format!("{} MiB", b >> 20))
            .collect::<Vec<_>>()
            .join(", "),
    );
    rows.push(name, "cores", &[cores], None, Some(Goal::ValueBelow(0.25)), None);
    rows.note("CPU time of all three nodes per second");
    rows.push(
        &format!("{name}/memory"),
        "MiB",
        &[most],
        None,
        Some(Goal::ValueBelow(1_024.0)),
        None,
    );
    rows.note("highest resident memory of any node");
    let led = format!("{name}/led-again");
    rows.push(
        &led,
        "s",
        &[led_again.as_secs_f64()],
        None,
        Some(Goal::ValueBelow(5.0)),
        None,
    );
    rows.note(
        "from kill -9 of a leader's node until every group has acknowledged a publish and every shard has a leader",
    );
    Ok(rows.done())
}

/// Runs `publishers` publishers, each on the stream that `stream_of` selects. Returns the messages per second.
async fn run(lab: &Lab, server: &Server, publishers: usize, stream_of: impl Fn(usize) -> String) -> Result<f64> {
    settle(lab.scratch()).await?;
    let meter = Meter::new(publishers);
    let client = server.client().await?;
    let opening = (0..publishers).map(|n| {
        let (client, counted, name) = (&client, meter.clone(), stream_of(n));
        async move {
            let builder = client
                .publisher(&name)
                .batch_bytes(BATCH_BYTES)
                .memory_bytes(PUBLISHER_BYTES);
            let builder = builder.on_batch(move |report| {
                if report.outcome.is_ok() {
                    counted.add(n, u64::from(report.messages));
                }
            });
            anyhow::Ok((name, builder.open().await?))
        }
    });
    let opened = join_all(opening).await.into_iter().collect::<Result<Vec<_>>>()?;
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    let mut tasks = JoinSet::new();
    for (name, publisher) in opened {
        let (payloads, meter, subject) = (payloads.clone(), meter.clone(), format!("{name}.0"));
        tasks.spawn(async move {
            let mut number = 0;
            while !meter.stopped() {
                publisher.send(&subject, &payloads.nth(number)).await?;
                number += 1;
                if number % YIELD_EVERY == 0 {
                    tokio::task::yield_now().await;
                }
            }
            publisher.close().await
        });
    }
    let (rate, _) = meter.measure(lab.warmup, lab.measure, || ()).await;
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(rate)
}

/// Compares 1,000 of 10,000 streams with one publisher each against one stream with 1,000 publishers.
pub async fn publishing(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (streams, publishers) = if lab.quick { (200, 100) } else { (10_000, 1_000) };
    let server = Server::cluster(lab, NODES, None).await?;
    let client = server.client().await?;
    create_streams(&client, streams).await?;
    let (mut many, mut one) = (Vec::new(), Vec::new());
    for round in 0..lab.rounds {
        for place in 0..2 {
            let which = (round + place) % 2;
            let rate = match which {
                0 => run(lab, &server, publishers, |n| stream(n * (streams / publishers))).await?,
                _ => run(lab, &server, publishers, |_| stream(1)).await?,
            };
            eprintln!(
                "  round {}: {:<12} {:>12} msg/s",
                round + 1,
                ["many streams", "one stream"][which],
                number(rate)
            );
            [&mut many, &mut one][which].push(rate);
        }
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("streams", format!("{publishers} of {streams}, one shard each"));
    rows.condition("publishers", format!("{publishers}, each with its own connection"));
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("batch", format!("{} KiB at most", BATCH_BYTES >> 10));
    rows.condition(
        "window",
        format!("{} KiB unacknowledged per publisher", PUBLISHER_BYTES >> 10),
    );
    let against = Some(Baseline {
        name: "one stream",
        rounds: &one,
    });
    let (bar, stretch) = (Some(Goal::RatioAtLeast(0.7)), Some(Goal::RatioAtLeast(1.0)));
    rows.push(name, "msg/s", &many, against, bar, stretch);
    Ok(rows.done())
}
