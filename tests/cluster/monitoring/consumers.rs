//! The values of the stream and consumer metrics on one node.

use std::time::Duration;

use futures_util::future::try_join_all;
use mainstem::client::proto::{ConsumerSpec, DiscardPolicy, Limits, StreamSpec};

use super::{ACKNOWLEDGED, PUBLISHED, until_sums, value};
use crate::consumers::{client_of, publish, spec, stream};
use crate::harness::{Node, Options, until};

const BACKLOG: &str = "consumer_backlog_messages";
const UNCOUNTED: &str = "consumer_uncounted_messages";
const STALLED: &str = "consumer_stalled_seconds";

fn filtered(name: &str, filter: &str) -> ConsumerSpec {
    ConsumerSpec {
        filters: vec![filter.into()],
        max_deliver: 2,
        ack_wait_us: None,
        ..spec(name)
    }
}

async fn until_consumer(node: &Node, name: &str, expected: &[(&str, f64)]) {
    until_sums(&[node], &format!("consumer=\"{name}\""), expected).await;
}

async fn until_stalled(node: &Node, name: &str) -> String {
    let mut page = String::new();
    until("the consumer is stalled", async || {
        page = node.monitor("/metrics/streams").await;
        value(&page, STALLED, &format!("consumer=\"{name}\"")) > Some(0.0)
    })
    .await;
    page
}

#[tokio::test(flavor = "multi_thread")]
async fn values_match_a_known_workload() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    let limited = StreamSpec {
        limits: Some(Limits {
            max_messages: Some(280),
            max_age_us: Some(3_600_000_000),
            discard: DiscardPolicy::New.into(),
            ..Limits::default()
        }),
        ..stream(1, 1)
    };
    client.create_stream(limited).await.unwrap();
    for consumer in [
        filtered("failing", "jobs.1"),
        filtered("absent", "jobs.2"),
        filtered("idle", "jobs.none"),
        ConsumerSpec {
            filters: Vec::new(),
            ..filtered("all", "")
        },
    ] {
        client.create_consumer("jobs", consumer).await.unwrap();
    }
    // Ten messages on each of seven subjects.
    publish(&client, 0..70).await;
    let expected = [
        (PUBLISHED, 70.0),
        ("stream_stored_messages", 70.0),
        (
            "stream_stored_bytes",
            client.get_stream("jobs").await.unwrap().shards[0].bytes as f64,
        ),
        ("stream_limit_messages", 280.0),
        ("stream_max_age_seconds", 3_600.0),
        ("stream_limit_usage_ratio", 0.25),
    ];
    until_sums(&[&node], "{stream_namespace=\"default\",stream=\"jobs\"", &expected).await;

    node.cli_output("consume jobs all --ack --count 20");
    let held = client.pull("jobs", "all", 5, Duration::ZERO).await;
    assert_eq!(held.unwrap().len(), 5);
    let expected = [
        (BACKLOG, 45.0),
        (ACKNOWLEDGED, 20.0),
        ("consumer_unacknowledged_messages", 5.0),
    ];
    until_consumer(&node, "all", &expected).await;

    node.cli_output("consume jobs failing --retry-after 0s --exec false");
    let expected = [
        (BACKLOG, 0.0),
        ("consumer_dead_letters", 10.0),
        ("consumer_redelivered_messages_total", 10.0),
    ];
    until_consumer(&node, "failing", &expected).await;

    // Only messages that match the filters are a backlog, and only a backlog can stall.
    until_consumer(&node, "absent", &[(BACKLOG, 10.0), (UNCOUNTED, 0.0)]).await;
    let page = until_stalled(&node, "absent").await;
    assert_eq!(value(&page, STALLED, "consumer=\"idle\""), Some(0.0));
    assert_eq!(value(&page, "stream_limit_bytes", ""), None);

    // The count continues with new messages, and starts again after a deletion.
    publish(&client, 70..140).await;
    until_consumer(&node, "absent", &[(BACKLOG, 20.0), (UNCOUNTED, 0.0)]).await;
    let purged = node.cli_output("stream purge jobs --filter jobs.2 --keep 3 --yes");
    println!("{purged}");
    until_consumer(&node, "absent", &[(BACKLOG, 3.0), (UNCOUNTED, 0.0)]).await;
    node.cli_output("consumer pause jobs absent");
    until_consumer(&node, "absent", &[(BACKLOG, 3.0), (STALLED, 0.0)]).await;

    // A reset does not lower the counter.
    node.cli_output("consumer reset jobs all --yes");
    node.cli_output("consume jobs all --ack --count 7");
    until_consumer(&node, "all", &[(ACKNOWLEDGED, 27.0)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_consumer_is_listed_among_more_than_a_thousand() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let idle: Vec<_> = (0..1_004)
        .map(|n| filtered(&format!("idle-{n}"), "jobs.none"))
        .collect();
    for chunk in idle.chunks(64) {
        let created = chunk.iter().map(|spec| client.create_consumer("jobs", spec.clone()));
        try_join_all(created).await.unwrap();
    }
    client
        .create_consumer("jobs", filtered("stalled", "jobs.1"))
        .await
        .unwrap();
    publish(&client, 0..7).await;

    let page = until_stalled(&node, "stalled").await;
    assert_eq!(page.matches(&format!("\nmainstem_{BACKLOG}{{")).count(), 1_000);
    assert_eq!(value(&page, BACKLOG, ""), Some(1.0));
    assert_eq!(value(&page, "consumer_omitted_consumers", ""), Some(5.0));
    assert_eq!(value(&page, "stream_omitted_streams", ""), Some(0.0));
}
