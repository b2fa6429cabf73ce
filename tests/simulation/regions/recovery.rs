//! The permanent loss of three of five nodes, followed by `mainstem cluster recover`. The faults continue during the
//! recovery, and the lost nodes return as a majority of the former cluster. The stream has several shards, and its consumers
//! change until the loss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mainstem::client::{Client, ClientConfig, ConsumerConfig, Message, Start, proto};
use parking_lot::Mutex;

use super::api::Api;
use super::changing_consumers::ChangingConsumers;
use super::checks::eventually;
use super::node::CLIENT_PORT;
use super::sessions::{RETRY_FOR, STREAM};
use super::world::World;
use crate::env::host;
use crate::env::net::{MS, NodeNo};
use crate::env::sockets::address;
use crate::invariants::{Verdict, Violation, violation};

const CONSUMER: &str = "worker";
const UNIQUE: &str = "a sequence never has two messages";
const KEEPS: &str = "a recovery keeps every message that a survivor had";
const SHARDS: u32 = 3;
const FAULTS: Duration = Duration::from_secs(6);

/// A message's shard and sequence.
type Position = (u32, u64);

#[derive(Default)]
struct Seen {
    /// The payload of every sequence that was acknowledged or read.
    messages: BTreeMap<Position, String>,
    /// The sequences that a survivor has served, or that were acknowledged after the loss.
    kept: BTreeSet<Position>,
    delivered: BTreeSet<Position>,
    is_lost: bool,
    /// The survivors have accepted the loss, so the lost nodes may return.
    is_accepted: bool,
}

#[derive(Clone)]
struct Clients {
    api: Api,
    survivors: Vec<NodeNo>,
    lost: Vec<NodeNo>,
    seen: Arc<Mutex<Seen>>,
    changing: ChangingConsumers,
}

impl World {
    pub fn run_recovery(&mut self) -> Verdict {
        self.bootstrap()?;
        let mut survivors = Vec::from_iter(1..=self.nodes.len());
        self.rng.shuffle(&mut survivors);
        let clients = Clients {
            api: self.api.clone(),
            lost: survivors.split_off(2),
            survivors,
            seen: Arc::default(),
            changing: ChangingConsumers::default(),
        };
        self.complete("setup", clients.clone().set_up())?;
        let doomed = self.spawn_client(clients.clone().publish(clients.lost.clone()));
        let publisher = self.spawn_client(clients.clone().publish(clients.survivors.clone()));
        self.spawn_client(clients.clone().work());
        let operator = client_of(&clients.lost, RETRY_FOR)?;
        let changes = self.spawn_client(clients.changing.clone().run(clients.api.clone(), operator));
        self.inject_faults(FAULTS)?;
        self.lose_majority(&clients)?;
        doomed.abort();
        changes.abort();
        self.complete("reads from the survivors", clients.clone().read_survivors())?;

        let recovery = self.spawn_client(clients.clone().recover());
        self.run_until("acceptance", || clients.seen.lock().is_accepted)?;
        for no in &clients.lost {
            self.node(*no).restart_at = Some(host::now());
        }
        self.interrupt_recovery(&clients)?;
        self.heal();
        self.run_until("recovery", || recovery.is_finished())?;
        self.run_for(2_000 * MS)?;
        self.api.history().is_quiet = true;
        self.run_until("last publishes", || publisher.is_finished())?;
        self.complete("convergence check", clients.clone().converge())?;
        for no in 1..=self.nodes.len() {
            self.crash(no, true, 100 * MS)?;
        }
        self.complete("check after a power failure", clients.converge())
    }

    /// Lets the survivors fall behind by different amounts in each shard, and then stops the other nodes.
    fn lose_majority(&mut self, clients: &Clients) -> Verdict {
        for survivor in &clients.survivors {
            for other in (1..=self.nodes.len()).filter(|other| other != survivor) {
                self.net.cut(*survivor, other);
                self.net.cut(other, *survivor);
                let lag = self.rng.range(0, 700) * MS;
                self.run_for(lag)?;
            }
        }
        for no in &clients.lost {
            self.crash(*no, true, 0)?;
            self.node(*no).restart_at = None;
        }
        self.heal();
        // Responses that were in flight can still arrive.
        self.run_for(3_000 * MS)?;
        clients.seen.lock().is_lost = true;
        Ok(())
    }

    /// Restarts and separates the survivors. The recovery takes about two seconds, so the usual faults would miss it.
    fn interrupt_recovery(&mut self, clients: &Clients) -> Verdict {
        for _ in 0..4 {
            let (delay, outage) = (self.rng.range(0, 1_500) * MS, self.rng.range(100, 3_000) * MS);
            self.run_for(delay)?;
            let (no, power) = (*self.rng.pick(&clients.survivors), self.rng.one_in(2));
            if self.rng.one_in(3) {
                self.net.cut(clients.survivors[0], clients.survivors[1]);
                self.net.cut(clients.survivors[1], clients.survivors[0]);
            }
            self.crash(no, power, outage / 2)?;
            self.run_for(outage)?;
            self.heal();
        }
        Ok(())
    }
}

