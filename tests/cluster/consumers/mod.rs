//! Consumer tests and their shared helpers. Acknowledged messages are never redelivered, and all others are, regardless
//! of node failures.

pub(super) mod admin;
mod decoded;
mod delivery;
pub(super) mod filters;
pub(super) mod handlers;
mod keyed_naks;
mod leader;
mod lifecycle;
pub(super) mod pacing;
pub(super) mod partitions;
mod poison;
pub(super) mod priorities;
pub(super) mod restarts;
pub(super) mod settings;
mod tokens;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstem::client::proto::{AckPolicy, ConsumerSharing, ConsumerSpec, RetentionPolicy, StreamSpec};
use mainstem::client::{Client, ClientConfig, Consumer, Message};
use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, Node, Options, TIMEOUT, cli, receive_timeout, until};

pub(super) fn client_of(addresses: Vec<String>) -> Client {
    Client::new(ClientConfig::new(addresses)).unwrap()
}

pub(super) fn stream(shards: u32, replicas: u32) -> StreamSpec {
    StreamSpec {
        name: "jobs".into(),
        shards,
        replicas,
        ..StreamSpec::default()
    }
}

pub(super) fn spec(name: &str) -> ConsumerSpec {
    ConsumerSpec {
        name: name.into(),
        ack_wait_us: Some(3_000_000),
        ..ConsumerSpec::default()
    }
}

pub(super) async fn publish(client: &Client, numbers: std::ops::Range<u64>) {
    let publisher = client.publisher("jobs").open().await.unwrap();
    let mut acks = Vec::new();
    for n in numbers {
        let message = Message::new(format!("jobs.{}", n % 7), n.to_string());
        acks.push(publisher.publish(&message).await.unwrap());
    }
    for ack in acks {
        ack.await.unwrap();
    }
    publisher.close().await.unwrap();
}

pub(super) fn number(payload: &[u8]) -> u64 {
    std::str::from_utf8(payload).unwrap().parse().unwrap()
}

pub(super) fn says(node: &Node, line: &str) -> String {
    let out = cli(&node.client_addr(), node.place(), line).output().unwrap();
    String::from_utf8([out.stdout, out.stderr].concat()).unwrap()
}

/// Waits until the server has deleted a new, unused consumer of `stream` for 10 seconds of inactivity.
async fn wait_for_inactivity_timeout(client: &Client, stream: &str) {
    let unused = ConsumerSpec {
        inactive_us: Some(10_000_000),
        ..spec("unused")
    };
    client.create_consumer(stream, unused).await.unwrap();
    let count = async || client.list_consumers(stream).await.unwrap().len();
    let before = count().await;
    until("an inactive consumer is deleted", async || count().await < before).await;
}

