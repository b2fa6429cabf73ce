//! Pipelines numbered JetStream publishes during faults, and checks their outcomes against the stream.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::jetstream::consumer::pull::OrderedConfig;
use async_nats::{ConnectOptions, StatusCode};
use futures_util::StreamExt as _;
use tokio_util::task::AbortOnDropHandle;

use super::{address, config, jetstream, next};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::until;

pub const STREAM: &str = "ledger";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Stored(u64),
    /// Status 503, which clients retry automatically.
    NotStored,
    Unknown,
}

/// By payload, which is `CONNECTION.NUMBER`.
type Outcomes = Arc<Mutex<HashMap<String, Outcome>>>;

pub struct Ledger {
    outcomes: Outcomes,
    publishers: Vec<AbortOnDropHandle<()>>,
}

/// Publishes over one connection until it ends.
async fn publish(ports_file: &std::path::Path, outcomes: &Outcomes) -> Option<()> {
    let client = ConnectOptions::new()
        .ignore_discovered_servers()
        .connect(address(ports_file)?)
        .await
        .ok()?;
    let (connection, inbox) = (rand::random::<u64>(), client.new_inbox());
    let mut acks = client.subscribe(format!("{inbox}.*")).await.ok()?;
    let (mut number, mut ticks) = (0u64, tokio::time::interval(Duration::from_millis(100)));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while client.connection_state() == async_nats::connection::State::Connected {
        tokio::select! {
            _ = ticks.tick() => for _ in 0..5 {
                number += 1;
                let payload = format!("{connection}.{number}").into();
                client.publish_with_reply("ledger.a", format!("{inbox}.{number}"), payload).await.ok()?;
            },
            Some(ack) = acks.next() => {
                let outcome = if ack.status == Some(StatusCode::NO_RESPONDERS) {
                    Outcome::NotStored
                } else {
                    let body: serde_json::Value = serde_json::from_slice(&ack.payload).unwrap();
                    body["seq"].as_u64().filter(|sequence| *sequence > 0).map_or(Outcome::Unknown, Outcome::Stored)
                };
                let number = ack.subject.rsplit('.').next()?;
                outcomes.lock().unwrap().insert(format!("{connection}.{number}"), outcome);
            }
        }
    }
    Some(())
}

async fn keep_publishing(ports_file: PathBuf, outcomes: Outcomes) {
    loop {
        publish(&ports_file, &outcomes).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

impl Ledger {
    /// Starts one publisher for each node.
    pub async fn start(cluster: &Cluster) -> Self {
        let context = jetstream(&cluster[0]).await;
        until("the stream exists", async || {
            context.create_stream(config(STREAM, 3)).await.is_ok()
        })
        .await;
        let outcomes = Outcomes::default();
        let spawn =
            |node: &Node| AbortOnDropHandle::new(tokio::spawn(keep_publishing(node.ports_file(), outcomes.clone())));
        Self {
            publishers: cluster.nodes.iter().map(spawn).collect(),
            outcomes,
        }
    }

    pub fn count(&self, is_counted: impl Fn(&Outcome) -> bool) -> usize {
        self.outcomes
            .lock()
            .unwrap()
            .values()
            .filter(|outcome| is_counted(outcome))
            .count()
    }

    pub async fn wait_for_acks(&self) {
        let acks = || self.count(|outcome| matches!(outcome, Outcome::Stored(_)));
        let before = acks();
        until("NATS publishes are acknowledged", async || acks() >= before + 30).await;
    }

    /// Checks that each connection's numbers ascend, that every ack is true, and that no rejected message is stored.
    pub async fn verify(mut self, cluster: &mut Cluster) {
        self.wait_for_acks().await;
        self.publishers.clear();
        let (outcomes, reader) = (self.outcomes.lock().unwrap().clone(), cluster.awake()[0]);
        let stream = jetstream(&cluster[reader])
            .await
            .get_stream_no_info(STREAM)
            .await
            .unwrap();
        let mut consumer = None;
        until("the stream can be read", async || {
            consumer = stream.create_consumer(OrderedConfig::default()).await.ok();
            consumer.is_some()
        })
        .await;
        let mut messages = consumer.unwrap().messages().await.unwrap();
        let (mut stored, mut last_numbers, mut pending) = (HashMap::new(), HashMap::new(), 1);
        while pending > 0 {
            let message = next(&mut messages).await.unwrap();
            let (info, payload) = (message.info().unwrap(), str::from_utf8(&message.payload).unwrap());
            let (connection, number) = payload.split_once('.').unwrap();
            let number: u64 = number.parse().unwrap();
            let previous = last_numbers.insert(connection.to_owned(), number);
            assert!(previous < Some(number), "{payload} is stored after {previous:?}");
            stored.insert(payload.to_owned(), info.stream_sequence);
            pending = info.pending;
        }
        for (payload, outcome) in outcomes.into_iter().filter(|(_, outcome)| *outcome != Outcome::Unknown) {
            assert_eq!(
                stored
                    .get(&payload)
                    .copied()
                    .map_or(Outcome::NotStored, Outcome::Stored),
                outcome,
                "{payload}"
            );
        }
    }
}
