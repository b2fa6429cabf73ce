//! Throughput and lag of a mirror in another region.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use mainstem_client::proto::Durability;
use mainstem_client::{self, StreamConfig};
use mainstem_client::{Publisher, Start};
use tokio_util::sync::CancellationToken;

use crate::compare::{Rounds, RunResult};
use crate::lab::{Lab, MAINSTEM, millis};
use crate::load::{PublishLoad, System};
use crate::mainstem::{Mainstem, STREAM, one_at_a_time};
use crate::nats::regions::NatsRegions;
use crate::nats::unavailable_reason;
use crate::payload::Payloads;
use crate::regions::{MESSAGE_BYTES, NODES, Regions, measured_round_trip, rows_of, until};
use crate::report::{Baseline, Goal, Row};
use crate::variant::Variant;

/// Messages per tick of the steady load.
const PER_TICK: u64 = 100;
const TICK: Duration = Duration::from_millis(10);

/// Measures how fast a new mirror catches up with a full stream, and then how fast it follows a stream under full load.
pub async fn throughput(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (own_messages, nats_messages) = if lab.quick {
        (50_000, 5_000)
    } else {
        (2_000_000, 200_000)
    };
    let own_messages = lab.variant.messages(own_messages);
    let lab = &lab.with_rounds_max(3);
    let plain = &lab.with_variant(Variant::PLAIN);
    let load = &PublishLoad {
        replicas: NODES as u32,
        ..PublishLoad::new(lab, MESSAGE_BYTES, 1)
    };
    let nats_missing = if lab.includes("nats-default") {
        unavailable_reason(lab, false)
    } else {
        None
    };
    let mut rounds = Rounds::default();
    rounds.add("r3-pub-128", move |_| Mainstem.publish(plain, load));
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| catch_up_and_follow(lab, own_messages));
    }
    if lab.includes("nats-default") && nats_missing.is_none() {
        rounds.add("nats-default", move |_| async move {
            NatsRegions::mirror(lab, MESSAGE_BYTES, nats_messages)
                .await
                .map(RunResult::new)
        });
    }
    let outcome = rounds.run(lab, "msg/s").await?;
    let [published, caught_up, nats_rates] =
        ["r3-pub-128", MAINSTEM, "nats-default"].map(|system| outcome.values(system));
    let following = outcome.metric(MAINSTEM, "following");
    let mut rows = rows_of(lab, name, lab.rounds);
    rows.condition("messages", own_messages);
    rows.condition("nats-default.messages", nats_messages);
    let against = |name, rounds| Some(Baseline { name, rounds });
    for (row, against, bar, stretch) in [
        ("r3-pub-128", against("r3-pub-128", &published[..]), 0.7, 0.9),
        ("nats-default", against("nats-default", &nats_rates[..]), 3.0, 6.0),
    ] {
        let (bar, stretch) = (Goal::RatioAtLeast(bar), Goal::RatioAtLeast(stretch));
        rows.push(
            &format!("{name}/{row}"),
            "msg/s",
            &caught_up,
            against,
            Some(bar),
            Some(stretch),
        );
    }
    if let Some(why) = nats_missing {
        rows.note(why);
    }
    rows.push(
        &format!("{name}/publishing"),
        "msg/s",
        &following,
        against("r3-pub-128", &published),
        Some(Goal::RatioAtLeast(0.4)),
        Some(Goal::RatioAtLeast(0.5)),
    );
    outcome.push_cpu(&mut rows, name, "r3-pub-128");
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}

async fn catch_up_and_follow(lab: &Lab, messages: u64) -> Result<RunResult> {
    let regions = Regions::start(lab).await?;
    regions.create().await?;
    regions.eu.fill(STREAM, MESSAGE_BYTES, messages, 1).await?;
    let cpu = || anyhow::Ok(regions.eu.cpu()? + regions.us.cpu()?);
    let (begin, before) = (Instant::now(), cpu());
    regions.mirror().await?;
    regions.mirrored(messages).await?;
    let result =
        RunResult::new(messages as f64 / begin.elapsed().as_secs_f64()).with_cpu(vec![before, cpu()], messages)?;
    regions.us.read(&Payloads::new(MESSAGE_BYTES, 0), messages).await?;
    Ok(result.with_metric("following", while_publishing(lab, &regions, messages).await?))
}

