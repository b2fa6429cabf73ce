//! Operator commands on consumers must not skip, lose or delete messages unintentionally.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstem::client::proto::{
    AckPolicy, ConsumerSharing, ConsumerSpec, ResetConsumerRequest, RetentionPolicy, StartPosition, StreamSpec,
};
use mainstem::client::{Client, Start};
use mainstem::wire::v1::consumer_service_client::ConsumerServiceClient;

use crate::consumers::{client_of, number, publish, stream};
use crate::harness::net::own_address;
use crate::harness::{Node, Options, TIMEOUT, cli, until};

/// Returns the number of messages that the consumer has not acknowledged.
async fn unacknowledged(client: &Client) -> u64 {
    let consumer = client.get_consumer("jobs", "billing").await.unwrap();
    let left = consumer.shards.iter().map(|shard| shard.tail - shard.ack_floor.max(1));
    left.sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_returns_to_the_original_start_position() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    publish(&client, 0..10).await;
    node.cli_output("consumer create jobs billing --from new");
    publish(&client, 10..15).await;
    assert_eq!(unacknowledged(&client).await, 5);
    let said = node.cli_output("consume jobs billing --ack");
    assert!(said.contains("5 messages, acknowledged"), "{said}");
    node.cli_output("consumer reset jobs billing --yes");
    assert_eq!(unacknowledged(&client).await, 5);
    node.cli_output("consumer reset jobs billing --from beginning --yes");
    assert_eq!(unacknowledged(&client).await, 15);
    node.cli_output("consumer reset jobs billing --yes");
    assert_eq!(
        unacknowledged(&client).await,
        5,
        "the reset uses the start position from creation"
    );
}

/// Simulates a retry after a lost response.
#[tokio::test(flavor = "multi_thread")]
async fn retried_reset_skips_no_messages() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    node.cli_output("consumer create jobs billing");
    let revision = client.get_consumer("jobs", "billing").await.unwrap().revision;
    let request = ResetConsumerRequest {
        stream: "jobs".into(),
        name: "billing".into(),
        start: Some(StartPosition::from(Start::New)),
        revision: Some(revision),
        ..ResetConsumerRequest::default()
    };
    let address = format!("http://{}", node.client_addr());
    let mut calls = ConsumerServiceClient::connect(address).await.unwrap();
    calls.reset_consumer(request.clone()).await.unwrap();
    publish(&client, 0..3).await;
    calls.reset_consumer(request.clone()).await.unwrap();
    assert_eq!(unacknowledged(&client).await, 3);
    node.cli_output("consumer edit jobs billing --ack-wait 5s");
    let late = ResetConsumerRequest {
        revision: Some(revision + 1),
        ..request
    };
    let refused = calls.reset_consumer(late).await;
    assert!(refused.is_err(), "the consumer's revision has changed");
}

/// A message that is nakked concurrently with a reset must not block its key permanently.
#[tokio::test(flavor = "multi_thread")]
async fn keyed_consumer_continues_after_reset() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let keyed = ConsumerSpec {
        sharing: ConsumerSharing::Keyed.into(),
        ..super::delivery::long_ack_wait("billing")
    };
    client.create_consumer("jobs", keyed).await.unwrap();
    publish(&client, 0..200).await;
    let mut consumer = client.consumer("jobs", "billing").open().await.unwrap();
    let mut resets = tokio::task::JoinSet::new();
    for _ in 0..3 {
        let (address, place) = (node.client_addr(), node.place().to_owned());
        resets.spawn_blocking(move || {
            cli(&address, &place, "consumer reset jobs billing --yes")
                .output()
                .unwrap()
        });
        while resets.try_join_next().is_none() {
            consumer.next().await.unwrap().unwrap().nak(Duration::ZERO);
        }
    }
    let mut done = BTreeSet::new();
    while done.len() < 200 {
        let next = tokio::time::timeout(TIMEOUT, consumer.next()).await;
        let message = next.expect("the consumer delivers messages").unwrap().unwrap();
        done.insert(number(&message.payload));
        message.ack();
    }
    consumer.close().await.unwrap();
}

