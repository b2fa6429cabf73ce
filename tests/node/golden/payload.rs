//! `tests/support/golden/data-v2.tar.gz` is a directory of format 2, in which both the log and the state point to payload files.
//! It was written by `cargo test --workspace --test node golden::payload -- --ignored`, and must not change.

use mainstem::wire::v1;

use super::data::{pack, served, unpack, with_flushed};
use crate::harness::api::Api;
use crate::harness::batch::{Codec, Record, encode};
use crate::harness::messages::message_of;
use crate::harness::{self, Node, Options};

const ARCHIVE: &str = "data-v2.tar.gz";
const STREAMS: [&str; 2] = ["plain", "zipped"];
const ROUND_MESSAGES: u64 = 300;

fn record(stream: &str, sequence: u64) -> Record {
    Record::new(
        &format!("{stream}.{}", sequence % 7),
        format!("{sequence:08}").repeat(40),
    )
}

/// Publishes one batch to each stream.
async fn fill(api: &Api, round: u64) {
    for (stream, codec) in STREAMS.into_iter().zip([Codec::None, Codec::Lz4]) {
        let records: Vec<_> = (1..=ROUND_MESSAGES)
            .map(|n| record(stream, round * ROUND_MESSAGES + n))
            .collect();
        let mut session = api.session_on(stream).await.unwrap();
        session.ask(1, encode(&records, codec)).await.unwrap();
    }
}

async fn start(data: &std::path::Path) -> Node {
    let options = Options::plain().flag("--cluster-name", "golden");
    let mut node = Node::new("golden", options.flag("--storage-payload-min", "0"));
    node.set_data(data);
    node.restart().await;
    node
}

/// Round 0 is inline, round 1 is flushed as pointers, and round 2 exists only in the log.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a golden directory"]
async fn write_golden_payload_files() {
    let mut node = with_flushed(async |node| {
        let api = node.api().await;
        for stream in STREAMS {
            api.create_simple(stream, 1).await;
        }
        fill(&api, 0).await;
    })
    .await;
    node.options = node.options.clone().flag("--storage-payload-min", "0");
    for round in [1, 2] {
        node.term();
        assert!(node.wait_exit().await.success());
        node.restart().await;
        fill(&node.api().await, round).await;
    }
    let api = node.api().await;
    let purge = v1::PurgeStreamRequest {
        name: "zipped".into(),
        filter: "zipped.3".into(),
        ..Default::default()
    };
    api.streams().purge_stream(purge).await.unwrap();
    let expected = served(&api, &STREAMS).await;
    node.kill9().await;
    pack(node.data(), &expected, ARCHIVE);
}

#[tokio::test(flavor = "multi_thread")]
async fn format_2_directory_is_readable_and_writable() {
    let (_place, data, expected) = unpack(ARCHIVE);
    assert_eq!(harness::files(&data.join("payload")).len(), 2);
    let mut node = start(&data).await;
    let api = node.api().await;
    assert_eq!(served(&api, &STREAMS).await, expected);
    fill(&api, 3).await;
    for sequence in (1..=4 * ROUND_MESSAGES).step_by(13) {
        let found = api.get("plain", 0, sequence).await.unwrap().message.unwrap();
        assert_eq!(found, message_of(&record("plain", sequence)));
    }
    let before = served(&api, &STREAMS).await;
    node.kill9().await;
    node.restart().await;
    assert_eq!(served(&node.api().await, &STREAMS).await, before);
}
