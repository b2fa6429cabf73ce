//! Requests whose values are much smaller on the wire than in memory.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mainstem::wire::v1::consumer_service_client::ConsumerServiceClient;
use mainstem::wire::{DESCRIPTOR_SET, v1};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};
use tonic::codec::CompressionEncoding;

use crate::harness::http::Http;
use crate::harness::{self, Failure, Node, Options};

/// Returns a request of 1 MB in which the first list of messages or strings has only empty items.
#[allow(clippy::wildcard_enum_match_arm)]
fn with_empty_items(message: &MessageDescriptor, depth: usize) -> Option<Vec<u8>> {
    message.fields().find_map(|field| {
        let mut encoded = Vec::new();
        encode_key(field.number(), WireType::LengthDelimited, &mut encoded);
        match field.kind() {
            Kind::Message(_) | Kind::String | Kind::Bytes if field.is_list() => {
                encoded.push(0);
                Some(encoded.repeat(1_000_000 / encoded.len()))
            }
            Kind::Message(inner) if depth > 0 && !field.is_map() => {
                let inner = with_empty_items(&inner, depth - 1)?;
                encode_varint(inner.len() as u64, &mut encoded);
                Some([encoded, inner].concat())
            }
            _ => None,
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_stops_decoding_at_the_limit() {
    let node = Node::start(Options::plain()).await;
    let http = Http::new(node.client_addr()).header("content-type", "application/proto");
    let (pool, mut tested) = (DescriptorPool::decode(DESCRIPTOR_SET).unwrap(), 0);
    for service in pool.services() {
        let is_unary =
            |method: &prost_reflect::MethodDescriptor| !method.is_client_streaming() && !method.is_server_streaming();
        for method in service.methods().filter(is_unary) {
            let Some(body) = with_empty_items(&method.input(), 2) else {
                continue;
            };
            let reply = http
                .post(&format!("/{}/{}", service.full_name(), method.name()), body)
                .await;
            assert!(
                reply.text().contains("too many values"),
                "{}: {}",
                method.name(),
                reply.text()
            );
            tested += 1;
        }
    }
    assert!(tested > 15, "{tested}");
    let reply = http
        .post("/mainstem.v1.PublishService/Publish", [0x1a, 0].repeat(8 << 20))
        .await;
    assert_eq!(reply.reason(), "REQUEST_TOO_LARGE");
    let (peak, _) = node.memory();
    assert!(peak < 512 << 20, "{peak} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_compressed_requests_share_a_budget() {
    let node = Node::start(Options::plain()).await;
    for line in ["stream create s", "consumer create s c"] {
        let output = harness::cli(&node.client_addr(), node.place(), line).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let client = ConsumerServiceClient::connect(format!("http://{}", node.client_addr())).await;
    let client = client.unwrap().send_compressed(CompressionEncoding::Gzip);
    // Each request is 8 KB on the wire.
    let consume = async |max_messages| {
        let ack = v1::Ack {
            sequence: 1,
            reason: "x".repeat(8 << 20),
            ..Default::default()
        };
        let request = v1::ConsumeRequest {
            stream: "s".into(),
            consumer: "c".into(),
            acks: vec![ack],
            max_messages,
            wait_us: 30_000_000,
            ..Default::default()
        };
        client.clone().consume(request).await.map(drop).map_err(Failure::from)
    };
    let mut waiting = FuturesUnordered::from_iter((0..17).map(|_| consume(1)));
    let refusal = waiting.next().await.unwrap().unwrap_err();
    assert_eq!((&*refusal.reason, &*refusal.retry), ("OVERLOADED", "did_not_happen"));
    drop(waiting);
    harness::until("the budget is released", async || consume(0).await.is_ok()).await;
}
