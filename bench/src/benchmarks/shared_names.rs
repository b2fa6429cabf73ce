//! The cost of shared names for publishers whose stream is local.
//!
//! One pair of regions switches between the link states, so that all states use the same processes and leaders.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use mainstem_client::proto::{Limits, StreamSpec};
use mainstem_client::{Client, Message};

use crate::compare::{CPU_UNIT, RunResult};
use crate::lab::Lab;
use crate::load::{Meter, PublishLoad, settle};
use crate::mainstem::{STREAM, publish};
use crate::nats::NatsServer;
use crate::payload::{Payloads, Subjects};
use crate::regions::{Gate, MESSAGE_BYTES, NODES, Regions, rows_of, set_sharing, until, until_linked};
use crate::report::{Baseline, Goal, Row, number};

const TOLERANCE: f64 = 0.03;
const REMOTE_STREAMS: usize = 200;
/// Consecutive messages have different subjects, so the server cannot reuse a lookup.
const SUBJECTS: usize = 1_000;
const NATS_WINDOW: usize = 1_000;
/// Bounds the disk usage, because all runs share one stream.
const STREAM_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Link {
    NotShared,
    Up,
    Down,
}

#[derive(Clone, Copy)]
enum Workload {
    GrpcOne,
    NatsOne,
    NatsCore,
    NatsPipelined,
    GrpcBatched,
}

/// Workloads that leave background work behind run last.
const WORKLOADS: [(&str, Workload); 5] = [
    ("nats-core", Workload::NatsCore),
    ("grpc-one", Workload::GrpcOne),
    ("nats-one", Workload::NatsOne),
    ("nats-pipelined", Workload::NatsPipelined),
    ("grpc-batched", Workload::GrpcBatched),
];

impl Workload {
    fn unit_and_target(self) -> (&'static str, Goal) {
        match self {
            Self::GrpcOne | Self::NatsOne => ("ms", Goal::RatioAtMost(1.0 + TOLERANCE)),
            Self::NatsCore | Self::NatsPipelined | Self::GrpcBatched => ("msg/s", Goal::RatioAtLeast(1.0 - TOLERANCE)),
        }
    }
}

struct Setup {
    /// The nodes of `eu`, where the publishers and their stream are.
    local: NatsServer,
    eu: Client,
    us: Client,
    gate: Gate,
}

impl Setup {
    async fn switch_to(&self, link: Link) -> Result<()> {
        let is_shared = link != Link::NotShared;
        self.gate.send_replace(true);
        set_sharing(&self.eu, &self.us, is_shared).await?;
        until_linked(&self.eu).await?;
        until_linked(&self.us).await?;
        for (client, remote_stream) in [(&self.eu, "remote-0"), (&self.us, STREAM)] {
            until("the link option has taken effect", || async move {
                Ok(client.get_stream(remote_stream).await.is_ok() == is_shared)
            })
            .await?;
        }
        self.gate.send_replace(link != Link::Down);
        Ok(())
    }

    async fn run(&self, lab: &Lab, workload: Workload) -> Result<RunResult> {
        let load = &PublishLoad::new(lab, MESSAGE_BYTES, SUBJECTS);
        match workload {
            Workload::GrpcOne => self.publish_unary(load).await,
            Workload::NatsOne => Ok(self.local.publish_sequentially(load, None).await?.0),
            Workload::NatsCore => self.local.core_rate(lab, MESSAGE_BYTES).await,
            Workload::NatsPipelined => Ok(self.local.publish_pipelined(load, NATS_WINDOW, None).await?.0),
            Workload::GrpcBatched => self.publish_batched(load).await,
        }
    }

    /// Unlike a session, every unary call is routed.
    async fn publish_unary(&self, load: &PublishLoad) -> Result<RunResult> {
        let (payloads, subjects) = (Payloads::new(MESSAGE_BYTES, 0), Subjects::new(STREAM, SUBJECTS));
        let (mut times, mut cpu) = (Histogram::<u64>::new(3)?, Vec::new());
        for duration in [load.warmup, load.measure] {
            times.reset();
            let begin = Instant::now();
            while begin.elapsed() < duration {
                let message = Message::new(subjects.nth(times.len()), payloads.nth(times.len()));
                let sent = Instant::now();
                self.eu.publish(STREAM, vec![message], None).await?;
                times.record(u64::try_from(sent.elapsed().as_micros())?)?;
            }
            cpu.push(self.local.cpu());
        }
        RunResult::from_latencies(&times).with_cpu(cpu, times.len())
    }