async fn next(consumer: &mut Consumer) -> (u64, u32) {
    let next = tokio::time::timeout(TIMEOUT, consumer.next()).await;
    let message = next.expect("a message arrives in time").unwrap().unwrap();
    let got = (number(&message.payload), message.attempt());
    message.ack();
    got
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_messages_become_dead_letters() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(2, 1)).await.unwrap();
    let said = says(
        &node,
        "consumer create jobs workers --max-deliver 2 --ack-wait 1s --filter jobs.1,jobs.2",
    );
    assert!(said.contains("at most 2"), "{said}");
    let said = says(
        &node,
        "consumer create jobs workers --max-deliver 2 --ack-wait 2s --filter jobs.1",
    );
    let filters = "--filter (jobs.1,jobs.2 there, jobs.1 asked)";
    assert!(
        said.contains(filters) && said.contains("--ack-wait (1s there, 2s asked)"),
        "{said}"
    );
    let said = says(&node, "consumer edit jobs workers --ack all --ack-wait 2s");
    assert!(said.contains("--ack (explicit there, all asked)"), "{said}");
    publish(&client, 0..70).await;
    // 20 messages match.
    let out = cli(
        &node.client_addr(),
        node.place(),
        "consume jobs workers --retry-after 0s --exec",
    )
    .arg("n=$(cat); test $((n % 10)) -ne 1")
    .output()
    .unwrap();
    assert!(!out.status.success());
    let info: Value = serde_json::from_str(&says(&node, "consumer info jobs workers --format json")).unwrap();
    assert_eq!(
        (info["dead_letters"].as_u64(), info["pending"].as_u64()),
        (Some(2), Some(0)),
        "{info}"
    );
    let letters = says(&node, "consumer dlq ls jobs workers");
    assert_eq!(letters.lines().count(), 2, "{letters}");
    assert!(letters.contains("2 deliveries"), "{letters}");
    assert!(says(&node, "consumer dlq replay jobs workers").contains("2 messages"));
    let said = says(&node, "consume jobs workers --ack --raw");
    assert!(said.contains("2 messages, acknowledged"), "{said}");
    assert!(says(&node, "consume jobs workers --ack").starts_with("0 messages"));

    says(&node, "consumer reset jobs workers --yes");
    let said = says(&node, "consume jobs workers");
    assert!(
        said.contains("20 messages, not acknowledged; they will be redelivered"),
        "{said}"
    );
    let said = says(&node, "consume jobs workers --ack --count 5");
    assert!(said.contains("5 messages"), "{said}");
    assert!(says(&node, "consume jobs workers --ack").contains("15 messages"));
    says(&node, "consumer pause jobs workers");
    publish(&client, 1..3).await;
    assert!(says(&node, "consume jobs workers --ack").contains("0 messages"));
    says(&node, "consumer resume jobs workers");
    assert!(says(&node, "consume jobs workers --ack").contains("2 messages"));
    assert!(says(&node, "consumer rm jobs workers --yes").contains("removed"));
    assert!(says(&node, "consume jobs workers").contains("CONSUMER_NOT_FOUND"));
}

#[tokio::test(flavor = "multi_thread")]
async fn work_queue_retains_unacknowledged_messages() {
    let mut node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    let queue = StreamSpec {
        retention: RetentionPolicy::WorkQueue.into(),
        ..stream(1, 1)
    };
    client.create_stream(queue).await.unwrap();
    client.create_consumer("jobs", spec("workers")).await.unwrap();
    let second = client.create_consumer("jobs", spec("others")).await.unwrap_err();
    assert_eq!(second.reason, "CONSUMERS_OVERLAP");
    publish(&client, 0..100).await;
    let mut consumer = client.consumer("jobs", "workers").prefetch(10).open().await.unwrap();
    for n in 0..40 {
        assert_eq!(next(&mut consumer).await, (n, 1));
    }
    consumer.close().await.unwrap();
    let left = async |client: &Client| client.get_stream("jobs").await.unwrap().shards[0].messages;
    assert_eq!(left(&client).await, 60);
    node.kill9().await;
    node.restart().await;
    let client = client_of(vec![node.client_addr()]);
    let mut consumer = client.consumer("jobs", "workers").open().await.unwrap();
    for n in 40..100 {
        assert_eq!(next(&mut consumer).await.0, n);
    }
    consumer.close().await.unwrap();
    assert_eq!(left(&client).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn exclusive_consumer_fails_over_to_the_next_client() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(3, 1)).await.unwrap();
    let exclusive = ConsumerSpec {
        sharing: ConsumerSharing::Exclusive.into(),
        ack: AckPolicy::All.into(),
        ..spec("one")
    };
    client.create_consumer("jobs", exclusive).await.unwrap();
    publish(&client, 0..50).await;
    let mut first = client.consumer("jobs", "one").open().await.unwrap();
    let mut got = BTreeSet::new();
    while got.len() < 50 {
        got.insert(next(&mut first).await.0);
    }
    let mut second = client.consumer("jobs", "one").open().await.unwrap();
    publish(&client, 50..100).await;
    while got.len() < 100 {
        got.insert(next(&mut first).await.0);
    }
    let none = tokio::time::timeout(Duration::from_millis(700), second.next()).await;
    assert!(none.is_err(), "only the first client receives messages");
    first.close().await.unwrap();
    publish(&client, 100..150).await;
    while got.len() < 150 {
        got.insert(next(&mut second).await.0);
    }
    second.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn inactive_ephemeral_consumer_is_deleted() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(2, 1)).await.unwrap();
    let ephemeral = ConsumerSpec {
        inactive_us: Some(10_000_000),
        ..spec("short")
    };
    client.create_consumer("jobs", ephemeral).await.unwrap();
    client.create_consumer("jobs", spec("stays")).await.unwrap();
    let consumer = client.consumer("jobs", "short").open().await.unwrap();
    wait_for_inactivity_timeout(&client, "jobs").await;
    client
        .get_consumer("jobs", "short")
        .await
        .expect("the consumer is still in use");
    consumer.close().await.unwrap();
    until("the consumer is deleted", async || {
        client.list_consumers("jobs").await.unwrap().len() == 1
    })
    .await;
}

