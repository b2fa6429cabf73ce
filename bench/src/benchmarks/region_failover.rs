//! Failover of a whole region with its consumers, and the lag of consumer positions at a mirror.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use mainstem_client::proto::ConsumerSpec;
use mainstem_client::{Client, Message};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::many_streams::create_streams;
use crate::compare::{Rounds, RunResult};
use crate::lab::{Lab, millis};
use crate::mainstem::STREAM;
use crate::payload::Payloads;
use crate::regions::{MESSAGE_BYTES, Regions, rows_of, until};
use crate::report::{Goal, Row};

const CONSUMER: &str = "workers";
const STREAMS: usize = 200;
const MESSAGES_PER_TICK: u64 = 100;
const TICK: Duration = Duration::from_millis(10);
/// Interval at which the consumer's position is read in each region.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

async fn create_consumer(client: &Client, stream: &str) -> Result<()> {
    let spec = ConsumerSpec {
        name: CONSUMER.to_owned(),
        ..ConsumerSpec::default()
    };
    client.create_consumer(stream, spec).await?;
    Ok(())
}

/// Returns the consumer's ack floor in the stream's only shard, or `None` if the consumer does not exist yet.
async fn ack_floor(client: &Client, stream: &str) -> Result<Option<u64>> {
    match client.get_consumer(stream, CONSUMER).await {
        Ok(consumer) => Ok(consumer.shards.first().map(|shard| shard.ack_floor)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

async fn wait_for_consumer(client: &Client, stream: &str) -> Result<()> {
    let has_consumer = || async move { Ok(ack_floor(client, stream).await?.is_some()) };
    until("the mirror has the consumer", has_consumer).await
}

/// Publishes until stopped, and returns the longest time that a message waited for its ack.
async fn publish(
    client: &Client,
    stream: &str,
    payloads: &Payloads,
    interval: Duration,
    stop: &CancellationToken,
) -> Result<Duration> {
    let publisher = client.publisher(stream).open().await?;
    let message = Message::new(format!("{stream}.0"), payloads.nth(0));
    let mut longest = Duration::ZERO;
    tokio::time::sleep(interval.mul_f64(rand::random())).await;
    while !stop.is_cancelled() {
        let begin = Instant::now();
        publisher.publish(&message).await?.await?;
        longest = longest.max(begin.elapsed());
        tokio::time::sleep(interval).await;
    }
    publisher.close().await?;
    Ok(longest)
}

/// Processes messages until stopped. Fails if a message is redelivered after its ack was confirmed.
async fn work(client: &Client, stream: &str, stop: &CancellationToken) -> Result<()> {
    let mut consumer = client.consumer(stream, CONSUMER).open().await?;
    let mut confirmed = std::collections::HashSet::new();
    while let Some(next) = stop.run_until_cancelled(consumer.next()).await {
        let message = next?.context("the consumer ended")?;
        let sequence = message.sequence;
        ensure!(!confirmed.contains(&sequence), "{stream}: {sequence} was redelivered");
        if message.ack_confirmed().await.is_ok() {
            confirmed.insert(sequence);
        }
    }
    Ok(consumer.close().await?)
}

/// Runs one planned failover under load, and then a forced one in the other direction with the link cut.
async fn fail_over(lab: &Lab, streams: &[String], interval: Duration) -> Result<RunResult> {
    let regions = Regions::start(lab).await?;
    let (eu, us) = (regions.eu.client().await?, regions.us.client().await?);
    create_streams(&eu, streams.len()).await?;
    for (server, other) in [(&regions.us, "eu"), (&regions.eu, "us")] {
        server
            .command(lab, &["region", "protect", "--from", other, "*"])
            .await?;
    }
    for chunk in streams.chunks(32) {
        try_join_all(chunk.iter().map(|stream| create_consumer(&eu, stream))).await?;
    }
    for stream in streams {
        wait_for_consumer(&us, stream).await?;
    }

    let (stop, payloads) = (CancellationToken::new(), Payloads::new(MESSAGE_BYTES, 0));
    let planned = async {
        let _stop = stop.drop_guard_ref();
        tokio::time::sleep(lab.warmup * 2).await;
        let cpu = || anyhow::Ok(regions.eu.cpu()? + regions.us.cpu()?);
        let (before, begin) = (cpu()?, Instant::now());
        tokio::time::sleep(lab.warmup).await;
        let cores = cpu()?.saturating_sub(before).div_duration_f64(begin.elapsed());
        let begin = Instant::now();
        let command = ["region", "failover", "--from", "eu", "--yes"];
        regions.us.command(lab, &command).await?;
        let took = begin.elapsed();
        tokio::time::sleep(lab.warmup * 2).await;
        anyhow::Ok((took, cores))
    };
    let publishers = try_join_all(
        streams
            .iter()
            .map(|stream| publish(&eu, stream, &payloads, interval, &stop)),
    );
    let workers = try_join_all(streams.iter().map(|stream| work(&eu, stream, &stop)));
    let ((planned, cores), pauses, _) = tokio::try_join!(planned, publishers, workers)?;

    regions.gate.send_replace(false);
    let begin = Instant::now();
    let command = ["region", "failover", "--from", "us", "--force", "--yes"];
    regions.eu.command(lab, &command).await?;
    Ok(RunResult::new(planned.as_secs_f64())
        .with_metric("pause", pauses.into_iter().max().unwrap_or_default().as_secs_f64())
        .with_metric("forced", begin.elapsed().as_secs_f64())
        .with_metric("load", cores))
}

/// `rate` is the number of messages per second and stream.
pub async fn many_streams(lab: &Lab, name: &str, rate: u32) -> Result<Vec<Row>> {
    let lab = &lab.with_rounds_max(3);
    let count = if lab.quick { STREAMS / 10 } else { STREAMS };
    let streams = &(0..count).map(|n| format!("s{n}")).collect::<Vec<_>>();
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| fail_over(lab, streams, Duration::from_secs(1) / rate));
    }
    let outcome = rounds.run(lab, "s").await?;
    let (mut rows, row) = (rows_of(lab, name, lab.rounds), format!("{name}/{rate}-per-second"));
    rows.condition("streams", count);
    rows.condition("load", format!("{rate} msg/s and one worker per stream"));
    outcome.push_value(&mut rows, &format!("{row}/planned"), Some(Goal::ValueBelow(10.0)));
    outcome.push_metric(&mut rows, &row, "pause", "s", Some(Goal::ValueBelow(1.0)));
    outcome.push_metric(&mut rows, &row, "forced", "s", Some(Goal::ValueBelow(5.0)));
    outcome.push_metric(&mut rows, &row, "load", "cores", None);
    Ok(rows.done())
}

/// Measures the time from an ack floor at the origin until the mirror's consumer has reached it.
pub async fn consumer_lag(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let regions = Regions::start(lab).await?;
    regions.create().await?;
    regions.mirror().await?;
    let (eu, us) = (regions.eu.client().await?, regions.us.client().await?);
    create_consumer(&eu, STREAM).await?;
    wait_for_consumer(&us, STREAM).await?;

    let (stop, samples) = (CancellationToken::new(), Mutex::new(VecDeque::new()));
    let publishing = async {
        let publisher = regions.eu.publisher(STREAM).await?;
        let (payloads, subject) = (Payloads::new(MESSAGE_BYTES, 0), format!("{STREAM}.0"));
        let mut ticks = tokio::time::interval(TICK);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            for number in 0..MESSAGES_PER_TICK {
                publisher.send(&subject, &payloads.nth(number)).await?;
            }
        }
        anyhow::Ok(publisher.close().await?)
    };
    let working = async {
        let mut consumer = eu.consumer(STREAM, CONSUMER).prefetch(10_000).open().await?;
        while let Some(next) = stop.run_until_cancelled(consumer.next()).await {
            next?.context("the consumer ended")?.ack();
        }
        anyhow::Ok(consumer.close().await?)
    };
    let sampling = async {
        tokio::time::sleep(lab.warmup).await;
        let begin = Instant::now();
        while begin.elapsed() < lab.measure * 3 {
            let (asked, floor) = (Instant::now(), ack_floor(&eu, STREAM).await?);
            samples.lock().await.push_back((floor, asked));
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        stop.cancel();
        anyhow::Ok(())
    };
    let following = async {
        let mut lags = Histogram::<u64>::new(3)?;
        while !stop.is_cancelled() || !samples.lock().await.is_empty() {
            let reached = ack_floor(&us, STREAM).await?;
            {
                let mut samples = samples.lock().await;
                let passed = samples.partition_point(|(floor, _)| *floor <= reached);
                for (_, asked) in samples.drain(..passed) {
                    lags.record(millis(asked.elapsed()).ceil() as u64)?;
                }
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        anyhow::Ok(lags)
    };
    let (_, _, _, lags) = tokio::try_join!(publishing, working, sampling, following)?;
    ensure!(!lags.is_empty(), "no position was sampled");
    let at = |quantile| [lags.value_at_quantile(quantile) as f64];
    let mut rows = rows_of(lab, name, 1);
    rows.condition("load", "10,000 messages a second, 100 at a time, and one worker");
    let goal = Some(Goal::ValueBelow(1_000.0));
    rows.push(&format!("{name}/p99"), "ms", &at(0.99), None, goal, None);
    rows.push(&format!("{name}/p50"), "ms", &at(0.5), None, None, None);
    Ok(rows.done())
}
