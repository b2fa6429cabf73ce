//! Creating, pausing, resetting and deleting consumers, and the end of their sessions.

use std::time::Duration;

use futures_util::FutureExt as _;
use mainstem::client::Start;
use mainstem::client::proto::consume_session_request::Frame as Request;
use mainstem::client::proto::consume_session_response::Frame as Response;
use mainstem::client::proto::consumer_service_client::ConsumerServiceClient;
use mainstem::client::proto::{self, Ack, AckKind, AckPolicy, ConsumerSharing, ConsumerSpec};
use tokio_stream::wrappers::ReceiverStream;

use super::delivery::{long_ack_wait, node_with_stream, take};
use super::{client_of, number, publish, says, stream};
use crate::harness::{Cluster, Options, until};

#[tokio::test(flavor = "multi_thread")]
async fn start_beyond_the_tail_is_rejected() {
    let (node, client) = node_with_stream().await;
    publish(&client, 0..3).await;
    for (start, why) in [("6", "beyond the end"), ("2099-01-01", "in the future")] {
        let said = says(&node, &format!("consumer create jobs c --from {start}"));
        assert!(said.contains(why), "{said}");
    }
    says(&node, "consumer create jobs c --from 4");
    let error = client
        .reset_consumer("jobs", "c", Some(Start::Sequence(5)))
        .await
        .unwrap_err();
    assert_eq!(error.reason, "BAD_CONSUMER");
    assert_eq!(client.get_consumer("jobs", "c").await.unwrap().shards[0].next, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_in_use_is_not_inactive() {
    let (node, client) = node_with_stream().await;
    publish(&client, 0..1).await;
    let names = ["working", "delayed", "paused", "abandoned"];
    for name in names {
        let ephemeral = ConsumerSpec {
            inactive_us: Some(10_000_000),
            ack_wait_us: Some(if name == "abandoned" { 100_000 } else { 600_000_000 }),
            ..long_ack_wait(name)
        };
        client.create_consumer("jobs", ephemeral).await.unwrap();
    }
    let fetch = async |name| client.pull("jobs", name, 1, Duration::ZERO).await.unwrap().remove(0);
    fetch("working").await;
    let nak = proto::TokenAck::new(fetch("delayed").await.ack_token, AckKind::Return);
    client
        .settle(&[nak.with_delay(Duration::from_secs(600))])
        .await
        .unwrap();
    says(&node, "consumer pause jobs paused");
    fetch("abandoned").await;
    until("the consumer that was used last is deleted", async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        client.get_consumer("jobs", "abandoned").await.is_err()
    })
    .await;
    assert_eq!(client.list_consumers("jobs").await.unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_reset_and_deletion_stop_prefetched_messages() {
    let (node, client) = node_with_stream().await;
    publish(&client, 0..60).await;
    for sharing in [
        ConsumerSharing::Shared,
        ConsumerSharing::Exclusive,
        ConsumerSharing::Keyed,
    ] {
        let spec = ConsumerSpec {
            sharing: sharing.into(),
            ..long_ack_wait("c")
        };
        client.create_consumer("jobs", spec).await.unwrap();
        let shard = async || client.get_consumer("jobs", "c").await.unwrap().shards.remove(0);
        let mut consumer = client.consumer("jobs", "c").prefetch(20).open().await.unwrap();
        until("messages are prefetched", async || shard().await.delivered == 20).await;

        says(&node, "consumer pause jobs c");
        until("the messages are returned", async || shard().await.delivered == 0).await;
        assert!(consumer.next().now_or_never().is_none(), "{sharing:?}");
        says(&node, "consumer resume jobs c");
        let first = take(&mut consumer).await;
        assert_eq!((number(&first.payload), first.attempt()), (0, 1));

        client
            .reset_consumer("jobs", "c", Some(Start::Sequence(50)))
            .await
            .unwrap();
        until("a new session has begun", async || shard().await.delivered == 11).await;
        assert_eq!(number(&take(&mut consumer).await.payload), 49);

        let held = take(&mut consumer).await;
        client.delete_consumer("jobs", "c").await.unwrap();
        assert!(held.ack_confirmed().await.is_err());
        assert_eq!(consumer.next().await.unwrap_err().reason, "CONSUMER_NOT_FOUND");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acks_are_accepted_after_go_away() {
    let (mut node, client) = node_with_stream().await;
    client.create_consumer("jobs", long_ack_wait("c")).await.unwrap();
    publish(&client, 0..1).await;
    let (requests, receiver) = tokio::sync::mpsc::channel(4);
    let send = async |frame| {
        let frame = Some(frame);
        requests.send(proto::ConsumeSessionRequest { frame }).await.unwrap();
    };
    let open = proto::ConsumeOpen {
        stream: "jobs".into(),
        consumer: "c".into(),
        credit: Some(proto::ReadCredit { messages: 1, bytes: 1 }),
        ..proto::ConsumeOpen::default()
    };
    send(Request::Open(open)).await;
    let service = ConsumerServiceClient::connect(format!("http://{}", node.client_addr())).await;
    let frames = service.unwrap().consume_session(ReceiverStream::new(receiver)).await;
    let mut frames = frames.unwrap().into_inner();
    let mut next = async || {
        frames
            .message()
            .await
            .unwrap()
            .expect("the session is open")
            .frame
            .unwrap()
    };
    while !matches!(next().await, Response::Batch(_)) {}
    node.term();
    while !matches!(next().await, Response::GoAway(_)) {}
    let unused = Ack {
        sequence: 1,
        kind: AckKind::Unused.into(),
        ..Ack::default()
    };
    let acks = proto::ConsumeAcks {
        acks: vec![unused],
        number: 1,
        stop: false,
    };
    send(Request::Acks(acks)).await;
    assert!(matches!(next().await, Response::Acked(acked) if acked.through == 1));
    assert!(
        node.wait_exit().await.success(),
        "the node does not wait for the client indefinitely"
    );
    node.restart().await;
    let mut consumer = client_of(vec![node.client_addr()])
        .consumer("jobs", "c")
        .open()
        .await
        .unwrap();
    assert_eq!(take(&mut consumer).await.attempt(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn unavailable_shard_blocks_only_its_own_acks() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let admin = client_of(cluster.addresses());
    admin.create_stream(stream(3, 1)).await.unwrap();
    // A publish without IDs fails if its replica is being moved.
    cluster.wait().settled().await;
    let cumulative = ConsumerSpec {
        ack: AckPolicy::All.into(),
        ..long_ack_wait("c")
    };
    admin.create_consumer("jobs", cumulative).await.unwrap();
    let messages = (0..60).map(|n| mainstem::client::Message::new(format!("jobs.{n}"), "x"));
    admin.publish("jobs", messages.collect::<Vec<_>>(), None).await.unwrap();
    let shards = admin.get_stream("jobs").await.unwrap().shards;
    let offline = shards
        .iter()
        .position(|shard| shard.leader_node != shards[0].leader_node)
        .unwrap();
    let victim = shards[offline].leader_node.unwrap() as usize - 1;
    let mut addresses = cluster.addresses();
    addresses.remove(victim);
    let mut consumer = client_of(addresses).consumer("jobs", "c").open().await.unwrap();
    let mut by_shard: [Vec<_>; 3] = Default::default();
    for _ in 0..60 {
        let message = take(&mut consumer).await;
        by_shard[message.shard as usize].push(message);
    }
    cluster.kill(victim).await;

    let mut stuck = Box::pin(by_shard[offline].remove(0).ack_confirmed());
    assert!((&mut stuck).now_or_never().is_none());
    tokio::select! {
        biased;
        _ = &mut stuck => panic!("the confirmation waited for the unavailable shard"),
        confirmed = by_shard[0].remove(0).ack_confirmed() => confirmed.unwrap(),
    }
    assert!(stuck.await.is_err(), "the ack times out");

    cluster.nodes[victim].restart().await;
    cluster.wait().healthy().await;
    by_shard[offline].pop().unwrap().ack_confirmed().await.unwrap();
    assert_eq!(
        admin.get_consumer("jobs", "c").await.unwrap().shards[offline].pending,
        0
    );
}
