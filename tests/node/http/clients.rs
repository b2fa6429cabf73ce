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
