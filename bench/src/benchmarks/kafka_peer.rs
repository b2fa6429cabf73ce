//! librdkafka against Mainstem and against Apache Kafka.

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::process::Command;

use crate::compare::{Rounds, RunResult};
use crate::kafka::Kafka;
use crate::lab::{BASELINE, Lab, MAINSTEM};
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
const PARTITIONS: u32 = 16;
const RECORD_BYTES: usize = 1_024;
const CODECS: [&str; 3] = ["none", "lz4", "zstd"];
const DEFAULT: &str = "kafka-default";
const FLUSH: &str = "kafka-flush";
/// The transfers that precede the rounds of each codec, so that the JVMs have compiled their code.
const WARM_UPS: usize = 2;
/// librdkafka pauses for a second whenever its queue is full, which would hide the server's speed.
const LARGE_QUEUE: [&str; 2] = ["-Xqueued.min.messages=10000000", "-Xqueued.max.messages.kbytes=2000000"];

/// A running cluster.
struct System<'a> {
    brokers: &'a str,
    cpu: Box<dyn Fn() -> Result<Duration> + Send + Sync + 'a>,
}

/// The cost of one run of kcat.
struct Usage {
    time: Duration,
    server_cpu: Duration,
    loopback_bytes: u64,
}

/// The files and topics of one codec. The consumed topic is filled once, so that a consumer cannot read ahead of its count.
#[derive(Clone, Copy)]
struct Workload<'a> {
    input: &'a Path,
    records: usize,
    codec: &'a str,
}

fn topics(codec: &str) -> [String; 2] {
    ["produced", "consumed"].map(|purpose| format!("{purpose}-{codec}"))
}

fn loopback_bytes() -> Result<u64> {
    Ok(std::fs::read_to_string("/sys/class/net/lo/statistics/rx_bytes")?
        .trim()
        .parse()?)
}

impl System<'_> {
    async fn kcat(&self, topic: &str, arguments: &[&str]) -> Result<(Vec<u8>, Usage)> {
        let (begin, cpu, bytes) = (Instant::now(), (self.cpu)()?, loopback_bytes()?);
        let mut command = Command::new("kcat");
        command.args(["-q", "-b", self.brokers, "-t", topic]).args(arguments);
        let output = command.kill_on_drop(true).output().await?;
        ensure!(
            output.status.success(),
            "kcat: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let usage = Usage {
            time: begin.elapsed(),
            server_cpu: (self.cpu)()? - cpu,
            loopback_bytes: loopback_bytes()? - bytes,
        };
        Ok((output.stdout, usage))
    }

    async fn produce(&self, topic: &str, load: Workload<'_>) -> Result<Usage> {
        let arguments = [
            "-P",
            "-Xlinger.ms=50",
            "-z",
            load.codec,
            "-l",
            &load.input.to_string_lossy(),
        ];
        Ok(self.kcat(topic, &arguments).await?.1)
    }

    async fn transfer(&self, load: Workload<'_>) -> Result<RunResult> {
        let [produced, consumed] = topics(load.codec);
        let produced = self.produce(&produced, load).await?;
        let count = format!("-c{}", load.records);
        let arguments = [&["-C", "-f.", &count][..], &LARGE_QUEUE].concat();
        let (output, consumed) = self.kcat(&consumed, &arguments).await?;
        ensure!(output.len() == load.records, "{} records were consumed", output.len());
        let records = load.records as f64;
        let per_record = |usage: &Usage| usage.server_cpu.as_secs_f64() * 1e6 / records;
        Ok(RunResult::new(records / produced.time.as_secs_f64())
            .with_metric("produce-cpu", per_record(&produced))
            .with_metric("consume", records / consumed.time.as_secs_f64())
            .with_metric("consume-cpu", per_record(&consumed))
            .with_metric("consume-bytes", consumed.loopback_bytes as f64 / records))
    }
}

