//! Workloads that publish one message at a time to many streams. Each client connects to a random node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use async_nats::jetstream::{self, consumer, stream};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{ACK_TIMEOUT, NatsServer};
use crate::compare::RunResult;
use crate::lab::{Lab, millis};
use crate::load::Meter;
use crate::payload::Payloads;
use crate::regions::until;
use crate::report::median;

pub const MESSAGE_BYTES: usize = 128;
/// Number of streams or consumers that are created concurrently.
const CONCURRENCY: usize = 25;
/// Number of connections that share a paced load.
const PACED_CONNECTIONS: usize = 30;
/// Row names and the Mainstem counters that they report per message, summed over the nodes.
const COUNTERS: [(&str, &str); 3] = [
    ("entries", "mainstem_raft_proposals_total"),
    ("fsyncs", "mainstem_storage_sync_seconds_count"),
    ("refusals", "mainstem_base_budget_refusals_total"),
];

/// A set of streams with the same settings.
#[derive(Clone, Copy, Default)]
pub struct Streams {
    pub prefix: &'static str,
    pub count: usize,
    /// Zero means no age limit.
    pub max_age: Duration,
    /// The deduplication window. Zero means that messages have no IDs.
    pub id_window: Duration,
}

impl Streams {
    fn name(self, index: usize) -> String {
        format!("{}{index}", self.prefix)
    }

    fn subject(self, index: usize) -> String {
        format!("{}.0", self.name(index))
    }
}

impl NatsServer {
    async fn random_context(&self) -> Result<jetstream::Context> {
        let node = rand::random_range(0..self.nodes());
        let mut context = jetstream::new(self.client_of(node).await?);
        context.set_timeout(ACK_TIMEOUT);
        Ok(context)
    }

    /// Creates the streams concurrently.
    pub async fn create_all(&mut self, streams: Streams) -> Result<()> {
        let configs = (0..streams.count).map(|index| stream::Config {
            max_age: streams.max_age,
            duplicate_window: streams.id_window,
            ..self.config(&streams.name(index), &streams.name(index))
        });
        let mut configs: Vec<_> = configs.collect();
        // The first creation waits until the cluster is ready.
        self.stream_as(configs.pop().context("no streams")?).await?;
        let context = &self.context(16).await?;
        futures_util::stream::iter(configs)
            .map(|config| async move { context.create_stream(config).await.map(drop) })
            .buffer_unordered(CONCURRENCY)
            .try_collect::<()>()
            .await
            .context("creating the streams")
    }

    async fn counters(&self) -> Vec<f64> {
        let mut values = Vec::new();
        if let Some(server) = self.as_mainstem() {
            for (_, metric) in COUNTERS {
                values.push(server.counter(metric).await);
            }
        }
        values
    }

    /// Measures the rate and the cost per message of a running load, and then stops it.
    async fn observe(&self, lab: &Lab, meter: &Meter) -> Result<RunResult> {
        tokio::time::sleep(lab.warmup).await;
        // Scraping costs CPU time, so the counters cover a slightly longer interval with its own message count.
        let (before, first) = (self.counters().await, meter.total());
        let mut cpu = Vec::new();
        let (rate, messages) = meter
            .measure(Duration::ZERO, lab.measure, || cpu.push(self.cpu()))
            .await;
        ensure!(messages > 0, "no message was acknowledged");
        let (after, counted) = (self.counters().await, meter.total() - first);
        let mut result = RunResult::new(rate).with_cpu(cpu, messages)?;
        for (((name, _), before), after) in COUNTERS.into_iter().zip(before).zip(after) {
            result = result.with_metric(name, (after - before) / counted as f64);
        }
        Ok(result)
    }

    /// Runs publishers that each have their own connection and one message in flight.
    pub async fn publish_synchronously(&self, lab: &Lab, streams: Streams, publishers: usize) -> Result<RunResult> {
        let (meter, payloads) = (Meter::new(publishers), Payloads::new(MESSAGE_BYTES, 0));
        let contexts = try_join_all((0..publishers).map(|_| self.random_context())).await?;
        let mut tasks = JoinSet::new();
        for (index, context) in contexts.into_iter().enumerate() {
            let (meter, payloads) = (meter.clone(), payloads.clone());
            let subject = streams.subject(index % streams.count);
            tasks.spawn(async move {
                while !meter.stopped() {
                    let payload = payloads.nth(rand::random());
                    context.publish(subject.clone(), payload).await?.await?;
                    meter.add(index, 1);
                }
                anyhow::Ok(())
            });
        }
        let result = self.observe(lab, &meter).await;
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        let (context, mut stored) = (self.context(16).await?, 0);
        for index in 0..streams.count {
            stored += context
                .get_stream(streams.name(index))
                .await?
                .cached_info()
                .state
                .messages;
        }
        ensure!(
            stored == meter.total(),
            "{stored} messages stored, {} acknowledged",
            meter.total()
        );
        result
    }

