//! Requests whose values are much smaller on the wire than in memory.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mainstem::wire::v1::delivery_service_client::DeliveryServiceClient;
use mainstem::wire::{DESCRIPTOR_SET, v1};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};
use tonic::codec::CompressionEncoding;

use crate::harness::http::Http;
use crate::harness::{self, Failure, Node, Options};

/// Returns a request in which the first list of messages or strings has only empty items.
#[allow(clippy::wildcard_enum_match_arm)]
fn with_empty_items(message: &MessageDescriptor, depth: usize, items: usize) -> Option<Vec<u8>> {
    message.fields().find_map(|field| {
        let mut encoded = Vec::new();
        encode_key(field.number(), WireType::LengthDelimited, &mut encoded);
        match field.kind() {
            Kind::Message(_) | Kind::String | Kind::Bytes if field.is_list() => {
                encoded.push(0);
                Some(encoded.repeat(items))
            }
            Kind::Message(inner) if depth > 0 && !field.is_map() => {
                let inner = with_empty_items(&inner, depth - 1, items)?;
                encode_varint(inner.len() as u64, &mut encoded);
                Some([encoded, inner].concat())
            }
            _ => None,
        }
    })
}

/// Sends one encoded request to a method of any kind. Returns the headers, frames and trailers of the response as text.
async fn call(node: &Node, path: &str, body: &[u8]) -> String {
    let socket = tokio::net::TcpStream::connect(node.client_addr()).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://{}{path}", node.client_addr()));
    let request = request.header("content-type", "application/grpc").body(()).unwrap();
    let (response, mut stream) = client.send_request(request, false).unwrap();
    let frame = [&[0][..], &(body.len() as u32).to_be_bytes(), body].concat();
    stream.send_data(frame.into(), true).unwrap();
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut text = format!("{:?}", head.headers);
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).unwrap();
        text += &String::from_utf8_lossy(&data);
    }
    format!("{text}{:?}", body.trailers().await).replace("%20", " ")
}

/// `CONCURRENT=n` also sends each method that many requests just below the limit.
#[tokio::test(flavor = "multi_thread")]
async fn every_method_stops_decoding_at_the_limit() {
    let node = Node::start(Options::plain()).await;
    let http = Http::new(node.client_addr()).header("content-type", "application/proto");
    let (pool, mut tested) = (DescriptorPool::decode(DESCRIPTOR_SET).unwrap(), 0);
    for service in pool.services() {
        for method in service.methods() {
            let Some(body) = with_empty_items(&method.input(), 2, 400_000) else {
                continue;
            };
            let path = format!("/{}/{}", service.full_name(), method.name());
            let reply = call(&node, &path, &body).await;
            assert!(reply.contains("too many values"), "{path}: {reply}");
            let body = with_empty_items(&method.input(), 2, 290_000).unwrap();
            let calls = (0..harness::setting("CONCURRENT", 0)).map(|_| call(&node, &path, &body));
            futures_util::future::join_all(calls).await;
            println!("{path}: a peak of {} MiB so far", node.memory().0 >> 20);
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
    let client = DeliveryServiceClient::connect(format!("http://{}", node.client_addr())).await;
    let client = client.unwrap().send_compressed(CompressionEncoding::Gzip);
    let mut request = v1::PullRequest::default();
    (request.stream, request.consumer) = ("s".into(), "c".into());
    let token = client
        .clone()
        .pull(request.clone())
        .await
        .unwrap()
        .into_inner()
        .resume_token;
    // Each request is 8 KB on the wire.
    let pull = async |wait_us| {
        // The token stays valid, because the added field is unknown.
        let mut resume_token = token.to_vec();
        prost::encoding::bytes::encode(100, &vec![0_u8; 8 << 20], &mut resume_token);
        let mut request = request.clone();
        (request.resume_token, request.wait_us) = (resume_token.into(), wait_us);
        client.clone().pull(request).await.map(drop).map_err(Failure::from)
    };
    let mut waiting = FuturesUnordered::from_iter((0..17).map(|_| pull(30_000_000)));
    let refusal = waiting.next().await.unwrap().unwrap_err();
    assert_eq!((&*refusal.reason, &*refusal.retry), ("OVERLOADED", "did_not_happen"));
    drop(waiting);
    harness::until("the budget is released", async || pull(0).await.is_ok()).await;
}
