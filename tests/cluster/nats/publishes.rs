//! JetStream publishes, which share a producer and its batches.

use std::time::Duration;

use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, DiscardPolicy};
use futures_util::future::join_all;

use super::ledger::{Ledger, Outcome, STREAM};
use super::{config, jetstream, start_cluster, start_node};
use crate::harness::until;

#[tokio::test(flavor = "multi_thread")]
async fn retries_neither_duplicate_nor_reorder_messages() {
    let mut cluster = start_cluster().await;
    let ledger = Ledger::start(&cluster).await;
    ledger.wait_for_acks().await;
    let first = cluster.wait().leader(STREAM).await;
    cluster.kill(first).await;
    ledger.wait_for_acks().await;

    // The new leader keeps entries that it cannot commit until the quorum is back.
    let follower = 3 - first - cluster.wait().leader(STREAM).await;
    cluster.pause(follower);
    tokio::time::sleep(Duration::from_secs(15)).await;
    until("publishes are rejected", async || {
        ledger.count(|outcome| *outcome == Outcome::NotStored) > 0
    })
    .await;
    cluster.resume(follower);
    ledger.verify(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_clients_rejections_do_not_affect_the_others() {
    let node = start_node().await;
    let limited = Config {
        max_messages_per_subject: 1,
        discard: DiscardPolicy::New,
        discard_new_per_subject: true,
        ..config("s", 1)
    };
    let faulty = jetstream(&node).await;
    let mut stream = faulty.create_stream(limited).await.unwrap();
    faulty.publish("s.full", "".into()).await.unwrap().await.unwrap();
    let contexts = join_all((0..49).map(|_| jetstream(&node))).await;
    let others = contexts.iter().enumerate().map(async |(client, context)| {
        for number in 0..20 {
            context
                .publish(format!("s.{client}.{number}"), "".into())
                .await
                .unwrap()
                .await
                .unwrap();
        }
    });
    let rejected = async {
        for _ in 0..20 {
            let conditional = PublishMessage::build().expected_last_sequence(1 << 40);
            let acks = [
                (faulty.publish("s.full", "".into()).await, "per subject"),
                (
                    faulty.publish(format!("s.{}", "x".repeat(3_000)), "".into()).await,
                    "2048",
                ),
                (faulty.send_publish("s.other", conditional).await, "wrong last sequence"),
            ];
            for (ack, cause) in acks {
                let error = ack.unwrap().await.unwrap_err().to_string();
                assert!(error.contains(cause), "{error}");
            }
        }
    };
    tokio::join!(join_all(others), rejected);
    assert_eq!(stream.info().await.unwrap().state.messages, 1 + 49 * 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_stream_stores_exactly_the_messages_that_fit() {
    let node = start_node().await;
    let context = jetstream(&node).await;
    context
        .create_stream(Config {
            max_messages: 37,
            discard: DiscardPolicy::New,
            ..config("s", 1)
        })
        .await
        .unwrap();
    let mut acks = Vec::new();
    for _ in 0..2_000 {
        acks.push(context.publish("s.a", "x".into()).await.unwrap());
    }
    for (number, ack) in (1..).zip(acks) {
        match ack.await {
            Ok(ack) => assert!(ack.sequence == number && number <= 37),
            Err(error) => assert!(
                number > 37 && error.to_string().contains("maximum messages exceeded"),
                "{number}: {error}"
            ),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unavailable_stream_is_not_reported_as_empty() {
    let mut cluster = start_cluster().await;
    // A NATS request for one replica would get three.
    cluster[0].cli_output("stream create s --replicas 1");
    let leader = cluster.wait().leader("s").await;
    let context = jetstream(&cluster[(leader + 1) % 3]).await;
    until("the node knows the stream", async || {
        context.get_stream("s").await.is_ok()
    })
    .await;
    cluster.kill(leader).await;
    let error = context.get_stream("s").await.unwrap_err().to_string();
    assert!(error.contains("10008"), "{error}");
    let list: serde_json::Value = context.request("STREAM.LIST", &()).await.unwrap();
    assert_eq!(list["missing"][0], "s");
}
