//! Stream tails and their event IDs.

use serde_json::json;

use super::{ORDERS, Source, http, run};
use crate::harness::{Cluster, Node, Options, until};

#[tokio::test(flavor = "multi_thread")]
async fn sharded_tail_resumes_on_any_node_after_every_event() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    run(&cluster[0], "stream create orders --shards 4 --replicas 1");
    cluster.wait().healthy().await;
    run(&cluster[0], "pub orders.old old");
    let path = format!("{ORDERS}?from=new");
    let mut id = Source::open(&http(&cluster[0]), &path, "").await.last_id;
    let mut received = Vec::new();
    for round in 1..=2 {
        for n in received.len()..round * 8 {
            run(&cluster[0], &format!("pub orders.{n} {n}"));
        }
        for node in (0..3).cycle() {
            let mut source = Source::open(&http(&cluster[node]), &path, &id).await;
            for message in source.expect("message").await.as_array().unwrap() {
                received.push(message["payload"].as_str().unwrap().parse::<usize>().unwrap());
            }
            id = source.last_id;
            if received.len() >= round * 8 {
                break;
            }
        }
    }
    received.sort_unstable();
    assert_eq!(received, (0..16).collect::<Vec<_>>());
    let path = format!("{ORDERS}?cursor={id}");
    Source::open(&http(&cluster[1]), &path, "")
        .await
        .expect("caught_up")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payload_cannot_add_events() {
    let node = Node::start(Options::plain()).await;
    run(&node, "stream create orders");
    for http in [http(&node), http(&node).http2()] {
        let mut source = Source::open(&http, &format!("{ORDERS}?from=new"), "").await;
        let text = "é\r\n\nevent: reset\rid: 1\n\n\0";
        http.post("/v1/pub/orders", text).await.ok();
        assert_eq!(source.expect("message").await[0]["payload"], text);
        http.post("/v1/pub/orders", [0xff]).await.ok();
        assert_eq!(source.expect("message").await[0]["payload_base64"], "/w==");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_is_reported_unless_a_heartbeat_passed_it() {
    let node = Node::start(Options::plain()).await;
    run(&node, "stream create orders");
    let (http, path) = (http(&node), format!("{ORDERS}?filter=orders.eu"));
    let mut source = Source::open(&http, &path, "").await;
    source.expect("caught_up").await;
    let start = source.last_id.clone();
    run(&node, "pub orders.us skipped");
    until("a heartbeat advances the ID", async || {
        assert!(source.next().await.unwrap().1.is_null());
        source.last_id != start
    })
    .await;
    run(&node, "stream purge orders --yes");
    Source::open(&http, &path, &source.last_id)
        .await
        .expect("caught_up")
        .await;
    let gap = Source::open(&http, &path, &start).await.expect("truncated").await;
    assert_eq!(gap, json!({"shard": 0, "from": 1, "to": 2}));
}

#[tokio::test(flavor = "multi_thread")]
async fn permanent_errors_have_an_error_status() {
    let node = Node::start(Options::plain()).await;
    run(&node, "stream create orders");
    let http = http(&node);
    let mut source = Source::open(&http, ORDERS, "").await;
    run(&node, "stream rm orders --yes");
    source.fails_with("STREAM_REMOVED").await;
    assert_eq!(http.get(ORDERS).await.status, 404);
    run(&node, "stream create orders");
    for id in [source.last_id.as_str(), "17", "not an ID", "reset"] {
        let reply = http.header("last-event-id", id).get(ORDERS).await;
        assert_eq!((reply.status, reply.reason().as_str()), (400, "BAD_CURSOR"), "{id}");
    }
    for query in ["limit=1", "wait=1s", "filter=a..b", "key=secret"] {
        assert_eq!(http.get(&format!("{ORDERS}?{query}")).await.status, 400, "{query}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_node_sends_the_current_id() {
    let mut node = Node::start(Options::plain()).await;
    run(&node, "stream create orders");
    let path = format!("{ORDERS}?filter=orders.eu");
    let mut source = Source::open(&http(&node), &path, "").await;
    source.expect("caught_up").await;
    run(&node, "pub orders.us skipped");
    run(&node, "stream purge orders --yes");
    node.term();
    while source.next().await.is_some() {}
    node.wait_exit().await;
    node.restart().await;
    let mut resumed = Source::open(&http(&node), &path, &source.last_id).await;
    resumed.expect("caught_up").await;
}