/// Returns a JSON document of about `RECORD_BYTES`, which compresses like an application's events.
fn document(rng: &mut SmallRng) -> String {
    let mut text = format!(r#"{{"order":"{:016x}","items":["#, rng.random::<u64>());
    while text.len() < RECORD_BYTES - 50 {
        let (item, cents) = (rng.random_range(0..500), rng.random_range(1..100) * 100 - 1);
        let state = ["reserved", "packed", "shipped"][rng.random_range(0..3)];
        text += &format!(r#"{{"item":"article-{item:05}","price_cents":{cents},"currency":"EUR","state":"{state}"}},"#);
    }
    text + "null]}\n"
}

pub async fn rates(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    let (Some(installation), Ok(_)) = (&lab.kafka, Command::new("kcat").arg("-V").output().await) else {
        rows.push(name, "msg/s", &[], None, None, None);
        rows.note("needs kcat and --kafka");
        return Ok(rows.done());
    };
    let records = if lab.quick { 10_000 } else { 300_000 };
    let (mut input, mut rng) = (
        tempfile::NamedTempFile::new_in(lab.scratch())?,
        SmallRng::seed_from_u64(0),
    );
    for _ in 0..records {
        input.write_all(document(&mut rng).as_bytes())?;
    }
    rows.condition("replicas", NODES);
    rows.condition("partitions", PARTITIONS);
    let (mut servers, mut peers) = (Vec::new(), Vec::new());
    for (system, lab) in lab.builds() {
        let (server, brokers) = super::kafka::cluster(lab, PARTITIONS).await?;
        for topic in CODECS.into_iter().flat_map(topics) {
            super::kafka::create_topic(lab, &server, &topic, PARTITIONS).await?;
        }
        servers.push((system, server, brokers));
    }
    for (system, flush) in [(DEFAULT, ""), (FLUSH, "log.flush.interval.messages=1")] {
        let settings = format!("num.partitions={PARTITIONS}\n{flush}");
        peers.push((system, Kafka::start(lab, installation, NODES, &settings).await?));
    }
    let mut systems = Vec::new();
    for (system, server, brokers) in &servers {
        let cpu = Box::new(|| server.cpu());
        systems.push((*system, System { brokers, cpu }));
    }
    for (system, kafka) in &peers {
        let (brokers, cpu) = (&kafka.brokers, Box::new(|| kafka.cpu()));
        systems.push((system, System { brokers, cpu }));
    }
    for codec in CODECS {
        let (mut rounds, input) = (Rounds::default(), input.path());
        let (load, [_, consumed]) = (Workload { input, records, codec }, topics(codec));
        for (name, system) in &systems {
            system.produce(&consumed, load).await?;
            for _ in 0..WARM_UPS {
                system.transfer(load).await?;
            }
            rounds.add(name, move |_| system.transfer(load));
        }
        let (outcome, row) = (rounds.run(lab, "msg/s").await?, format!("{name}/{codec}"));
        let target = Some(Goal::RatioAtLeast(1.5));
        outcome.push(&mut rows, &format!("{row}/produce"), FLUSH, target, None);
        for peer in [DEFAULT, BASELINE].into_iter().filter(|peer| outcome.has(peer)) {
            outcome.push(&mut rows, &format!("{row}/produce/{peer}"), peer, None, None);
        }
        for (metric, unit, peer, target) in [
            ("produce-cpu", "µs/op", FLUSH, Goal::RatioAtMost(0.5)),
            ("consume", "msg/s", DEFAULT, Goal::RatioAtLeast(1.0)),
            ("consume-cpu", "µs/op", DEFAULT, Goal::RatioAtMost(1.0)),
            ("consume-bytes", "B/msg", DEFAULT, Goal::RatioAtMost(1.1)),
        ] {
            outcome.push_metric_of(&mut rows, &row, metric, unit, [MAINSTEM, peer]);
            rows.target(target, None);
        }
    }
    Ok(rows.done())
}
