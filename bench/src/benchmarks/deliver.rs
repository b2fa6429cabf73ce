//! Latency from publish to consumer delivery, at a steady rate.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use async_nats::jetstream::{self, consumer::pull};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use hdrhistogram::Histogram;
use mainstem_client::proto::ConsumerSpec;
use mainstem_client::{Consumer, Message, Publisher};
use tokio::sync::mpsc;

use crate::compare::{Rounds, RunResult};
use crate::lab::{Lab, MAINSTEM};
use crate::load::PublishLoad;
use crate::mainstem::{Mainstem, STREAM, Server};
use crate::nats::{NatsServer, is_enabled, unavailable_reason};
use crate::paced::DiskControl;
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
const MESSAGE_BYTES: usize = 128;
const SUBJECT: &str = "s.0";
const CONSUMER: &str = "c";
/// Interval between messages.
const TICK: Duration = Duration::from_millis(1);
const MAX_IN_FLIGHT: usize = 100_000;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const NATS: &str = "nats-always";
/// The name under which Mainstem runs the workload of `r3-pub-one-p50`.
const SINGLE_PUBLISH: &str = "single-publish";

pub async fn latency(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let single = &PublishLoad {
        replicas: NODES as u32,
        ..PublishLoad::new(lab, MESSAGE_BYTES, 1)
    };
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| run_mainstem(lab));
    }
    if is_enabled(lab, true) {
        rounds.add(NATS, move |_| run_nats(lab));
    }
    if lab.includes(MAINSTEM) {
        rounds.add(SINGLE_PUBLISH, move |_| Mainstem::one_at_a_time(lab, single));
    }
    let outcome = rounds.run(lab, "ms").await?;

    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("load", "1,000 messages of 128 B a second");
    rows.condition("nats-always.consumer", "durable, pull, three replicas, explicit acks");
    let row = |suffix: &str| format!("{name}/{suffix}");
    outcome.push(&mut rows, &row("p50"), NATS, None, None);
    if let Some(why) = unavailable_reason(lab, true) {
        rows.note(why);
    }
    let (target, stretch) = (Some(Goal::RatioAtMost(2.5)), Some(Goal::RatioAtMost(1.5)));
    outcome.push(&mut rows, &row(SINGLE_PUBLISH), SINGLE_PUBLISH, target, stretch);
    outcome.push_extra(&mut rows, &row("p99"), "p99", NATS, Some(Goal::ValueBelow(15.0)));
    outcome.push_extra(&mut rows, &row("disk-stall"), "disk-stall", NATS, None);
    rows.note("the longest fsync of an unrelated file, a control for the p99");
    outcome.push_extra(&mut rows, &row("ack-p50"), "ack-p50", NATS, None);
    rows.note("time until the publisher's ack, a lower bound for delivery");
    outcome.push_cpu(&mut rows, name, NATS);
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}

async fn run_mainstem(lab: &Lab) -> Result<RunResult> {
    let server = Server::with_stream(lab, NODES).await?;
    let client = server.reading_client().await?;
    let spec = ConsumerSpec {
        name: CONSUMER.to_owned(),
        ..ConsumerSpec::default()
    };
    client.create_consumer(STREAM, spec).await?;
    let mut consumer = client.consumer(STREAM, CONSUMER).open().await?;
    let publisher = server.publisher(STREAM).await?;
    let sender = Sender::Mainstem(Box::new(publisher));
    let result = measure(lab, sender, Receiver::Mainstem(&mut consumer), || server.cpu()).await?;
    consumer.close().await?;
    Ok(result)
}

async fn run_nats(lab: &Lab) -> Result<RunResult> {
    let mut server = NatsServer::start(lab, true, NODES).await?;
    let mut messages = server.create_stream_with_consumer(CONSUMER).await?;
    let sender = Sender::Nats(Box::new(server.context(MAX_IN_FLIGHT).await?));
    measure(lab, sender, Receiver::Nats(&mut messages), || server.cpu()).await
}

enum Sender {
    Mainstem(Box<Publisher>),
    Nats(Box<jetstream::Context>),
}

