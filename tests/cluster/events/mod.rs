//! Tests of server-sent events, and a client that tracks its position as `EventSource` does.

mod limits;
mod regions;
mod tails;
mod watches;

use serde_json::Value;

use crate::harness::http::{Http, Streaming};
use crate::harness::{Node, TIMEOUT, cli, until};

const ORDERS: &str = "/v1/streams/orders/messages";

fn http(node: &Node) -> Http {
    Http::new(node.client_addr()).header("accept", "text/event-stream")
}

/// Runs a CLI command that must succeed.
#[track_caller]
fn run(node: &Node, line: &str) {
    let output = cli(&node.client_addr(), node.place(), line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

struct Source {
    response: Streaming,
    buffer: Vec<u8>,
    last_id: String,
}

impl Source {
    async fn connect(http: &Http, path: &str, last_id: &str) -> Self {
        let mut response = http
            .header("last-event-id", last_id)
            .open("GET", path, "")
            .await
            .unwrap();
        let status = response.status;
        assert_eq!(status, 200, "{:?}", response.chunk().await);
        assert_eq!(response.headers["content-type"], "text/event-stream");
        Self {
            response,
            buffer: Vec::new(),
            last_id: last_id.into(),
        }
    }

    /// Connects, and reconnects after errors until the stream has opened.
    async fn open(http: &Http, path: &str, last_id: &str) -> Self {
        let mut opened = None;
        until("the event stream opens", async || {
            let source = opened.insert(Self::connect(http, path, last_id).await);
            source.next().await.unwrap().0 == "opened"
        })
        .await;
        opened.unwrap()
    }

    /// Returns the name and data of the next event. A heartbeat has null data.
    async fn next(&mut self) -> Option<(String, Value)> {
        let (mut name, mut data) = ("message".to_owned(), Value::Null);
        let mut scanned = 0;
        loop {
            let Some(end) = self.buffer[scanned..]
                .iter()
                .position(|byte| matches!(byte, b'\r' | b'\n'))
            else {
                scanned = self.buffer.len();
                self.buffer.extend_from_slice(&self.response.chunk().await.unwrap()?);
                continue;
            };
            let end = end + std::mem::take(&mut scanned);
            let line: Vec<u8> = self.buffer.drain(..=end).collect();
            match str::from_utf8(&line[..end]).unwrap().split_once(": ") {
                None if end == 0 => return Some((name, data)),
                Some(("event", value)) => name = value.into(),
                Some(("id", value)) => self.last_id = value.into(),
                Some(("data", value)) => data = serde_json::from_str(value).unwrap(),
                Some(("retry", value)) => assert!(value.parse::<u32>().is_ok()),
                _ => panic!("unexpected line {line:?}"),
            }
        }
    }

    /// Reads up to the event `wanted`. Returns the items of the messages before it, and its data.
    async fn read_until(&mut self, wanted: &str) -> (Vec<Value>, Value) {
        let read = async {
            let mut items = Vec::new();
            loop {
                let (name, data) = self.next().await.expect(wanted);
                if name == wanted && !data.is_null() {
                    return (items, data);
                }
                assert!(
                    ["message", "opened", "caught_up", "heartbeat"].contains(&name.as_str()),
                    "{name}: {data}"
                );
                items.extend(data.as_array().into_iter().flatten().cloned());
            }
        };
        tokio::time::timeout(TIMEOUT, read).await.expect(wanted)
    }

    /// Returns the data of the event `wanted`, which must arrive before any other message.
    async fn expect(&mut self, wanted: &str) -> Value {
        let (items, data) = self.read_until(wanted).await;
        assert!(items.is_empty(), "{items:?}");
        data
    }

    /// Returns one field of each item before `caught_up`.
    async fn backlog(&mut self, field: &str) -> Vec<Value> {
        let (items, _) = self.read_until("caught_up").await;
        items.iter().map(|item| item[field].clone()).collect()
    }

    async fn fails_with(&mut self, reason: &str) {
        let error = self.expect("error").await;
        assert_eq!(error["reason"], reason, "{error}");
        assert_eq!(self.next().await, None);
    }
}
