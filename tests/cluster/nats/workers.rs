//! Workers whose claims wait at the leader, and whose acks are deferred.

use async_nats::jetstream::consumer::pull;

use super::{config, connect, jetstream, next, start_cluster};
use crate::harness::{TIMEOUT, cli, until};

const PULL: &str = "$JS.API.CONSUMER.MSG.NEXT.s.c";

#[tokio::test(flavor = "multi_thread")]
async fn remote_worker_shares_rounds_and_leaves_without_using_an_attempt() {
    let mut cluster = start_cluster().await;
    let stream = jetstream(&cluster[0])
        .await
        .create_stream(config("s", 3))
        .await
        .unwrap();
    let durable = pull::Config {
        durable_name: Some("c".into()),
        ack_wait: 10 * TIMEOUT,
        ..Default::default()
    };
    stream.create_consumer(durable).await.unwrap();
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    let publisher = jetstream(&cluster[leader]).await;
    let publish = async || publisher.publish("s.a", "x".into()).await.unwrap().await.unwrap();
    let worker = connect(&cluster[(leader + 1) % 3]).await;
    let mut inbox = worker.subscribe("inbox").await.unwrap();
    worker.publish_with_reply(PULL, "inbox", "1000".into()).await.unwrap();

    let entries = async || cluster[leader].metric("mainstem_raft_proposals_total").await;
    publish().await;
    let mut ack = next(&mut inbox).await.reply.unwrap();
    // On a loaded machine, the ack or the claim can miss any number of publishes.
    until("an ack, a publish and its claim share one entry", async || {
        let before = entries().await;
        worker.publish(ack.clone(), "".into()).await.unwrap();
        // An ack that was not deferred would start its own round in this time.
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        publish().await;
        ack = next(&mut inbox).await.reply.unwrap();
        entries().await - before == 1.0
    })
    .await;
    worker.publish(ack, "".into()).await.unwrap();

    // A request observes the deferred acks of its connection.
    let info = worker.request("$JS.API.CONSUMER.INFO.s.c", "".into()).await.unwrap();
    let info: serde_json::Value = serde_json::from_slice(&info.payload).unwrap();
    assert_eq!(info["num_ack_pending"], 0);

    inbox.unsubscribe().await.unwrap();
    worker.request("$JS.API.INFO", "".into()).await.unwrap();
    publish().await;
    let successor = stream.get_consumer::<pull::Config>("c").await.unwrap();
    let message = next(&mut successor.messages().await.unwrap()).await.unwrap();
    assert_eq!(message.info().unwrap().delivered, 1);
    message.double_ack().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_move_costs_no_delivery() {
    let cluster = start_cluster().await;
    let (api, publisher) = (cluster[0].api().await, jetstream(&cluster[0]).await);
    until("cluster version 4 is active", async || {
        api.info().await.is_ok_and(|info| info.cluster_version >= 4)
    })
    .await;
    publisher.create_stream(config("s", 3)).await.unwrap();
    let mut workers = Vec::new();
    for (index, node) in cluster.nodes.iter().enumerate() {
        let durable = pull::Config {
            durable_name: Some(format!("c{index}")),
            ack_wait: 10 * TIMEOUT,
            ..Default::default()
        };
        let consumer = jetstream(node).await.create_consumer_on_stream(durable, "s").await;
        workers.push(consumer.unwrap().messages().await.unwrap());
    }
    let mut deliver = async || {
        let ack = publisher.publish("s.a", "x".into()).await.unwrap().await.unwrap();
        for worker in &mut workers {
            let message = next(worker).await.unwrap();
            let info = message.info().unwrap();
            assert_eq!((info.stream_sequence, info.delivered), (ack.sequence, 1));
            message.ack().await.unwrap();
        }
    };
    deliver().await;
    let mut edit = cli(
        &cluster[0].client_addr(),
        cluster[0].place(),
        "stream edit s --dedicated --within 60s",
    );
    let edit = tokio::task::spawn_blocking(move || edit.output().unwrap());
    while !edit.is_finished() {
        deliver().await;
    }
    assert!(edit.await.unwrap().status.success());
    deliver().await;
}
