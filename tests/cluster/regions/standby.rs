//! Standby consumers: what they reject, and how they are copied in regions with several nodes.

use std::time::Duration;

use mainstem::client::{Client, ClientConfig};
use mainstem::wire::v1::{self, consume_session_request::Frame};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::multi_node::{leader, region, wait_until_linked};
use super::{ORDERS, catches_up, create, create_mirror, eventually, wait_for, wait_for_output};
use crate::harness::{Cluster, Failure, Node, TIMEOUT};
use crate::regions::forwarding::spec;
use crate::regions::mirrors::{ALL, publish, two_regions};

fn client_of(node: &Node) -> Client {
    Client::new(ClientConfig::new([node.client_addr()])).unwrap()
}

/// Opens a session without credit. The returned future yields the error that ends it.
async fn idle_session(node: &Node) -> impl Future<Output = Failure> + use<> {
    let (requests, receiver) = mpsc::channel(1);
    let open = Frame::Open(v1::ConsumeOpen {
        stream: ORDERS.into(),
        consumer: "w".into(),
        ..Default::default()
    });
    requests
        .try_send(v1::ConsumeSessionRequest { frame: Some(open) })
        .unwrap();
    let opened = async {
        let mut service = node.api().await.consumers();
        let mut frames = service
            .consume_session(ReceiverStream::new(receiver))
            .await?
            .into_inner();
        frames.message().await?;
        Ok::<_, tonic::Status>(frames)
    };
    let opened = opened.await;
    async move {
        let ended = async {
            let mut frames = opened?;
            while frames.message().await?.is_some() {}
            Ok::<_, tonic::Status>(())
        };
        let ended = tokio::time::timeout(TIMEOUT, ended).await.expect("the session ends");
        drop(requests);
        Failure::from(ended.unwrap_err())
    }
}

async fn wait_for_acks(node: &Node, acks: u64) {
    let client = client_of(node);
    let count = async || {
        let consumer = client.get_consumer(ORDERS, "w").await.ok()?;
        let responded = consumer.shards.iter().all(|shard| !shard.silent);
        responded.then(|| consumer.shards.iter().map(|shard| shard.acknowledged).sum::<u64>())
    };
    wait_for("the acks are counted", count, |count| *count == Some(acks)).await;
}

async fn acknowledge(node: &Node, count: usize) {
    let client = client_of(node);
    let open = async || client.consumer(ORDERS, "w").prefetch(1).open().await;
    let mut worker = eventually("the consumer opens", open).await;
    let work = async {
        for _ in 0..count {
            worker.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, work)
        .await
        .expect("the acks are confirmed");
    worker.close().await.unwrap();
}

/// Starts eu and us. eu writes 30 messages to six unreplicated shards with the consumer `w`, and us mirrors them.
async fn mirrored(nodes_of_eu: usize, nodes_of_us: usize) -> (Cluster, Cluster) {
    let ((eu, eu_address), (us, us_address)) = tokio::join!(region("eu", nodes_of_eu), region("us", nodes_of_us));
    for (here, name, address) in [(&eu, "us", us_address), (&us, "eu", eu_address)] {
        let line = format!("gateway add {name} --url {address} --allow {ALL}");
        wait_for_output(&here[0], &line, "rights here").await;
    }
    wait_until_linked(&us, &eu).await;
    let spec = v1::StreamSpec {
        shards: 6,
        replicas: 1,
        ..spec(ORDERS)
    };
    create(&eu[0], spec).await;
    eu[0].cli_output("consumer create orders w");
    let client = client_of(&eu[0]);
    let publisher = client.publisher(ORDERS).open().await.unwrap();
    for number in 0..30 {
        let message = mainstem::client::Message::new(format!("orders.{number}"), "x");
        publisher.publish(&message).await.unwrap().await.unwrap();
    }
    publisher.close().await.unwrap();
    wait_for_output(&us[0], "mirror create orders --from eu --replicas 1", " follows ").await;
    catches_up(&us[0], &eu[0], ORDERS).await;
    wait_for_acks(&us[0], 0).await;
    (eu, us)
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_consumer_redirects_clients_to_the_writer() {
    let (eu, us) = two_regions().await;
    eu.says("stream create orders");
    eu.says("consumer create orders w");
    publish(&eu.client(), ORDERS, (0..3).map(|n| n.to_string())).await;
    create_mirror(&us.node, ORDERS, "eu").await;
    wait_for_acks(&us.node, 0).await;

    let mut service = us.node.api().await.consumers();
    let (stream, name) = (ORDERS.to_owned(), "w".to_owned());
    let spec = us.client().get_consumer(ORDERS, "w").await.unwrap().spec;
    let create = v1::CreateConsumerRequest {
        spec: spec.clone(),
        ensure: false,
    };
    assert!(service.create_consumer(create).await.unwrap().into_inner().existed);
    let update = v1::UpdateConsumerRequest {
        spec,
        paths: vec!["max_deliver".into()],
        ..Default::default()
    };
    let reset = v1::ResetConsumerRequest {
        stream: stream.clone(),
        name: name.clone(),
        ..Default::default()
    };
    let delete = v1::DeleteConsumerRequest {
        stream,
        name,
        ..Default::default()
    };
    let failures: [Failure; 4] = [
        service.update_consumer(update).await.unwrap_err().into(),
        service.reset_consumer(reset).await.unwrap_err().into(),
        service.delete_consumer(delete).await.unwrap_err().into(),
        idle_session(&us.node).await.await,
    ];
    for failure in failures {
        assert_eq!(failure.reason, "STREAM_IS_MIRROR", "{failure:?}");
        assert_eq!(failure.metadata["cluster"], "eu");
    }

    let session = idle_session(&eu.node).await;
    wait_for_output(&us.node, "mirror promote orders", "written here").await;
    let ended = session.await;
    assert!(
        ["HANDING_OVER", "STREAM_IS_MIRROR"].contains(&&*ended.reason),
        "{ended:?}"
    );
    acknowledge(&us.node, 3).await;
    wait_for_acks(&eu.node, 3).await;
}

/// The node that serves the feeds has no replica of most shards.
#[tokio::test(flavor = "multi_thread")]
async fn consumers_are_exported_from_other_nodes() {
    let (eu, us) = mirrored(3, 1).await;
    acknowledge(&eu[1], 20).await;
    wait_for_acks(&us[0], 20).await;
    wait_for_output(&us[0], "mirror promote orders", "written here").await;
    acknowledge(&us[0], 10).await;
    wait_for_acks(&eu[2], 30).await;
}

/// A session ends if a shard has a higher revision than the first shard, so the revisions must be reconciled.
#[tokio::test(flavor = "multi_thread")]
async fn shards_are_reconciled_if_only_some_imported_an_edit() {
    let (mut eu, mut us) = mirrored(1, 3).await;
    let first = leader(&us).await;
    us.kill(first).await;
    eu[0].cli_output("consumer edit orders w --max-deliver 9");
    assert_eq!(client_of(&eu[0]).get_consumer(ORDERS, "w").await.unwrap().revision, 2);
    // The other shards cannot be queried without the first. If they miss the edit too, there is nothing to reconcile.
    tokio::time::sleep(Duration::from_secs(3)).await;
    eu.kill(0).await;
    us[first].restart().await;
    wait_for_acks(&us[0], 0).await;
    wait_for_output(&us[0], "mirror promote orders --force --yes", "written here").await;
    acknowledge(&us[0], 30).await;
}
