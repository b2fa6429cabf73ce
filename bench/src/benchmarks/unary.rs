//! Publishing without a client library: single messages over HTTP, and batches in unary gRPC calls.

use std::time::Instant;

use anyhow::{Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use hdrhistogram::Histogram;
use mainstem_client::proto::PublishRequest;
use mainstem_client::proto::publish_service_client::PublishServiceClient;
use mainstem_client::{Client, Message};
use tokio::task::JoinSet;

use crate::compare::{Rounds, RunResult};
use crate::http::Connection;
use crate::lab::{Lab, MAINSTEM};
use crate::load::Meter;
use crate::mainstem::{PUBLISHERS, STREAM, Server, publish};
use crate::payload::{Payloads, Subjects};
use crate::report::{Baseline, Goal, Row, Rows};

const MESSAGE_BYTES: usize = 128;
const SUBJECT: &str = "s.0";
const CONNECT_PATH: &str = "/mainstem.v1.PublishService/Publish";
const BATCH_MESSAGES: u32 = 1_000;
/// Concurrent unary calls on each connection.
const CALLS: usize = 8;
const SESSION: &str = "session";

async fn check_stored(server: &Server, sent: u64) -> Result<()> {
    let stored = server.stored(STREAM).await?.messages;
    ensure!(stored == sent, "{sent} messages acknowledged, {stored} stored");
    Ok(())
}

/// Compares the median ack latency of both HTTP routes with that of unary gRPC.
pub async fn http_latency(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rounds = Rounds::default();
    rounds.add(MAINSTEM, |_| alternate_protocols(lab));
    let outcome = rounds.run(lab, "ms").await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", MESSAGE_BYTES);
    rows.condition("replicas", 1);
    rows.condition("window", "one message");
    let rounds = &outcome.metric(MAINSTEM, "grpc");
    for (row, values) in [
        (name.to_owned(), outcome.values(MAINSTEM)),
        (format!("{name}/connect"), outcome.metric(MAINSTEM, "connect")),
    ] {
        let against = Baseline { name: "grpc", rounds };
        rows.push(&row, "ms", &values, Some(against), Some(Goal::RatioAtMost(1.2)), None);
    }
    Ok(rows.done())
}

/// Switches the protocol after each message, so that a change in fsync latency affects all protocols equally.
async fn alternate_protocols(lab: &Lab) -> Result<RunResult> {
    let server = Server::with_stream(lab, 1).await?;
    let mut http = Connection::open(&server.nodes()[0]).await?;
    let mut stub = PublishServiceClient::new(server.nodes()[0].channel().await?);
    let path = format!("/v1/pub/{SUBJECT}");
    let payload = Payloads::new(MESSAGE_BYTES, 0).nth(0);
    let message = serde_json::json!({"subject": SUBJECT, "payload": BASE64_STANDARD.encode(&payload)});
    let json = Bytes::from(serde_json::json!({"stream": STREAM, "messages": [message]}).to_string());
    let request = PublishRequest {
        stream: STREAM.to_owned(),
        messages: vec![Message::new(SUBJECT, payload.clone()).into()],
        ..PublishRequest::default()
    };

    let mut times = [Histogram::new(3)?, Histogram::new(3)?, Histogram::new(3)?];
    let mut sent = 0;
    for duration in [lab.warmup, lab.measure] {
        times.iter_mut().for_each(Histogram::reset);
        let [raw, connect, grpc] = &mut times;
        let begin = Instant::now();
        while begin.elapsed() < duration {
            timed(raw, http.post(&path, "application/octet-stream", payload.clone())).await??;
            timed(connect, http.post(CONNECT_PATH, "application/json", json.clone())).await??;
            timed(grpc, stub.publish(request.clone())).await??;
            sent += 3;
        }
    }
    check_stored(&server, sent).await?;
    let [raw, connect, grpc] = times.each_ref().map(RunResult::from_latencies);
    Ok(raw
        .with_metric("connect", connect.value)
        .with_metric("grpc", grpc.value))
}

async fn timed<T>(micros: &mut Histogram<u64>, call: impl Future<Output = T>) -> Result<T> {
    let begin = Instant::now();
    let output = call.await;
    micros.record(u64::try_from(begin.elapsed().as_micros())?)?;
    Ok(output)
}

/// Compares the servers' CPU time per message in unary calls and in sessions, with the same batch size.
pub async fn batch_cpu(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", MESSAGE_BYTES);
    rows.condition("batch_messages", BATCH_MESSAGES);
    rows.condition("connections", PUBLISHERS);
    rows.condition("calls_per_connection", CALLS);
    for replicas in [1, 3] {
        let mut rounds = Rounds::default();
        for (system, lab) in lab.builds() {
            rounds.add(system, move |_| batches(lab, replicas, system));
        }
        rounds.add(SESSION, move |_| batches(lab, replicas, SESSION));
        let outcome = rounds.run(lab, "msg/s").await?;
        let row = format!("{name}/r{replicas}");
        outcome.push(&mut rows, &row, SESSION, None, None);
        outcome.push_cpu(&mut rows, &row, SESSION);
        rows.target(Goal::RatioAtMost(2.0), None);
        outcome.push_baseline(&mut rows, &row);
    }
    Ok(rows.done())
}

async fn batches(lab: &Lab, replicas: usize, system: &str) -> Result<RunResult> {
    let server = Server::with_stream(lab, replicas).await?;
    let meter = Meter::new(PUBLISHERS);
    let mut tasks = JoinSet::new();
    for n in 0..PUBLISHERS {
        // Unlike a stub, the client follows the leader and retries when the server is overloaded.
        let client = server.client().await?;
        let payloads = Payloads::new(MESSAGE_BYTES, n as u64);
        if system == SESSION {
            let counted = meter.clone();
            let builder = client.publisher(STREAM).batch_messages(BATCH_MESSAGES);
            let builder = builder.on_batch(move |report| counted.add(n, u64::from(report.messages)));
            tasks.spawn(publish(
                builder.open().await?,
                payloads,
                Subjects::new(STREAM, 1),
                meter.clone(),
            ));
        } else {
            for _ in 0..CALLS {
                tasks.spawn(publish_unary(client.clone(), payloads.clone(), meter.clone(), n));
            }
        }
    }
    let mut cpu = Vec::new();
    let (rate, messages) = meter.measure(lab.warmup, lab.measure, || cpu.push(server.cpu())).await;
    let sent = tasks.join_all().await.into_iter().sum::<Result<u64>>()?;
    check_stored(&server, sent).await?;
    RunResult::new(rate).with_cpu(cpu, messages)
}

/// Publishes one batch at a time until the meter stops. Returns the number of messages sent.
async fn publish_unary(client: Client, payloads: Payloads, meter: Meter, publisher: usize) -> Result<u64> {
    let (mut sent, count) = (0, u64::from(BATCH_MESSAGES));
    while !meter.stopped() {
        let messages = (sent..sent + count).map(|n| Message::new(SUBJECT, payloads.nth(n)));
        client.publish(STREAM, messages.collect(), None).await?;
        meter.add(publisher, count);
        sent += count;
    }
    Ok(sent)
}