/// Creates more dead-letter ranges than a shard's leader caches.
#[tokio::test(flavor = "multi_thread")]
async fn all_dead_letters_are_listed_and_replayed() {
    let mut node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    client.create_consumer("jobs", spec("workers")).await.unwrap();
    publish(&client, 0..2_600).await;
    let mut consumer = client.consumer("jobs", "workers").open().await.unwrap();
    for _ in 0..2_600 {
        let message = consumer.next().await.unwrap().unwrap();
        if number(&message.payload).is_multiple_of(2) {
            let reason = format!("{} {}", message.sequence, "ü".repeat(200));
            message.term_with(&reason);
        } else {
            message.ack()
        }
    }
    consumer.close().await.unwrap();
    node.term();
    node.wait_exit().await;
    node.restart().await;
    let listed = says(&node, "consumer dlq ls jobs workers --jsonl");
    assert_eq!(listed.lines().count(), 1_300);
    for (line, at) in listed.lines().zip(0..) {
        let letter: Value = serde_json::from_str(line).unwrap();
        // Only the most recent reasons are kept, truncated at a character boundary.
        let begin = format!("{} ", letter["sequence"]);
        let kept = (at >= 300).then(|| begin.clone() + &"ü".repeat((256 - begin.len()) / 2));
        assert_eq!(letter["reason"].as_str(), kept.as_deref());
    }
    let said = says(&node, "consumer dlq replay jobs workers");
    assert!(
        said.contains("1300 messages") || said.contains("1,300 messages"),
        "{said}"
    );
    // A replay discards the reason.
    let client = client_of(vec![node.client_addr()]);
    let mut consumer = client.consumer("jobs", "workers").open().await.unwrap();
    for _ in 0..1_300 {
        consumer.next().await.unwrap().unwrap().term();
    }
    consumer.close().await.unwrap();
    assert!(!says(&node, "consumer dlq ls jobs workers").contains("terminated"));
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetched_messages_do_not_count_as_attempts() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let once = ConsumerSpec {
        ack_wait_us: Some(1_000_000),
        max_deliver: 1,
        ..spec("slow")
    };
    client.create_consumer("jobs", once).await.unwrap();
    publish(&client, 0..20).await;
    let mut consumer = client.consumer("jobs", "slow").open().await.unwrap();
    let mut got = BTreeSet::new();
    while got.len() < 20 {
        let message = consumer.next().await.unwrap().unwrap();
        tokio::time::sleep(Duration::from_millis(150)).await;
        assert!(got.insert(number(&message.payload)), "a message was delivered twice");
        message.ack();
    }
    consumer.close().await.unwrap();
    let known = client.get_consumer("jobs", "slow").await.unwrap();
    assert_eq!((known.shards[0].dead_letters, known.shards[0].pending), (0, 0));

    // A late ack still prevents redelivery to this client.
    publish(&client, 20..21).await;
    let late = ConsumerSpec {
        ack_wait_us: Some(300_000),
        ..spec("late")
    };
    client.create_consumer("jobs", late).await.unwrap();
    let mut consumer = client.consumer("jobs", "late").open().await.unwrap();
    let first = consumer.next().await.unwrap().unwrap();
    tokio::time::sleep(Duration::from_millis(700)).await;
    first.ack_confirmed().await.unwrap();
    let mut rest = BTreeSet::new();
    while let Ok(next) = tokio::time::timeout(receive_timeout(rest.len(), 20), consumer.next()).await {
        let message = next.unwrap().unwrap();
        rest.insert(number(&message.payload));
        message.ack();
    }
    assert_eq!(rest, (1..21).collect(), "the first message is not redelivered");
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_extends_the_ack_wait_while_it_runs() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let short = ConsumerSpec {
        ack_wait_us: Some(400_000),
        max_deliver: 1,
        ..spec("workers")
    };
    client.create_consumer("jobs", short).await.unwrap();
    publish(&client, 0..3).await;
    let said = says(&node, "consume jobs workers --exec sleep${IFS}1");
    assert!(said.contains("3 messages, acknowledged"), "{said}");
    let all = ConsumerSpec {
        ack: AckPolicy::All.into(),
        ..spec("all")
    };
    client.create_consumer("jobs", all).await.unwrap();
    let said = says(&node, "consume jobs all --exec false");
    assert!(said.contains("would be lost"), "{said}");
}

