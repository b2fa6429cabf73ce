//! Throughput of reading a stream from the beginning.

use std::time::Instant;

use anyhow::{Result, ensure};
use mainstem_client::proto::TailRequest;
use mainstem_client::proto::decoded_service_client::DecodedServiceClient;

use crate::compare::{Outcome, Rounds, RunResult};
use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::nats::{NatsServer, unavailable_reason};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};
use crate::variant::Variant;

const MESSAGE_BYTES: usize = 128;

/// The form in which Mainstem delivers messages.
#[derive(Clone, Copy)]
enum Format {
    Batches,
    Decoded,
}

pub async fn from_the_beginning(lab: &Lab, name: &str, nodes: usize) -> Result<Vec<Row>> {
    let (outcome, mut rows) = compare(lab, name, nodes, Format::Batches).await?;
    rows.target(Goal::RatioAtLeast(5.0), Some(Goal::RatioAtLeast(10.0)));
    outcome.push_cpu(&mut rows, name, "nats-default");
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}

/// Measures the CPU time to replay singly published messages.
pub async fn single_messages(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (outcome, mut rows) = compare(&lab.with_variant(Variant::SINGLE), name, 3, Format::Batches).await?;
    outcome.push_cpu(&mut rows, name, "nats-default");
    rows.target(Goal::RatioAtMost(0.8), Some(Goal::RatioAtMost(0.4)));
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}

/// Measures replay with generated stubs.
pub async fn decoded(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (outcome, mut rows) = compare(lab, name, 1, Format::Decoded).await?;
    rows.target(Goal::RatioAtLeast(1.0), None);
    outcome.push_cpu(&mut rows, name, "nats-default");
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}

/// Like [`Server::read`], with `DecodedService.Tail`.
async fn read_decoded(server: &Server, payloads: &Payloads, messages: u64) -> Result<f64> {
    let mut stub = DecodedServiceClient::new(server.nodes()[server.relay().unwrap_or(0)].channel().await?);
    let request = TailRequest {
        stream: STREAM.to_owned(),
        stop_at_tail: true,
        ..TailRequest::default()
    };
    let begin = Instant::now();
    let mut responses = stub.tail(request).await?.into_inner();
    let mut read = 0;
    while let Some(response) = responses.message().await? {
        for stored in response.messages {
            let is_intact = stored
                .message
                .is_some_and(|message| payloads.is_nth(read, &message.payload));
            read += 1;
            ensure!(
                stored.sequence == read,
                "got sequence {}, expected {read}",
                stored.sequence
            );
            ensure!(is_intact, "message {read} differs");
        }
    }
    ensure!(read == messages, "{read} messages read of {messages}");
    Ok(messages as f64 / begin.elapsed().as_secs_f64())
}

/// Both servers hold the same messages and are read alternately. nats-server uses the faster of its push and pull
/// ordered consumers. Returns the outcome and the row for the rate.
async fn compare(lab: &Lab, name: &str, nodes: usize, format: Format) -> Result<(Outcome, Rows)> {
    let messages = lab.variant.messages(if lab.quick { 100_000 } else { 2_000_000 });
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    let nats_missing = unavailable_reason(lab, false);
    let nats_part = lab.includes("nats-default") && nats_missing.is_none();

    let mut servers = Vec::new();
    for (system, lab) in lab.builds() {
        let started = Server::with_stream(lab, nodes).await?;
        started.fill(STREAM, MESSAGE_BYTES, messages, 1).await?;
        servers.push((system, started));
    }
    let mut nats = None;
    let mut pull = false;
    if nats_part {
        let mut started = NatsServer::start(lab, false, nodes).await?;
        started.fill(&payloads, messages).await?;
        let pushed = started.read(&payloads, messages, false).await?;
        let pulled = started.read(&payloads, messages, true).await?;
        pull = pulled > pushed;
        nats = Some(started);
    }

    let payloads = &payloads;
    let mut rounds = Rounds::default();
    for (system, server) in &servers {
        rounds.add(system, move |_| async move {
            let before = server.cpu();
            let rate = match format {
                Format::Batches => server.read(payloads, messages).await?,
                Format::Decoded => read_decoded(server, payloads, messages).await?,
            };
            RunResult::new(rate).with_cpu(vec![before, server.cpu()], messages)
        });
    }
    if let Some(nats) = &nats {
        rounds.add("nats-default", move |_| async move {
            let before = nats.cpu();
            let rate = nats.read(payloads, messages, pull).await?;
            RunResult::new(rate).with_cpu(vec![before, nats.cpu()], messages)
        });
    }
    let outcome = rounds.run(lab, "msg/s").await?;

    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("messages", messages);
    rows.condition("subjects", 1);
    rows.condition("shards", 1);
    rows.condition("replicas", nodes);
    rows.condition("readers", "1, every payload checked");
    rows.condition(
        "nats-default.consumer",
        if pull { "ordered, pulled" } else { "ordered, pushed" },
    );
    let credit = match format {
        Format::Batches => "the reader's default: 16 MiB",
        Format::Decoded => "tonic's default HTTP/2 window",
    };
    rows.condition("mainstem.credit", credit);
    outcome.push(&mut rows, name, "nats-default", None, None);
    if let Some(why) = nats_missing {
        rows.note(why);
    }
    Ok((outcome, rows))
}
