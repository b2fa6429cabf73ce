//! One sick node or idle client must not stall other clients, in either protocol.

use std::cell::Cell;
use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use futures_util::future::join_all;
use mainstem::client::{Client, ClientConfig, ConsumerConfig, Message, Start, StreamConfig};

use super::{config, jetstream, next, with_listener};
use crate::harness::{Cluster, Node, Options, TIMEOUT, random_bytes, until};

/// The promise is 6 s. The rest allows for a loaded machine.
const STALL_LIMIT: Duration = Duration::from_secs(12);

/// Repeats a call until it succeeds after the fault has been handled, and checks the time between two successes.
async fn measure(what: &str, node: usize, is_handled: &Cell<bool>, mut call: impl AsyncFnMut() -> bool) {
    let (mut last, mut longest, mut failures) = (Instant::now(), Duration::ZERO, 0);
    loop {
        let is_last = is_handled.get();
        let succeeded = tokio::time::timeout(STALL_LIMIT, call()).await == Ok(true);
        longest = longest.max(last.elapsed());
        assert!(
            longest < STALL_LIMIT,
            "{what} through node {node} stalled, with {failures} failures"
        );
        if !succeeded {
            failures += 1;
        } else if is_last {
            break;
        } else {
            last = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    println!("{what} through node {node}: longest stall {longest:.1?}, {failures} failures");
}

/// Injects a fault into the leader of a stream while clients use every node. One node has no replica.
async fn clients_survive(fault: impl Fn(&Node), problem: &str) {
    let mut cluster = Cluster::start(4, with_listener(Options::faulty())).await;
    jetstream(&cluster[0])
        .await
        .create_stream(config("s", 3))
        .await
        .unwrap();
    cluster.wait().settled().await;
    let sick = cluster.wait().leader("s").await;
    println!("node {sick} is sick");
    let (done, mut workloads) = (&Cell::new(false), Vec::new());
    for node in 0..4 {
        // Each kind of call has its own client, so that it must detect the fault itself.
        let client = async || Client::connect(&cluster[node].client_addr()).await.unwrap();
        let (unary, getter, admin, worker) = tokio::join!(client(), client(), client(), client());
        let name = format!("c{node}");
        let spec = ConsumerConfig::new(&name).filter(format!("s.{name}")).build();
        worker.create_consumer("s", spec).await.unwrap();
        let mut consumer = worker.consumer("s", &name).open().await.unwrap();
        let publisher = client().await.publisher("s").open().await.unwrap();
        let mut reader = client().await.reader("s").open().await.unwrap();
        let nats = jetstream(&cluster[node]).await;
        workloads.push(async move {
            let message = Message::new(format!("s.{name}"), "x");
            let mut created = 0;
            let calls = async {
                tokio::join!(
                    measure("publish", node, done, async || {
                        unary.publish("s", vec![Message::new("s.x", "x")], None).await.is_ok()
                    }),
                    measure("fetch", node, done, async || {
                        getter.fetch("s", Start::Beginning, Vec::new(), 1).await.is_ok()
                    }),
                    measure("create", node, done, async || {
                        created += 1;
                        let spec = StreamConfig::new(format!("t{node}x{created}")).replicas(3).build();
                        admin.create_stream(spec).await.is_ok()
                    }),
                    measure("NATS", node, done, async || {
                        node == sick || nats.publish("s.x", "x".into()).await.unwrap().await.is_ok()
                    }),
                    measure("sessions", node, done, async || {
                        tokio::join!(
                            async { publisher.publish(&message).await.unwrap().await.unwrap() },
                            async { while !reader.next().await.unwrap().unwrap().subject.ends_with(&name) {} },
                            async { consumer.next().await.unwrap().unwrap().ack_confirmed().await.is_ok() },
                        )
                        .2
                    }),
                )
            };
            Box::pin(calls).await;
        });
    }
    let observer = Client::new(ClientConfig::new([cluster[(sick + 1) % 4].client_addr()])).unwrap();
    fault(&cluster[sick]);
    let reported = async {
        until("health reports the node", async || {
            let report = observer.cluster_health().await;
            report.is_ok_and(|report| report.problems.iter().any(|found| found.text.contains(problem)))
        })
        .await;
        done.set(true);
    };
    tokio::join!(join_all(workloads), reported);
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_leader_stalls_no_client() {
    Box::pin(clients_survive(Node::pause, "is not responding")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_disk_stalls_no_client() {
    Box::pin(clients_survive(
        |node| drop(node.faults("sync-delay-us 600000000")),
        "disk_stalled",
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_ordered_consumers_release_their_memory_and_resume() {
    const MESSAGES: u64 = 40;
    let node = Node::start(with_listener(Options::plain().flag("--read-memory", "16MiB"))).await;
    let stream = jetstream(&node).await.create_stream(config("s", 1)).await.unwrap();
    let client = Client::connect(&node.client_addr()).await.unwrap();
    // An idle consumer keeps its next message only if that is small.
    let message = |n| Message::new(format!("s.{n}"), random_bytes(if n % 2 == 0 { 100 } else { 20_000 }));
    client
        .publish("s", (0..MESSAGES).map(message).collect(), None)
        .await
        .unwrap();
    let mut consumers = Vec::new();
    for n in 0..150 {
        let ordered = pull::Config {
            ack_policy: AckPolicy::None,
            deliver_policy: [DeliverPolicy::All, DeliverPolicy::LastPerSubject][n % 2],
            filter_subject: "s.*".into(),
            memory_storage: true,
            inactive_threshold: 10 * TIMEOUT,
            ..Default::default()
        };
        let consumer = stream.create_consumer(ordered).await.unwrap();
        let received = n % 3;
        for _ in 0..received {
            next(&mut consumer.batch().max_messages(1).messages().await.unwrap())
                .await
                .unwrap();
        }
        consumers.push((consumer, received as u64));
    }
    client.fetch("s", Start::Beginning, Vec::new(), 100).await.unwrap();
    let used = "mainstem_base_budget_used_bytes{budget=\"read\"}";
    assert!(node.monitor("/metrics").await.contains(used));
    until("the memory is free", async || node.metric(used).await == 0.0).await;
    for (consumer, received) in &consumers[..6] {
        let mut messages = consumer.messages().await.unwrap();
        for sequence in received + 1..=MESSAGES {
            let message = next(&mut messages).await.unwrap();
            let info = message.info().unwrap();
            assert_eq!((info.stream_sequence, info.pending), (sequence, MESSAGES - sequence));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn publish_does_not_wait_for_the_previous_round() {
    let mut cluster = Cluster::start(3, with_listener(Options::default())).await;
    let creator = jetstream(&cluster[0]).await;
    creator.create_stream(config("s", 3)).await.unwrap();
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    let nats = jetstream(&cluster[leader]).await;
    nats.publish("s.x", "first".into()).await.unwrap().await.unwrap();
    let followers = || (0..3).filter(|node| *node != leader).map(|node| &cluster[node]);
    let proposals = async || cluster[leader].metric("mainstem_raft_proposals_total").await;
    followers().for_each(Node::pause);
    let mut acks = Vec::new();
    for _ in 0..3 {
        let before = proposals().await;
        acks.push(nats.publish("s.x", "later".into()).await.unwrap());
        until("the publish is proposed", async || proposals().await > before).await;
    }
    followers().for_each(Node::resume);
    for (ack, sequence) in acks.into_iter().zip(2..) {
        assert_eq!(ack.await.unwrap().sequence, sequence);
    }
}
