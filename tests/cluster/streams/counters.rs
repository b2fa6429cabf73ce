//! Counters. Every acknowledged increment is counted exactly once, even when nodes crash.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, ClientConfig, Message, RetryClass};

use crate::harness::{Cluster, Node, Options};

fn client_of(addresses: Vec<String>) -> Client {
    Client::new(ClientConfig::new(addresses)).unwrap()
}

/// Increments until `ended` is set. Returns the totals received and the number of calls with an unknown outcome.
async fn count(client: Client, ended: Arc<AtomicBool>) -> (Vec<i64>, i64) {
    let (mut totals, mut unknown) = (Vec::new(), 0);
    while !ended.load(Ordering::Relaxed) {
        match client.increment("hits", "hits.home", 1).await {
            Ok(total) => totals.push(total),
            Err(error) => unknown += i64::from(error.retry == RetryClass::MayHaveHappened),
        }
    }
    (totals, unknown)
}

#[tokio::test(flavor = "multi_thread")]
async fn increments_are_counted_exactly_once() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let spec = StreamSpec {
        name: "hits".into(),
        replicas: 3,
        counters: true,
        max_per_subject: 1,
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    let ended = Arc::new(AtomicBool::new(false));
    let workers = (0..6).map(|_| tokio::spawn(count(client.clone(), ended.clone())));
    let workers: Vec<_> = workers.collect();
    for victim in 0..3 {
        tokio::time::sleep(Duration::from_millis(700)).await;
        cluster.kill(victim).await;
        tokio::time::sleep(Duration::from_millis(700)).await;
        cluster.nodes[victim].restart().await;
        cluster.wait().healthy().await;
    }
    ended.store(true, Ordering::Relaxed);
    let (mut counted, mut unknown) = (0, 0);
    for worker in workers {
        let (totals, lost) = worker.await.unwrap();
        assert!(totals.is_sorted_by(|one, next| one < next), "{totals:?}");
        counted += totals.len() as i64;
        unknown += lost;
    }
    let total = client.counter("hits", "hits.home").await.unwrap();
    assert!(counted > 50 && unknown < 20, "{counted} counted, {unknown} unknown");
    assert!(
        (counted..=counted + unknown).contains(&total),
        "{total}: {counted}, {unknown}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_from_the_command_line() {
    let node = Node::start(Options::plain()).await;
    let says = |line: &str| node.cli_output(line);
    says("stream create hits --counters");
    assert_eq!(says("counter get hits hits.home"), "0\n");
    assert_eq!(says("counter add hits hits.home"), "1\n");
    assert_eq!(says("counter add hits hits.home 41"), "42\n");
    assert_eq!(says("counter add hits hits.home -2"), "40\n");
    assert_eq!(says("counter add hits hits.about 5"), "5\n");
    assert_eq!(says("counter get hits hits.home"), "40\n");
    assert!(says("pub hits 5 --subject hits.home").contains("each message needs exactly one"));
    assert!(says("pub hits 5 --subject hits.home -H Mainstem-Increment:1").contains("must have an empty payload"));
    assert!(says("stream create w --counters --retention work-queue").contains("consumers would delete"));
    says("stream create plain");
    assert!(says("counter add plain plain").contains("is not a counter stream"));
    assert!(says("counter get plain plain").contains("does not have counters"));
    says("stream create renamed --counters --subject-transform renamed.*=renamed.by.*");
    says("counter add renamed renamed.a 3");
    assert_eq!(says("counter get renamed renamed.a"), "3\n");

    // Publishers can also increment.
    let client = client_of(vec![node.client_addr()]);
    let publisher = client.publisher("hits").open().await.unwrap();
    let message = Message::new("hits.home", "").with_header("Mainstem-Increment", "1");
    publisher.send_all(&vec![message; 1_000]).await.unwrap();
    let wrong = Message::new("hits.home", "").with_header("Mainstem-Increment", "one");
    let refused = publisher.publish(&wrong).await.unwrap().await.unwrap_err();
    assert!(refused.message.contains("not a 64-bit integer"), "{refused}");
    let _ = publisher.close().await;
    assert_eq!(says("counter get hits hits.home"), "1040\n");
}
