//! Delivery latency and memory with many server-sent event streams on one node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, header};
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::compare::{Rounds, RunResult};
use crate::http::Connection;
use crate::lab::{BASELINE, Lab};
use crate::mainstem::{STREAM, Server};
use crate::node::Node;
use crate::payload::Payloads;
use crate::process::raise_file_limit;
use crate::report::{Goal, Row, Rows};

const MESSAGE_BYTES: usize = 128;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for all readers to finish after the last publish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct Delivered {
    sequence: usize,
}

/// A tail of [`STREAM`] on its own connection.
struct EventStream {
    body: Incoming,
    buffer: Vec<u8>,
}

impl EventStream {
    /// Connects and waits for the `opened` event.
    async fn open(node: &Node) -> Result<Self> {
        let request = Request::get(format!("/v1/streams/{STREAM}/messages?from=new"));
        let request = request.header(header::ACCEPT, "text/event-stream");
        let mut events = Self {
            body: Connection::open(node).await?.send(request, Bytes::new()).await?,
            buffer: Vec::new(),
        };
        let first = events.next().await?;
        ensure!(first.contains("event: opened"), "unexpected first event: {first}");
        Ok(events)
    }

    async fn next(&mut self) -> Result<String> {
        loop {
            if let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") {
                let rest = self.buffer.split_off(end + 2);
                return Ok(String::from_utf8(std::mem::replace(&mut self.buffer, rest))?);
            }
            let frame = self.body.frame().await.context("an event stream ended")??;
            self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }

    /// Returns the arrival time of each message. Fails on a gap or a duplicate.
    async fn receive(&mut self, messages: usize) -> Result<Vec<Instant>> {
        let mut arrivals = Vec::with_capacity(messages);
        while arrivals.len() < messages {
            let event = self.next().await?;
            let field = |name| event.lines().find_map(|line| line.strip_prefix(name));
            // Only unnamed events contain messages.
            let (None, Some(data)) = (field("event:"), field("data:")) else {
                continue;
            };
            for Delivered { sequence } in serde_json::from_str::<Vec<_>>(data)? {
                arrivals.push(Instant::now());
                ensure!(
                    sequence == arrivals.len(),
                    "got sequence {sequence}, expected {}",
                    arrivals.len()
                );
            }
        }
        Ok(arrivals)
    }
}

pub async fn fan_out(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    raise_file_limit()?;
    let readers = if lab.quick { 100 } else { 2_000 };
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| run(lab, readers));
    }
    let outcome = rounds.run(lab, "ms").await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", MESSAGE_BYTES);
    rows.condition("event_streams", readers);
    rows.condition("publish_interval", format!("{PUBLISH_INTERVAL:?}"));
    outcome.push_value(&mut rows, name, None);
    outcome.push_metric(&mut rows, name, "p99", "ms", Some(Goal::ValueBelow(250.0)));
    outcome.push_metric(&mut rows, name, "memory", "MiB", Some(Goal::ValueBelow(200.0)));
    outcome.push_cpu(&mut rows, name, BASELINE);
    Ok(rows.done())
}

async fn run(lab: &Lab, readers: u64) -> Result<RunResult> {
    let [warmup, measured] =
        [lab.warmup, lab.measure].map(|time| time.div_duration_f64(PUBLISH_INTERVAL).ceil() as u32);
    let server = Server::with_stream(lab, 1).await?;
    let publisher = server.publisher(STREAM).await?;
    let (payloads, subject) = (Payloads::new(MESSAGE_BYTES, 0), format!("{STREAM}.0"));
    let idle_bytes = server.process().resident_bytes()?;
    let mut tasks = JoinSet::new();
    for _ in 0..readers {
        let mut events = EventStream::open(&server.nodes()[0]).await?;
        // Return the connection, because closing it would delay the last delivery to other readers.
        tasks.spawn(async move { (events.receive((warmup + measured) as usize).await, events) });
    }

    // Latency counts from the planned time, so it includes any delay of the publisher.
    let begin = Instant::now();
    let planned = |n: u32| begin + PUBLISH_INTERVAL * n;
    let (mut peak_bytes, mut cpu) = (idle_bytes, Vec::new());
    for n in 0..warmup + measured {
        sleep_until(planned(n)).await;
        if n == warmup {
            cpu.push(server.cpu());
        }
        publisher.send(&subject, &payloads.nth(n.into())).await?;
        peak_bytes = peak_bytes.max(server.process().resident_bytes()?);
    }
    publisher.close().await?;
    let finished = timeout(DRAIN_TIMEOUT, tasks.join_all()).await;
    let finished = finished.context("some readers did not receive all messages")?;
    cpu.push(server.cpu());
    peak_bytes = peak_bytes.max(server.process().resident_bytes()?);

    let mut micros = Histogram::<u64>::new(3)?;
    for (arrivals, _) in finished {
        for (n, arrival) in (0..).zip(arrivals?).skip(warmup as usize) {
            micros.record(u64::try_from((arrival - planned(n)).as_micros())?)?;
        }
    }
    let millis = |quantile| micros.value_at_quantile(quantile) as f64 / 1e3;
    RunResult::new(millis(0.5))
        .with_metric("p99", millis(0.99))
        .with_metric("memory", (peak_bytes - idle_bytes) as f64 / f64::from(1 << 20))
        .with_cpu(cpu, micros.len())
}
