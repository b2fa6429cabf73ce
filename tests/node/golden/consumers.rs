//! Consumers, work queues and buckets written by an earlier version resume where they stopped.
//!
//! `tests/support/golden/consumers-v1.tar.gz` is created and used like the archive of the `data` module. Its `expected.tsv`
//! also has the state of the consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use mainstem::client::proto::{AckKind, ConsumerSharing, ConsumerSpec, RetentionPolicy, StreamSpec};
use mainstem::client::{BucketSettings, Client, ClientConfig, Message, Pulled};

use super::data::{pack, served, unpack, with_flushed};
use crate::harness::{Node, Options};

const ARCHIVE: &str = "consumers-v1.tar.gz";
/// The streams, each with its consumers.
const CONSUMERS: [(&str, &[&str]); 3] = [
    ("orders", &["filtered", "workers"]),
    ("jobs", &["all"]),
    ("news", &["one", "two"]),
];
const MESSAGES: u64 = 40;

fn client_of(node: &Node) -> Client {
    Client::new(ClientConfig::new(vec![node.client_addr()])).unwrap()
}

fn spec_of(consumer: &str) -> ConsumerSpec {
    ConsumerSpec {
        name: consumer.into(),
        ack_wait_us: Some(1_000_000),
        max_deliver: if consumer == "workers" { 2 } else { 0 },
        filters: match consumer {
            "filtered" => vec!["orders.1".into(), "orders.2".into()],
            _ => Vec::new(),
        },
        ..ConsumerSpec::default()
    }
}

async fn create(client: &Client) {
    for (stream, consumers) in CONSUMERS {
        let retention = match stream {
            "jobs" => RetentionPolicy::WorkQueue,
            "news" => RetentionPolicy::Interest,
            _ => RetentionPolicy::Limits,
        };
        let spec = StreamSpec {
            name: stream.into(),
            retention: retention.into(),
            ..StreamSpec::default()
        };
        client.create_stream(spec).await.unwrap();
        for consumer in consumers {
            client.create_consumer(stream, spec_of(consumer)).await.unwrap();
        }
    }
    let keyed = ConsumerSpec {
        sharing: ConsumerSharing::Keyed.into(),
        ..spec_of("keyed")
    };
    client.create_consumer("orders", keyed).await.unwrap();
    let settings = BucketSettings {
        history: 2,
        ..BucketSettings::default()
    };
    client.create_bucket("golden", settings).await.unwrap();
}

/// Publishes messages. Each consumer then receives ten and acknowledges every third.
async fn fill(client: &Client, round: u64) {
    for (stream, consumers) in CONSUMERS {
        for n in round * MESSAGES..(round + 1) * MESSAGES {
            let message = Message::new(format!("{stream}.{}", n % 4), format!("{stream} {n}"));
            client.publish(stream, vec![message], None).await.unwrap();
        }
        for consumer in consumers {
            let wait = Duration::from_secs(5);
            let found = client.pull(stream, consumer, 10, wait).await.unwrap();
            assert_eq!(found.len(), 10, "{consumer}");
            let mut acks: Vec<_> = found.iter().step_by(3).map(Pulled::to_ack).collect();
            if *consumer == "workers" {
                acks[1].kind = AckKind::Dead.into();
            }
            client.settle(&acks).await.unwrap();
        }
    }
    let mut keyed = client.consumer("orders", "keyed").prefetch(5).open().await.unwrap();
    for _ in 0..5 {
        keyed.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();
    }
    keyed.close().await.unwrap();
    let bucket = client.bucket("golden");
    for n in 0..6 {
        bucket.put(&format!("key.{n}"), format!("value {round}")).await.unwrap();
    }
    bucket.delete("key.3", None).await.unwrap();
}

/// Returns the state of each consumer and the bucket's values, one per line.
async fn state(client: &Client) -> String {
    let mut out = String::new();
    for (stream, _) in CONSUMERS {
        for consumer in client.list_consumers(stream).await.unwrap() {
            let name = consumer.spec.unwrap().name;
            let letters = client.dead_letters(stream, &name, None).await.unwrap().letters;
            let letters: Vec<_> = letters
                .iter()
                .map(|letter| letter.message.as_ref().unwrap().sequence)
                .collect();
            for shard in consumer.shards {
                writeln!(
                    out,
                    "consumer\t{stream}\t{name}\t{}\t{}\t{}\t{}\t{letters:?}",
                    shard.next, shard.ack_floor, shard.pending, shard.acknowledged
                )
                .unwrap();
            }
        }
    }
    let bucket = client.bucket("golden");
    for key in bucket.keys().await.unwrap() {
        for entry in bucket.history(&key).await.unwrap() {
            writeln!(out, "value\t{key}\t{}\t{:?}", entry.revision, entry.value).unwrap();
        }
    }
    out
}

