//! One cluster, with the publishers, readers and consumers of the Rust client, and a NATS publisher.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream;
use mainstem::client::{Client, ClientConfig, ClientError, ConsumerConfig, Message, Start, proto};
use parking_lot::Mutex;

use super::api::Api;
use super::checks::eventually;
use super::history::{NO_REDELIVERY, ONE_WRITER};
use super::node::{CLIENT_PORT, NATS_PORT};
use super::world::World;
use crate::env::host;
use crate::env::net::MS;
use crate::env::sockets::address;
use crate::invariants::{Verdict, Violation, violation};

pub const STREAM: &str = "events";
const CONSUMER: &str = "worker";
const EXACTLY_ONCE: &str = "a publisher's messages are stored once and in order";
const SURVIVES: &str = "a session survives the faults";
/// Longer than any outage, so that no client times out.
pub const RETRY_FOR: Duration = Duration::from_secs(600);

/// Maximum time for which a pause or a partition can hold back a delivery.
const IN_FLIGHT_MAX: u64 = 10_000 * MS;

/// The observations of the clients.
#[derive(Default)]
struct Seen {
    /// The number of acknowledged messages of the library's publisher and of the NATS client.
    acked: [u64; 2],
    /// The payloads that the tailing reader has received, from sequence 1 on.
    read: Vec<String>,
    delivered: BTreeSet<u64>,
    /// The attempt and the time of each confirmed ack, by sequence.
    confirmed: BTreeMap<u64, (u32, u64)>,
}

#[derive(Clone)]
pub struct Clients {
    api: Api,
    seen: Arc<Mutex<Seen>>,
}

fn failed(error: impl std::fmt::Display) -> Violation {
    violation(SURVIVES, error.to_string())
}

impl From<ClientError> for Violation {
    fn from(error: ClientError) -> Self {
        failed(error)
    }
}

impl World {
    /// Runs all phases of a scenario with one cluster.
    pub fn run_sessions(&mut self) -> Verdict {
        self.bootstrap()?;
        let clients = Clients {
            api: self.api.clone(),
            seen: Arc::default(),
        };
        self.complete("setup", clients.clone().set_up())?;
        let publishers = [
            self.spawn_client(clients.clone().publish()),
            self.spawn_client(clients.clone().publish_with_nats()),
        ];
        self.spawn_client(clients.clone().follow());
        for _ in 0..2 {
            self.spawn_client(clients.clone().work());
        }
        (self.scenario.session_faults)(self, &clients)?;
        self.api.history().is_quiet = true;
        self.heal();
        self.run_until("last publishes", || publishers.iter().all(|task| task.is_finished()))?;
        self.complete("convergence check", clients.clone().converge())?;
        for no in 1..=self.nodes.len() {
            self.crash(no, true, 100 * MS)?;
        }
        self.complete("check after a power failure", clients.converge())
    }

    pub fn spawn_client(
        &mut self,
        client: impl Future<Output = Verdict> + Send + 'static,
    ) -> tokio::task::JoinHandle<()> {
        let api = self.api.clone();
        self.clients_deadline = Some(host::now());
        self.clients.spawn(async move {
            if let Err(violation) = client.await {
                api.history().violation.get_or_insert(violation);
            }
        })
    }
}

impl Clients {
    fn addresses(&self, port: u16) -> Vec<String> {
        let nodes = 1..=self.api.scenario.nodes[0];
        nodes.map(|no| address(no, port).to_string()).collect()
    }

    /// Returns the number of acknowledged messages of each publisher.
    pub fn acked(&self) -> [u64; 2] {
        self.seen.lock().acked
    }

    pub fn client(&self) -> Result<Client, ClientError> {
        let mut config = ClientConfig::new(self.addresses(CLIENT_PORT));
        config.retry_for = RETRY_FOR;
        Client::new(config)
    }

    async fn set_up(self) -> Verdict {
        let client = self.client()?;
        let spec = proto::StreamSpec {
            name: STREAM.into(),
            subjects: vec![format!("{STREAM}.>")],
            replicas: 3,
            ..Default::default()
        };
        eventually(|| async { Ok(client.create_stream(spec.clone()).await.map(drop)?) }).await?;
        let consumer = ConsumerConfig::new(CONSUMER).ack_wait(Duration::from_secs(3));
        client.create_consumer(STREAM, consumer.build()).await?;
        Ok(())
    }

    /// Publishes bursts without message IDs, so only the session's producer sequences prevent duplicates.
    async fn publish(self) -> Verdict {
        let publisher = self.client()?.publisher(STREAM).retry_for(RETRY_FOR).open().await?;
        let mut sent = 0;
        while !self.api.is_quiet() {
            let mut acks = Vec::new();
            for _ in 0..=self.api.random(5) {
                sent += 1;
                let message = Message::new(format!("{STREAM}.{}", sent % 7), payload(0, sent));
                acks.push((publisher.publish(&message).await?, message));
                self.api.pause(20).await;
            }
            for (ack, message) in acks {
                let since = host::now();
                ack.await?;
                if self.api.scenario.forgets_producer && host::now() > since + 300 * MS {
                    let next = self.client()?.publisher(STREAM).retry_for(RETRY_FOR).open().await?;
                    next.publish(&message).await?.await?;
                }
                self.seen.lock().acked[0] += 1;
            }
            self.api.pause(200).await;
        }
        Ok(publisher.close().await?)
    }

