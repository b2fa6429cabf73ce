//! Clients of consumers that go on through every fault: a confirmed ack never repeats, the messages of a key are handled in order,
//! and nothing is stuck when the faults have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mainstem::client::proto::{ConsumerSharing, ConsumerSpec};
use mainstem::client::{Client, Delivered, Message, Start};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::consumers::{client_of, spec, stream};
use crate::harness::until;

const KEYS: u64 = 5;
const PAUSE: Duration = Duration::from_millis(100);

/// Shard and sequence.
type Place = (u32, u64);

#[derive(Default)]
struct Seen {
    /// Of the shared consumer.
    confirmed: BTreeSet<Place>,
    repeated: Vec<Place>,
    /// Of the keyed one: by subject, in the order in which they first succeeded.
    handled: BTreeMap<String, Vec<Place>>,
}

/// A publisher, a client of a shared consumer, and two of a keyed one.
pub struct Workers {
    seen: Arc<Mutex<Seen>>,
    publisher: (CancellationToken, JoinSet<()>),
    consumers: JoinSet<()>,
}

impl Workers {
    pub async fn start(addresses: &[String]) -> Self {
        let client = |at: usize| {
            let mut addresses = addresses.to_vec();
            addresses.rotate_left(at);
            client_of(addresses)
        };
        let keyed = ConsumerSpec {
            sharing: ConsumerSharing::Keyed.into(),
            ..spec("keyed")
        };
        let admin = client(0);
        until("the stream and its consumers are there", async || {
            admin.create_stream(stream(2, 3)).await.is_ok()
                && admin.create_consumer("jobs", spec("shared")).await.is_ok()
                && admin.create_consumer("jobs", keyed.clone()).await.is_ok()
        })
        .await;
        let (seen, token) = (Arc::<Mutex<Seen>>::default(), CancellationToken::new());
        let (mut publisher, mut consumers) = (JoinSet::new(), JoinSet::new());
        publisher.spawn(publish(admin, token.clone()));
        for (at, name) in ["shared", "keyed", "keyed"].into_iter().enumerate() {
            consumers.spawn(work(client(at), name, seen.clone()));
        }
        Self {
            seen,
            publisher: (token, publisher),
            consumers,
        }
    }

    /// After the faults: waits until everything is done. Returns how many messages that were.
    pub async fn finish(self, addresses: Vec<String>, seed: u64) -> usize {
        let (token, publisher) = self.publisher;
        token.cancel();
        publisher.join_all().await;
        let client = client_of(addresses);
        let mut stored: BTreeMap<String, Vec<Place>> = BTreeMap::new();
        let reader = client.reader("jobs").from(Start::Beginning).stop_at_tail();
        let mut reader = reader.open().await.unwrap();
        while let Some(message) = reader.next().await.unwrap() {
            let place = (message.shard, message.sequence);
            stored.entry(message.subject).or_default().push(place);
        }
        for name in ["shared", "keyed"] {
            // One client confirms one ack after the other: on a busy machine the backlog takes a while.
            let mut left = u64::MAX;
            while left > 0 {
                let what = format!("SEED={seed}: nothing of consumer {name} is stuck, with {left} left");
                let before = left;
                until(&what, async || {
                    let shards = client.get_consumer("jobs", name).await.unwrap().shards;
                    if shards.iter().all(|shard| !shard.silent) {
                        left = shards.iter().map(|shard| shard.pending + shard.tail - shard.next).sum();
                    }
                    left < before
                })
                .await;
            }
        }
        let all: BTreeSet<Place> = stored.values().flatten().copied().collect();
        until(&format!("SEED={seed}: every ack is confirmed"), async || {
            self.seen.lock().confirmed.is_superset(&all)
        })
        .await;
        drop(self.consumers);
        let seen = self.seen.lock();
        assert_eq!(
            seen.repeated,
            [],
            "SEED={seed}: they came again after their acks were confirmed"
        );
        for (subject, stored) in &stored {
            // A publish without an answer may have been stored after the stream was read.
            let handled = seen
                .handled
                .get(subject)
                .and_then(|handled| handled.get(..stored.len()));
            assert_eq!(handled, Some(&stored[..]), "SEED={seed}: the order of {subject}");
        }
        assert!(!all.is_empty(), "SEED={seed}: nothing was published");
        all.len()
    }
}

/// What is stored is read at the end, so errors do not matter.
async fn publish(client: Client, token: CancellationToken) {
    while !token.is_cancelled() {
        let messages = (0..KEYS).map(|key| Message::new(format!("jobs.{key}"), "job"));
        let _ = client.publish("jobs", messages.collect(), None).await;
        tokio::time::sleep(PAUSE * 2).await;
    }
}

async fn work(client: Client, name: &'static str, seen: Arc<Mutex<Seen>>) {
    loop {
        if let Ok(mut consumer) = client.consumer("jobs", name).prefetch(10).open().await {
            while let Ok(Some(message)) = consumer.next().await {
                handle(message, name, &seen).await;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn handle(message: Delivered, name: &str, seen: &Mutex<Seen>) {
    let place = (message.shard, message.sequence);
    if message.sequence.is_multiple_of(11) && message.attempt() == 1 {
        return message.nak(Duration::from_millis(20));
    }
    if name == "keyed" {
        let mut seen = seen.lock();
        let handled = seen.handled.entry(message.subject.clone()).or_default();
        if !handled.contains(&place) {
            handled.push(place);
        }
        return message.ack();
    }
    if seen.lock().confirmed.contains(&place) {
        seen.lock().repeated.push(place);
    }
    if message.ack_confirmed().await.is_ok() {
        seen.lock().confirmed.insert(place);
    }
}
