//! Waits that appear with the delays of a cloud. Each benchmark compares a load with a simpler one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use hdrhistogram::Histogram;
use mainstem_client::proto::{ConsumerSpec, StreamSpec};
use mainstem_client::{BucketSettings, Message, Publisher};
use tokio::process::Command;
use tokio::sync::{Mutex, oneshot};

use crate::compare::{Rounds, RunResult};
use crate::lab::{BASELINE, Lab, MAINSTEM};
use crate::load::Meter;
use crate::mainstem::{STREAM, Server, publish};
use crate::paced::{Call, at_rate};
use crate::payload::{Payloads, Subjects};
use crate::report::{Baseline, Goal, Row, Rows};

const NODES: usize = 3;
const MESSAGE_BYTES: usize = 128;
const BUCKET: &str = "b";
const NEIGHBOUR: &str = "neighbour";
const PACED_KAFKA: &str = include_str!("../../paced_kafka.py");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Case {
    Measured,
    /// The load that the target refers to.
    Reference,
}

type Run = for<'a> fn(&'a Lab, Case) -> BoxFuture<'a, Result<RunResult>>;

/// Runs both cases for each build. The goals are the target and the stretch target for their ratio.
async fn compare(lab: &Lab, name: &str, reference: &str, goals: [f64; 2], run: Run) -> Result<Vec<Row>> {
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| run(lab, Case::Measured));
        rounds.add(&format!("{system}, {reference}"), move |_| run(lab, Case::Reference));
    }
    let outcome = rounds.run(lab, "ms").await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    for (system, _) in lab.builds() {
        let rounds = &outcome.values(&format!("{system}, {reference}"));
        let against = Some(Baseline {
            name: reference,
            rounds,
        });
        if system == MAINSTEM {
            let [target, stretch] = goals.map(|goal| Some(Goal::RatioAtMost(goal)));
            rows.push(name, "ms", &outcome.values(system), against, target, stretch);
        } else {
            rows.push(
                &format!("{name}/{BASELINE}"),
                "ms",
                &outcome.values(system),
                against,
                None,
                None,
            );
        }
    }
    Ok(rows.done())
}

fn spec(name: &str) -> StreamSpec {
    StreamSpec {
        name: name.to_owned(),
        replicas: NODES as u32,
        ..StreamSpec::default()
    }
}

async fn cluster_with_bucket(lab: &Lab) -> Result<Server> {
    let server = Server::cluster(lab, NODES, None).await?;
    let settings = BucketSettings {
        replicas: NODES as u32,
        ..BucketSettings::default()
    };
    server.client().await?.create_bucket(BUCKET, settings).await?;
    Ok(server)
}

/// Returns a call that publishes a message, and waits for its ack.
fn publishing(publisher: Publisher, message: impl Fn(u64) -> Message + Send + 'static) -> Call {
    let publisher = Arc::new(publisher);
    Box::new(move |number| {
        let (publisher, message) = (publisher.clone(), message(number));
        Box::pin(async move { Ok(publisher.publish(&message).await?.await.map(drop)?) })
    })
}

fn small_messages(stream: &str) -> impl Fn(u64) -> Message + Send + use<> {
    let (subjects, payloads) = (Subjects::new(stream, 1_000), Payloads::new(MESSAGE_BYTES, 0));
    move |number| Message::new(subjects.nth(number), payloads.nth(number))
}

pub async fn partitions(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let check = Command::new("python3")
        .args(["-c", "import confluent_kafka"])
        .output()
        .await;
    if !check.is_ok_and(|output| output.status.success()) {
        let mut rows = Rows::new(name, lab.run, lab.conditions());
        rows.push(name, "ms", &[], None, None, None);
        rows.note("needs a python3 with confluent-kafka");
        return Ok(rows.done());
    }
    compare(lab, name, "Rust client", [3.0, 1.5], |lab, case| {
        Box::pin(run_partitions(lab, case))
    })
    .await
}

