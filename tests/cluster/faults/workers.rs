//! Consumer load for fault schedules. Checks that a confirmed ack is never redelivered, that each key's messages are
//! processed in order, and that no message is stuck after the faults end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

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
    /// Confirmed acks of the shared consumer.
    confirmed: BTreeSet<Place>,
    repeated: Vec<Place>,
    /// The deliveries and confirmations of the shared consumer, for diagnosing a failure.
    events: Vec<(Place, Instant, String)>,
    /// Messages of the keyed consumer by subject, in the order of their first successful processing.
    handled: BTreeMap<String, Vec<Place>>,
}

/// One publisher, one client of a shared consumer, and two clients of a keyed consumer.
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
        until("the stream and its consumers exist", async || {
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

    /// Waits until all messages are processed, checks the guarantees, and returns the message count. Call this after
    /// the faults have ended.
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
            // Require steady progress rather than a deadline. One client confirms acks one at a time, which is slow on
            // a loaded machine.
            let mut left = u64::MAX;
            while left > 0 {
                let what = format!("SEED={seed}: consumer {name} makes progress, with {left} messages left");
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
        for (place, at, event) in seen.events.iter().filter(|event| seen.repeated.contains(&event.0)) {
            println!("{place:?} at {at:?}, {:.3?} ago: {event}", at.elapsed());
        }
        assert_eq!(
            seen.repeated,
            [],
            "SEED={seed}: messages were redelivered after their acks were confirmed"
        );
        for (subject, stored) in &stored {
            // A publish with an unknown outcome may have been stored after the stream was read.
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

/// Ignores publish errors, because `finish` reads the stream to find out what was stored.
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
    let record = |event| seen.lock().events.push((place, Instant::now(), event));
    record(format!("{message:?}"));
    if seen.lock().confirmed.contains(&place) {
        seen.lock().repeated.push(place);
    }
    if message.ack_confirmed().await.is_ok() {
        seen.lock().confirmed.insert(place);
        record("ack confirmed".to_owned());
    }
}
