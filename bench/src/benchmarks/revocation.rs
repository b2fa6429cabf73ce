//! The time until a key that is revoked in its home region stops working in the other region.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mainstem_client::proto::{AccessMode, Action, Credential, Grant, ProtectRegionRequest, UpdateUserRequest, User};
use mainstem_client::{ApiKey, Client, ClientConfig, Start};

use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::regions::{Regions, rows_of, until};
use crate::report::{Goal, Row};

const USER: &str = "app";
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Closes the cluster, and returns an administrator's client.
async fn close(server: &Server) -> Result<Client> {
    let (client, key) = (server.client().await?, ApiKey::generate());
    let admin = User {
        name: "admin".into(),
        roles: vec!["admin".into()],
        credentials: vec![Credential::from(&key)],
        ..User::default()
    };
    client.create_user(admin).await?;
    let client = client.with_key(key)?;
    client.set_access_mode(AccessMode::Closed).await?;
    Ok(client)
}

/// Adds a key at home, opens a reader with it on each node of `other`, and revokes the key after `pause`. Returns the
/// time until every node has ended its reader and rejects the key.
async fn revoke_key(home: &Client, other: &Server, pause: Duration) -> Result<Duration> {
    let key = ApiKey::generate();
    let mut add = UpdateUserRequest {
        name: USER.into(),
        ..UpdateUserRequest::default()
    };
    let mut remove = add.clone();
    add.add_credentials.push(Credential::from(&key));
    remove.remove_credentials.push(key.id().to_owned());
    home.update_user(add).await?;
    let mut rejections = Vec::new();
    for node in other.nodes() {
        let mut config = ClientConfig::new([node.client_address().context("a node is not ready")?.to_owned()]);
        config.learn_nodes = false;
        let client = Client::new(config)?.with_key(key.clone())?;
        until("the key works", || async { Ok(client.who_am_i().await.is_ok()) }).await?;
        let mut reader = client.reader(STREAM).from(Start::Beginning).open().await?;
        reader.next().await?;
        rejections.push(async move {
            for error in [reader.next().await.err(), client.who_am_i().await.err()] {
                let error = error.context("a revoked key was accepted")?;
                ensure!(error.is_access_denied(), "with a revoked key: {error}");
            }
            anyhow::Ok(())
        });
    }
    tokio::time::sleep(pause).await;
    let begin = Instant::now();
    home.update_user(remove).await?;
    let rejected = tokio::time::timeout(REVOCATION_TIMEOUT, futures_util::future::try_join_all(rejections));
    rejected.await.context("a reader outlived its key")??;
    Ok(begin.elapsed())
}

pub async fn delay(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let count: u32 = if lab.quick { 2 } else { 10 };
    let regions = Regions::sharing(lab).await?;
    regions.create().await?;
    regions.eu.publish_one(STREAM).await?;
    regions.mirror().await?;
    regions.mirrored(1).await?;
    let (eu, us) = (close(&regions.eu).await?, close(&regions.us).await?);
    let policy = ProtectRegionRequest {
        cluster: "eu".into(),
        patterns: vec![STREAM.into()],
        ..ProtectRegionRequest::default()
    };
    us.protect_region(policy).await?;
    let user = User {
        name: USER.into(),
        grants: vec![Grant {
            actions: vec![Action::Read.into()],
            stream: STREAM.into(),
            subjects: vec![">".into()],
            ..Grant::default()
        }],
        ..User::default()
    };
    eu.create_user(user).await?;
    let mut delays = Vec::new();
    for n in 0..count {
        // Vary the pause, so that the revocations do not stay in phase with a periodic exchange.
        let delay = revoke_key(&eu, &regions.us, Duration::from_secs(1) * n / count).await?;
        eprintln!("  revocation {}: {delay:.2?}", n + 1);
        delays.push(delay.as_secs_f64());
    }
    let (worst, target) = (delays.iter().copied().fold(0.0, f64::max), Some(Goal::ValueAtMost(2.0)));
    let mut rows = rows_of(lab, name, delays.len());
    rows.push(name, "s", &delays, None, target, None);
    rows.push(&format!("{name}/worst"), "s", &[worst], None, target, None);
    Ok(rows.done())
}