/// The result is the p99.
async fn run_partitions(lab: &Lab, case: Case) -> Result<RunResult> {
    const RATE: u32 = 5_000;
    let (server, brokers) = super::kafka::cluster(lab, 100).await?;
    let times = match case {
        Case::Measured => {
            let numbers = [RATE.into(), lab.warmup.as_secs_f64(), lab.measure.as_secs_f64()];
            let mut command = Command::new("python3");
            command.args(["-c", PACED_KAFKA, &brokers, STREAM]);
            command.args(numbers.map(|number| number.to_string()));
            let output = command.kill_on_drop(true).output().await?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            let mut times = Histogram::new(3)?;
            for line in String::from_utf8(output.stdout)?.lines() {
                times.record(line.parse()?)?;
            }
            times
        }
        Case::Reference => {
            let (subjects, payloads) = (Subjects::new(STREAM, 10_000), Payloads::new(1_024, 0));
            let message = move |number| Message::new(subjects.nth(number), payloads.nth(number));
            at_rate(lab, RATE, publishing(server.publisher(STREAM).await?, message)).await?
        }
    };
    let mut result = RunResult::from_latencies(&times);
    let p99 = result.extra.remove("p99").context("there is no p99")?;
    result.extra.insert("p50", std::mem::replace(&mut result.value, p99));
    Ok(result)
}

pub async fn prefetch(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    compare(lab, name, "one shard", [2.5, 1.3], |lab, case| {
        Box::pin(run_prefetch(lab, case))
    })
    .await
}

async fn run_prefetch(lab: &Lab, case: Case) -> Result<RunResult> {
    let server = Server::cluster(lab, NODES, None).await?;
    let shards = if case == Case::Measured { 16 } else { 1 };
    server.create_as(StreamSpec { shards, ..spec(STREAM) }).await?;
    let client = server.client().await?;
    let consumer = ConsumerSpec {
        name: "c".to_owned(),
        ..ConsumerSpec::default()
    };
    client.create_consumer(STREAM, consumer).await?;
    let mut consumer = client.consumer(STREAM, "c").prefetch(1).open().await?;
    let deliveries = Arc::new(Mutex::new(HashMap::new()));
    let (publisher, subjects) = (Arc::new(server.publisher(STREAM).await?), Subjects::new(STREAM, 1_000));
    let awaited = deliveries.clone();
    let call: Call = Box::new(move |number| {
        let message = Message::new(subjects.nth(number), number.to_string());
        let (publisher, awaited) = (publisher.clone(), awaited.clone());
        Box::pin(async move {
            let (delivered, delivery) = oneshot::channel();
            awaited.lock().await.insert(number, delivered);
            drop(publisher.publish(&message).await?);
            Ok(delivery.await?)
        })
    });
    let work = async {
        while let Some(message) = consumer.next().await? {
            let number: u64 = std::str::from_utf8(&message.payload)?.parse()?;
            message.ack();
            let delivered = deliveries.lock().await.remove(&number);
            let _ = delivered.context("a message was delivered twice")?.send(());
        }
        anyhow::bail!("the consumer ended early")
    };
    tokio::select! {
        times = at_rate(lab, 50, call) => Ok(RunResult::from_latencies(&times?)),
        failure = work => failure,
    }
}

pub async fn puts(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    compare(lab, name, "lone put", [1.7, 1.3], |lab, case| {
        Box::pin(run_puts(lab, case))
    })
    .await
}

async fn run_puts(lab: &Lab, case: Case) -> Result<RunResult> {
    const CLIENTS: usize = 8;
    let server = cluster_with_bucket(lab).await?;
    let mut buckets = Vec::new();
    for _ in 0..CLIENTS {
        buckets.push(server.client().await?.bucket(BUCKET));
    }
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    let call: Call = Box::new(move |number| {
        let (bucket, value) = (buckets[number as usize % CLIENTS].clone(), payloads.nth(number));
        Box::pin(async move { Ok(bucket.put(&format!("k.{}", number % 1_000), value).await.map(drop)?) })
    });
    // At 50 per second, each put has completed before the next one starts.
    let rate = if case == Case::Measured { 2_000 } else { 50 };
    Ok(RunResult::from_latencies(&at_rate(lab, rate, call).await?))
}

