//! The short routes for messages and jobs.

use serde_json::{Value, json};

use super::{MESSAGES, PUBLISH, assert_error, start};
use crate::harness::Options;

#[tokio::test(flavor = "multi_thread")]
async fn published_bodies_are_read_in_the_form_of_the_cli() {
    let (node, http) = start(Options::plain()).await;
    for duplicate in [false, true] {
        let client = http.header("idempotency-key", "first");
        let ack = client
            .post("/v1/pub/orders.a/%C3%A9?header=Trace:a:b&partition_key=k", "text")
            .await
            .ok();
        assert_eq!((&ack["sequence"], &ack["duplicate"]), (&json!(1), &json!(duplicate)));
    }
    http.http2().post(PUBLISH, b"\xff\x00").await.ok();
    http.post(PUBLISH, "").await.ok();
    let printed = node.cli_output("sub orders --jsonl");
    let printed: Vec<Value> = printed
        .lines()
        .filter(|line| line.starts_with('{'))
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(printed[0]["subject"], "orders.a/é");
    assert_eq!(printed[0]["headers"], json!([{"name": "Trace", "value": "a:b"}]));

    let first = http.get(&format!("{MESSAGES}?limit=1")).await.ok();
    for (query, skipped) in [
        ("", 0),
        ("from=1h", 0),
        ("from=2020-01-01T00:00:00+02:00", 0),
        (&*format!("from=new&cursor={}", first["cursor"].as_str().unwrap()), 1),
        ("filter=orders.eu&filter=orders.us", 1),
        ("from=last-2", 1),
        ("from=3&shard=0&consistency=local", 2),
        ("from=new&wait=1ms", 3),
    ] {
        let page = http.get(&format!("{MESSAGES}?{query}")).await.ok();
        assert_eq!(page["messages"], json!(printed[skipped..]), "{query}");
    }
    for query in [
        "filtre=a",
        "filter=",
        "from=soon",
        "limit=0",
        "wait=10",
        "cursor=!",
        "from=1&from=2",
    ] {
        let name = query.split('=').next().unwrap();
        assert_error(&http.get(&format!("{MESSAGES}?{query}")).await, 400, name);
    }
    assert_error(&http.get(&format!("{MESSAGES}?cluster=mars")).await, 404, "mars");
    assert_error(&http.get(&format!("{MESSAGES}?namespace=other")).await, 404, "orders");
    assert_error(&http.get("/v1/streams/orders").await, 404, "openapi.json");
    for (path, status) in [("/v1/streams/orders", 404), ("/v1/kv/b", 405)] {
        let reply = http.send("DELETE", path, "").await.unwrap();
        assert_error(&reply, status, "/mainstem.v1.StreamService");
    }
    assert_error(
        &http.header("content-encoding", "br").post(PUBLISH, "x").await,
        415,
        "gzip",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_are_taken_returned_and_acknowledged() {
    let (_node, http) = start(Options::plain()).await;
    let next = "/v1/streams/orders/consumers/billing/next";
    let take = async |attempt: u32| {
        let job = &http.post(&format!("{next}?wait=30s"), "").await.ok()["messages"][0];
        assert_eq!((&job["payload"], &job["attempt"]), (&json!("job"), &json!(attempt)));
        format!("/v1/acks/{}", job["ack_token"].as_str().unwrap())
    };
    http.post(PUBLISH, "job").await.ok();
    let ack = take(1).await;
    assert_error(&http.post(&ack, "kind=nak").await, 400, "no body");
    assert_error(&http.post(&format!("{ack}?delay=1s"), "").await, 400, "kind=nak");
    assert_eq!(http.post(&format!("{ack}?kind=nak"), "").await.status, 204);
    let ack = take(2).await;
    assert_eq!(http.post(&ack, "").await.status, 204);
    assert_eq!(http.post(next, "").await.ok()["messages"], json!([]));

    let consumer = json!({"stream": "orders", "name": "billing"});
    http.call("ConsumerService/DeleteConsumer", &consumer).await.ok();
    http.call("ConsumerService/CreateConsumer", &json!({"spec": consumer}))
        .await
        .ok();
    let current = take(1).await;
    let stale = http.post(&ack, "").await;
    assert_eq!((stale.status, &*stale.reason()), (409, "STALE_ACK"));
    assert_eq!(
        http.post(&format!("{current}?kind=dead&reason=unpayable"), "")
            .await
            .status,
        204
    );
    let listed = http.call("ConsumerService/ListDeadLetters", &consumer).await;
    assert!(listed.text().contains("unpayable"), "{listed:?}");
}
