//! Client priorities, overflow clients and exclusive consumers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mainstem::client::{Client, Consumer, Target};

use super::{client_of, number, publish, says, stream};
use crate::harness::{Cluster, Node, Options, receive_timeout, until};

/// Acknowledges the `expected` number of messages and any surplus, and returns their numbers.
async fn drain(consumer: &mut Consumer, expected: usize) -> BTreeSet<u64> {
    let mut got = BTreeSet::new();
    while let Ok(next) = tokio::time::timeout(receive_timeout(got.len(), expected), consumer.next()).await {
        let message = next.unwrap().unwrap();
        got.insert(number(&message.payload));
        message.ack();
    }
    got
}

async fn open(client: &Client, name: &str, prefetch: u32, priority: u32) -> Consumer {
    let consumer = client.consumer("jobs", name).prefetch(prefetch).priority(priority);
    consumer.open().await.unwrap()
}

/// Waits long enough for every session to have contacted the shard leaders.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(500)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lower_priority_client_waits_for_higher_priority() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(1, 3)).await.unwrap();
    cluster.wait().settled().await;
    says(&cluster[0], "consumer create jobs workers");
    let mut second = open(&client_of(vec![cluster[1].client_addr()]), "workers", 100, 1).await;
    let mut first = open(&client_of(vec![cluster[2].client_addr()]), "workers", 1_000, 0).await;
    settle().await;
    publish(&client, 0..100).await;
    let (of_first, of_second) = tokio::join!(drain(&mut first, 100), drain(&mut second, 0));
    assert_eq!((of_first.len(), of_second.len()), (100, 0));
    first.close().await.unwrap();
    publish(&client, 100..110).await;
    assert_eq!(drain(&mut second, 10).await, (100..110).collect());

    // Messages that a busy client has no credit for go to lower priorities.
    let mut busy = open(&client, "workers", 10, 0).await;
    settle().await;
    publish(&client, 110..150).await;
    assert_eq!(drain(&mut second, 30).await.len(), 30);
    assert_eq!(drain(&mut busy, 10).await.len(), 10);
    busy.close().await.unwrap();
    second.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_waits_for_sessions_of_higher_priority() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(1, 3)).await.unwrap();
    cluster.wait().settled().await;
    says(&cluster[0], "consumer create jobs workers");
    let mut standby = open(&client, "workers", 100, 1).await;
    let shard = Target::Shard {
        stream: "jobs".into(),
        index: 0,
    };
    let before_change = Instant::now();
    client.step_down(shard, "").await.unwrap();
    publish(&client, 0..1).await;
    let next = tokio::time::timeout(receive_timeout(0, 1), standby.next());
    next.await.unwrap().unwrap().unwrap().ack();
    assert!(before_change.elapsed() >= Duration::from_secs(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn overflow_client_receives_only_during_backlog() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    says(&node, "consumer create jobs workers");
    let helper = client.consumer("jobs", "workers").min_behind(50).min_ack_pending(20);
    let mut helper = helper.open().await.unwrap();
    publish(&client, 0..40).await;
    assert_eq!(drain(&mut helper, 0).await.len(), 0);
    publish(&client, 40..60).await;
    assert_eq!(drain(&mut helper, 11).await.len(), 11, "49 are left for the others");
    let mut worker = open(&client, "workers", 20, 0).await;
    let mut held = Vec::new();
    while held.len() < 20 {
        held.push(worker.next().await.unwrap().unwrap());
    }
    // The worker has received new credit and may hold a few more messages.
    let helped = drain(&mut helper, 1).await.len();
    assert!(helped > 0, "20 messages are unacknowledged");
    held.into_iter().for_each(mainstem::client::Delivered::ack);
    let rest = drain(&mut worker, 29 - helped).await.len();
    assert_eq!(rest + helped + 20 + 11, 60);
    worker.close().await.unwrap();
    helper.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn exclusive_consumer_can_be_released() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(2, 1)).await.unwrap();
    says(&node, "consumer create jobs one --sharing exclusive");
    assert!(says(&node, "consumer release jobs one").contains("no client holds one"));
    let named = async |name: &str| client.consumer("jobs", "one").client_name(name).open().await.unwrap();
    let mut first = named("first").await;
    publish(&client, 0..50).await;
    assert_eq!(drain(&mut first, 50).await.len(), 50);
    let mut second = named("second").await;
    settle().await;
    let said = says(&node, "consumer info jobs one");
    assert!(said.contains("exclusive; held by first, at "), "{said}");
    let said = says(&node, "consumer release jobs one");
    assert!(said.contains("released one from first, at "), "{said}");
    publish(&client, 50..100).await;
    let (of_first, of_second) = tokio::join!(drain(&mut first, 0), drain(&mut second, 50));
    assert_eq!((of_first.len(), of_second.len()), (0, 50));
    until("the second client is the holder", async || {
        says(&node, "consumer info jobs one").contains("held by second, at ")
    })
    .await;
    second.close().await.unwrap();
    publish(&client, 100..110).await;
    assert_eq!(drain(&mut first, 10).await.len(), 10);
    first.close().await.unwrap();
}
