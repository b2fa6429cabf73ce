//! Tests of the NATS listener with the async-nats client.

mod consumers;
mod core;
mod default_replicas;
mod grants;
pub mod ledger;
mod publishes;
mod push;
mod regions;
mod stalls;
mod workers;

use std::path::Path;
use std::time::Duration;

use async_nats::jetstream::{self, stream};
use async_nats::{Client, ConnectOptions};
use futures_util::{Stream, StreamExt as _};

use crate::harness::TIMEOUT;
use crate::harness::cluster::Cluster;
use crate::harness::node::{Node, Options};

pub fn with_listener(options: Options) -> Options {
    options.flag("--nats-listen", "127.0.0.1:0")
}

fn address(ports_file: &Path) -> Option<String> {
    let ports: serde_json::Value = serde_json::from_slice(&std::fs::read(ports_file).ok()?).ok()?;
    Some(ports["nats"].as_str()?.to_owned())
}

async fn connect(node: &Node) -> Client {
    let options = ConnectOptions::new()
        .request_timeout(Some(TIMEOUT))
        .connection_timeout(TIMEOUT);
    options.connect(address(&node.ports_file()).unwrap()).await.unwrap()
}

pub async fn jetstream(node: &Node) -> jetstream::Context {
    jetstream::ContextBuilder::new()
        .timeout(TIMEOUT)
        .build(connect(node).await)
}

async fn start_node() -> Node {
    Node::start(with_listener(Options::plain())).await
}

async fn start_cluster() -> Cluster {
    Cluster::start(3, with_listener(Options::plain())).await
}

pub fn config(name: &str, num_replicas: usize) -> stream::Config {
    stream::Config {
        name: name.into(),
        subjects: vec![format!("{name}.>")],
        num_replicas,
        ..Default::default()
    }
}

async fn next<T>(messages: &mut (impl Stream<Item = T> + Unpin)) -> T {
    tokio::time::timeout(TIMEOUT, messages.next())
        .await
        .expect("no message arrived")
        .unwrap()
}

/// Waits until the publisher's node knows the subscriber's earlier subscriptions.
async fn wait_for_route(publisher: &Client, subscriber: &Client) {
    let subject = subscriber.new_inbox();
    let mut probes = subscriber.subscribe(subject.clone()).await.unwrap();
    crate::harness::until("a message crosses the route", async || {
        publisher.publish(subject.clone(), "".into()).await.unwrap();
        tokio::time::timeout(Duration::from_millis(50), probes.next())
            .await
            .is_ok()
    })
    .await;
}
