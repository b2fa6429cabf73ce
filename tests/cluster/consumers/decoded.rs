//! `DecodedService`, through generated stubs with their default limits.

use futures_util::stream;
use mainstem::client::Message;
use mainstem::model::batch::Codec;
use mainstem::wire::v1::consume_session_request::Frame;
use mainstem::wire::v1::decoded_service_client::DecodedServiceClient;
use mainstem::wire::v1::{self, AckKind};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Channel;

use super::delivery::{long_ack_wait, node_with_stream};
use super::{client_of, number, publish, stream as jobs};
use crate::harness::{Failure, Node, Options, TIMEOUT, until};
use crate::regions::forwarding::{Region, link, share};

async fn stub(node: &Node) -> DecodedServiceClient<Channel> {
    DecodedServiceClient::connect(format!("http://{}", node.client_addr()))
        .await
        .unwrap()
}

async fn next<T>(responses: &mut Streaming<T>) -> Result<Option<T>, Failure> {
    Ok(timeout(TIMEOUT, responses.message()).await.unwrap()?)
}

async fn failure<T>(responses: &mut Streaming<T>) -> Failure {
    let end = async {
        loop {
            match responses.message().await {
                Ok(response) => assert!(response.is_some(), "the call succeeded"),
                Err(status) => return Failure::from(status),
            }
        }
    };
    timeout(TIMEOUT, end).await.unwrap()
}

async fn tail(node: &Node, edit: impl FnOnce(&mut v1::TailRequest)) -> Streaming<v1::TailResponse> {
    let mut request = v1::TailRequest {
        stream: "jobs".into(),
        ..Default::default()
    };
    edit(&mut request);
    stub(node).await.tail(request).await.unwrap().into_inner()
}

/// Reads to the end of the stream.
async fn replay(node: &Node, at: Option<v1::start_position::At>) -> Vec<v1::TailResponse> {
    let mut responses = tail(node, |r| {
        (r.start, r.stop_at_tail) = (Some(v1::StartPosition { at }), true)
    })
    .await;
    let mut all = Vec::new();
    while let Some(response) = next(&mut responses).await.unwrap() {
        all.push(response);
    }
    assert!(all[0].opened.is_some() && all.last().unwrap().caught_up);
    all
}

fn after(response: &v1::TailResponse) -> v1::start_position::At {
    v1::start_position::At::Cursor(response.cursor.clone())
}

fn payload(stored: &v1::StoredMessage) -> &[u8] {
    &stored.message.as_ref().unwrap().payload
}

fn sorted_numbers(responses: &[v1::TailResponse]) -> Vec<u64> {
    let messages = responses.iter().flat_map(|response| &response.messages);
    let mut numbers: Vec<_> = messages.map(|stored| number(payload(stored))).collect();
    numbers.sort_unstable();
    numbers
}

struct Worker {
    requests: mpsc::UnboundedSender<v1::ConsumeSessionRequest>,
    responses: Streaming<v1::DecodedConsumeResponse>,
    ack_frames: u64,
}

impl Worker {
    async fn connect(node: &Node) -> Self {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let input = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let responses = stub(node).await.consume_session(input).await.unwrap().into_inner();
        Self {
            requests,
            responses,
            ack_frames: 0,
        }
    }

    async fn open(node: &Node, consumer: &str) -> Self {
        let worker = Self::connect(node).await;
        worker.send(Frame::Open(v1::ConsumeOpen {
            stream: "jobs".into(),
            consumer: consumer.into(),
            ..Default::default()
        }));
        worker
    }

    fn send(&self, frame: Frame) {
        self.requests
            .send(v1::ConsumeSessionRequest { frame: Some(frame) })
            .unwrap();
    }

    fn grant(&self, messages: u64) {
        self.send(Frame::Credit(v1::ReadCredit { messages, bytes: 0 }));
    }

