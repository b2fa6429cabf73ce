//! The fields and bounds that accompany errors about settings.

use std::fmt::Debug;
use std::time::Duration;

use mainstem::client::{Client, ClientError, ConsumerConfig, Sharing, StreamConfig};

use crate::harness::{Node, Options};

/// Returns the metadata of a failed call as sorted `key=value` pairs, without `retry` and `problem`.
async fn details<T: Debug>(call: impl Future<Output = Result<T, ClientError>>) -> String {
    let mut metadata = call.await.unwrap_err().details.metadata;
    metadata.retain(|key, _| key != "retry" && key != "problem");
    let mut pairs: Vec<_> = metadata.iter().map(|(key, value)| format!("{key}={value}")).collect();
    pairs.sort();
    pairs.join(" ")
}

#[tokio::test]
async fn errors_about_settings_have_fields_and_bounds() {
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let (stream, consumer) = (|| StreamConfig::new("s"), || ConsumerConfig::new("w"));
    client.create_stream(stream().build()).await.unwrap();
    client.create_consumer("s", consumer().into()).await.unwrap();

    let call = client.create_stream(stream().replicas(99).build());
    assert_eq!(details(call).await, "field=replicas max=7 min=1 value=99");
    let call = client.create_stream(stream().shards(2).build());
    assert_eq!(
        details(call).await,
        "current_0=1 fields=shards immutable=shards requested_0=2"
    );
    let call = client.edit_stream(stream().max_age(Duration::from_millis(1)));
    assert_eq!(details(call).await, "field=limits.max_age_us min=100000 value=1000");
    let call = client.create_stream(stream().subjects(["a..".repeat(1_000)]).build());
    assert_eq!(details(call).await, "", "oversized details are omitted");

    let call = client.create_consumer("s", consumer().ack_wait(Duration::from_micros(5)).into());
    assert_eq!(details(call).await, "field=ack_wait_us min=1000 value=5");
    let call = client.create_consumer("s", consumer().max_deliver(3).into());
    assert_eq!(details(call).await, "current_0=0 fields=max_deliver requested_0=3");
    let call = client.edit_consumer("s", consumer().sharing(Sharing::Keyed));
    assert_eq!(
        details(call).await,
        "current_0=shared fields=sharing immutable=sharing requested_0=keyed"
    );
}
