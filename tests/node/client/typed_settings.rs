//! JetStream's settings as typed fields, and as the metadata in which they are stored.

use mainstem::client::{BucketSettings, Client, ConsumerConfig, StreamConfig, proto};

use crate::harness::{Node, Options};

fn mirror_of_orders() -> proto::StreamSpec {
    proto::StreamSpec {
        name: "copy".into(),
        sources: vec![proto::StreamSource {
            stream: "orders".into(),
            ..Default::default()
        }],
        jetstream: Some(proto::JetStreamSettings {
            mirror: true,
            starts: vec![proto::SourceStart {
                stream: "orders".into(),
                sequence: 7,
                ..Default::default()
            }],
        }),
        republish: Some(proto::Republish {
            source: "orders.>".into(),
            destination: "seen.>".into(),
            headers_only: true,
        }),
        ..Default::default()
    }
}

#[tokio::test]
async fn typed_settings_and_metadata_are_equivalent() {
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    client.create_stream(StreamConfig::new("orders").build()).await.unwrap();
    let declared = mirror_of_orders();
    client.create_stream(declared.clone()).await.unwrap();

    let edit = StreamConfig::new("copy").description("edited");
    let mut as_metadata = client.edit_stream(edit).await.unwrap().spec.unwrap();
    (as_metadata.jetstream, as_metadata.republish) = (None, None);
    assert_eq!(as_metadata.metadata["mainstem.jetstream.seq.:orders:"], "7");
    assert!(
        client.create_stream(as_metadata).await.unwrap().1,
        "the declaration matches"
    );

    let mut seen = client.get_stream("copy").await.unwrap().spec.unwrap();
    assert_eq!(
        (&seen.jetstream, &seen.republish),
        (&declared.jetstream, &declared.republish)
    );
    assert!(
        client.create_stream(seen.clone()).await.unwrap().1,
        "both forms are accepted together"
    );

    seen.jetstream = Some(proto::JetStreamSettings::default());
    let error = client.create_stream(seen).await.unwrap_err();
    assert!(
        error.reason == "BAD_SPEC" && error.message.starts_with("jetstream: it differs"),
        "{error}"
    );
}

#[tokio::test]
async fn restore_keeps_typed_settings() {
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let declared = mirror_of_orders();
    let request = proto::BeginRestoreRequest {
        spec: Some(declared.clone()),
        restore_key: "run".into(),
        keep_settings: true,
        original: None,
    };
    client.begin_restore(request).await.unwrap();
    let seen = client.get_stream("copy").await.unwrap().spec.unwrap();
    assert_eq!(
        (seen.jetstream, seen.republish),
        (declared.jetstream, declared.republish)
    );
}

#[tokio::test]
async fn declarations_keep_an_operators_edits() {
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let settings = || BucketSettings::new().history(2);
    client.ensure_bucket("b", settings()).await.unwrap();
    client.set_bucket_history("b", 5).await.unwrap();
    client.ensure_bucket("b", settings()).await.unwrap();
    let stream = client.bucket_stream("b").await.unwrap().spec.unwrap();
    assert_eq!(stream.max_per_subject, 5);

    let worker = || ConsumerConfig::new("w");
    client.ensure_consumer(&stream.name, worker().build()).await.unwrap();
    let edited = client
        .edit_consumer(&stream.name, worker().max_deliver(5))
        .await
        .unwrap();
    let (found, existed) = client.ensure_consumer(&stream.name, worker().build()).await.unwrap();
    assert_eq!((found.spec, existed), (edited.spec, true));
    let mut other = worker().build();
    other.set_ack(proto::AckPolicy::None);
    let error = client.ensure_consumer(&stream.name, other).await.unwrap_err();
    assert_eq!(error.reason, "CONSUMER_DIFFERS");
}