/// A cumulative ack covers everything that this client received, including before a reconnect. It does not cover other
/// clients' messages.
#[tokio::test(flavor = "multi_thread")]
async fn cumulative_ack_covers_only_this_clients_messages() {
    let mut node = Node::start(Options::plain()).await;
    node.set_client_listen(&own_address());
    node.kill9().await;
    node.restart().await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let all = ConsumerSpec {
        name: "billing".into(),
        ack: AckPolicy::All.into(),
        ack_wait_us: Some(60_000_000),
        ..ConsumerSpec::default()
    };
    client.create_consumer("jobs", all).await.unwrap();
    publish(&client, 0..10).await;
    let other = client.consumer("jobs", "billing").prefetch(5).open();
    let mut other = other.await.unwrap();
    let first = number(&other.next().await.unwrap().unwrap().payload);
    let mut consumer = client.consumer("jobs", "billing").open().await.unwrap();
    let mut got = vec![consumer.next().await.unwrap().unwrap()];
    node.kill9().await;
    node.restart().await;
    publish(&client, 10..20).await;
    while !got.iter().any(|message| number(&message.payload) == 19) {
        got.push(consumer.next().await.unwrap().unwrap());
    }
    let taken = got.len() as u64;
    got.pop().unwrap().ack_confirmed().await.unwrap();
    let known = client.get_consumer("jobs", "billing").await.unwrap();
    assert_eq!(
        known.shards[0].acknowledged, taken,
        "the ack must not cover message {first}, which another client holds"
    );
    assert!(taken < 20);
}

/// Uses raw gRPC, because the client libraries list the earlier messages explicitly.
#[tokio::test(flavor = "multi_thread")]
async fn raw_cumulative_ack_covers_only_its_session() {
    use mainstem::wire::v1::{
        self, AckKind, consume_session_request::Frame as Out, consume_session_response::Frame as In,
    };

    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    node.cli_output("consumer create jobs billing --ack all");
    publish(&client, 0..10).await;
    let mut calls = ConsumerServiceClient::connect(format!("http://{}", node.client_addr()))
        .await
        .unwrap();
    let (stream, consumer) = ("jobs".to_owned(), "billing".to_owned());
    assert_eq!(
        client.pull(&stream, &consumer, 2, Duration::ZERO).await.unwrap().len(),
        2
    );
    let (requests, frames) = tokio::sync::mpsc::channel(2);
    let send = |frame| {
        requests
            .try_send(v1::ConsumeSessionRequest { frame: Some(frame) })
            .unwrap()
    };
    let (messages, bytes) = (5, 1 << 20);
    send(Out::Open(v1::ConsumeOpen {
        stream,
        consumer,
        credit: Some(v1::ReadCredit { messages, bytes }),
        ..v1::ConsumeOpen::default()
    }));
    let frames = tokio_stream::wrappers::ReceiverStream::new(frames);
    let mut answers = calls.consume_session(frames).await.unwrap().into_inner();
    let mut next = async || answers.message().await.unwrap().unwrap().frame.unwrap();
    let mut got = 0;
    while got < 5 {
        if let In::Batch(batch) = next().await {
            got += batch.batch.unwrap().messages;
        }
    }
    let ack = |sequence, kind: AckKind| v1::Ack {
        sequence,
        kind: kind.into(),
        ..v1::Ack::default()
    };
    for (number, ack) in [(1, ack(3, AckKind::InProgress)), (2, ack(6, AckKind::Done))] {
        let (acks, stop) = (vec![ack], false);
        send(Out::Acks(v1::ConsumeAcks { acks, number, stop }));
        while !matches!(next().await, In::Acked(_)) {}
    }
    let shard = client.get_consumer("jobs", "billing").await.unwrap().shards.remove(0);
    assert_eq!((shard.acknowledged, shard.ack_floor), (4, 1), "3 to 6");
}

/// A consumer cannot be used while its stream is removed, so that time must not count as inactivity.
#[tokio::test(flavor = "multi_thread")]
async fn restored_stream_keeps_its_consumers() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    let kept = StreamSpec {
        retention: RetentionPolicy::Interest.into(),
        ..stream(1, 1)
    };
    client.create_stream(kept).await.unwrap();
    let consumer = ConsumerSpec {
        name: "billing".into(),
        inactive_us: Some(10_000_000),
        ..ConsumerSpec::default()
    };
    client.create_consumer("jobs", consumer).await.unwrap();
    publish(&client, 0..3).await;
    node.cli_output("stream rm jobs --yes");
    node.cli_output("stream create other");
    super::wait_for_inactivity_timeout(&client, "other").await;
    node.cli_output("stream undelete jobs");
    until("the consumer is restored", async || {
        client.get_consumer("jobs", "billing").await.is_ok()
    })
    .await;
    assert_eq!(unacknowledged(&client).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn message_held_during_reset_is_redelivered() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    node.cli_output("consumer create jobs billing --sharing exclusive --ack-wait 10m");
    publish(&client, 0..2).await;
    let mut consumer = client.consumer("jobs", "billing").open().await.unwrap();
    consumer.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();
    let in_hand = consumer.next().await.unwrap().unwrap();
    node.cli_output("consumer reset jobs billing --yes");
    assert_eq!(consumer.next().await.unwrap().unwrap().sequence, 1);
    assert!(in_hand.ack_confirmed().await.is_err());
    let again = tokio::time::timeout(TIMEOUT, consumer.next()).await;
    assert_eq!(again.expect("the message is redelivered").unwrap().unwrap().sequence, 2);
}

