//! The defaults and common mistakes of HTTP clients.

use std::io::Write as _;

use serde_json::json;

use super::{MESSAGES, PUBLISH, assert_error, start};
use crate::harness::Options;

#[tokio::test(flavor = "multi_thread")]
async fn wrong_path_or_type_is_never_a_success() {
    let (_node, http) = start(Options::plain()).await;
    for http in [http.http2(), http.http2().header("content-type", "text/plain"), http] {
        for path in ["//v1/pub/orders.a", "/api/v1/pub/orders.a"] {
            assert_error(&http.post(path, "x").await, 404, "unknown path");
        }
        assert_error(
            &http.post("/mainstem.v1.PublishService/Publish", "{}").await,
            415,
            "Content-Type",
        );
    }
}

/// Like urllib, this client sends its whole body before it reads.
#[tokio::test(flavor = "multi_thread")]
async fn early_error_survives_a_large_body() {
    let (node, _) = start(Options::plain()).await;
    for (header, status) in [("authorization: Bearer mst_wrong", "401"), ("accept: */*", "413")] {
        let (mut socket, size) = (std::net::TcpStream::connect(node.client_addr()).unwrap(), 20 << 20);
        let head = format!("POST {PUBLISH} HTTP/1.1\r\nhost: localhost\r\n{header}\r\ncontent-length: {size}\r\n\r\n");
        socket.write_all(&[head.into_bytes(), vec![0; size]].concat()).unwrap();
        assert_eq!(&std::io::read_to_string(socket).unwrap()[9..12], status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gzip_is_accepted_within_the_size_limit() {
    let (_node, http) = start(Options::plain()).await;
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let sender = http.header("content-encoding", "gzip");
    assert_error(&sender.post(PUBLISH, &gzip(b"hello")[..20]).await, 400, "gzip");
    assert_error(
        &sender.post(PUBLISH, gzip(&[0; 1 << 16]).repeat(300)).await,
        413,
        "exceeds",
    );
    sender.post(PUBLISH, gzip(b"hello")).await.ok();
    assert_eq!(http.get(MESSAGES).await.ok()["messages"][0]["payload"], "hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_not_given_another_meaning() {
    let (_node, http) = start(Options::plain()).await;
    assert_error(
        &http
            .header("content-range", "bytes 6-10/11")
            .post(PUBLISH, "world")
            .await,
        400,
        "Content-Range",
    );
    assert_error(
        &http.post(&format!("{PUBLISH}?partition_key=%FF"), "x").await,
        400,
        "UTF-8",
    );
    http.post(PUBLISH, "x").await.ok();
    http.get(&format!("{MESSAGES}?from=2")).await.ok();
    assert_error(
        &http.get(&format!("{MESSAGES}?from=1798000000")).await,
        400,
        "does not exist yet",
    );
    let (events, path) = (
        http.header("accept", "text/event-stream"),
        format!("{MESSAGES}?from=1798000000"),
    );
    assert_eq!(events.open("GET", &path, "").await.unwrap().status, 400);
    assert_error(&http.post(&format!("{PUBLISH}&id_header=x"), "x").await, 400, "`?`");
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_counts_only_sent_values_and_says_when_to_retry() {
    let (node, http) = start(Options::plain()).await;
    let file = node.place().join("slow.key");
    node.cli_output(&format!("user create slow --role admin --key-out {}", file.display()));
    node.cli_output("user edit slow --read-rate 10KiB");
    node.cli_output("kv create b");
    http.send("PUT", "/v1/kv/b/k", vec![0; 1 << 20]).await.unwrap().ok();
    let slow = http.key(std::fs::read_to_string(file).unwrap().trim());
    slow.get("/v1/kv/b").await.ok();
    assert_eq!(slow.get("/v1/kv/b/k").await.status, 200);
    let refusal = slow.get("/v1/kv/b/k").await;
    assert_eq!(refusal.status, 429);
    assert!((10..=110).contains(&refusal.header("retry-after").unwrap().parse::<u32>().unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_event_client_keeps_its_position() {
    let (_node, http) = start(Options::plain().flag("--sessions-max", "1")).await;
    let page = http.get(MESSAGES).await.ok();
    let (id, events) = (
        page["cursor"].as_str().unwrap(),
        http.header("accept", "text/event-stream"),
    );
    http.post(PUBLISH, "missed Å🙂").await.ok();
    let polyfill = format!("{MESSAGES}?from=new&lastEventId={id}");
    let (mut open, mut text) = (events.open("GET", &polyfill, "").await.unwrap(), String::new());
    while !text.contains("caught_up") {
        text += str::from_utf8(&open.chunk().await.unwrap().unwrap()).unwrap();
    }
    let event = text.split("\n\n").find(|event| event.contains("missed")).unwrap();
    assert!(event.starts_with("data: ") && event.contains("\nid: "), "{event}");
    assert!(event.contains(r"missed \u00c5\ud83d\ude42"), "{event}");
    for refusal in [
        events.get(&polyfill).await,
        events.header("last-event-id", id).get(MESSAGES).await,
    ] {
        let text = refusal.text();
        assert!(
            text.contains("event: error") && text.ends_with(&format!("id: {id}\n\n")),
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn api_can_be_turned_off() {
    let options = Options {
        flags: vec!["--http=false".into()],
        ..Options::plain()
    };
    let node = crate::harness::Node::start(options).await;
    node.cli_output("stream create orders");
    let http = crate::harness::http::Http::new(node.client_addr());
    assert_error(&http.post(PUBLISH, "x").await, 404, "disabled");
    assert_error(
        &http.http2().call("StreamService/ListStreams", &json!({})).await,
        404,
        "disabled",
    );
    assert_eq!(
        (http.get("/readyz").await.status, http.get("/").await.status),
        (200, 200)
    );
}
