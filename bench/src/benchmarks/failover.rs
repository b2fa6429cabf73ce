//! Unavailability of a shard when its leader is killed or transfers leadership.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mainstem_client::{Client, Message, Publisher, Target};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::lab::{Lab, millis};
use crate::mainstem::{STREAM, Server};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows, number};

const NODES: usize = 3;
const MESSAGE_BYTES: usize = 128;
/// Longer than any expected measurement.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The last ack of the publishing loop.
#[derive(Debug, Clone, Copy)]
struct Acked {
    sequence: u64,
    term: u64,
    at: Instant,
}

/// A task that publishes continuously, waiting for each ack.
struct PublishLoop {
    acked: watch::Receiver<Acked>,
    stop: CancellationToken,
    task: JoinHandle<Result<u64>>,
}

impl PublishLoop {
    async fn start(client: &Client) -> Result<Self> {
        let publisher = client.publisher(STREAM).open().await?;
        let begin = Acked {
            sequence: 0,
            term: 0,
            at: Instant::now(),
        };
        let (latest, acked) = watch::channel(begin);
        let stop = CancellationToken::new();
        let task = tokio::spawn(publish(publisher, latest, stop.clone()));
        let mut started = Self { acked, stop, task };
        started.after(0).await?;
        Ok(started)
    }

    /// Waits for the first ack of a later term.
    async fn after(&mut self, term: u64) -> Result<Acked> {
        let later = self.acked.wait_for(|acked| acked.term > term);
        match tokio::time::timeout(TIMEOUT, later).await {
            Ok(Ok(acked)) => Ok(*acked),
            // The task has exited, and `end` returns its error.
            Ok(Err(_)) => {
                self.stop.cancel();
                anyhow::bail!("the publishing loop has ended")
            }
            Err(_) => anyhow::bail!("no ack from a new leader within {TIMEOUT:?}"),
        }
    }

    fn last(&self) -> Acked {
        *self.acked.borrow()
    }

    /// Stops the loop and returns the number of acknowledged messages.
    async fn end(self) -> Result<u64> {
        self.stop.cancel();
        self.task.await?
    }
}

async fn publish(publisher: Publisher, latest: watch::Sender<Acked>, stop: CancellationToken) -> Result<u64> {
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    let mut sent = 0;
    while !stop.is_cancelled() {
        let message = Message::new(format!("{STREAM}.0"), payloads.nth(sent));
        let ack = publisher.publish(&message).await?.await?;
        sent += 1;
        ensure!(
            ack.sequence == Some(sent),
            "message {sent} was stored at {:?}",
            ack.sequence
        );
        latest.send_replace(Acked {
            sequence: sent,
            term: ack.term,
            at: Instant::now(),
        });
    }
    publisher.close().await?;
    Ok(sent)
}

async fn cluster(lab: &Lab) -> Result<(Server, Client)> {
    let server = Server::with_stream(lab, NODES).await?;
    let client = server.client().await?;
    Ok((server, client))
}

fn rows_of(lab: &Lab, name: &str, times: usize) -> Rows {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("rounds", times);
    rows.condition("replicas", NODES);
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("shards", 1);
    rows.condition("publishers", "1, sequential, from a client that knows all nodes");
    rows.condition(
        "counted",
        "until the first ack of a later term; all messages stored once, in order, and every publish succeeds",
    );
    rows
}

/// Repeatedly kills the leader with SIGKILL during publishing.
pub async fn kills(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let kills = if lab.quick { 3 } else { 50 };
    let (mut server, client) = cluster(lab).await?;
    let mut publishing = PublishLoop::start(&client).await?;
    let mut seconds = Vec::new();
    for kill in 0..kills {
        let leader = server.leader(STREAM).await?;
        let before = publishing.last();
        let begin = Instant::now();
        server.kill(leader)?;
        let acked = publishing.after(before.term).await?;
        seconds.push((acked.at - begin).as_secs_f64());
        eprintln!(
            "  kill {:>2}: n{} led; next ack after {} ms, message {}",
            kill + 1,
            leader + 1,
            number(millis(acked.at - begin)),
            acked.sequence
        );
        server.restart(leader).await?;
        server.healthy().await?;
    }
    let acknowledged = publishing.end().await?;
    let stored = server.stored(STREAM).await?.messages;
    ensure!(
        stored == acknowledged,
        "{stored} messages stored, {acknowledged} acknowledged"
    );

    let mut rows = rows_of(lab, name, kills);
    rows.condition(
        "killed",
        "the shard leader's process, with SIGKILL; then restarted until the cluster is healthy",
    );
    rows.push(
        name,
        "s",
        &seconds,
        None,
        Some(Goal::ValueBelow(0.6)),
        Some(Goal::ValueBelow(0.25)),
    );
    rows.note(format!("the median of {kills} kills"));
    rows.push_worst(name, &seconds, 2.0);
    Ok(rows.done())
}

/// Repeatedly transfers leadership during publishing.
pub async fn step_downs(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let times = if lab.quick { 5 } else { 50 };
    let (server, client) = cluster(lab).await?;
    let mut publishing = PublishLoop::start(&client).await?;
    let (mut acked_ms, mut response_ms) = (Vec::new(), Vec::new());
    for _ in 0..times {
        let before = publishing.last();
        let shard = Target::Shard {
            stream: STREAM.to_owned(),
            index: 0,
        };
        let begin = Instant::now();
        client.step_down(shard, "").await?;
        response_ms.push(millis(begin.elapsed()));
        let acked = publishing.after(before.term).await?;
        acked_ms.push(millis(acked.at - begin));
        // Let the new leader get responses from its followers before the next transfer.
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    let acknowledged = publishing.end().await?;
    let stored = server.stored(STREAM).await?.messages;
    ensure!(
        stored == acknowledged,
        "{stored} messages stored, {acknowledged} acknowledged"
    );

    let mut rows = rows_of(lab, name, times);
    rows.push(
        name,
        "ms",
        &acked_ms,
        None,
        Some(Goal::ValueBelow(100.0)),
        Some(Goal::ValueBelow(30.0)),
    );
    rows.note("median time from the request to the new leader's first ack");
    rows.push(&format!("{name}/answer"), "ms", &response_ms, None, None, None);
    rows.note("time until the request returned");
    Ok(rows.done())
}
