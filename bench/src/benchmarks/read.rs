//! Throughput of reading a stream from the beginning.

use anyhow::Result;

use crate::compare::{Measure, run_alternating};
use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::nats::{NatsServer, unavailable_reason};
use crate::payload::Payloads;
use crate::report::{Baseline, Goal, Row, Rows};

const MESSAGE_BYTES: usize = 128;

/// Both servers hold the same messages and are read alternately. nats-server uses the faster of its push and pull
/// ordered consumers.
pub async fn from_the_beginning(lab: &Lab, name: &str, nodes: usize) -> Result<Vec<Row>> {
    let messages: u64 = if lab.quick { 100_000 } else { 2_000_000 };
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    let own_part = lab.includes("mainstem");
    let nats_missing = unavailable_reason(lab, false);
    let nats_part = lab.includes("nats-default") && nats_missing.is_none();

    let mut server = None;
    if own_part {
        let started = Server::with_stream(lab, nodes).await?;
        started.fill(STREAM, MESSAGE_BYTES, messages, 1).await?;
        server = Some(started);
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
    let mainstem_run = server
        .as_ref()
        .map(|server| -> Measure<'_> { Box::new(move |_| Box::pin(server.read(payloads, messages))) });
    let nats_run = nats
        .as_ref()
        .map(|nats| -> Measure<'_> { Box::new(move |_| Box::pin(nats.read(payloads, messages, pull))) });
    let [own, its] = run_alternating(lab, "msg/s", mainstem_run, nats_run).await?;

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
    rows.condition("mainstem.credit", "the reader's default: 16 MiB");
    let against = Some(Baseline {
        name: "nats-default",
        rounds: &its,
    });
    rows.push(
        name,
        "msg/s",
        &own,
        against,
        Some(Goal::RatioAtLeast(5.0)),
        Some(Goal::RatioAtLeast(10.0)),
    );
    if let Some(why) = nats_missing {
        rows.note(why);
    }
    Ok(rows.done())
}