/// Measures the latency and the throughput of mirrored durability, beside an asynchronous mirror.
pub async fn durability(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let lab = &lab.with_rounds_max(3);
    let mut rounds = Rounds::default();
    for (system, level) in [
        (MAINSTEM, Durability::Mirrored),
        ("asynchronous", Durability::QuorumSynced),
    ] {
        rounds.add(system, move |_| publish_with(lab, level));
    }
    let outcome = rounds.run(lab, "msg/s").await?;
    let mut rows = rows_of(lab, name, lab.rounds);
    rows.push(
        name,
        "ms",
        &outcome.metric(MAINSTEM, "beyond"),
        None,
        Some(Goal::ValueBelow(6.0)),
        None,
    );
    let against = Baseline {
        name: "asynchronous",
        rounds: &outcome.values("asynchronous"),
    };
    rows.push(
        &format!("{name}/pipelined"),
        "msg/s",
        &outcome.values(MAINSTEM),
        Some(against),
        Some(Goal::RatioAtLeast(0.7)),
        None,
    );
    Ok(rows.done())
}

async fn publish_with(lab: &Lab, level: Durability) -> Result<RunResult> {
    let regions = Regions::start(lab).await?;
    regions.create().await?;
    regions.mirror().await?;
    let client = &regions.eu.client().await?;
    // New clusters take a moment to activate their version.
    until("the level is in force", || async move {
        Ok(client
            .edit_stream(StreamConfig::new(STREAM).durability(level))
            .await
            .is_ok())
    })
    .await?;
    let times = one_at_a_time(client, &PublishLoad::new(lab, MESSAGE_BYTES, 1), || ()).await?;
    let beyond = times.value_at_quantile(0.5) as f64 / 1e3 - millis(measured_round_trip(&regions.gate).await?);
    let rate = while_publishing(lab, &regions, regions.eu.stored(STREAM).await?.messages).await?;
    Ok(RunResult::new(rate).with_metric("beyond", beyond))
}

/// Returns the mirror's messages per second while its origin is under full load. `before` is the number of messages
/// already stored.
async fn while_publishing(lab: &Lab, regions: &Regions, before: u64) -> Result<f64> {
    let stop = CancellationToken::new();
    let publishers = (0..2).map(|n| {
        let stop = stop.clone();
        async move {
            let publisher = regions.eu.publisher(STREAM).await?;
            let payloads = Payloads::new(MESSAGE_BYTES, n);
            let mut sent = 0;
            while !stop.is_cancelled() {
                publisher.send(&format!("{STREAM}.0"), &payloads.nth(sent)).await?;
                sent += 1;
                if sent % 128 == 0 {
                    tokio::task::yield_now().await;
                }
            }
            publisher.close().await?;
            anyhow::Ok(sent)
        }
    });
    let measured = async {
        tokio::time::sleep(lab.warmup).await;
        let (begin, first) = (Instant::now(), regions.us.stored(STREAM).await?.messages);
        tokio::time::sleep(lab.measure).await;
        let messages = regions.us.stored(STREAM).await?.messages - first;
        let rate = messages as f64 / begin.elapsed().as_secs_f64();
        stop.cancel();
        anyhow::Ok(rate)
    };
    let (rate, sent) = tokio::join!(measured, futures_util::future::try_join_all(publishers));
    regions.mirrored(before + sent?.iter().sum::<u64>()).await?;
    rate
}

/// Publishes at a steady rate until stopped, and returns the number of messages. Each payload starts with its scheduled
/// send time and its number.
async fn steady(publisher: Publisher, began: Instant, sent: Arc<AtomicU64>, stop: CancellationToken) -> Result<u64> {
    let payloads = Payloads::new(MESSAGE_BYTES - 16, 0);
    let mut tick = tokio::time::interval(TICK);
    let mut number = 0;
    while !stop.is_cancelled() {
        let due = tick.tick().await;
        for _ in 0..PER_TICK {
            let mut payload = u64::try_from(due.into_std().duration_since(began).as_micros())?
                .to_le_bytes()
                .to_vec();
            payload.extend(u64::to_le_bytes(number));
            payload.extend_from_slice(&payloads.nth(number));
            publisher.send(&format!("{STREAM}.0"), &payload).await?;
            number += 1;
        }
        sent.store(number, Ordering::Relaxed);
    }
    publisher.close().await?;
    Ok(number)
}