/// The progress of a keyed consumer's clients.
#[derive(Default)]
struct Handled {
    /// Keys that a client is currently processing.
    busy: BTreeSet<u64>,
    /// The last processed number of each key.
    last: BTreeMap<u64, u64>,
    wrong: Vec<String>,
}

async fn work_by_key(client: Client, handled: Arc<Mutex<Handled>>, token: CancellationToken) {
    let mut consumer = client.consumer("jobs", "keyed").prefetch(40).open().await.unwrap();
    while let Some(next) = token.run_until_cancelled(consumer.next()).await {
        let Some(message) = next.unwrap() else { break };
        let n = number(&message.payload);
        let key = n % 7;
        if !handled.lock().busy.insert(key) {
            handled
                .lock()
                .wrong
                .push(format!("{n}: another client is processing its key"));
        }
        tokio::time::sleep(Duration::from_millis(n % 4)).await;
        let fails = n.is_multiple_of(61) && message.attempt() == 1;
        {
            let mut handled = handled.lock();
            handled.busy.remove(&key);
            let expected = handled.last.get(&key).map_or(key, |last| last + 7);
            if n > expected {
                handled.wrong.push(format!("{n} was delivered before {expected}"));
            } else if n == expected && !fails {
                handled.last.insert(key, n);
            }
        }
        if fails {
            message.nak(Duration::from_millis(20))
        } else {
            message.ack()
        }
    }
    consumer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn keyed_consumer_preserves_order_per_key() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(2, 3)).await.unwrap();
    let keyed = ConsumerSpec {
        sharing: ConsumerSharing::Keyed.into(),
        ..spec("keyed")
    };
    client.create_consumer("jobs", keyed).await.unwrap();
    let (handled, token) = (Arc::new(Mutex::new(Handled::default())), CancellationToken::new());
    let workers: Vec<_> = (0..3)
        .map(|at| {
            let mut addresses = cluster.addresses();
            addresses.rotate_left(at);
            tokio::spawn(work_by_key(client_of(addresses), handled.clone(), token.clone()))
        })
        .collect();
    let total = 2_100;
    for part in 0..10 {
        publish(&client, part * total / 10..(part + 1) * total / 10).await;
        if part == 5 {
            let victim = cluster.wait().leader("jobs").await;
            cluster.kill(victim).await;
            cluster.wait().new_leader("jobs", victim).await;
            cluster.nodes[victim].restart().await;
        }
    }
    until("everything is handled", async || {
        let handled = handled.lock();
        handled.last.len() == 7 && handled.last.values().all(|last| last + 7 >= total)
    })
    .await;
    token.cancel();
    for worker in workers {
        worker.await.unwrap();
    }
    assert!(handled.lock().wrong.is_empty(), "{:?}", handled.lock().wrong);
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_starts_with_last_message_per_subject() {
    let cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(3, 1)).await.unwrap();
    publish(&client, 0..100).await;
    // Use a node that does not host every shard.
    let node = &cluster[1];
    let subjects = says(node, "stream subjects jobs --format json");
    let subjects: Value = serde_json::from_str(&subjects).unwrap_or_else(|e| panic!("{e}: {subjects}"));
    let subjects: Vec<_> = subjects.as_array().unwrap().iter().collect();
    let counted = subjects.iter().map(|subject| subject["messages"].as_u64().unwrap());
    assert_eq!((subjects.len(), counted.sum::<u64>()), (7, 100));
    assert!(says(node, "stream subjects jobs --filter jobs.3").contains("jobs.3"));
    let said = says(
        node,
        "consumer create jobs latest --from last-per-subject --filter jobs.1,jobs.2,jobs.3",
    );
    assert!(said.contains("latest"), "{said}");
    let keyed = "consumer create jobs keyed --from last-per-subject --filter jobs.1,jobs.2,jobs.3 --sharing keyed";
    says(node, keyed);
    publish(&client, 100..102).await;
    for name in ["latest", "keyed"] {
        let mut consumer = client.consumer("jobs", name).open().await.unwrap();
        let mut numbers = Vec::new();
        for _ in 0..5 {
            let message = consumer.next().await.unwrap().unwrap();
            numbers.push(number(&message.payload));
            message.ack();
        }
        numbers.sort_unstable();
        assert_eq!(numbers, [93, 94, 99, 100, 101], "{name}");
    }
}

