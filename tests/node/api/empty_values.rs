//! Requests whose values are much smaller on the wire than in memory.

use mainstem::wire::DESCRIPTOR_SET;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

use crate::harness::http::Http;
use crate::harness::{Node, Options};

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
