//! Naks on keyed consumers while more messages are in flight to the client, tested over raw gRPC.
#![allow(clippy::wildcard_enum_match_arm)]

use std::time::Duration;

use mainstem::client::proto::{ConsumerSharing, ConsumerSpec, StreamSpec};
use mainstem::client::{Client, ClientConfig, Message};
use mainstem::wire::v1;
use mainstem::wire::v1::consume_session_request::Frame as In;
use mainstem::wire::v1::consume_session_response::Frame as Out;
use mainstem::wire::v1::consumer_service_client::ConsumerServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use crate::harness::{Node, Options};

/// The client's HTTP/2 window, which is much smaller than one test message.
const WINDOW: u32 = 65_535;
const MESSAGE: usize = 700_000;

struct Session {
    requests: mpsc::Sender<v1::ConsumeSessionRequest>,
    frames: tonic::Streaming<v1::ConsumeSessionResponse>,
    name: u64,
    number: u64,
}

impl Session {
    async fn open(node: &Node, messages: u64) -> Self {
        let channel = Endpoint::from_shared(format!("http://{}", node.client_addr()))
            .unwrap()
            .initial_stream_window_size(WINDOW)
            .connect()
            .await
            .unwrap();
        let (requests, receiver) = mpsc::channel(16);
        let open = In::Open(v1::ConsumeOpen {
            stream: "jobs".into(),
            consumer: "keyed".into(),
            credit: Some(v1::ReadCredit {
                messages,
                bytes: 1 << 30,
            }),
            ..v1::ConsumeOpen::default()
        });
        let open = v1::ConsumeSessionRequest { frame: Some(open) };
        requests.send(open).await.unwrap();
        let mut client = ConsumerServiceClient::new(channel).max_decoding_message_size(16 << 20);
        let frames = client.consume_session(ReceiverStream::new(receiver)).await.unwrap();
        let mut session = Self {
            requests,
            frames: frames.into_inner(),
            name: 0,
            number: 0,
        };
        let Out::Opened(opened) = session.next().await else {
            panic!("the session did not open")
        };
        session.name = opened.session;
        session
    }

    /// Returns the next frame, skipping heartbeats and node lists.
    async fn next(&mut self) -> Out {
        loop {
            match self.frames.message().await.unwrap().unwrap().frame.unwrap() {
                Out::Heartbeat(_) | Out::Nodes(_) => {}
                frame => return frame,
            }
        }
    }

    /// Returns the sequence and attempt of the next message. Each batch holds one message.
    async fn message(&mut self) -> (u64, u32) {
        match self.next().await {
            Out::Batch(batch) => sequence_of(&batch),
            other => panic!("{other:?}"),
        }
    }

    async fn send_acks(&mut self, kind: v1::AckKind, messages: &[(u64, u32)]) {
        let ack = |&(sequence, attempt): &(u64, u32)| v1::Ack {
            sequence,
            kind: kind.into(),
            session: self.name,
            attempt,
            ..v1::Ack::default()
        };
        self.number += 1;
        let acks = In::Acks(v1::ConsumeAcks {
            acks: messages.iter().map(ack).collect(),
            number: self.number,
            stop: false,
        });
        let request = v1::ConsumeSessionRequest { frame: Some(acks) };
        self.requests.send(request).await.unwrap();
    }
}

fn sequence_of(batch: &v1::ConsumeBatch) -> (u64, u32) {
    let inner = batch.batch.as_ref().unwrap();
    assert_eq!(inner.messages, 1);
    let offset = inner.sequence_offsets.first().copied().unwrap_or(0);
    (inner.base_sequence + u64::from(offset), batch.attempt)
}

async fn start() -> (Node, Client) {
    let node = Node::start(Options::plain()).await;
    let client = Client::new(ClientConfig::new(vec![node.client_addr()])).unwrap();
    let stream = StreamSpec {
        name: "jobs".into(),
        ..StreamSpec::default()
    };
    client.create_stream(stream).await.unwrap();
    let keyed = ConsumerSpec {
        name: "keyed".into(),
        sharing: ConsumerSharing::Keyed.into(),
        ..ConsumerSpec::default()
    };
    client.create_consumer("jobs", keyed).await.unwrap();
    (node, client)
}

async fn publish(client: &Client, bytes: usize) {
    let message = Message::new("jobs.a", vec![7; bytes]);
    client.publish("jobs", vec![message], None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn nakked_message_is_redelivered_before_later_ones() {
    let (node, client) = start().await;
    publish(&client, 1).await;
    let mut session = Session::open(&node, 100).await;
    assert_eq!(session.message().await, (1, 1));
    for _ in 0..6 {
        publish(&client, MESSAGE).await;
    }
    // Let the leader scan the new messages while their key is still assigned.
    tokio::time::sleep(Duration::from_secs(1)).await;
    session.send_acks(v1::AckKind::Done, &[(1, 1)]).await;
    let first = loop {
        match session.next().await {
            Out::Batch(batch) => break sequence_of(&batch),
            Out::Acked(_) => {}
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(first, (2, 1));
    session.send_acks(v1::AckKind::Return, &[first]).await;
    // Later messages are blocked by flow control while the shard processes the nak.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut after = Vec::new();
    loop {
        match session.next().await {
            Out::Batch(batch) => after.push(sequence_of(&batch)),
            Out::Acked(acked) if acked.through == session.number => break,
            Out::Acked(_) => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(after.len() < 5, "all messages were delivered before the nak: {after:?}");
    session.send_acks(v1::AckKind::Unused, &after).await;
    let again = loop {
        match session.next().await {
            Out::Batch(batch) => break sequence_of(&batch),
            Out::Acked(_) => {}
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(again, (2, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_nak_does_not_affect_another_client() {
    let (node, client) = start().await;
    publish(&client, 1).await;
    // The first session has credit for only one message.
    let mut first = Session::open(&node, 1).await;
    assert_eq!(first.message().await, (1, 1));
    let mut second = Session::open(&node, 10).await;
    first.send_acks(v1::AckKind::Return, &[(1, 1)]).await;
    assert_eq!(second.message().await, (1, 2));
    let mut third = Session::open(&node, 10).await;
    first.send_acks(v1::AckKind::Return, &[(1, 1)]).await;
    let stolen = tokio::time::timeout(Duration::from_secs(2), third.message()).await;
    assert!(stolen.is_err(), "two clients hold the message: {stolen:?}");
}
