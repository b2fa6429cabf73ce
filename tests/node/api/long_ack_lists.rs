//! Lists of acks that exceed the limit on a request's values.

use futures_util::{StreamExt as _, stream};
use mainstem::wire::v1::consumer_service_client::ConsumerServiceClient;
use mainstem::wire::v1::{self, AckKind, consume_session_request, consume_session_response};
use tonic::transport::Channel;

use crate::harness::{self, Node, Options};

/// Returns a long list that ends by acknowledging messages 1, 2 and 4, and returning message 3.
fn long_list(step: usize) -> Vec<v1::Ack> {
    let ack = |sequence, kind: AckKind| v1::Ack {
        sequence,
        count: 1,
        kind: kind.into(),
        attempt: 1,
        ..Default::default()
    };
    let padding = (100..)
        .step_by(step)
        .take(100_000)
        .map(|sequence| ack(sequence, AckKind::Done));
    let last = [
        ack(1, AckKind::Done),
        ack(2, AckKind::Done),
        ack(3, AckKind::Return),
        ack(4, AckKind::Done),
    ];
    padding.chain(last).collect()
}

async fn ack_pending(client: &mut ConsumerServiceClient<Channel>) -> u64 {
    let request = v1::GetConsumerRequest {
        stream: "s".into(),
        name: "c".into(),
        ..Default::default()
    };
    let consumer = client.get_consumer(request).await.unwrap().into_inner().consumer;
    consumer.unwrap().shards[0].pending
}

async fn with_five_pending() -> (Node, ConsumerServiceClient<Channel>) {
    let node = Node::start(Options::plain()).await;
    let setup = ["stream create s", "consumer create s c --ack-wait 1h"];
    for line in setup.into_iter().chain(["pub s x"; 5]) {
        let output = harness::cli(&node.client_addr(), node.place(), line).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let client = ConsumerServiceClient::connect(format!("http://{}", node.client_addr()))
        .await
        .unwrap();
    assert_eq!(node.api().await.pull("s", "c", 10).await.unwrap().len(), 5);
    (node, client)
}

/// Sends acks in a new session, and waits for their confirmation.
async fn send(client: &mut ConsumerServiceClient<Channel>, acks: Vec<v1::Ack>) -> Result<(), tonic::Status> {
    use consume_session_request::Frame;
    let open = v1::ConsumeOpen {
        stream: "s".into(),
        consumer: "c".into(),
        credit: Some(v1::ReadCredit::default()),
        ..Default::default()
    };
    let acks = v1::ConsumeAcks {
        acks,
        number: 7,
        stop: false,
    };
    let frames = [Frame::Open(open), Frame::Acks(acks)].map(|frame| v1::ConsumeSessionRequest { frame: Some(frame) });
    let frames = stream::iter(frames).chain(stream::pending());
    let mut responses = client.consume_session(frames).await.unwrap().into_inner();
    loop {
        let frame = responses.message().await?.unwrap().frame;
        if let Some(consume_session_response::Frame::Acked(acked)) = frame {
            assert_eq!(acked.through, 7);
            return Ok(());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn session_applies_and_confirms_every_ack() {
    for step in [1, 2] {
        let (_node, mut client) = with_five_pending().await;
        send(&mut client, long_list(step)).await.unwrap();
        assert_eq!(ack_pending(&mut client).await, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_ack_is_named_and_no_ack_is_applied() {
    let (_node, mut client) = with_five_pending().await;
    let acks = [long_list(1), vec![v1::Ack::default()]].concat();
    let status = send(&mut client, acks).await.unwrap_err();
    assert!(status.message().contains("there is no message 0"), "{status}");
    assert_eq!(ack_pending(&mut client).await, 5);
}