/// A client without credit is not notified of the reset before it sends the ack.
#[tokio::test(flavor = "multi_thread")]
async fn ack_after_reset_is_not_confirmed() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    node.cli_output("consumer create jobs billing");
    publish(&client, 0..1).await;
    let mut consumer = client.consumer("jobs", "billing").prefetch(1).open().await.unwrap();
    let in_hand = consumer.next().await.unwrap().unwrap();
    node.cli_output("consumer reset jobs billing --yes");
    assert!(in_hand.ack_confirmed().await.is_err());
    let again = consumer.next().await.unwrap().unwrap();
    node.cli_output("consumer edit jobs billing --ack-wait 20s");
    again.ack_confirmed().await.unwrap();
    assert_eq!(unacknowledged(&client).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_dead_letters_are_listed_in_pages() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    node.cli_output("consumer create jobs billing");
    let mut consumer = client.consumer("jobs", "billing").open().await.unwrap();
    for _ in 0..20 {
        let large = mainstem::client::Message::new("jobs.large", vec![b'x'; 1 << 20]);
        client.publish("jobs", vec![large], None).await.unwrap();
        consumer.next().await.unwrap().unwrap().term();
    }
    consumer.close().await.unwrap();
    assert_eq!(
        node.cli_output("consumer dlq ls jobs billing")
            .matches("jobs.large")
            .count(),
        20
    );
}

/// The client's prefetch buffer is full, so it requests no messages.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_client_learns_it_lost_an_exclusive_consumer() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    node.cli_output("consumer create jobs billing --sharing exclusive");
    publish(&client, 0..20).await;
    let mut hanging = client.consumer("jobs", "billing").prefetch(8).open().await.unwrap();
    drop(hanging.next().await.unwrap());
    let mut next = client.consumer("jobs", "billing").open().await.unwrap();
    node.cli_output("consumer release jobs billing");
    for _ in 0..20 {
        next.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();
    }
    // The session polls the leader every three seconds.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let late = tokio::time::timeout(Duration::from_millis(200), hanging.next()).await;
    assert!(late.is_err(), "{late:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tiny_rate_limit_still_delivers() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    node.cli_output("consumer create jobs billing --rate-limit 2B");
    publish(&client, 0..1).await;
    let mut consumer = client.consumer("jobs", "billing").open().await.unwrap();
    let first = tokio::time::timeout(TIMEOUT, consumer.next()).await;
    assert_eq!(first.expect("the message is delivered").unwrap().unwrap().sequence, 1);
}

/// Each such ack would make every replica scan all of the consumer's pending messages.
#[tokio::test(flavor = "multi_thread")]
async fn many_overlapping_range_acks_are_rejected() {
    use mainstem::client::proto::consume_session_request::Frame;
    use mainstem::client::proto::{Ack, AckKind, ConsumeAcks, ConsumeOpen, ConsumeSessionRequest};
    let node = Node::start(Options::plain()).await;
    client_of(vec![node.client_addr()])
        .create_stream(stream(1, 1))
        .await
        .unwrap();
    node.cli_output("consumer create jobs billing");
    let address = format!("http://{}", node.client_addr());
    let mut calls = ConsumerServiceClient::connect(address).await.unwrap();
    let everything = Ack {
        sequence: 1,
        count: 1 << 40,
        kind: AckKind::InProgress.into(),
        ..Ack::default()
    };
    for (times, is_taken) in [(1, true), (1_000, false)] {
        let open = ConsumeOpen {
            stream: "jobs".into(),
            consumer: "billing".into(),
            ..ConsumeOpen::default()
        };
        let acks = ConsumeAcks {
            acks: vec![everything.clone(); times],
            ..ConsumeAcks::default()
        };
        let frames = [Frame::Open(open), Frame::Acks(acks)].map(|frame| ConsumeSessionRequest { frame: Some(frame) });
        let mut responses = calls
            .consume_session(tokio_stream::iter(frames))
            .await
            .unwrap()
            .into_inner();
        let mut end = responses.message().await;
        while matches!(end, Ok(Some(_))) {
            end = responses.message().await;
        }
        assert_eq!(end.is_ok(), is_taken, "{times}");
    }
}
