//! The limit on message IDs, and the work limits that the publish path applies to batches and entries.

use std::assert_matches;

use mainstem::client::{Client, Message};
use mainstem::model::limits::ENTRY_WORK_MAX;
use mainstem::wire::v1;

use crate::harness::batch::{Codec, Record, encode};
use crate::harness::{Node, Options};

fn spec(name: &str, duplicate_ids_max: Option<u32>) -> v1::StreamSpec {
    v1::StreamSpec {
        name: name.into(),
        duplicate_ids_max,
        ..v1::StreamSpec::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn default_stream_keeps_more_than_200_000_ids() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create(spec("s", None)).await.unwrap();
    let batch = |number: u64| {
        let record = |n| Record::new("s", "").id(&format!("{number}-{n}"));
        encode(&(0..70_000).map(record).collect::<Vec<_>>(), Codec::None)
    };
    let mut session = api.session_on("s").await.unwrap();
    for number in 1..=3 {
        session.ask(number, batch(number)).await.unwrap();
    }
    let shard = api.stream("s").await.unwrap().shards.remove(0);
    assert_eq!(shard.messages, 210_000);
    assert_eq!(
        (shard.message_ids, shard.message_ids_max),
        (Some(210_000), Some(8_000_000))
    );
}

/// Streams of cluster version 2 have the limit 200,000, and programs create their streams on every start.
#[tokio::test(flavor = "multi_thread")]
async fn creating_a_stream_again_accepts_the_earlier_default_limit() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create(spec("old", Some(200_000))).await.unwrap();
    let again = api.create(spec("old", None)).await.unwrap();
    assert_eq!(again.shards[0].message_ids_max, Some(200_000));
    api.create(spec("old", Some(8_000_000))).await.unwrap_err();
    api.create(spec("small", Some(10))).await.unwrap();
    api.create(spec("small", None)).await.unwrap_err();
    let new = api.create(spec("new", None)).await.unwrap();
    assert_eq!(new.spec.unwrap().duplicate_ids_max, Some(8_000_000));
    api.create(spec("new", Some(8_000_000))).await.unwrap();
}

async fn node_with_bucket() -> Node {
    let node = Node::start(Options::plain()).await;
    let bucket = v1::StreamSpec {
        max_per_subject: 1,
        ..spec("s", None)
    };
    node.api().await.create(bucket).await.unwrap();
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn small_batches_of_many_keys_are_spread_over_entries() {
    const KEYS: u32 = 500;
    const BATCHES: u32 = 40;
    let node = node_with_bucket().await;
    let mut session = node.api().await.session_on("s").await.unwrap();
    let entries = node.metric("mainstem_broker_entry_items_count").await;
    let batch = |number: u32| {
        let record = |key| Record::new(&format!("s.{number}.{key}"), "");
        v1::PublishBatch {
            map_epoch: session.map_epoch(),
            producer_sequence: number.into(),
            batch: encode(&(0..KEYS).map(record).collect::<Vec<_>>(), Codec::None),
            ..v1::PublishBatch::default()
        }
    };
    for batch in (1..=BATCHES).map(batch).collect::<Vec<_>>() {
        assert!(session.send(batch).await);
    }
    for _ in 0..BATCHES {
        let frame = session.next().await.unwrap();
        assert_matches!(frame, Some(v1::publish_session_response::Frame::Ack(_)));
    }
    let entries = node.metric("mainstem_broker_entry_items_count").await - entries;
    let batches_per_entry = ENTRY_WORK_MAX.div_ceil(KEYS * 11);
    assert!(entries as u32 >= BATCHES / batches_per_entry, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_with_too_many_keys_is_split_in_order() {
    const KEYS: u64 = 15_000;
    let node = node_with_bucket().await;
    let api = node.api().await;
    let records: Vec<_> = (0..KEYS).map(|key| Record::new(&format!("s.{key}"), "")).collect();
    let mut session = api.session_on("s").await.unwrap();
    let batch = v1::PublishBatch {
        map_epoch: session.map_epoch(),
        producer_sequence: 1,
        batch: encode(&records, Codec::None),
        divisible: true,
        ..v1::PublishBatch::default()
    };
    assert!(session.send(batch).await);
    let frame = session.next().await.unwrap();
    assert_matches!(&frame, Some(v1::publish_session_response::Frame::Error(error)) if error.reason == "STREAM_FULL");

    let client = Client::connect(&node.client_addr()).await.unwrap();
    let publisher = client.publisher("s").batch_messages(100_000).batch_bytes(8 << 20);
    let publisher = publisher.open().await.unwrap();
    for key in 0..KEYS {
        drop(publisher.publish(&Message::new(format!("s.{key}"), "")).await.unwrap());
    }
    publisher.flush().await.unwrap();
    let stored = api.read_all("s").await.unwrap();
    assert!(
        stored
            .iter()
            .map(|read| &read.record.subject)
            .eq(records.iter().map(|record| &record.subject))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn node_limit_rejects_new_ids_only_for_shards_above_their_share() {
    let node = Node::start(Options::plain().flag("--message-ids-max", "1000")).await;
    let api = node.api().await;
    for name in ["busy", "quiet"] {
        api.create(spec(name, None)).await.unwrap();
    }
    let publish = async |name: &str, ids: std::ops::Range<u32>| {
        let message = |id: u32| v1::Message {
            subject: name.into(),
            message_id: Some(id.to_string()),
            ..v1::Message::default()
        };
        api.publish(name, ids.map(message).collect()).await
    };
    publish("busy", 0..999).await.unwrap();
    publish("quiet", 0..1).await.unwrap();
    assert_eq!(
        publish("busy", 999..1_000).await.unwrap_err().reason,
        "MESSAGE_IDS_FULL"
    );
    assert!(publish("busy", 0..1).await.unwrap().acks[0].duplicate);
    publish("quiet", 1..2).await.unwrap();
    node.cli_output("stream purge busy --yes");
    publish("busy", 0..600).await.unwrap();
    publish("busy", 600..601).await.unwrap();
}
