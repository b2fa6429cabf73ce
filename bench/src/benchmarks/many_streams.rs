//! Many replicated streams: idle cost, failover time, and publish throughput compared with a single stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt};
use mainstem_client::proto::StreamSpec;
use mainstem_client::{Client, Message};
use tokio::task::JoinSet;

use crate::compare::{Rounds, RunResult};
use crate::lab::{BASELINE, Lab};
use crate::load::{Meter, settle};
use crate::mainstem::Server;
use crate::payload::Payloads;
use crate::report::{Baseline, Goal, Row, Rows, number};

const NODES: usize = 3;
/// Number of streams that are created concurrently.
const CONCURRENCY: usize = 32;
/// Time for the flushes and purges that follow stream creation to finish.
const SETTLE_DELAY: Duration = Duration::from_secs(20);
/// Number of concurrent callers that create the maximum number of streams.
const LIMIT_CALLERS: usize = 64;
/// Time allowed for a failover with the maximum number of streams, including the reports before and after it.
const LIMIT_FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
const PUBLISHES_BEFORE_IDLE: u64 = 3;
const PUBLISH_CONCURRENCY: usize = 128;
const MESSAGE_BYTES: usize = 128;
const YIELD_EVERY: u64 = 64;
/// Memory per publisher. It is small because there is one publisher per stream, all in this process.
const PUBLISHER_BYTES: usize = 128 << 10;
const BATCH_BYTES: usize = 32 << 10;

pub(super) fn stream(n: usize) -> String {
    format!("s{n}")
}

async fn create_stream(client: &Client, n: usize) -> Result<()> {
    let spec = StreamSpec {
        name: stream(n),
        replicas: NODES as u32,
        ..StreamSpec::default()
    };
    client
        .create_stream(spec)
        .await
        .with_context(|| format!("stream {n}"))?;
    Ok(())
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
                create_stream(&client, n).await?;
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

/// Returns the highest resident memory of any node, in MiB.
fn memory(server: &Server) -> Result<f64> {
    let mut most = 0;
    for node in server.nodes() {
        most = node.process().resident_bytes()?.max(most);
    }
    Ok(most as f64 / f64::from(1 << 20))
}

/// Kills a leader's node, and returns the seconds until every group has acknowledged a publish. At least `streams`
/// shards must exist afterwards, all with a leader.
async fn fail_over(server: &mut Server, client: &Client, streams: usize) -> Result<f64> {
    let groups = one_of_each_group(client).await?;
    // Kill the leader of the first group, which is usually the founding node and leads the most groups.
    let victim = server.leader(groups.first().context("no stream exists")?).await?;
    let begin = Instant::now();
    server.kill(victim)?;
    publish_to(client, &groups).await?;
    let elapsed = begin.elapsed();
    let summary = client.cluster_health().await?.summary.unwrap_or_default();
    ensure!(
        summary.shards >= streams as u64 && summary.leaderless_shards == 0,
        "{} shards, {} of them without a leader",
        summary.shards,
        summary.leaderless_shards
    );
    Ok(elapsed.as_secs_f64())
}

async fn run_idle(lab: &Lab, streams: usize) -> Result<RunResult> {
    let mut server = Server::cluster(lab, NODES, None).await?;
    let (client, payloads) = (&server.client().await?, &Payloads::new(MESSAGE_BYTES, 0));
    let creation = create_streams(client, streams).await?;
    futures_util::stream::iter(0..streams)
        .map(|n| async move {
            for _ in 0..PUBLISHES_BEFORE_IDLE {
                let message = Message::new(format!("{}.0", stream(n)), payloads.nth(rand::random()));
                client.publish(&stream(n), vec![message], None).await?;
            }
            anyhow::Ok(())
        })
        .buffer_unordered(PUBLISH_CONCURRENCY)
        .try_collect::<()>()
        .await?;
    tokio::time::sleep(if lab.quick { SETTLE_DELAY / 10 } else { SETTLE_DELAY }).await;

    let (begin, before) = (Instant::now(), server.cpu()?);
    tokio::time::sleep(lab.measure * 5).await;
    let cores = (server.cpu()? - before).div_duration_f64(begin.elapsed());
    Ok(RunResult::new(cores)
        .with_metric("creation", creation.as_secs_f64())
        .with_metric("memory", memory(&server)?)
        .with_metric("led-again", fail_over(&mut server, client, streams).await?))
}

/// Measures the nodes' idle CPU time and memory, then the failover time after a kill.
pub async fn idle(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (lab, streams) = (&lab.with_rounds_max(3), if lab.quick { 500 } else { 10_000 });
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| run_idle(lab, streams));
    }
    let outcome = rounds.run(lab, "cores").await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("streams", streams);
    rows.condition("publishes_per_stream", PUBLISHES_BEFORE_IDLE);
    outcome.push_value(&mut rows, name, Some(Goal::ValueAtMost(0.04)));
    rows.note("CPU time of all three nodes per second");
    outcome.push_metric(&mut rows, name, "memory", "MiB", Some(Goal::ValueAtMost(250.0)));
    rows.note("highest resident memory of any node");
    outcome.push_metric(&mut rows, name, "led-again", "s", Some(Goal::ValueBelow(5.0)));
    rows.note("from kill -9 of a leader's node until every group has acknowledged a publish");
    outcome.push_metric(&mut rows, name, "creation", "s", None);
    Ok(rows.done())
}