/// The clients ack as fast as possible, so several log entries are in flight at a time.
#[tokio::test(flavor = "multi_thread")]
async fn no_ack_is_lost_under_load() {
    const MESSAGES: u64 = 40_000;
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(1, 3)).await.unwrap();
    cluster.wait().settled().await;
    publish(&client, 0..MESSAGES).await;
    client
        .create_consumer("jobs", delivery::long_ack_wait("busy"))
        .await
        .unwrap();
    let done = Arc::new(AtomicU64::new(0));
    let clients = (0..4).map(|_| {
        let (client, done) = (client_of(cluster.addresses()), done.clone());
        tokio::spawn(async move {
            let mut consumer = client.consumer("jobs", "busy").open().await.unwrap();
            while done.load(Ordering::Relaxed) < MESSAGES {
                let next = tokio::time::timeout(Duration::from_millis(50), consumer.next());
                if let Ok(message) = next.await {
                    message.unwrap().unwrap().ack();
                    done.fetch_add(1, Ordering::Relaxed);
                }
            }
            consumer.close().await.unwrap();
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await.unwrap();
    }
    let shard = client.get_consumer("jobs", "busy").await.unwrap().shards.remove(0);
    assert_eq!(shard.acknowledged, MESSAGES, "{shard:?}");
}

/// A client must learn of a shorter ack wait. Otherwise it would process buffered messages that the server has already
/// redelivered.
#[tokio::test(flavor = "multi_thread")]
async fn clients_are_notified_of_new_settings() {
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let spec_of = |ack_wait_us| ConsumerSpec {
        ack_wait_us: Some(ack_wait_us),
        ..spec("billing")
    };
    let stream = StreamSpec {
        name: "jobs".into(),
        ..StreamSpec::default()
    };
    client.create_stream(stream).await.unwrap();
    client.create_consumer("jobs", spec_of(60_000_000)).await.unwrap();
    let mut consumer = client.consumer("jobs", "billing").open().await.unwrap();
    node.cli_output("consumer edit jobs billing --ack-wait 1s");
    tokio::time::sleep(Duration::from_secs(3)).await;
    let messages = (0..10).map(|n| Message::new("jobs", n.to_string())).collect();
    client.publish("jobs", messages, None).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let mut seen = BTreeSet::new();
    while let Ok(next) = tokio::time::timeout(receive_timeout(seen.len(), 10), consumer.next()).await {
        let message = next.unwrap().unwrap();
        assert!(seen.insert(message.sequence), "{} was redelivered", message.sequence);
        message.ack_confirmed().await.unwrap();
    }
    assert_eq!(seen.len(), 10);
}
