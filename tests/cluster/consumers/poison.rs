//! A message that the application never received does not become a dead letter.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstem::client::Client;
use mainstem::client::proto::{ConsumerSharing, ConsumerSpec};

use super::{client_of, number, publish, spec, stream};
use crate::harness::{Node, Options, until};

const POISON: u64 = 3;

fn limited(name: &str, max_deliver: u32) -> ConsumerSpec {
    ConsumerSpec {
        max_deliver,
        ack_wait_us: Some(5_000_000),
        ..spec(name)
    }
}

/// Runs `work` on a separate runtime. Dropping the runtime closes its connections, which simulates a process exit.
async fn in_process<T: Send + 'static>(work: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(work())
    };
    tokio::task::spawn_blocking(run).await.unwrap()
}

async fn is_finished(client: &Client, name: &str) -> bool {
    let shards = client.get_consumer("jobs", name).await.unwrap().shards;
    shards
        .iter()
        .all(|shard| shard.pending == 0 && shard.next == shard.tail)
}

async fn dead_letters(client: &Client, name: &str) -> u64 {
    let shards = client.get_consumer("jobs", name).await.unwrap().shards;
    shards.iter().map(|shard| shard.dead_letters).sum()
}

/// Processes messages until it crashes at the poison message, or none is left. Returns the messages that it received.
async fn crashing_worker(address: String, name: String) -> Vec<u64> {
    let client = client_of(vec![address]);
    let mut consumer = client.consumer("jobs", &name).open().await.unwrap();
    let mut received = Vec::new();
    loop {
        let Ok(next) = tokio::time::timeout(Duration::from_millis(200), consumer.next()).await else {
            if is_finished(&client, &name).await {
                return received;
            }
            continue;
        };
        let message = next.unwrap().unwrap();
        received.push(number(&message.payload));
        if number(&message.payload) == POISON {
            std::mem::forget((consumer, message));
            return received;
        }
        message.ack_confirmed().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_poison_message_becomes_a_dead_letter() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(2, 1)).await.unwrap();
    publish(&client, 0..20).await;
    let mut specs = Vec::new();
    for max_deliver in [1, 3] {
        for sharing in [
            ConsumerSharing::Shared,
            ConsumerSharing::Exclusive,
            ConsumerSharing::Keyed,
        ] {
            for filters in [vec![], vec!["jobs.*".to_owned()]] {
                let name = format!("{sharing:?}-{max_deliver}-{}", filters.len());
                specs.push(ConsumerSpec {
                    sharing: sharing.into(),
                    filters,
                    ..limited(&name, max_deliver)
                });
            }
        }
    }
    let check = async |spec: ConsumerSpec| {
        let (name, max_deliver) = (spec.name.clone(), spec.max_deliver as usize);
        client.create_consumer("jobs", spec).await.unwrap();
        let mut received = Vec::new();
        while !is_finished(&client, &name).await {
            let (address, consumer) = (node.client_addr(), name.clone());
            received.extend(in_process(async move || crashing_worker(address, consumer).await).await);
            let crashes = received.iter().filter(|n| **n == POISON).count();
            assert!(crashes <= max_deliver + 2, "{name}: {received:?}");
        }
        assert_eq!(BTreeSet::from_iter(received), (0..20).collect(), "{name}");
        assert_eq!(dead_letters(&client, &name).await, 1, "{name}");
    };
    futures_util::future::join_all(specs.into_iter().map(check)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_message_does_not_dead_letter_its_batch() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    client.create_consumer("jobs", limited("c", 2)).await.unwrap();
    publish(&client, 0..10).await;
    let mut done = BTreeSet::new();
    while !is_finished(&client, "c").await {
        let batch = client.pull("jobs", "c", 10, Duration::from_millis(200));
        let messages = batch.await.unwrap().into_iter();
        let messages = messages.map(|pulled| (pulled.to_ack(), number(&pulled.message.payload)));
        for (ack, n) in messages.take_while(|(_, n)| *n != POISON) {
            client.settle(&[ack]).await.unwrap();
            done.insert(n);
        }
    }
    assert_eq!((done.len(), dead_letters(&client, "c").await), (9, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_crash_causes_no_dead_letters() {
    let mut node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let once = ConsumerSpec {
        max_deliver: 1,
        ..spec("c")
    };
    client.create_consumer("jobs", once).await.unwrap();
    publish(&client, 0..20).await;
    let prefetching = client
        .consumer("jobs", "c")
        .retry_for(Duration::ZERO)
        .open()
        .await
        .unwrap();
    until("all messages are prefetched", async || {
        client.get_consumer("jobs", "c").await.unwrap().shards[0].pending == 20
    })
    .await;
    node.kill9().await;
    drop(prefetching);
    node.restart().await;
    let client = client_of(vec![node.client_addr()]);
    let mut consumer = client.consumer("jobs", "c").open().await.unwrap();
    for n in 0..20 {
        assert_eq!(super::next(&mut consumer).await, (n, 1));
    }
}