fn streams() -> Vec<&'static str> {
    CONSUMERS
        .iter()
        .map(|(stream, _)| *stream)
        .chain(["KV_golden"])
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a golden directory"]
async fn write_golden_consumers() {
    let mut node = with_flushed(async |node| {
        let client = client_of(node);
        create(&client).await;
        fill(&client, 0).await;
    })
    .await;
    let client = client_of(&node);
    fill(&client, 1).await;
    let expected = state(&client).await + &served(&node.api().await, &streams()).await;
    node.kill9().await;
    pack(node.data(), &expected, ARCHIVE);
}

/// Consumes and acknowledges all remaining messages, and returns their sequences.
async fn consume_remaining(client: &Client, stream: &str, consumer: &str) -> Vec<u64> {
    // The node distrusts a wall clock that is far ahead of the archive, and resumes from the time that it last recorded.
    // That time precedes the last deliveries, so their ack waits take longer than usual.
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut all = Vec::new();
    loop {
        let wait = Duration::from_millis(100);
        let found = client.pull(stream, consumer, 100, wait).await.unwrap();
        let state = client.get_consumer(stream, consumer).await.unwrap().shards.remove(0);
        if found.is_empty() && state.pending == 0 && state.backlog == Some(0) {
            return all;
        }
        assert!(Instant::now() < deadline, "{consumer}: {state:?}");
        client
            .settle(&Vec::from_iter(found.iter().map(Pulled::to_ack)))
            .await
            .unwrap();
        all.extend(found.iter().map(|pulled| pulled.message.sequence));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_of_earlier_version_resume() {
    let (_place, data, expected) = unpack(ARCHIVE);
    let mut node = Node::new("golden", Options::plain().flag("--cluster-name", "golden"));
    node.set_data(&data);
    node.restart().await;
    let client = client_of(&node);
    let found = state(&client).await + &served(&node.api().await, &streams()).await;
    let lines = |text: &str| -> Vec<String> { text.lines().map(str::to_owned).collect() };
    assert_eq!(lines(&found), lines(&expected));
    assert!(expected.lines().count() > 200, "the archive has a few hundred messages");

    // Every consumer receives exactly its unacknowledged messages, once each.
    for (stream, consumers) in CONSUMERS {
        for consumer in consumers {
            let consumer_now = client.get_consumer(stream, consumer).await.unwrap();
            let state = &consumer_now.shards[0];
            let mut counts = BTreeMap::<u64, u32>::new();
            for sequence in consume_remaining(&client, stream, consumer).await {
                *counts.entry(sequence).or_default() += 1;
            }
            // Some messages were on their last delivery and have become dead letters.
            let letters = client.dead_letters(stream, consumer, None).await.unwrap().letters;
            assert!(counts.values().all(|count| *count == 1), "{consumer}: {counts:?}");
            let wanted = match *consumer {
                "filtered" => MESSAGES,
                _ => 2 * MESSAGES,
            };
            let done = state.acknowledged + letters.len() as u64;
            assert_eq!(counts.len() as u64, wanted - done, "{consumer}: {state:?}");
            let dead: BTreeSet<_> = letters
                .iter()
                .map(|letter| letter.message.as_ref().unwrap().sequence)
                .collect();
            assert!(counts.keys().all(|sequence| !dead.contains(sequence)), "{consumer}");
        }
    }
    // Messages that all consumers have acknowledged are deleted.
    for stream in ["jobs", "news"] {
        let messages = client.get_stream(stream).await.unwrap().shards[0].messages;
        assert_eq!(messages, 0, "{stream}");
    }
    let revision = client.bucket("golden").put("key.3", "again").await.unwrap();
    node.kill9().await;
    node.restart().await;
    let entry = client_of(&node).bucket("golden").get("key.3").await.unwrap().unwrap();
    assert_eq!(entry.revision, revision);
}
