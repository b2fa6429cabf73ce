//! Reads that return a small part of a large stream, and whose cost should depend only on that part.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::StreamExt;
use mainstem_client::proto::ConsumerSpec;
use mainstem_client::{BucketSettings, Client};

use super::filter::read_matching;
use crate::compare::{Rounds, RunResult};
use crate::lab::{BASELINE, Lab, MAINSTEM, millis};
use crate::mainstem::{STREAM, Server};
use crate::nats::{LISTEN_FLAG, NatsServer};
use crate::payload::{Payloads, Subjects};
use crate::report::{Goal, Row, Rows};
use crate::variant::Variant;

const MESSAGE_BYTES: usize = 128;
/// A fast read is repeated for this long, so that background work does not dominate its CPU time.
const REPEAT_TIME: Duration = Duration::from_millis(250);
const MESSAGES_PER_CALL: u32 = 100;
const BUCKET: &str = "b";
const KEYS_PER_PREFIX: u64 = 10;

/// Compares a filtered read through a node without a replica with the same read at the leader.
pub async fn remote_filter(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    const SUBJECT: &str = "s.7";
    let lab = &lab.with_variant(Variant::REMOTE);
    let messages: u64 = if lab.quick { 50_000 } else { 1_000_000 };
    let subject_count = messages as usize / 50;
    let subjects = Subjects::new(STREAM, subject_count);
    let wanted = (0..messages).filter(|n| subjects.nth(*n) == SUBJECT).count() as u64;
    let mut servers = Vec::new();
    for (system, lab) in lab.builds() {
        let server = Server::with_stream(lab, 3).await?;
        server
            .fill_subjects(STREAM, MESSAGE_BYTES, messages, 1, subject_count)
            .await?;
        let local = server.client_of(server.leader(STREAM).await?).await?;
        let remote = server.reading_client().await?;
        servers.push((
            server,
            [(system.to_owned(), remote), (format!("{system}-local"), local)],
        ));
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", 3);
    rows.condition("messages", format!("{wanted} of {messages}"));
    for (kind, filter) in [("literal", SUBJECT), ("wildcard", "*.7")] {
        eprintln!("  {kind}:");
        let mut rounds = Rounds::default();
        for (server, clients) in &servers {
            for (system, client) in clients {
                rounds.add(system, move |_| async move {
                    let (before, begin, mut reads) = (server.cpu(), Instant::now(), 0);
                    while reads == 0 || begin.elapsed() < REPEAT_TIME {
                        read_matching(client, filter, SUBJECT, wanted).await?;
                        reads += 1;
                    }
                    RunResult::new(millis(begin.elapsed()) / reads as f64).with_cpu(vec![before, server.cpu()], reads)
                });
            }
        }
        let (outcome, row) = (rounds.run(lab, "ms").await?, format!("{name}/{kind}"));
        outcome.push_cpu(&mut rows, &row, &format!("{MAINSTEM}-local"));
        rows.target(Goal::RatioAtMost(2.0), None);
        outcome.push_baseline(&mut rows, &row);
    }
    Ok(rows.done())
}

/// Measures the bytes that the servers read per payload byte that `Pull` calls deliver from a backlog on disk.
pub async fn unary_consume(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (backlog, messages) = if lab.quick { (50_000, 1_000) } else { (500_000, 10_000) };
    let backlog = lab.variant.messages(backlog);
    let mut servers = Vec::new();
    for (system, lab) in lab.builds() {
        let mut server = Server::with_stream(lab, 1).await?;
        server.fill(STREAM, MESSAGE_BYTES, backlog, 1).await?;
        // The restart empties the server's caches.
        server.stop(0).await?;
        server.restart(0).await?;
        server.healthy().await?;
        servers.push((system, server));
    }
    let mut rounds = Rounds::default();
    for (system, server) in &servers {
        rounds.add(system, move |round| async move {
            let (client, consumer) = (server.reading_client().await?, format!("c{round}"));
            let spec = ConsumerSpec {
                name: consumer.clone(),
                ..ConsumerSpec::default()
            };
            client.create_consumer(STREAM, spec).await?;
            let (read, cpu) = (server.read_bytes()?, server.cpu());
            let delivered = consume(&client, &consumer, messages).await?;
            let amplification = (server.read_bytes()? - read) as f64 / (delivered as f64 * MESSAGE_BYTES as f64);
            RunResult::new(amplification).with_cpu(vec![cpu, server.cpu()], delivered)
        });
    }
    let outcome = rounds.run(lab, "B read/B").await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition(
        "messages",
        format!("{messages} of {backlog}, {MESSAGES_PER_CALL} per call"),
    );
    outcome.push_value(&mut rows, name, Some(Goal::ValueAtMost(20.0)));
    outcome.push_cpu(&mut rows, name, BASELINE);
    Ok(rows.done())
}

/// Consumes and acknowledges at least `messages` messages, and returns their number.
async fn consume(client: &Client, consumer: &str, messages: u64) -> Result<u64> {
    let mut delivered = 0;
    while delivered < messages {
        let mut acks = Vec::new();
        for pulled in client
            .pull(STREAM, consumer, MESSAGES_PER_CALL, Duration::from_secs(5))
            .await?
        {
            delivered += 1;
            let sequence = pulled.message.sequence;
            ensure!(sequence == delivered, "got sequence {sequence}, expected {delivered}");
            acks.push(pulled.to_ack());
        }
        ensure!(!acks.is_empty(), "the backlog ended after {delivered} messages");
        client.settle(&acks).await?;
    }
    Ok(delivered)
}

/// Measures a NATS watch and a gRPC listing of ten keys that are scattered over a large bucket.
pub async fn key_prefix(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let keys = lab.variant.messages(if lab.quick { 20_000 } else { 1_000_000 });
    let prefixes = keys / KEYS_PER_PREFIX;
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    let mut servers = Vec::new();
    for (system, lab) in lab.builds() {
        let server = Server::cluster_with(lab, 1, None, |_| vec![LISTEN_FLAG.to_owned()]).await?;
        let spec = BucketSettings::new().replicas(1).stream_spec(BUCKET);
        server.create_as(spec.clone()).await?;
        let publisher = server.publisher(&spec.name).await?;
        for key in 0..keys {
            let subject = format!("$KV.{BUCKET}.{}.{}", key % prefixes, key / prefixes);
            publisher.send(&subject, &payloads.nth(key)).await?;
        }
        publisher.close().await?;
        servers.push((system, NatsServer::from_mainstem(server)?));
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("keys", format!("{KEYS_PER_PREFIX} of {keys}"));
    for (kind, is_watch) in [("watch", true), ("list", false)] {
        eprintln!("  {kind}:");
        let mut rounds = Rounds::default();
        for (system, server) in &servers {
            rounds.add(system, move |round| {
                // Each read has its own prefix, far from the previous prefix.
                let prefix = (2 * round as u64 + u64::from(is_watch)) * 7_919 % prefixes;
                read_prefix(server, format!("{prefix}.*"), is_watch)
            });
        }
        let (outcome, row) = (rounds.run(lab, "MiB read").await?, format!("{name}/{kind}"));
        outcome.push_value(&mut rows, &row, None);
        outcome.push_cpu(&mut rows, &row, BASELINE);
    }
    Ok(rows.done())
}

async fn read_prefix(nats: &NatsServer, filter: String, is_watch: bool) -> Result<RunResult> {
    let server = nats.as_mainstem().context("not a Mainstem cluster")?;
    let (store, client) = (nats.bucket(BUCKET).await?, server.reading_client().await?);
    let (read, cpu) = (server.read_bytes()?, server.cpu());
    if is_watch {
        let mut watch = store.watch_with_history(&filter).await?;
        for _ in 0..KEYS_PER_PREFIX {
            watch.next().await.context("the watch ended early")??;
        }
    } else {
        let found = client.bucket(BUCKET).keys_matching(&filter).await?.len();
        ensure!(found as u64 == KEYS_PER_PREFIX, "{found} keys match {filter}");
    }
    let mebibytes = (server.read_bytes()? - read) as f64 / f64::from(1 << 20);
    RunResult::new(mebibytes).with_cpu(vec![cpu, server.cpu()], 1)
}