    async fn publish_with_nats(self) -> Verdict {
        let options = async_nats::ConnectOptions::new().retry_on_initial_connect();
        let connected = options.connect(self.addresses(NATS_PORT)).await;
        let context = jetstream::new(connected.map_err(failed)?);
        for number in 1.. {
            if self.api.is_quiet() {
                break;
            }
            let attempt = async || {
                let mut headers = async_nats::HeaderMap::new();
                headers.insert("Nats-Msg-Id", number.to_string());
                let sent = context.publish_with_headers(format!("{STREAM}.nats"), headers, payload(1, number).into());
                sent.await?.await
            };
            while attempt().await.is_err() {
                self.api.pause(300).await;
            }
            self.seen.lock().acked[1] = number;
            self.api.pause(300).await;
        }
        Ok(())
    }

    async fn follow(self) -> Verdict {
        let client = self.client()?;
        let reader = client.reader(STREAM).from(Start::Beginning).retry_for(RETRY_FOR);
        let mut reader = reader.open().await?;
        while let Some(message) = reader.next().await? {
            let read = &mut self.seen.lock().read;
            read.push(String::from_utf8_lossy(&message.payload).into_owned());
            if message.sequence != read.len() as u64 {
                let what = format!("message {} has sequence {}", read.len(), message.sequence);
                return Err(violation("a reader has no gaps or repeats", what));
            }
        }
        Err(failed("the reader has ended"))
    }

    async fn work(self) -> Verdict {
        let client = self.client()?;
        let consumer = client.consumer(STREAM, CONSUMER).prefetch(1).retry_for(RETRY_FOR);
        let mut consumer = consumer.open().await?;
        while let Some(message) = consumer.next().await? {
            let (sequence, attempt) = (message.sequence, message.attempt());
            // Only an attempt that was already in flight may arrive after the confirmation.
            let confirmed = self.seen.lock().confirmed.get(&sequence).copied();
            if confirmed.is_some_and(|(confirmed, at)| attempt > confirmed && host::now() > at + IN_FLIGHT_MAX) {
                return Err(violation(NO_REDELIVERY, format!("attempt {attempt} of {sequence}")));
            }
            self.seen.lock().delivered.insert(sequence);
            if self.api.random(20) == 0 {
                message.nak(Duration::ZERO);
            } else if message.ack_confirmed().await.is_ok() {
                self.seen.lock().confirmed.insert(sequence, (attempt, host::now()));
            }
        }
        Err(failed("the consumer has ended"))
    }

    async fn converge(self) -> Verdict {
        eventually(|| self.check()).await?;
        let seen = self.seen.lock();
        self.api.note(format!("{:?} messages are stored", seen.acked));
        self.api.history().count("messages of the library", seen.acked[0]);
        self.api.history().count("messages of the NATS client", seen.acked[1]);
        Ok(())
    }

    /// Checks that every node has exactly the acknowledged messages, and that the reader and the workers have had them.
    async fn check(&self) -> Verdict {
        for address in self.addresses(CLIENT_PORT) {
            let mut config = ClientConfig::new([address.clone()]);
            config.learn_nodes = false;
            let client = Client::new(config)?;
            let reader = client.reader(STREAM).from(Start::Beginning).stop_at_tail();
            let (mut reader, mut stored) = (reader.open().await?, Vec::new());
            while let Some(message) = reader.next().await? {
                stored.push(String::from_utf8_lossy(&message.payload).into_owned());
            }
            let seen = self.seen.lock();
            for (publisher, acked) in seen.acked.into_iter().enumerate() {
                let own = stored.iter().filter(|text| text.starts_with(&format!("{publisher} ")));
                if !own.cloned().eq((1..=acked).map(|number| payload(publisher, number))) {
                    return Err(violation(EXACTLY_ONCE, format!("publisher {publisher} at {address}")));
                }
            }
            if stored != seen.read {
                return Err(violation(ONE_WRITER, format!("the reader differs from {address}")));
            }
            if seen.delivered.len() != stored.len() {
                let what = format!("{} of {} were delivered", seen.delivered.len(), stored.len());
                return Err(violation("workers process every message", what));
            }
        }
        let report = self.client()?.cluster_health().await?;
        match report.problems.first() {
            Some(problem) => Err(violation("the cluster becomes healthy", format!("{problem:?}"))),
            None => Ok(()),
        }
    }
}

fn payload(publisher: usize, number: u64) -> String {
    format!("{publisher} {number} {:0>100}", "")
}
