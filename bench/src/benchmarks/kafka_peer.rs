//! librdkafka against Mainstem and against Apache Kafka.

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::distr::{Alphanumeric, SampleString as _};
use tokio::process::Command;

use crate::compare::{Rounds, RunResult};
use crate::kafka::Kafka;
use crate::lab::{Lab, MAINSTEM};
use crate::mainstem::STREAM;
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
const PARTITIONS: u32 = 16;
const RECORD_BYTES: usize = 1_024;
const DEFAULT: &str = "kafka-default";
const FLUSH: &str = "kafka-flush";
/// The transfers that precede the rounds, so that the JVMs have compiled their code.
const WARM_UPS: usize = 4;
/// librdkafka pauses for a second whenever its queue is full, which would hide the server's speed.
const LARGE_QUEUE: [&str; 2] = ["-Xqueued.min.messages=10000000", "-Xqueued.max.messages.kbytes=2000000"];

/// A running cluster.
struct System<'a> {
    brokers: &'a str,
    cpu: Box<dyn Fn() -> Result<Duration> + Send + Sync + 'a>,
}

impl System<'_> {
    /// Returns the output of kcat, its duration, and the servers' CPU time.
    async fn kcat(&self, arguments: &[&str]) -> Result<(Vec<u8>, Duration, Duration)> {
        let (begin, cpu) = (Instant::now(), (self.cpu)()?);
        let mut command = Command::new("kcat");
        command.args(["-q", "-b", self.brokers, "-t", STREAM]).args(arguments);
        let output = command.kill_on_drop(true).output().await?;
        ensure!(
            output.status.success(),
            "kcat: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok((output.stdout, begin.elapsed(), (self.cpu)()? - cpu))
    }

    /// Produces the lines of a file, and consumes as many records from the beginning.
    async fn transfer(&self, input: &Path, records: usize) -> Result<RunResult> {
        let (_, produced, produce_cpu) = self.kcat(&["-P", "-l", &input.to_string_lossy()]).await?;
        let count = format!("-c{records}");
        let consume = [&["-C", "-f.", &count][..], &LARGE_QUEUE].concat();
        let (output, consumed, consume_cpu) = self.kcat(&consume).await?;
        ensure!(output.len() == records, "{} records were consumed", output.len());
        let per_record = |cpu: Duration| cpu.as_secs_f64() * 1e6 / records as f64;
        Ok(RunResult::new(records as f64 / produced.as_secs_f64())
            .with_metric("consume", records as f64 / consumed.as_secs_f64())
            .with_metric("produce-cpu", per_record(produce_cpu))
            .with_metric("consume-cpu", per_record(consume_cpu)))
    }
}

pub async fn rates(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    let (Some(installation), Ok(_)) = (&lab.kafka, Command::new("kcat").arg("-V").output().await) else {
        rows.push(name, "msg/s", &[], None, None, None);
        rows.note("needs kcat and --kafka");
        return Ok(rows.done());
    };
    let records = if lab.quick { 10_000 } else { 300_000 };
    let mut input = tempfile::NamedTempFile::new_in(lab.scratch())?;
    for _ in 0..records {
        input.write_all((Alphanumeric.sample_string(&mut rand::rng(), RECORD_BYTES) + "\n").as_bytes())?;
    }
    let (server, brokers) = super::kafka::cluster(lab, PARTITIONS).await?;
    let mut peers = Vec::new();
    for (system, flush) in [(DEFAULT, ""), (FLUSH, "log.flush.interval.messages=1")] {
        let settings = format!("num.partitions={PARTITIONS}\n{flush}");
        peers.push((system, Kafka::start(lab, installation, NODES, &settings).await?));
    }
    let cpu = Box::new(|| server.cpu());
    let mut systems = vec![(MAINSTEM, System { brokers: &brokers, cpu })];
    for (system, kafka) in &peers {
        let (brokers, cpu) = (&kafka.brokers, Box::new(|| kafka.cpu()));
        systems.push((system, System { brokers, cpu }));
    }
    let (mut rounds, input) = (Rounds::default(), input.path());
    for (name, system) in &systems {
        for _ in 0..WARM_UPS {
            system.transfer(input, records).await?;
        }
        rounds.add(name, move |_| system.transfer(input, records));
    }
    let outcome = rounds.run(lab, "msg/s").await?;
    rows.condition("replicas", NODES);
    rows.condition("partitions", PARTITIONS);
    let (target, stretch) = (Goal::RatioAtLeast(1.3), Goal::RatioAtLeast(1.5));
    outcome.push(
        &mut rows,
        &format!("{name}/produce"),
        FLUSH,
        Some(target),
        Some(stretch),
    );
    outcome.push(&mut rows, &format!("{name}/produce/{DEFAULT}"), DEFAULT, None, None);
    outcome.push_metric_of(&mut rows, name, "produce-cpu", "µs/op", [MAINSTEM, FLUSH]);
    outcome.push_metric_of(&mut rows, name, "consume", "msg/s", [MAINSTEM, DEFAULT]);
    rows.target(Goal::RatioAtLeast(0.9), Some(Goal::RatioAtLeast(1.1)));
    outcome.push_metric_of(&mut rows, name, "consume-cpu", "µs/op", [MAINSTEM, DEFAULT]);
    Ok(rows.done())
}