impl Sender {
    /// Publishes a message and returns a future for its ack.
    async fn send(&self, payload: Vec<u8>) -> Result<BoxFuture<'static, Result<()>>> {
        match self {
            Self::Mainstem(publisher) => {
                let ack = publisher.publish(&Message::new(SUBJECT, payload)).await?;
                Ok(Box::pin(async move { Ok(ack.await.map(drop)?) }))
            }
            Self::Nats(context) => {
                let ack = context.publish(SUBJECT, payload.into()).await?;
                Ok(Box::pin(async move { Ok(ack.await.map(drop)?) }))
            }
        }
    }
}

enum Receiver<'a> {
    Mainstem(&'a mut Consumer),
    Nats(&'a mut pull::Stream),
}

impl Receiver<'_> {
    /// Receives a message, queues its ack, and returns its planned publish time.
    async fn receive(&mut self) -> Result<Duration> {
        match self {
            Self::Mainstem(consumer) => {
                let message = Consumer::next(consumer).await?.context("the consumer ended early")?;
                let due = planned_time(&message.payload);
                message.ack();
                due
            }
            Self::Nats(messages) => {
                let message = messages.next().await.context("the consumer ended early")??;
                message.ack().await.map_err(|e| anyhow::anyhow!("{e}"))?;
                planned_time(&message.payload)
            }
        }
    }
}

fn planned_time(payload: &[u8]) -> Result<Duration> {
    let micros = payload.first_chunk().context("the payload is too short")?;
    Ok(Duration::from_micros(u64::from_le_bytes(*micros)))
}

/// Publishes on a fixed schedule and waits for every delivery. Latencies start at the planned publish time, so they
/// include any delay from backpressure.
async fn measure(
    lab: &Lab,
    sender: Sender,
    mut receiver: Receiver<'_>,
    server_cpu: impl Fn() -> Result<Duration>,
) -> Result<RunResult> {
    let ticks = |time: Duration| u32::try_from(time.as_micros() / TICK.as_micros());
    let (warmup, total) = (ticks(lab.warmup)?, ticks(lab.warmup + lab.measure)?);
    let payloads = Payloads::new(MESSAGE_BYTES - 8, 0);
    let (acks, mut pending_acks) = mpsc::channel(MAX_IN_FLIGHT);
    let runtime = tokio::runtime::Handle::current();
    let control = DiskControl::start(lab)?;
    let start = Instant::now();
    let micros_since = move |due: Duration| u64::try_from(start.elapsed().saturating_sub(due).as_micros());
    // Use a dedicated thread, because the runtime's timers fire up to 2 ms late, which would count as latency.
    let publishing = tokio::task::spawn_blocking(move || {
        for number in 0..total {
            let due = TICK * number;
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            let mut payload = u64::try_from(due.as_micros())?.to_le_bytes().to_vec();
            payload.extend_from_slice(&payloads.nth(number.into()));
            let ack = runtime.block_on(sender.send(payload))?;
            if acks.blocking_send((number, ack)).is_err() {
                break;
            }
        }
        // The connection must stay open until the last ack has arrived.
        anyhow::Ok(sender)
    });
    let acknowledging = tokio::spawn(async move {
        let mut times = Histogram::<u64>::new(3)?;
        while let Some((number, ack)) = pending_acks.recv().await {
            ack.await?;
            if number >= warmup {
                times.record(micros_since(TICK * number)?)?;
            }
        }
        anyhow::Ok(times)
    });
    let receiving = async move {
        let mut times = Histogram::<u64>::new(3)?;
        let mut cpu = Vec::new();
        for delivered in 0..total {
            if delivered == warmup {
                cpu.push(server_cpu());
            }
            let next = tokio::time::timeout(DELIVERY_TIMEOUT, receiver.receive()).await;
            let due = next.with_context(|| format!("{delivered} messages delivered of {total}"))??;
            if delivered >= warmup {
                times.record(micros_since(due)?)?;
            }
        }
        cpu.push(server_cpu());
        RunResult::from_latencies(&times).with_cpu(cpu, times.len())
    };
    let (mut result, ack_times, sender) =
        tokio::try_join!(receiving, async { acknowledging.await? }, async { publishing.await? })?;
    if let Sender::Mainstem(publisher) = sender {
        publisher.close().await?;
    }
    if let Some(control) = control {
        control.finish(&mut result)?;
    }
    result
        .extra
        .insert("ack-p50", RunResult::from_latencies(&ack_times).value);
    Ok(result)
}
