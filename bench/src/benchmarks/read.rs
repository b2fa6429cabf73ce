//! Throughput of reading a stream from the beginning.

use anyhow::Result;

use crate::compare::{Rounds, RunResult};
use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::nats::{NatsServer, unavailable_reason};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};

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
    let mut rounds = Rounds::default();
    if let Some(server) = &server {
        rounds.add("mainstem", move |_| async move {
            server.read(payloads, messages).await.map(RunResult::new)
        });
    }
    if let Some(nats) = &nats {
        rounds.add("nats-default", move |_| async move {
            nats.read(payloads, messages, pull).await.map(RunResult::new)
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
    rows.condition("mainstem.credit", "the reader's default: 16 MiB");
    let (target, stretch) = (Goal::RatioAtLeast(5.0), Goal::RatioAtLeast(10.0));
    outcome.push(&mut rows, name, "nats-default", Some(target), Some(stretch));
    if let Some(why) = nats_missing {
        rows.note(why);
    }
    Ok(rows.done())
}
