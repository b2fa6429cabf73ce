//! JetStream publish workloads for an existing stream with the subjects `s.>`.
//!
//! Each workload returns its result and the number of acknowledged messages. If the stream is in another cluster, the
//! CPU time includes that `remote` cluster.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::Result;
use async_nats::jetstream;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;

use super::{NatsServer, PUBLISHERS, take_ack};
use crate::compare::RunResult;
use crate::load::{Meter, PublishLoad};
use crate::payload::{Payloads, Subjects};

impl NatsServer {
    /// Measures the rate with `window` messages in flight per publisher.
    pub async fn publish_pipelined(
        &self,
        load: &PublishLoad,
        window: usize,
        remote: Option<&Self>,
    ) -> Result<(RunResult, u64)> {
        let meter = Meter::new(PUBLISHERS);
        let mut publishers = JoinSet::new();
        for publisher in 0..PUBLISHERS {
            let context = self.context(window).await?;
            let payloads = Payloads::new(load.message_bytes, publisher as u64);
            let subjects = load.subjects_of("s", publisher, PUBLISHERS);
            publishers.spawn(publish(context, publisher, window, payloads, subjects, meter.clone()));
        }
        let mut cpu = Vec::new();
        let (rate, messages) = meter
            .measure(load.warmup, load.measure, || cpu.push(self.cpu_with(remote)))
            .await;
        while let Some(done) = publishers.join_next().await {
            done??;
        }
        Ok((RunResult::new(rate).with_cpu(cpu, messages)?, meter.total()))
    }

    /// Measures the latency with one message in flight.
    pub async fn publish_sequentially(&self, load: &PublishLoad, remote: Option<&Self>) -> Result<(RunResult, u64)> {
        let context = self.context(16).await?;
        let payloads = Payloads::new(load.message_bytes, 0);
        let subjects = Subjects::new("s", load.subjects);
        let mut times = Histogram::<u64>::new(3)?;
        let begin = Instant::now();
        let mut sent = 0;
        let mut cpu = Vec::new();
        while begin.elapsed() < load.warmup + load.measure || times.is_empty() {
            let measuring = begin.elapsed() >= load.warmup;
            if measuring && times.is_empty() {
                cpu.push(self.cpu_with(remote));
            }
            let one = Instant::now();
            let subject = subjects.nth(sent).to_owned();
            context.publish(subject, payloads.nth(sent)).await?.await?;
            sent += 1;
            if measuring {
                times.record(one.elapsed().as_nanos() as u64 / 1_000)?;
            }
        }
        cpu.push(self.cpu_with(remote));
        Ok((RunResult::from_latencies(&times).with_cpu(cpu, times.len())?, sent))
    }

    fn cpu_with(&self, remote: Option<&Self>) -> Result<Duration> {
        remote.into_iter().chain([self]).map(Self::cpu).sum()
    }
}

/// Keeps a full window in flight until the meter stops, then waits for all acks.
async fn publish(
    context: jetstream::Context,
    publisher: usize,
    window: usize,
    payloads: Payloads,
    subjects: Subjects,
    meter: Meter,
) -> Result<()> {
    let mut acks = VecDeque::with_capacity(window);
    let mut number = 0;
    while !meter.stopped() {
        if acks.len() == window {
            take_ack(&mut acks).await?;
            meter.add(publisher, 1);
        }
        let subject = subjects.nth(number).to_owned();
        acks.push_back(context.publish(subject, payloads.nth(number)).await?);
        number += 1;
    }
    while !acks.is_empty() {
        take_ack(&mut acks).await?;
        meter.add(publisher, 1);
    }
    Ok(())
}