fn client_of(nodes: &[NodeNo], retry_for: Duration) -> Result<Client, Violation> {
    let mut config = ClientConfig::new(nodes.iter().map(|no| address(*no, CLIENT_PORT).to_string()));
    config.learn_nodes = false;
    config.retry_for = retry_for;
    Ok(Client::new(config)?)
}

impl Clients {
    async fn set_up(self) -> Verdict {
        let client = client_of(&self.survivors, RETRY_FOR)?;
        let spec = proto::StreamSpec {
            name: STREAM.into(),
            replicas: 5,
            shards: SHARDS,
            dedicated: true,
            subjects: vec![format!("{STREAM}.*")],
            ..Default::default()
        };
        eventually(|| async { Ok(client.create_stream(spec.clone()).await.map(drop)?) }).await?;
        let consumer = ConsumerConfig::new(CONSUMER).ack_wait(Duration::from_secs(3));
        client.create_consumer(STREAM, consumer.build()).await?;
        Ok(())
    }

    fn observe(&self, sequence: Position, payload: &[u8]) -> Verdict {
        let payload = String::from_utf8_lossy(payload).into_owned();
        match self.seen.lock().messages.insert(sequence, payload.clone()) {
            Some(other) if other != payload => Err(violation(UNIQUE, format!("{sequence:?}: {other} and {payload}"))),
            Some(_) | None => Ok(()),
        }
    }

    /// Keeps one publisher open across the recovery.
    async fn publish(self, nodes: Vec<NodeNo>) -> Verdict {
        let client = client_of(&nodes, RETRY_FOR)?;
        let publisher = client.publisher(STREAM).retry_for(RETRY_FOR).open().await?;
        for number in 1.. {
            if self.api.is_quiet() {
                break;
            }
            let payload = format!("{} {number}", nodes[0]);
            let ack = publisher
                .publish(&Message::new(format!("{STREAM}.{number}"), payload.clone()))
                .await?
                .await?;
            let sequence = (ack.shard, ack.sequence.expect("the stream deletes nothing"));
            self.observe(sequence, payload.as_bytes())?;
            if self.seen.lock().is_lost {
                self.seen.lock().kept.insert(sequence);
                self.api.count("messages after the recovery");
            }
            self.api.pause(200).await;
        }
        Ok(())
    }

    async fn work(self) -> Verdict {
        let client = client_of(&self.survivors, RETRY_FOR)?;
        let consumer = client.consumer(STREAM, CONSUMER).prefetch(1).retry_for(RETRY_FOR);
        let mut consumer = consumer.open().await?;
        while let Some(message) = consumer.next().await? {
            self.observe((message.shard, message.sequence), &message.payload)?;
            self.seen.lock().delivered.insert((message.shard, message.sequence));
            message.ack();
        }
        Err(violation("a worker survives the recovery", "the consumer has ended"))
    }

    /// Returns the sequences of a node's own replica.
    async fn read_local(&self, node: NodeNo) -> Result<BTreeSet<Position>, Violation> {
        let client = client_of(&[node], Duration::from_secs(5))?.with_consistency(proto::Consistency::Local);
        let reader = client.reader(STREAM).from(Start::Beginning).stop_at_tail();
        let mut reader = reader.open().await?;
        let mut sequences = BTreeSet::new();
        while let Some(message) = reader.next().await? {
            self.observe((message.shard, message.sequence), &message.payload)?;
            sequences.insert((message.shard, message.sequence));
        }
        Ok(sequences)
    }

    async fn read_survivors(self) -> Verdict {
        for node in &self.survivors {
            eventually(|| async {
                let sequences = self.read_local(*node).await?;
                self.seen.lock().kept.extend(sequences);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Repeats the request on either survivor, as an operator would repeat the command.
    async fn recover(self) -> Verdict {
        let request = proto::RecoverRequest {
            lost_nodes: Vec::from_iter(self.lost.iter().map(|no| format!("node-{no}"))),
            accept_loss: true,
        };
        loop {
            let node = self.survivors[self.api.random(2) as usize];
            match client_of(&[node], Duration::ZERO)?.recover(request.clone()).await {
                Ok(state) if state.is_done => return Ok(()),
                Ok(_) => self.seen.lock().is_accepted = true,
                Err(error) => self.api.note(format!("the recovery on n{node} fails: {error}")),
            }
            self.api.pause(500).await;
        }
    }

    async fn converge(self) -> Verdict {
        eventually(|| self.check()).await
    }

    async fn check(&self) -> Verdict {
        for node in &self.survivors {
            let stored = self.read_local(*node).await?;
            self.changing
                .check(&client_of(&[*node], Duration::from_secs(5))?, stored.len())
                .await?;
            let seen = self.seen.lock();
            if let Some(sequence) = seen.kept.difference(&stored).next() {
                return Err(violation(KEEPS, format!("n{node} does not have {sequence:?}")));
            }
            let payloads = BTreeSet::from_iter(stored.iter().map(|sequence| &seen.messages[sequence]));
            if payloads.len() < stored.len() {
                return Err(violation("a message is stored once", format!("at n{node}")));
            }
            if let Some(sequence) = stored.difference(&seen.delivered).next() {
                return Err(violation("workers process every message", format!("not {sequence:?}")));
            }
        }
        Ok(())
    }
}
