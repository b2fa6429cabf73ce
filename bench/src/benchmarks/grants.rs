//! The cost of checking each published subject against a user's grants.

use anyhow::{Context, Result, ensure};
use mainstem_client::proto::{AccessMode, Action, Credential, Grant, User};
use mainstem_client::{ApiKey, Client, Message};
use tokio::task::JoinSet;

use crate::lab::Lab;
use crate::load::{Meter, settle};
use crate::mainstem::{PUBLISHERS, STREAM, Server, publish};
use crate::payload::{Payloads, Subjects};
use crate::report::{Baseline, Goal, Row, Rows};

const MESSAGE_BYTES: usize = 128;
/// Consecutive messages have different subjects, so the server cannot reuse a decision.
const SUBJECTS: usize = 1_000;
const SUBJECT_PREFIX: &str = "s.us.orders";
/// Only the last filter matches the messages, and together they cover only part of the stream.
const GRANTED: [&str; 3] = ["s.eu.orders.*", "s.us.invoices.>", "s.us.orders.*"];
const NOT_GRANTED: &str = "s.us.refunds.1";

/// Closes the cluster, and returns the key of a user who may publish to [`GRANTED`].
async fn close_cluster(server: &Server) -> Result<ApiKey> {
    let client = server.client().await?;
    let (admin_key, key) = (ApiKey::generate(), ApiKey::generate());
    let admin = User {
        name: "admin".into(),
        roles: vec!["admin".into()],
        credentials: vec![Credential::from(&admin_key)],
        ..User::default()
    };
    let grant = Grant {
        actions: vec![Action::Publish.into()],
        stream: STREAM.into(),
        subjects: GRANTED.map(String::from).into(),
        ..Grant::default()
    };
    let publisher = User {
        name: "publisher".into(),
        grants: vec![grant],
        credentials: vec![Credential::from(&key)],
        ..User::default()
    };
    client.create_user(admin).await?;
    client.create_user(publisher).await?;
    client.with_key(admin_key)?.set_access_mode(AccessMode::Closed).await?;
    Ok(key)
}

/// Fails unless the server checks the subjects that this client publishes.
async fn ensure_subjects_are_checked(client: &Client) -> Result<()> {
    let publisher = client.publisher(STREAM).open().await?;
    let published = async { publisher.publish(&Message::new(NOT_GRANTED, "denied")).await?.await };
    let error = published
        .await
        .err()
        .context("a subject without a grant was accepted")?;
    ensure!(error.is_access_denied(), "publishing to {NOT_GRANTED}: {error}");
    Ok(())
}

/// Publishes at full speed to a new server, and returns its CPU time per message in nanoseconds.
async fn cpu_per_message(lab: &Lab, with_grants: bool) -> Result<f64> {
    settle(lab.scratch()).await?;
    let server = Server::with_stream(lab, 1).await?;
    let mut clients = Vec::new();
    for _ in 0..PUBLISHERS {
        clients.push(server.client().await?);
    }
    if with_grants {
        let key = close_cluster(&server).await?;
        for client in &mut clients {
            *client = client.with_key(key.clone())?;
        }
        ensure_subjects_are_checked(&clients[0]).await?;
    }
    let meter = Meter::new(PUBLISHERS);
    let mut publishers = JoinSet::new();
    for (n, client) in clients.iter().enumerate() {
        let counted = meter.clone();
        let publisher = client
            .publisher(STREAM)
            .on_batch(move |report| {
                if report.outcome.is_ok() {
                    counted.add(n, u64::from(report.messages));
                }
            })
            .open()
            .await?;
        let payloads = Payloads::new(MESSAGE_BYTES, n as u64);
        let subjects = Subjects::new(SUBJECT_PREFIX, SUBJECTS);
        publishers.spawn(publish(publisher, payloads, subjects, meter.clone()));
    }
    let mut cpu = Vec::new();
    let (_, messages) = meter.measure(lab.warmup, lab.measure, || cpu.push(server.cpu())).await;
    let mut sent = 0;
    while let Some(done) = publishers.join_next().await {
        sent += done??;
    }
    let acknowledged = meter.total();
    ensure!(
        acknowledged == sent,
        "{sent} messages sent, {acknowledged} acknowledged"
    );
    ensure!(messages > 0, "no message was acknowledged during the measurement");
    let cpu = cpu.into_iter().collect::<Result<Vec<_>>>()?;
    Ok((cpu[1] - cpu[0]).as_secs_f64() * 1e9 / messages as f64)
}

pub async fn publish_cost(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (mut open, mut closed) = (Vec::new(), Vec::new());
    for round in 0..lab.rounds {
        for with_grants in [round % 2 == 1, round % 2 == 0] {
            let nanos = cpu_per_message(lab, with_grants).await?;
            let (label, rounds) = if with_grants {
                ("subject grants", &mut closed)
            } else {
                ("open cluster", &mut open)
            };
            eprintln!("  round {}: {label:<16} {nanos:>8.0} ns per message", round + 1);
            rounds.push(nanos);
        }
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", MESSAGE_BYTES);
    rows.condition("subjects", SUBJECTS);
    rows.condition("publishers", PUBLISHERS);
    rows.condition("grants", GRANTED.join(" "));
    let against = Baseline {
        name: "an open cluster",
        rounds: &open,
    };
    rows.push(name, "ns", &closed, Some(against), Some(Goal::RatioAtMost(1.05)), None);
    rows.note("the server's CPU time per acknowledged message");
    Ok(rows.done())
}
