//! A rolling restart under full load.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mainstem_client::{Client, Message, PendingAck};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::lab::{Lab, millis};
use crate::mainstem::{STREAM, Server, node_name};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows, number};

const NODES: usize = 3;
const MESSAGE_BYTES: usize = 1024;
/// Maximum number of outstanding acks.
const IN_FLIGHT_MAX: usize = 100_000;

/// Publishes at full speed until stopped, and records the longest gap between acks. Returns the number of acknowledged
/// messages.
async fn publish(client: Client, stop: CancellationToken, longest_us: Arc<AtomicU64>) -> Result<u64> {
    let publisher = client.publisher(STREAM).open().await?;
    let (sent, mut waiting) = mpsc::channel(IN_FLIGHT_MAX);
    let count = tokio::spawn(async move {
        let (mut acknowledged, mut last) = (0, Instant::now());
        while let Some(ack) = waiting.recv().await {
            let ack: PendingAck = ack;
            let ack = ack.await?;
            acknowledged += 1;
            ensure!(ack.sequence == Some(acknowledged), "message {acknowledged}: {ack:?}");
            longest_us.fetch_max(last.elapsed().as_micros() as u64, Ordering::Relaxed);
            last = Instant::now();
        }
        Ok(acknowledged)
    });
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    let mut number = 0;
    while !stop.is_cancelled() {
        let message = Message::new(format!("{STREAM}.0"), payloads.nth(number));
        if sent.send(publisher.publish(&message).await?).await.is_err() {
            break;
        }
        number += 1;
    }
    drop(sent);
    let acknowledged = count.await??;
    publisher.close().await?;
    Ok(acknowledged)
}

/// Restarts each node with the commands from `docs/operate/scale-and-upgrade.md`.
pub async fn restart(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let rounds = if lab.quick { 1 } else { 3 };
    let mut server = Server::with_stream(lab, NODES).await?;
    let (stop, longest_us) = (CancellationToken::new(), Arc::new(AtomicU64::new(0)));
    let publishing = tokio::spawn(publish(server.client().await?, stop.clone(), longest_us.clone()));
    let mut longest = Vec::new();
    for _ in 0..rounds {
        for node in 0..NODES {
            tokio::time::sleep(Duration::from_secs(2)).await;
            longest_us.store(0, Ordering::Relaxed);
            let node_name = node_name(node);
            server
                .command(lab, &["node", "drain", &node_name, "--leaders-only"])
                .await?;
            server.stop(node).await?;
            server.restart(node).await?;
            server.command(lab, &["node", "undrain", &node_name]).await?;
            let healthy = ["cluster", "health", "--exit-when-healthy", "--nodes", "3"];
            server.command(lab, &healthy).await?;
            longest.push(millis(Duration::from_micros(longest_us.load(Ordering::Relaxed))));
            eprintln!(
                "  {node_name}: longest gap between acks {} ms",
                number(longest[longest.len() - 1])
            );
        }
    }
    stop.cancel();
    let acknowledged = publishing.await??;
    let stored = server.stored(STREAM).await?.messages;
    ensure!(
        stored == acknowledged,
        "{stored} messages stored, {acknowledged} acknowledged"
    );
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("restarts", longest.len());
    rows.condition("replicas", NODES);
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("publishers", "1, at full speed, from a client that knows all nodes");
    rows.condition(
        "counted",
        "all messages stored once, in order, and every publish succeeds",
    );
    let worst = longest.iter().copied().max_by(f64::total_cmp);
    rows.push(name, "ms", worst.as_slice(), None, Some(Goal::ValueBelow(1000.0)), None);
    rows.note(format!(
        "the longest time between two acknowledgements, of {} restarts",
        longest.len()
    ));
    Ok(rows.done())
}