/// Creates streams until the deadline, and then kills a node. Failures are counted, so that partial progress is reported.
async fn run_limit(lab: &Lab, streams: usize) -> Result<RunResult> {
    let mut server = Server::cluster(lab, NODES, None).await?;
    let client = &server.client().await?;
    let (begin, before) = (tokio::time::Instant::now(), server.cpu());
    let (mut created, mut errors) = (0_usize, Vec::new());
    let mut calls = futures_util::stream::iter(0..streams)
        .map(|n| create_stream(client, n))
        .buffer_unordered(LIMIT_CALLERS);
    while let Ok(Some(done)) = tokio::time::timeout_at(begin + lab.deadline, calls.next()).await {
        match done {
            Ok(()) => created += 1,
            Err(error) => errors.push(error),
        }
        if (created + errors.len()).is_multiple_of(streams / 20) {
            eprintln!(
                "  {created} streams and {} errors after {:.1?}",
                errors.len(),
                begin.elapsed()
            );
        }
    }
    drop(calls);
    let mut result = RunResult::new(created as f64)
        .with_metric("creation", begin.elapsed().as_secs_f64())
        .with_cpu(vec![before, server.cpu()], created as u64)?;
    let failover = async {
        result.metrics.insert("memory", memory(&server)?);
        let failover = tokio::time::timeout(LIMIT_FAILOVER_TIMEOUT, fail_over(&mut server, client, created));
        result.metrics.insert("failover", failover.await??);
        anyhow::Ok(())
    };
    errors.extend(failover.await.context("measuring the failover").err());
    for (name, error) in [("first_error", errors.first()), ("last_error", errors.last())] {
        if let Some(error) = error {
            eprintln!("  {name}: {error:#}");
            result.details.insert(name.to_owned(), format!("{error:#}"));
        }
    }
    Ok(result.with_metric("errors", errors.len() as f64))
}

/// Measures stream creation and failover at the documented maximum number of streams.
pub async fn limit(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (lab, streams) = (&lab.with_rounds_max(1), if lab.quick { 1_000 } else { 100_000 });
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| run_limit(lab, streams));
    }
    let outcome = rounds.run(lab, "streams").await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("callers", LIMIT_CALLERS);
    outcome.push_details(&mut rows);
    outcome.push_value(&mut rows, name, Some(Goal::ValueAtLeast(streams as f64)));
    rows.note(format!(
        "created within {:?}; the other rows apply to this number of streams",
        lab.deadline
    ));
    outcome.push_metric(&mut rows, name, "errors", "calls", Some(Goal::ValueAtMost(0.0)));
    outcome.push_metric(&mut rows, name, "failover", "s", Some(Goal::ValueAtMost(2.0)));
    outcome.push_metric(&mut rows, name, "creation", "s", None);
    outcome.push_metric(&mut rows, name, "memory", "MiB", None);
    outcome.push_cpu(&mut rows, name, BASELINE);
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