/// Creates the stream `NEIGHBOUR`. In the measured case, it shares the Raft group of `stream`.
async fn create_neighbour(server: &Server, stream: &str, case: Case, max_per_subject: u32) -> Result<()> {
    let neighbour = StreamSpec {
        dedicated: case == Case::Reference,
        max_per_subject,
        ..spec(NEIGHBOUR)
    };
    server.create_as(neighbour).await?;
    let client = server.client().await?;
    let (one, other) = (client.get_stream(stream).await?, client.get_stream(NEIGHBOUR).await?);
    let is_shared = one.shards[0].group_id == other.shards[0].group_id;
    ensure!(
        is_shared == (case == Case::Measured),
        "the neighbour is in the wrong group"
    );
    Ok(())
}

pub async fn beside_bulk(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    compare(lab, name, "dedicated", [1.5, 1.3], |lab, case| {
        Box::pin(run_beside_bulk(lab, case))
    })
    .await
}

async fn run_beside_bulk(lab: &Lab, case: Case) -> Result<RunResult> {
    let server = Server::with_stream(lab, NODES).await?;
    create_neighbour(&server, STREAM, case, 1).await?;
    let (meter, begin) = (Meter::new(0), Instant::now());
    let (payloads, subjects) = (Payloads::new(MESSAGE_BYTES, 0), Subjects::new(NEIGHBOUR, 100_000));
    let bulk = tokio::spawn(publish(
        server.publisher(NEIGHBOUR).await?,
        payloads,
        subjects,
        meter.clone(),
    ));
    let times = at_rate(
        lab,
        200,
        publishing(server.publisher(STREAM).await?, small_messages(STREAM)),
    )
    .await;
    meter.stop();
    let rate = bulk.await?? as f64 / begin.elapsed().as_secs_f64();
    Ok(RunResult::from_latencies(&times?).with_metric("bulk msg/s", rate))
}

pub async fn gets_beside(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    compare(lab, name, "dedicated", [1.3, 1.1], |lab, case| {
        Box::pin(run_gets_beside(lab, case))
    })
    .await
}

async fn run_gets_beside(lab: &Lab, case: Case) -> Result<RunResult> {
    let server = cluster_with_bucket(lab).await?;
    create_neighbour(&server, &format!("KV_{BUCKET}"), case, 0).await?;
    let bucket = server.client().await?.bucket(BUCKET);
    bucket.put("k", "value").await?;
    let get: Call = Box::new(move |_| {
        let bucket = bucket.clone();
        Box::pin(async move { bucket.get("k").await?.map(drop).context("the key is missing") })
    });
    let publishes = publishing(server.publisher(NEIGHBOUR).await?, small_messages(NEIGHBOUR));
    // The rates have no common divisor, so that gets arrive in every phase of a publish.
    let (times, _) = tokio::try_join!(at_rate(lab, 97, get), at_rate(lab, 500, publishes))?;
    Ok(RunResult::from_latencies(&times))
}

pub async fn batches(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| run_batches(lab));
    }
    let outcome = rounds.run(lab, "B/B").await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    outcome.push_value(&mut rows, name, Some(Goal::ValueAtMost(1.2)));
    outcome.push_metric(&mut rows, name, "p50", "ms", None);
    Ok(rows.done())
}

async fn run_batches(lab: &Lab) -> Result<RunResult> {
    const BATCH_MESSAGES: u64 = 128;
    let mut server = Server::with_stream(lab, NODES).await?;
    let (client, payloads) = (server.client().await?, Payloads::new(1_024, 0));
    let call: Call = Box::new(move |number| {
        let numbers = number * BATCH_MESSAGES..(number + 1) * BATCH_MESSAGES;
        let messages = Vec::from_iter(numbers.map(|number| Message::new(STREAM, payloads.nth(number))));
        let client = client.clone();
        Box::pin(async move { Ok(client.publish(STREAM, messages, Default::default()).await.map(drop)?) })
    });
    let latencies = RunResult::from_latencies(&at_rate(lab, 240, call).await?);
    let published = server.stored(STREAM).await?.messages * 1_024;
    let mut written = 0;
    for node in 0..NODES {
        written += server.stop(node).await?.written_bytes;
    }
    Ok(RunResult::new(written as f64 / (NODES as u64 * published) as f64).with_metric("p50", latencies.value))
}
