//! The cost of authenticating unary calls with a token instead of an API key.

use anyhow::{Result, ensure};
use mainstem_client::proto::{AccessMode, Credential, User};
use mainstem_client::{ApiKey, Client, Message};
use mainstem_harness::access::user;
use mainstem_harness::tokens::{Provider, token_credential};
use serde_json::json;
use tokio::time::Instant;

use crate::lab::Lab;
use crate::load::settle;
use crate::mainstem::{STREAM, Server};
use crate::report::{Baseline, Goal, Row, Rows};

const CALLERS: usize = 16;
const MESSAGE_BYTES: usize = 128;
/// Makes the token about as long as that of a Kubernetes service account.
const PADDING_BYTES: usize = 500;

async fn publish_until(client: &Client, end: Instant) -> Result<u64> {
    let mut calls = 0;
    while Instant::now() < end {
        let message = Message::new(format!("{STREAM}.a"), vec![0_u8; MESSAGE_BYTES]);
        client.publish(STREAM, vec![message], None).await?;
        calls += 1;
    }
    Ok(calls)
}

/// Publishes from all clients for `duration`, and returns the number of calls.
async fn publish(clients: &[Client], duration: std::time::Duration) -> Result<u64> {
    let (end, mut callers) = (Instant::now() + duration, Vec::new());
    for client in clients {
        callers.push(publish_until(client, end));
    }
    Ok(futures_util::future::try_join_all(callers).await?.into_iter().sum())
}

/// Returns the server's CPU time per call in nanoseconds.
async fn cpu_per_call(lab: &Lab, server: &Server, clients: &[Client]) -> Result<f64> {
    publish(clients, lab.warmup).await?;
    let before = server.cpu()?;
    let calls = publish(clients, lab.measure).await?;
    ensure!(calls > 0, "no call completed during the measurement");
    Ok((server.cpu()? - before).as_secs_f64() * 1e9 / calls as f64)
}

pub async fn unary_cost(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    settle(lab.scratch()).await?;
    let (server, provider) = (Server::with_stream(lab, 1).await?, Provider::start().await);
    let (client, admin_key, key) = (server.client().await?, ApiKey::generate(), ApiKey::generate());
    client.add_issuer(provider.issuer("sso")).await?;
    let admin = User {
        roles: vec!["admin".into()],
        credentials: vec![Credential::from(&admin_key)],
        ..user("admin", &[])
    };
    let publisher = User {
        credentials: vec![Credential::from(&key), token_credential("sso:sub=pod")],
        ..user("publisher", &["publish *"])
    };
    client.create_user(admin).await?;
    client.create_user(publisher).await?;
    client.with_key(admin_key)?.set_access_mode(AccessMode::Closed).await?;

    let token = provider.sign("pod", json!({"padding": "Az09-_".repeat(PADDING_BYTES / 6)}));
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), &token)?;
    let (mut key_clients, mut token_clients) = (Vec::new(), Vec::new());
    for _ in 0..CALLERS {
        key_clients.push(client.with_key(key.clone())?);
        token_clients.push(client.with_token_file(file.path())?);
    }
    let (mut with_key, mut with_token) = (Vec::new(), Vec::new());
    for round in 0..lab.rounds {
        for has_token in [round % 2 == 1, round % 2 == 0] {
            let (label, clients, rounds) = if has_token {
                ("token", &token_clients, &mut with_token)
            } else {
                ("API key", &key_clients, &mut with_key)
            };
            let nanos = cpu_per_call(lab, &server, clients).await?;
            eprintln!("  round {}: {label:<8} {nanos:>8.0} ns per call", round + 1);
            rounds.push(nanos);
        }
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", MESSAGE_BYTES);
    rows.condition("callers", CALLERS);
    rows.condition("token_bytes", token.len());
    let against = Baseline {
        name: "an API key",
        rounds: &with_key,
    };
    rows.push(
        name,
        "ns",
        &with_token,
        Some(against),
        Some(Goal::RatioAtMost(1.05)),
        None,
    );
    rows.note("the server's CPU time per unary publish");
    Ok(rows.done())
}
