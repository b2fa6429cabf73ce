//! Consumers across node restarts. Confirmed acks are never redelivered, and all other messages are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstem::client::Client;
use mainstem::client::proto::ConsumerSpec;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::consumers::{client_of, number, publish, spec, stream};
use crate::harness::{Cluster, Node, Options, until};

/// The observations of a consumer's clients.
#[derive(Default)]
struct Seen {
    /// For each confirmed ack: when it was confirmed and how long that took.
    confirmed: BTreeMap<u64, (Instant, Duration)>,
    deliveries: BTreeMap<u64, u32>,
    wrong: Vec<String>,
}

/// Processes messages until cancelled, and naks a few on their first attempt.
async fn work(client: Client, seen: Arc<Mutex<Seen>>, token: CancellationToken) {
    let mut consumer = client.consumer("jobs", "workers").prefetch(20).open().await.unwrap();
    while let Some(next) = token.run_until_cancelled(consumer.next()).await {
        let Some(message) = next.unwrap() else { break };
        let n = number(&message.payload);
        {
            let mut seen = seen.lock();
            *seen.deliveries.entry(n).or_default() += 1;
            if let Some((at, took)) = seen.confirmed.get(&n).copied() {
                let (attempt, ago) = (message.attempt(), at.elapsed());
                let wrong = format!(
                    "{n} was redelivered as attempt {attempt}, {ago:?} after its ack was confirmed in {took:?}"
                );
                seen.wrong.push(wrong);
            }
        }
        if n.is_multiple_of(97) && message.attempt() == 1 {
            message.nak(Duration::from_millis(50));
            continue;
        }
        let begun = Instant::now();
        // An unconfirmed ack may lead to a redelivery.
        if message.ack_confirmed().await.is_ok() {
            seen.lock().confirmed.insert(n, (Instant::now(), begun.elapsed()));
        }
    }
    consumer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmed_acks_survive_node_crashes() {
    consume_through_restarts(Options::plain(), async |node| node.kill9().await).await;
}

/// The first release has no consumers, so set `MAINSTEM_FORMER` to a later binary to test a real upgrade. Otherwise
/// this is a rolling restart.
#[tokio::test(flavor = "multi_thread")]
async fn consumers_survive_rolling_upgrade() {
    let options = Options {
        program: std::env::var_os("MAINSTEM_FORMER").map(Into::into),
        ..Options::plain()
    };
    let stop = async |node: &mut Node| {
        node.term();
        assert!(node.wait_exit().await.success(), "{}", node.log());
        node.options.program = None;
    };
    consume_through_restarts(options, stop).await;
}

/// Stops and restarts each of three nodes in turn while messages are published and consumed.
async fn consume_through_restarts(options: Options, end: impl AsyncFn(&mut Node)) {
    // Nodes of a networked cluster keep their addresses across restarts.
    let mut cluster = Cluster::networked(3, options).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(3, 3)).await.unwrap();
    let workers = ConsumerSpec {
        // Use a long ack wait. After a late ack, the message may already be in flight to another client.
        ack_wait_us: Some(10_000_000),
        ..spec("workers")
    };
    client.create_consumer("jobs", workers).await.unwrap();
    let (seen, token) = (Arc::new(Mutex::new(Seen::default())), CancellationToken::new());
    let workers: Vec<_> = (0..3)
        .map(|at| {
            let mut addresses = cluster.addresses();
            addresses.rotate_left(at);
            tokio::spawn(work(client_of(addresses), seen.clone(), token.clone()))
        })
        .collect();
    let total = 450;
    let publishing = tokio::spawn({
        let client = client.clone();
        async move {
            for part in 0..30 {
                publish(&client, part * total / 30..(part + 1) * total / 30).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    });
    for victim in 0..3 {
        until("the workers make progress", async || {
            seen.lock().confirmed.len() >= 75 * (victim + 1)
        })
        .await;
        end(&mut cluster[victim]).await;
        cluster.wait().new_leader("jobs", victim).await;
        cluster.nodes[victim].restart().await;
        cluster.wait().healthy().await;
    }
    publishing.await.unwrap();
    until("everything is done", async || {
        seen.lock().confirmed.len() as u64 == total
    })
    .await;
    token.cancel();
    for worker in workers {
        worker.await.unwrap();
    }
    let consumer = client.get_consumer("jobs", "workers").await.unwrap();
    for shard in &consumer.shards {
        assert_eq!((shard.pending, shard.next), (0, shard.tail), "{shard:?}");
    }
    let seen = seen.lock();
    assert!(seen.wrong.is_empty(), "{:?}", seen.wrong);
    assert_eq!(seen.deliveries.len() as u64, total);
}
