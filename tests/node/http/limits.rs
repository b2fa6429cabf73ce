//! Large bodies and stalled clients.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{MESSAGES, PUBLISH, assert_error, start};
use crate::harness::{Node, Options, until};

/// Sends the head of a publish whose body has `bytes` bytes.
async fn announce(node: &Node, bytes: usize) -> TcpStream {
    let mut socket = TcpStream::connect(node.client_addr()).await.unwrap();
    let head = format!("POST {PUBLISH} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {bytes}\r\n\r\n");
    socket.write_all(head.as_bytes()).await.unwrap();
    socket
}

async fn status_of(mut socket: TcpStream) -> String {
    let mut line = [0; 12];
    socket.read_exact(&mut line).await.unwrap();
    String::from_utf8_lossy(&line[9..]).into_owned()
}

async fn used(node: &Node, budget: &str) -> usize {
    node.metric(&format!("mainstem_base_budget_used_bytes{{budget=\"{budget}\"}}"))
        .await as usize
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_senders_block_only_large_http_bodies() {
    let (node, http) = start(Options::plain().flag("--http-memory", "32MiB")).await;
    assert_eq!(status_of(announce(&node, 17 << 20).await).await, "413");
    let payload = "x".repeat(100_000);
    http.post(PUBLISH, &payload).await.ok();

    let mut senders = [announce(&node, 16 << 20).await, announce(&node, 16 << 20).await];
    for sender in &mut senders {
        sender.write_all(&vec![0; (16 << 20) - 1]).await.unwrap();
    }
    until("the budget is full", async || {
        used(&node, "http").await == (32 << 20) - 2
    })
    .await;
    assert_error(&http.get(MESSAGES).await, 429, "http.memory");
    http.post(PUBLISH, "small").await.ok();
    assert_eq!(node.api().await.read_all("orders").await.unwrap().len(), 2);

    drop(senders);
    until("the memory is released", async || used(&node, "http").await == 0).await;
    assert_eq!(http.get(MESSAGES).await.ok()["messages"][0]["payload"], payload);
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_transfers_hold_no_read_memory_and_time_out() {
    let (node, http) = start(Options::plain()).await;
    // JSON escapes each of these bytes as six, so the response exceeds the client's flow-control window.
    http.post(PUBLISH, vec![0; 1_000_000]).await.ok();
    let sender = announce(&node, 1).await;
    let mut reader = http.http2().open("GET", MESSAGES, "").await.unwrap();
    assert!(used(&node, "http").await > 6_000_000);
    assert_eq!(used(&node, "read").await, 0);

    assert_eq!(status_of(sender).await, "408");
    until("the response is dropped", async || used(&node, "http").await == 0).await;
    while let Ok(chunk) = reader.chunk().await {
        assert!(chunk.is_some(), "a truncated response must end with an error");
    }
}