    async fn wait_for(
        &mut self,
        is_wanted: impl Fn(&v1::DecodedConsumeResponse) -> bool,
    ) -> v1::DecodedConsumeResponse {
        let wanted = async {
            loop {
                let response = self.responses.message().await.unwrap().unwrap();
                if is_wanted(&response) {
                    return response;
                }
                assert!(response.deliveries.is_empty(), "a delivery exceeds the credit");
            }
        };
        timeout(TIMEOUT, wanted).await.unwrap()
    }

    /// Settles one job durably, and returns its number, its attempt and whether it has an ordering key.
    async fn settle(&mut self, kind: AckKind) -> (u64, u32, bool) {
        let response = self.wait_for(|response| response.deliveries.len() == 1).await;
        let stored = response.deliveries[0].message.as_ref().unwrap();
        let ack = v1::Ack {
            shard: stored.shard,
            sequence: stored.sequence,
            kind: kind.into(),
            ..Default::default()
        };
        self.ack_frames += 1;
        let frame = self.ack_frames;
        self.send(Frame::Acks(v1::ConsumeAcks {
            acks: vec![ack],
            number: frame,
            stop: false,
        }));
        self.wait_for(|response| response.acked.is_some_and(|acked| acked.through == frame))
            .await;
        self.grant(1);
        (
            number(payload(stored)),
            response.deliveries[0].attempt,
            response.keys.len() == 1,
        )
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_coalesces_batches_and_resumes_from_every_cursor() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(jobs(3, 1)).await.unwrap();
    for n in 0..100 {
        let message = Message::new(format!("jobs.{}", n % 7), n.to_string());
        client.publish("jobs", vec![message], None).await.unwrap();
    }
    let all = replay(&node, None).await;
    assert_eq!(sorted_numbers(&all), Vec::from_iter(0..100));
    assert!(all.len() < 30, "{} responses", all.len());
    for (index, response) in all.iter().enumerate() {
        let rest = replay(&node, Some(after(response))).await;
        assert_eq!(sorted_numbers(&rest), sorted_numbers(&all[index + 1..]));
    }
    node.cli_output("stream purge jobs --yes");
    let purged = replay(&node, Some(after(&all[0]))).await;
    let gaps = purged.into_iter().filter_map(|response| response.truncated);
    assert_eq!(gaps.map(|gap| gap.to - gap.from).sum::<u64>(), 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeat_advances_the_cursor_past_filtered_messages() {
    let (node, client) = node_with_stream().await;
    let mut responses = tail(&node, |request| request.filters.push("jobs.0".into())).await;
    while !next(&mut responses).await.unwrap().unwrap().caught_up {}
    publish(&client, 0..1).await;
    publish(&client, 1..7).await;
    let mut live = Vec::new();
    loop {
        live.push(next(&mut responses).await.unwrap().unwrap());
        if sorted_numbers(&replay(&node, live.last().map(after)).await).is_empty() {
            break;
        }
        assert!(live.len() < 5, "the cursor does not advance");
    }
    assert_eq!(sorted_numbers(&live), [0]);
    assert!(live.iter().all(|response| !response.caught_up));
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_batches_fit_the_default_response_limit() {
    let (node, client) = node_with_stream().await;
    let sizes = [vec![4_000_000], vec![100_000; 100], vec![0; 5_000], vec![4_000_000]].concat();
    let publisher = client.publisher("jobs").codec(Codec::Lz4).open().await.unwrap();
    for size in &sizes {
        drop(
            publisher
                .publish(&Message::new("jobs", "x".repeat(*size)))
                .await
                .unwrap(),
        );
    }
    publisher.close().await.unwrap();
    let read = replay(&node, None)
        .await
        .into_iter()
        .flat_map(|response| response.messages);
    assert_eq!(Vec::from_iter(read.map(|stored| payload(&stored).len())), sizes);

    client.create_consumer("jobs", long_ack_wait("c")).await.unwrap();
    let (mut worker, mut delivered) = (Worker::open(&node, "c").await, Vec::new());
    worker.grant(10_000);
    while delivered.len() < sizes.len() {
        let response = worker.wait_for(|response| !response.deliveries.is_empty()).await;
        delivered.extend(
            response
                .deliveries
                .into_iter()
                .map(|job| payload(&job.message.unwrap()).len()),
        );
    }
    assert_eq!(delivered, sizes);
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_consumers_redeliver_a_nak_first() {
    let (node, client) = node_with_stream().await;
    let messages = vec![Message::new("jobs", "0"), Message::new("jobs", "1")];
    client.publish("jobs", messages, None).await.unwrap();
    for (name, has_key) in [("keyed", true), ("exclusive", false)] {
        node.cli_output(&format!("consumer create jobs {name} --sharing {name}"));
        let mut worker = Worker::open(&node, name).await;
        assert_eq!(worker.settle(AckKind::Return).await, (0, 1, has_key));
        assert_eq!(worker.settle(AckKind::Done).await, (0, 2, has_key));
        assert_eq!(worker.settle(AckKind::Done).await, (1, 1, has_key));
        node.cli_output(&format!("consumer edit jobs {name} --ack-wait 1m"));
        worker.wait_for(|response| response.go_away.is_some()).await;
    }
    let mut missing = Worker::open(&node, "missing").await;
    assert_eq!(failure(&mut missing.responses).await.reason, "CONSUMER_NOT_FOUND");
    let mut unopened = Worker::connect(&node).await;
    unopened.grant(1);
    assert_eq!(failure(&mut unopened.responses).await.reason, "NO_OPEN");
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_are_forwarded_and_follow_a_region_failover() {
    let (eu, us) = tokio::join!(Region::start("eu", &[]), Region::start("us", &[]));
    let client = eu.client();
    client.create_stream(jobs(1, 1)).await.unwrap();
    client.create_consumer("jobs", long_ack_wait("c")).await.unwrap();
    publish(&client, 0..1).await;
    link(&eu, &us, "read,publish,mirror,take-over").await;
    share(&eu, &us, "names");
    let is_served = async |region: &Region| region.client().get_consumer("jobs", "c").await.is_ok();
    until("us knows the stream", async || is_served(&us).await).await;

    let before = replay(&us.node, None).await;
    assert_eq!(sorted_numbers(&before), [0]);
    let mut remote = Worker::open(&us.node, "c").await;
    assert_eq!(remote.settle(AckKind::Done).await.0, 0);
    let mut local = Worker::open(&eu.node, "c").await;
    local.wait_for(|response| response.opened.is_some()).await;

    us.node.cli_output("mirror create jobs --from eu");
    us.node.cli_output("mirror promote jobs --yes");
    for mut worker in [remote, local] {
        let moved = failure(&mut worker.responses).await;
        assert_eq!(moved.metadata["retry"], "did_not_happen", "{moved:?}");
    }
    publish(&us.client(), 1..2).await;
    assert_eq!(sorted_numbers(&replay(&us.node, before.last().map(after)).await), [1]);
    until("eu follows the new writer", async || is_served(&eu).await).await;
    assert_eq!(Worker::open(&eu.node, "c").await.settle(AckKind::Done).await.0, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn ack_without_its_shard_is_rejected() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(jobs(2, 1)).await.unwrap();
    client.create_consumer("jobs", long_ack_wait("c")).await.unwrap();
    publish(&client, 0..7).await;
    let pulled = client.pull("jobs", "c", 7, TIMEOUT).await.unwrap();
    let own = pulled
        .iter()
        .find(|one| (one.message.shard, one.message.sequence) == (1, 1));
    let release = mainstem::client::proto::TokenAck::new(&own.unwrap().ack_token, AckKind::Unused);
    client.settle(&[release]).await.unwrap();

    let mut worker = Worker::open(&node, "c").await;
    worker.wait_for(|response| response.deliveries.len() == 1).await;
    let ack = v1::Ack {
        sequence: 1,
        ..Default::default()
    };
    worker.send(Frame::Acks(v1::ConsumeAcks {
        acks: vec![ack],
        number: 1,
        stop: false,
    }));
    assert_eq!(failure(&mut worker.responses).await.reason, "BAD_REQUEST");
    assert_eq!(
        client.get_consumer("jobs", "c").await.unwrap().shards[0].acknowledged,
        0
    );
}