    /// Publishes `rate` messages per second to random streams, independently of the acks. Each payload starts with the
    /// milliseconds since `epoch`. Returns the result and the number of messages.
    pub async fn publish_paced(
        &self,
        lab: &Lab,
        streams: Streams,
        rate: u32,
        epoch: Instant,
    ) -> Result<(RunResult, u64)> {
        let (meter, payloads) = (Meter::new(1), Payloads::new(MESSAGE_BYTES - size_of::<f64>(), 0));
        let contexts = try_join_all((0..PACED_CONNECTIONS).map(|_| self.random_context())).await?;
        let load = async {
            let (mut ticks, mut tasks) = (tokio::time::interval(Duration::from_secs(1) / rate), JoinSet::new());
            while !meter.stopped() {
                ticks.tick().await;
                let (context, meter) = (contexts[tasks.len() % contexts.len()].clone(), meter.clone());
                let subject = streams.subject(rand::random_range(0..streams.count));
                let id: u64 = rand::random();
                let mut payload = millis(epoch.elapsed()).to_le_bytes().to_vec();
                payload.extend_from_slice(&payloads.nth(id));
                tasks.spawn(async move {
                    if streams.id_window.is_zero() {
                        context.publish(subject, payload.into()).await?.await?;
                    } else {
                        let mut headers = async_nats::HeaderMap::new();
                        headers.insert("Nats-Msg-Id", id.to_string().as_str());
                        context
                            .publish_with_headers(subject, headers, payload.into())
                            .await?
                            .await?;
                    }
                    meter.add(0, 1);
                    anyhow::Ok(())
                });
            }
            while let Some(done) = tasks.join_next().await {
                done??;
            }
            anyhow::Ok(())
        };
        let (result, ()) = tokio::try_join!(self.observe(lab, &meter), load)?;
        Ok((result, meter.total()))
    }

    async fn create_worker(&self, stream: String) -> Result<consumer::PullConsumer> {
        let config = consumer::pull::Config {
            durable_name: Some("worker".to_owned()),
            ack_policy: consumer::AckPolicy::Explicit,
            ..Default::default()
        };
        Ok(self
            .random_context()
            .await?
            .create_consumer_on_stream(config, stream)
            .await?)
    }

    /// Runs a paced load with one worker per stream. Fails unless every message is delivered and acknowledged.
    pub async fn publish_to_workers(&self, lab: &Lab, streams: Streams, rate: u32) -> Result<RunResult> {
        let consumers: Vec<_> = futures_util::stream::iter(0..streams.count)
            .map(|index| self.create_worker(streams.name(index)))
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await?;
        let (epoch, stop, mut workers) = (Instant::now(), CancellationToken::new(), JoinSet::new());
        for consumer in &consumers {
            workers.spawn(work(consumer.messages().await?, epoch, stop.clone()));
        }
        let (result, sent) = self.publish_paced(lab, streams, rate, epoch).await?;
        if let Some(failed) = workers.try_join_next() {
            failed??;
        }
        for consumer in &consumers {
            until("every message is acknowledged", || async move {
                let mut consumer = consumer.clone();
                let info = consumer.info().await?;
                Ok(info.num_pending == 0 && info.num_ack_pending == 0)
            })
            .await?;
        }
        stop.cancel();
        let mut latencies = Vec::new();
        while let Some(done) = workers.join_next().await {
            latencies.extend(done??);
        }
        ensure!(
            latencies.len() as u64 >= sent,
            "{} messages delivered of {sent}",
            latencies.len()
        );
        Ok(result.with_metric("delivery", median(&latencies).context("no deliveries")?))
    }
}

/// Acknowledges each message until stopped. Returns the delivery latencies in milliseconds.
async fn work(mut messages: consumer::pull::Stream, epoch: Instant, stop: CancellationToken) -> Result<Vec<f64>> {
    let mut latencies = Vec::new();
    while let Some(next) = stop.run_until_cancelled(messages.next()).await {
        let message = next.context("the consumer ended early")??;
        let sent = f64::from_le_bytes(*message.payload.first_chunk().context("the payload is too short")?);
        latencies.push(millis(epoch.elapsed()) - sent);
        message.ack().await.map_err(|error| anyhow!("{error}"))?;
    }
    Ok(latencies)
}
