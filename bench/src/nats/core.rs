//! Core NATS workloads, with the two clients on different nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_nats::{Client, Subscriber};
use futures_util::StreamExt as _;
use hdrhistogram::Histogram;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::NatsServer;
use crate::compare::RunResult;
use crate::lab::Lab;
use crate::payload::Payloads;

const SUBJECT: &str = "core";
/// The publisher stays at most `WINDOWS` × `WINDOW` messages ahead, because the client drops messages beyond 65,536.
const WINDOW: u64 = 1_000;
const WINDOWS: usize = 32;

impl NatsServer {
    /// Returns a client of the first node, and a subscribed client of the last node once the route between them works.
    async fn routed_pair(&self) -> Result<(Client, Client, Subscriber)> {
        let (sender, receiver) = (self.client_of(0).await?, self.client_of(self.nodes() - 1).await?);
        let (messages, mut probes) = (receiver.subscribe(SUBJECT).await?, receiver.subscribe("probe").await?);
        while tokio::time::timeout(Duration::from_millis(100), probes.next())
            .await
            .is_err()
        {
            sender.publish("probe", "".into()).await?;
        }
        Ok((sender, receiver, messages))
    }

    /// Measures the rate at which one subscriber receives the messages of one publisher, without loss.
    pub async fn core_rate(&self, lab: &Lab, message_bytes: usize) -> Result<RunResult> {
        let (sender, _receiver, mut messages) = self.routed_pair().await?;
        let credit = Arc::new(Semaphore::new(WINDOWS));
        let (windows, payloads) = (credit.clone(), Payloads::new(message_bytes, 0));
        let _publisher = AbortOnDropHandle::new(tokio::spawn(async move {
            for number in 0..u64::MAX {
                if number % WINDOW == 0 {
                    windows.acquire().await?.forget();
                }
                sender.publish(SUBJECT, payloads.nth(number)).await?;
            }
            anyhow::Ok(())
        }));
        let (payloads, mut received, mut result) = (Payloads::new(message_bytes, 0), 0, RunResult::default());
        for duration in [lab.warmup, lab.measure] {
            let (started, before, cpu) = (Instant::now(), received, self.cpu());
            while started.elapsed() < duration {
                for number in received..received + WINDOW {
                    let message = messages.next().await.context("the subscription ended")?;
                    ensure!(payloads.is_nth(number, &message.payload), "message {number} is missing");
                }
                received += WINDOW;
                credit.add_permits(1);
            }
            let rate = (received - before) as f64 / started.elapsed().as_secs_f64();
            result = RunResult::new(rate).with_cpu(vec![cpu, self.cpu()], received - before)?;
        }
        Ok(result)
    }

    /// Measures the latency of sequential requests.
    pub async fn request_latency(&self, lab: &Lab, message_bytes: usize) -> Result<RunResult> {
        let (sender, receiver, mut requests) = self.routed_pair().await?;
        let _responder = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                receiver
                    .publish(request.reply.context("no reply subject")?, request.payload)
                    .await?;
            }
            anyhow::Ok(())
        }));
        let (payloads, mut result) = (Payloads::new(message_bytes, 0), RunResult::default());
        for duration in [lab.warmup, lab.measure] {
            let (started, cpu, mut times) = (Instant::now(), self.cpu(), Histogram::<u64>::new(3)?);
            while started.elapsed() < duration {
                let sent = Instant::now();
                let response = sender.request(SUBJECT, payloads.nth(times.len())).await?;
                ensure!(payloads.is_nth(times.len(), &response.payload), "wrong response");
                times.record(sent.elapsed().as_micros() as u64)?;
            }
            result = RunResult::from_latencies(&times).with_cpu(vec![cpu, self.cpu()], times.len())?;
        }
        Ok(result)
    }
}
