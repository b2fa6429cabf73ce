//! Delivery order, and the distribution of messages between clients.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mainstem::client::proto::{
    AckKind, AckPolicy, ConsumerSharing, ConsumerSpec, MessagePosition, SettlePendingRequest,
};
use mainstem::client::{Client, Consumer, Delivered, Message};

use super::{client_of, number, publish, spec, stream};
use crate::harness::{Node, Options, until};

pub(super) async fn node_with_stream() -> (Node, Client) {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    (node, client)
}

/// Returns a consumer spec whose ack wait never expires during a test.
pub(super) fn long_ack_wait(name: &str) -> ConsumerSpec {
    ConsumerSpec {
        ack_wait_us: Some(600_000_000),
        ..spec(name)
    }
}

fn keyed(name: &str) -> ConsumerSpec {
    ConsumerSpec {
        sharing: ConsumerSharing::Keyed.into(),
        ..long_ack_wait(name)
    }
}

pub(super) async fn take(consumer: &mut Consumer) -> Delivered {
    let next = tokio::time::timeout(Duration::from_secs(60), consumer.next()).await;
    next.expect("a message arrives in time").unwrap().unwrap()
}

fn messages(subject: &str, numbers: std::ops::Range<u64>) -> Vec<Message> {
    numbers.map(|n| Message::new(subject, n.to_string())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_do_not_starve_new_messages() {
    let (_node, client) = node_with_stream().await;
    publish(&client, 0..3).await;
    let filtered = ConsumerSpec {
        filters: vec!["jobs.*".into()],
        ..long_ack_wait("filtered")
    };
    for spec in [long_ack_wait("plain"), filtered, keyed("keyed")] {
        let name = spec.name.clone();
        client.create_consumer("jobs", spec).await.unwrap();
        let mut consumer = client.consumer("jobs", &name).prefetch(1).open().await.unwrap();
        let mut received = Vec::new();
        while !received.contains(&2) {
            assert!(received.len() < 20, "{name}: {received:?}");
            let message = take(&mut consumer).await;
            received.push(number(&message.payload));
            message.nak(Duration::ZERO);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nak_without_delay_uses_the_backoff() {
    let (_node, client) = node_with_stream().await;
    let steps = [Duration::from_secs(300), Duration::from_secs(600)];
    let backoff = ConsumerSpec {
        backoff_us: steps.iter().map(|step| step.as_micros() as u64).collect(),
        ..long_ack_wait("c")
    };
    client.create_consumer("jobs", backoff).await.unwrap();
    publish(&client, 0..1).await;
    let mut consumer = client.consumer("jobs", "c").open().await.unwrap();
    for step in steps {
        let message = take(&mut consumer).await;
        assert_eq!(message.backoff(), step);
        // An explicit zero delay overrides the backoff.
        message.nak(Duration::ZERO);
    }
    take(&mut consumer).await.retry();
    consumer.close().await.unwrap();
    publish(&client, 1..2).await;
    let fetched = client.pull("jobs", "c", 10, Duration::ZERO).await.unwrap();
    let fetched: Vec<_> = fetched.iter().map(|one| (one.attempt, one.retry_delay)).collect();
    assert_eq!(fetched, [(1, steps[0])], "only the new message is ready");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_workers_share_a_burst() {
    let (_node, client) = node_with_stream().await;
    client.create_consumer("jobs", long_ack_wait("c")).await.unwrap();
    let mut workers = Vec::new();
    for _ in 0..4 {
        workers.push(client.consumer("jobs", "c").open().await.unwrap());
    }
    // A session asks for messages just after it opens. This request gives the last one time to do so.
    client.get_consumer("jobs", "c").await.unwrap();
    client.publish("jobs", messages("jobs", 0..40), None).await.unwrap();
    let mut counts = [0; 4];
    until("the burst is delivered", async || {
        for (worker, count) in workers.iter_mut().zip(&mut counts) {
            *count += std::iter::from_fn(|| worker.next().now_or_never()).count();
        }
        counts.iter().sum::<usize>() == 40
    })
    .await;
    assert!(counts.iter().all(|count| *count <= 30), "{counts:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_key_does_not_block_other_keys() {
    const BLOCKED: u64 = 75_000;
    let (_node, client) = node_with_stream().await;
    client.create_consumer("jobs", keyed("c")).await.unwrap();
    for first in (0..BLOCKED).step_by(1_000) {
        let batch = messages("jobs.bad", first..first + 1_000);
        client.publish("jobs", batch, None).await.unwrap();
    }
    client.publish("jobs", messages("jobs.good", 0..1), None).await.unwrap();
    let mut stuck = client.consumer("jobs", "c").prefetch(1).open().await.unwrap();
    let first = take(&mut stuck).await;
    let mut consumer = client.consumer("jobs", "c").open().await.unwrap();
    let other = take(&mut consumer).await;
    assert_eq!(other.subject, "jobs.good");
    other.ack_confirmed().await.unwrap();
    let shard = client.get_consumer("jobs", "c").await.unwrap().shards.remove(0);
    assert_eq!((shard.pending, shard.ack_floor), (BLOCKED, 1));

    first.ack();
    stuck.close().await.unwrap();
    for n in 1..BLOCKED {
        let message = take(&mut consumer).await;
        assert_eq!(number(&message.payload), n);
        message.ack();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_sharing_a_keyed_consumer_get_distinct_keys() {
    let (_node, client) = node_with_stream().await;
    let mut all = messages("jobs.a", 0..3);
    all.extend(messages("jobs.b", 3..4));
    client.publish("jobs", all, None).await.unwrap();

    client.create_consumer("jobs", keyed("shared")).await.unwrap();
    let consumer = client.consumer("jobs", "shared").open().await.unwrap();
    let consumer = Arc::new(tokio::sync::Mutex::new(consumer));
    let in_another_task = || {
        let consumer = consumer.clone();
        tokio::spawn(async move { number(&take(&mut *consumer.lock().await).await.payload) })
    };
    let first = take(&mut *consumer.lock().await).await;
    let second = take(&mut *consumer.lock().await).await;
    assert_eq!(number(&second.payload), 1, "one task may collect a batch");
    assert_eq!(in_another_task().await.unwrap(), 3);
    let waiting = in_another_task();
    first.ack();
    second.ack();
    assert_eq!(waiting.await.unwrap(), 2);

    client.create_consumer("jobs", keyed("spawning")).await.unwrap();
    let mut consumer = client
        .consumer("jobs", "spawning")
        .one_per_key(true)
        .open()
        .await
        .unwrap();
    let first = take(&mut consumer).await;
    assert_eq!(number(&take(&mut consumer).await.payload), 3);
    first.ack();
    assert_eq!(number(&take(&mut consumer).await.payload), 1);
}

/// A clock correction can end the ack wait early, so that a client has two copies of a message. A nak from outside the
/// session has the same effect.
#[tokio::test(flavor = "multi_thread")]
async fn confirmed_ack_discards_an_early_redelivery() {
    let (_node, client) = node_with_stream().await;
    client.create_consumer("jobs", long_ack_wait("c")).await.unwrap();
    let mut consumer = client.consumer("jobs", "c").prefetch(4).open().await.unwrap();
    for n in 0..50 {
        publish(&client, n..n + 1).await;
        let message = take(&mut consumer).await;
        assert_eq!((number(&message.payload), message.attempt()), (n, 1));
        let nak = SettlePendingRequest {
            stream: "jobs".into(),
            name: "c".into(),
            position: Some(MessagePosition {
                shard: 0,
                sequence: message.sequence,
            }),
            kind: AckKind::Return.into(),
            ..Default::default()
        };
        client.settle_pending(nak).await.unwrap();
        // Vary the delay, so that the second copy is sometimes prefetched and sometimes still in flight.
        tokio::time::sleep(Duration::from_millis(n % 10)).await;
        message.ack_confirmed().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn singly_published_backlog_without_acks_takes_few_entries() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    for number in 0..60 {
        let message = Message::new("jobs.a", number.to_string());
        client.publish("jobs", vec![message], None).await.unwrap();
    }
    let without_acks = ConsumerSpec {
        ack: AckPolicy::None.into(),
        ack_wait_us: None,
        ..spec("workers")
    };
    client.create_consumer("jobs", without_acks).await.unwrap();
    let before = node.metric("mainstem_raft_proposals_total").await;
    let mut consumer = client.consumer("jobs", "workers").open().await.unwrap();
    for number in 0..60 {
        assert_eq!(super::next(&mut consumer).await, (number, 1));
    }
    let entries = node.metric("mainstem_raft_proposals_total").await - before;
    assert!(entries < 30.0, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread")]
async fn exclusive_consumer_retries_a_message_before_later_ones() {
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    node.cli_output("stream create jobs --shards 2");
    node.cli_output("consumer create jobs c --sharing exclusive --backoff 50ms --max-deliver 3");
    publish(&client, 0..60).await;
    let mut consumer = client.consumer("jobs", "c").prefetch(16).open().await.unwrap();
    let calls = parking_lot::Mutex::new(Vec::new());
    // Every fifth message fails once, and every seventh becomes a dead letter.
    let attempts = |sequence: u64| {
        if sequence.is_multiple_of(7) {
            3
        } else {
            1 + u32::from(sequence.is_multiple_of(5))
        }
    };
    let work = consumer.run(4, async |message| {
        tokio::task::yield_now().await;
        calls.lock().push((message.shard, message.sequence, message.attempt()));
        let fails = message.sequence.is_multiple_of(7) || message.attempt() < attempts(message.sequence);
        if fails { Err("failed") } else { Ok(()) }
    });
    let shards = client.get_consumer("jobs", "c").await.unwrap().shards;
    let expected = Vec::from_iter(shards.iter().flat_map(|shard| {
        let tries = move |sequence| (1..=attempts(sequence)).map(move |attempt| (shard.index, sequence, attempt));
        (1..shard.tail).flat_map(tries)
    }));
    tokio::select! {
        end = work => panic!("{end:?}"),
        () = until("all attempts have run", async || calls.lock().len() >= expected.len()) => {}
    }
    let mut calls = calls.lock().clone();
    calls.sort_by_key(|(shard, ..)| *shard);
    assert_eq!(calls, expected);
}