fn numbers(payload: &[u8]) -> Result<(u64, u64)> {
    let number = |at: usize| {
        let bytes = payload.get(at..at + 8).context("the payload is too short")?;
        anyhow::Ok(u64::from_le_bytes(bytes.try_into()?))
    };
    Ok((number(0)?, number(8)?))
}

/// Measures the time from publishing in one region to reading from the mirror in the other, at 10,000 messages per
/// second.
pub async fn lag(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let regions = Regions::start(lab).await?;
    regions.create().await?;
    regions.mirror().await?;
    let (began, stop, sent) = (Instant::now(), CancellationToken::new(), Arc::<AtomicU64>::default());
    let publishing = tokio::spawn(steady(regions.eu.publisher(STREAM).await?, began, sent, stop.clone()));
    let client = regions.us.client().await?;
    let mut reader = client.reader(STREAM).from(Start::Beginning).open().await?;
    let mut times = Histogram::<u64>::new(3)?;
    let until = lab.warmup + lab.measure * 3;
    while began.elapsed() < until {
        let message = reader.next().await?.context("the reader ended early")?;
        let due = Duration::from_micros(numbers(&message.payload)?.0);
        if began.elapsed() > lab.warmup {
            times.record(u64::try_from(began.elapsed().saturating_sub(due).as_micros())?)?;
        }
    }
    stop.cancel();
    regions.mirrored(publishing.await??).await?;
    let at = |quantile| [times.value_at_quantile(quantile) as f64 / 1e3];
    let mut rows = rows_of(lab, name, 1);
    rows.condition("load", "10,000 messages a second, 100 at a time");
    let (bar, stretch) = (Goal::ValueBelow(150.0), Goal::ValueBelow(100.0));
    rows.push(&format!("{name}/p99"), "ms", &at(0.99), None, Some(bar), Some(stretch));
    rows.push(&format!("{name}/p50"), "ms", &at(0.5), None, None, None);
    Ok(rows.done())
}

/// Cuts the link for a minute under load, and measures how long the mirror takes to catch up while publishing
/// continues.
pub async fn cut(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let cut = Duration::from_secs(if lab.quick { 5 } else { 60 });
    let regions = Regions::start(lab).await?;
    regions.create().await?;
    regions.mirror().await?;
    let (stop, sent) = (CancellationToken::new(), Arc::<AtomicU64>::default());
    let publishing = steady(
        regions.eu.publisher(STREAM).await?,
        Instant::now(),
        sent.clone(),
        stop.clone(),
    );
    let publishing = tokio::spawn(publishing);
    tokio::time::sleep(lab.warmup).await;
    regions.gate.send_replace(false);
    tokio::time::sleep(cut).await;
    let missing = sent.load(Ordering::Relaxed) - regions.us.stored(STREAM).await?.messages;
    regions.gate.send_replace(true);
    let healed = Instant::now();
    let (client, sent) = (&regions.us.client().await?, &sent);
    until("the mirror catches up", || async move {
        let stream = client.get_stream(STREAM).await?;
        let has = stream.shards.iter().map(|shard| shard.messages).sum::<u64>();
        // Allow a lag of 200 ms worth of messages.
        Ok(has + 20 * PER_TICK > sent.load(Ordering::Relaxed))
    })
    .await?;
    let took = healed.elapsed();
    stop.cancel();
    let all = publishing.await??;
    regions.mirrored(all).await?;
    let mut reader = (client.reader(STREAM).from(Start::Beginning).stop_at_tail().open()).await?;
    let mut next = 0;
    while let Some(message) = reader.next().await? {
        ensure!(
            numbers(&message.payload)?.1 == next,
            "message {next} is missing or duplicated"
        );
        next += 1;
    }
    ensure!(next == all, "{next} messages of {all}");
    let mut rows = rows_of(lab, name, 1);
    rows.condition("cut", format!("{} s", cut.as_secs()));
    rows.condition("load", "10,000 messages a second, also after the cut");
    rows.condition("missing", format!("{missing} messages when the link was restored"));
    let bar = Goal::ValueBelow(20.0);
    rows.push(name, "s", &[millis(took) / 1e3], None, Some(bar), None);
    Ok(rows.done())
}
