//! Consumer throughput with several clients and an ack for each message.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Result, ensure};
use mainstem_client::Client;
use mainstem_client::proto::ConsumerSpec;
use tokio::task::JoinSet;

use crate::compare::{Rounds, RunResult};
use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::nats::{NatsServer, unavailable_reason};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};

const MESSAGE_BYTES: usize = 128;
const NODES: usize = 3;
pub const CLIENTS: usize = 4;

/// Both servers hold the same messages. Each round uses a new consumer and ends when every message is acknowledged.
pub async fn with_acks(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let messages = lab.variant.messages(if lab.quick { 20_000 } else { 400_000 });
    let nats_missing = unavailable_reason(lab, false);
    let mut servers = Vec::new();
    for (system, lab) in lab.builds() {
        let started = Server::with_stream(lab, NODES).await?;
        started.fill(STREAM, MESSAGE_BYTES, messages, 1).await?;
        servers.push((system, started));
    }
    let mut nats = None;
    if lab.includes("nats-default") && nats_missing.is_none() {
        let mut started = NatsServer::start(lab, false, NODES).await?;
        started.fill(&Payloads::new(MESSAGE_BYTES, 0), messages).await?;
        nats = Some(started);
    }
    let mut rounds = Rounds::default();
    for (system, server) in &servers {
        rounds.add(system, move |round| async move {
            let before = server.cpu();
            let rate = consume(server, &format!("c{round}"), messages).await?;
            RunResult::new(rate).with_cpu(vec![before, server.cpu()], messages)
        });
    }
    if let Some(nats) = &nats {
        rounds.add("nats-default", move |round| async move {
            let before = nats.cpu();
            let rate = nats.consume(&format!("c{round}"), CLIENTS, messages).await?;
            RunResult::new(rate).with_cpu(vec![before, nats.cpu()], messages)
        });
    }
    let outcome = rounds.run(lab, "msg/s").await?;

    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("messages", messages);
    rows.condition("replicas", NODES);
    rows.condition("clients", format!("{CLIENTS}, each with its own connection"));
    let (target, stretch) = (Goal::RatioAtLeast(3.0), Goal::RatioAtLeast(10.0));
    outcome.push(&mut rows, name, "nats-default", Some(target), Some(stretch));
    if let Some(why) = nats_missing {
        rows.note(why);
    }
    outcome.push_cpu(&mut rows, name, "nats-default");
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}

async fn consume(server: &Server, name: &str, messages: u64) -> Result<f64> {
    let client = server.client().await?;
    let spec = ConsumerSpec {
        name: name.to_owned(),
        ..ConsumerSpec::default()
    };
    client.create_consumer(STREAM, spec).await?;
    let done = Arc::new(AtomicU64::new(0));
    let begin = Instant::now();
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        clients.spawn(run_client(
            server.reading_client().await?,
            name.to_owned(),
            done.clone(),
            messages,
        ));
    }
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    let elapsed = begin.elapsed();
    let consumer = client.get_consumer(STREAM, name).await?;
    let acknowledged: u64 = consumer.shards.iter().map(|shard| shard.acknowledged).sum();
    ensure!(
        acknowledged == messages,
        "{acknowledged} of {messages} messages are acknowledged"
    );
    client.delete_consumer(STREAM, name).await?;
    Ok(messages as f64 / elapsed.as_secs_f64())
}

async fn run_client(client: Client, name: String, done: Arc<AtomicU64>, messages: u64) -> Result<()> {
    let mut consumer = client.consumer(STREAM, name).prefetch(10_000).open().await?;
    while done.load(Ordering::Relaxed) < messages {
        let next = tokio::time::timeout(std::time::Duration::from_millis(50), consumer.next());
        if let Ok(Some(message)) = next.await.unwrap_or(Ok(None)) {
            message.ack();
            done.fetch_add(1, Ordering::Relaxed);
        }
    }
    consumer.close().await?;
    Ok(())
}
