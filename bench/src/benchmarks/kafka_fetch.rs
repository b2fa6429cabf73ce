//! The cost of reading a topic: through Kafka's protocol against a bare loop, and through a native session.

use std::io::{Read as _, Seek as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use mainstem_harness::kafka::{Connection, record};

use crate::compare::{Rounds, RunResult};
use crate::lab::{BASELINE, Lab, MAINSTEM};
use crate::mainstem::{STREAM, Server};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};

const BARE: &str = "bare-loop";
/// The default of librdkafka.
const BATCH_BYTES: usize = 1_000_000;
/// The approximate size of a record without its value.
const RECORD_OVERHEAD: usize = 10;

/// The records of a topic.
#[derive(Clone, Copy)]
struct Content {
    value_bytes: usize,
    batches: u64,
}

impl Content {
    fn per_batch(self) -> u64 {
        (BATCH_BYTES / (self.value_bytes + RECORD_OVERHEAD)) as u64
    }

    fn records(self) -> u64 {
        self.batches * self.per_batch()
    }

    fn nanos_per_record(self, cpu: Duration) -> f64 {
        cpu.as_nanos() as f64 / self.records() as f64
    }
}

pub async fn cpu(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    for (label, value_bytes) in [("1k", 1_024), ("100", 100)] {
        let batches = if lab.quick { 10 } else { 300 };
        let (content, mut servers) = (Content { value_bytes, batches }, Vec::new());
        for (system, lab) in lab.builds() {
            servers.push((system, filled_server(lab, content).await?));
        }
        let mut rounds = Rounds::default();
        for (system, server) in &servers {
            rounds.add(system, move |_| read(server, content));
        }
        rounds.add(BARE, move |_| {
            let dir = lab.scratch().to_path_buf();
            async move { tokio::task::spawn_blocking(move || read_and_send(&dir, content)).await? }
        });
        let (outcome, row) = (rounds.run(lab, "ns/msg").await?, format!("{name}/{label}"));
        outcome.push(&mut rows, &row, BARE, Some(Goal::RatioAtMost(1.5)), None);
        if outcome.has(BASELINE) {
            outcome.push(&mut rows, &format!("{row}/{BASELINE}"), BASELINE, None, None);
        }
        outcome.push_metric_of(&mut rows, &row, "native", "msg/s", [MAINSTEM, BASELINE]);
    }
    Ok(rows.done())
}

async fn connect_to_leader(server: &Server) -> Result<Connection> {
    Ok(Connection::to_node(&server.nodes()[server.leader(STREAM).await?].ports_file()).await?)
}

async fn filled_server(lab: &Lab, content: Content) -> Result<Server> {
    let (server, payloads) = (
        super::kafka::cluster(lab, 1).await?.0,
        Payloads::new(content.value_bytes, 0),
    );
    let mut leader = connect_to_leader(&server).await?;
    for batch in 0..content.batches {
        let numbers = batch * content.per_batch()..(batch + 1) * content.per_batch();
        let records = Vec::from_iter(numbers.map(|number| record(1, number as i32, payloads.nth(number))));
        leader.produce(STREAM, 0, &records).await?;
        leader.ack().await?;
    }
    Ok(server)
}

/// Returns the servers' CPU time for the fetches, and the rate of a native reader.
async fn read(server: &Server, content: Content) -> Result<RunResult> {
    let (mut leader, mut offset) = (connect_to_leader(server).await?, 0);
    let idle = server.cpu()?;
    while offset < content.records() as i64 {
        leader.fetch_batches(STREAM, 0, &mut offset).await?;
    }
    let result = RunResult::new(content.nanos_per_record(server.cpu()? - idle));
    let payloads = Payloads::new(content.value_bytes, 0);
    let begin = Instant::now();
    server.read(&payloads, content.records()).await?;
    Ok(result.with_metric("native", content.records() as f64 / begin.elapsed().as_secs_f64()))
}

/// Returns the CPU time of a thread that reads a cached file of the topic's size, and sends it over loopback.
fn read_and_send(dir: &Path, content: Content) -> Result<RunResult> {
    let (mut file, mut buffer) = (
        tempfile::tempfile_in(dir)?,
        Payloads::new(BATCH_BYTES, 0).nth(0).to_vec(),
    );
    (0..content.batches).try_for_each(|_| file.write_all(&buffer))?;
    file.sync_data()?;
    file.rewind()?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (mut sender, (mut receiver, _)) = (TcpStream::connect(listener.local_addr()?)?, listener.accept()?);
    let mut received = buffer.clone();
    std::thread::scope(|scope| {
        scope.spawn(move || while receiver.read_exact(&mut received).is_ok() {});
        let idle = thread_cpu()?;
        for _ in 0..content.batches {
            file.read_exact(&mut buffer)?;
            sender.write_all(&buffer)?;
        }
        drop(sender);
        Ok(RunResult::new(content.nanos_per_record(thread_cpu()? - idle)))
    })
}

fn thread_cpu() -> Result<Duration> {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(Duration::from_nanos(
        statistics.split(' ').next().unwrap_or_default().parse()?,
    ))
}