    /// Measures from the first message to the last ack, because a short interval would contain only a few large acks.
    async fn publish_batched(&self, load: &PublishLoad) -> Result<RunResult> {
        let (payloads, subjects) = (Payloads::new(MESSAGE_BYTES, 0), Subjects::new(STREAM, SUBJECTS));
        let (publisher, meter) = (self.eu.publisher(STREAM).open().await?, Meter::new(1));
        let (begin, cpu) = (Instant::now(), self.local.cpu());
        let publishing = tokio::spawn(publish(publisher, payloads, subjects, meter.clone()));
        tokio::time::sleep(load.measure).await;
        meter.stop();
        let sent = publishing.await??;
        ensure!(sent > 0, "no message was published; increase --seconds");
        RunResult::new(sent as f64 / begin.elapsed().as_secs_f64()).with_cpu(vec![cpu, self.local.cpu()], sent)
    }
}

pub async fn publish_cost(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut lab = lab.clone();
    lab.warmup /= 3;
    lab.measure /= 3;
    let Regions { eu, us, gate } = Regions::sharing(&lab).await?;
    let mut setup = Setup {
        eu: eu.client().await?,
        us: us.client().await?,
        local: NatsServer::from_mainstem(eu)?,
        gate,
    };
    let spec = |name: String| StreamSpec {
        name,
        replicas: NODES as u32,
        limits: Some(Limits {
            max_bytes: Some(STREAM_BYTES_MAX),
            ..Limits::default()
        }),
        ..StreamSpec::default()
    };
    // A declaration would wait for the other region.
    set_sharing(&setup.eu, &setup.us, false).await?;
    setup.eu.create_stream(spec(STREAM.to_owned())).await?;
    let remote_streams = if lab.quick { 10 } else { REMOTE_STREAMS };
    for n in 0..remote_streams {
        setup.us.create_stream(spec(format!("remote-{n}"))).await?;
    }
    let stream = setup.local.context(16).await?.get_stream(STREAM).await?;
    setup.local.connect_to_leader(stream).await?;
    // Fill the stream, so that the first round is like the others.
    setup.run(&lab, Workload::GrpcBatched).await?;

    let mut results = BTreeMap::<(&str, Link), Vec<RunResult>>::new();
    for round in 0..lab.rounds {
        for place in 0..3 {
            let link = [Link::NotShared, Link::Up, Link::Down][(round + place) % 3];
            setup.switch_to(link).await?;
            settle(lab.scratch()).await?;
            for (label, workload) in WORKLOADS {
                let result = setup.run(&lab, workload).await?;
                eprintln!(
                    "  round {}: {label:<14} {:>12} {}, server CPU {} {CPU_UNIT} ({link:?})",
                    round + 1,
                    number(result.value),
                    workload.unit_and_target().0,
                    number(result.cpu.unwrap_or_default())
                );
                results.entry((label, link)).or_default().push(result);
            }
        }
    }

    let mut rows = rows_of(&lab, name, lab.rounds);
    rows.condition("subjects", SUBJECTS);
    rows.condition("remote_streams", remote_streams);
    for (label, workload) in WORKLOADS {
        for (state, link) in [("up", Link::Up), ("down", Link::Down)] {
            let mut push = |suffix: &str, (unit, target): (&str, Goal), select: fn(&RunResult) -> Option<f64>| {
                let series = |link: Link| results[&(label, link)].iter().filter_map(select).collect::<Vec<_>>();
                let against = Baseline {
                    name: "not shared",
                    rounds: &series(Link::NotShared),
                };
                let row = format!("{name}/{label}/{state}{suffix}");
                rows.push(&row, unit, &series(link), Some(against), Some(target), None);
            };
            push("", workload.unit_and_target(), |run| Some(run.value));
            push("/cpu", (CPU_UNIT, Goal::RatioAtMost(1.0 + TOLERANCE)), |run| run.cpu);
        }
    }
    Ok(rows.done())
}
