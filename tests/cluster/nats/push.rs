//! Which subscribers count as a consumer's workers, and the acks of push consumers.

use async_nats::Client;
use serde_json::{Value, json};

use super::{connect, next, start_node};
use crate::harness::Node;

async fn request(client: &Client, subject: &str, body: Value) -> Value {
    let response = client.request(subject.to_owned(), body.to_string().into()).await;
    serde_json::from_slice(&response.unwrap().payload).unwrap()
}

async fn node_with_job() -> (Node, Client) {
    let node = start_node().await;
    let client = connect(&node).await;
    request(
        &client,
        "$JS.API.STREAM.CREATE.jobs",
        json!({ "name": "jobs", "subjects": ["jobs"] }),
    )
    .await;
    assert_eq!(request(&client, "jobs", json!(1)).await["seq"], 1);
    (node, client)
}

async fn create(client: &Client, subject: &str, group: &str) -> Value {
    let config = json!({
        "durable_name": "w",
        "deliver_subject": subject,
        "deliver_group": group,
        "ack_policy": "explicit",
        "ack_wait": 600_000_000_000_u64,
        "idle_heartbeat": 200_000_000,
    });
    request(
        client,
        "$JS.API.CONSUMER.CREATE.jobs.w",
        json!({ "stream_name": "jobs", "config": config }),
    )
    .await
}

/// Skips heartbeats, and returns the ack subject of the next delivery.
async fn next_ack_subject(worker: &mut async_nats::Subscriber) -> String {
    loop {
        if let Some(reply) = next(worker).await.reply {
            return reply.to_string();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_worker_starts_the_delivery() {
    let (_node, client) = node_with_job().await;
    let mut watcher = client.subscribe("to.>").await.unwrap();
    let _wildcard = client.queue_subscribe("to.*", "g".into()).await.unwrap();
    let _outsider = client.subscribe("to.w").await.unwrap();
    assert_eq!(create(&client, "to.w", "g").await["push_bound"], Value::Null);
    assert_eq!(next(&mut watcher).await.reply, None, "a heartbeat arrives first");
    let _worker = client.queue_subscribe("to.w", "g".into()).await.unwrap();
    next_ack_subject(&mut watcher).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_that_start_together_share_one_deliver_subject() {
    let (node, client) = node_with_job().await;
    let start = async |n: u32| {
        let (client, subject) = (connect(&node).await, format!("to.{n}"));
        let worker = client.queue_subscribe(subject.clone(), "g".into()).await.unwrap();
        (
            create(&client, &subject, "g").await["error"]["err_code"].as_u64(),
            worker,
        )
    };
    let workers = futures_util::future::join_all((0..5).map(start)).await;
    let errors: Vec<_> = workers.iter().filter_map(|(error, _)| *error).collect();
    assert_eq!(errors, [10013; 4]);
    assert_eq!(start(5).await.0, Some(10013));
    drop(workers);
    crate::harness::until("the subject of a consumer without workers can change", async || {
        create(&client, "to.new", "g").await["error"].is_null()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn short_ack_subject_is_checked_beyond_its_timestamp() {
    let (_node, client) = node_with_job().await;
    let mut worker = client.subscribe("to.w").await.unwrap();
    create(&client, "to.w", "").await;
    let subject = next_ack_subject(&mut worker).await;
    // A predecessor whose tag has the same nanoseconds differs only in its padding.
    client.publish(format!("{subject}0"), "+ACK".into()).await.unwrap();
    client.request(subject.clone(), "+WPI".into()).await.unwrap();
    let info = async || request(&client, "$JS.API.CONSUMER.INFO.jobs.w", json!({})).await;
    assert_eq!(info().await["num_ack_pending"], 1);
    client.request(subject, "+ACK".into()).await.unwrap();
    assert_eq!(info().await["num_ack_pending"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn observer_does_not_keep_a_pull_request_alive() {
    const PULL: &str = "$JS.API.CONSUMER.MSG.NEXT.jobs.w";
    let (_node, client) = node_with_job().await;
    let config = json!({
        "durable_name": "w",
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "ack_wait": 600_000_000_000_u64,
    });
    let body = json!({ "stream_name": "jobs", "config": config });
    request(&client, "$JS.API.CONSUMER.CREATE.jobs.w", body).await;
    let _all = client.subscribe(">").await.unwrap();
    let _inboxes = client.subscribe("in.*.*").await.unwrap();
    let mut successor = client.subscribe("next").await.unwrap();
    let wait_for_pulls = async |count: u64| {
        crate::harness::until("the number of waiting pull requests is right", async || {
            request(&client, "$JS.API.CONSUMER.INFO.jobs.w", json!({})).await["num_waiting"] == count
        })
        .await;
    };
    for filter in ["in.w.1", "in.w.*", "in.w.>"] {
        let mut worker = client.subscribe(filter).await.unwrap();
        client.publish_with_reply(PULL, "in.w.1", "1".into()).await.unwrap();
        wait_for_pulls(1).await;
        worker.unsubscribe().await.unwrap();
        request(&client, "jobs", json!(filter)).await;
        client.publish_with_reply(PULL, "next", "1".into()).await.unwrap();
        assert_eq!(next(&mut successor).await.payload, json!(filter).to_string());
        wait_for_pulls(0).await;
    }
}
