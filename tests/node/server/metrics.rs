//! Metric values after a known workload.

use std::collections::BTreeSet;

use mainstem::wire::v1;

use crate::harness::batch::{Codec, Record, encode};
use crate::harness::{Node, Options, until};

fn message(subject: &str, id: Option<&str>) -> v1::Message {
    v1::Message {
        subject: subject.into(),
        payload: vec![1; 100].into(),
        message_id: id.map(str::to_owned),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_match_known_workload() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let spec = v1::StreamSpec {
        name: "brief".into(),
        limits: Some(v1::Limits {
            max_age_us: Some(200_000),
            ..Default::default()
        }),
        ..Default::default()
    };
    api.create(spec).await.unwrap();

    // Ten batches of twenty messages, one duplicate, and three batches that are rejected at different stages.
    let mut session = api.session_on("s").await.unwrap();
    let mut bytes = 0;
    for sequence in 1..=10 {
        let records: Vec<_> = (0..20).map(|_| Record::new("s", vec![7; 50])).collect();
        let batch = encode(&records, Codec::None);
        bytes += batch.len();
        session.ask(sequence, batch).await.unwrap();
    }
    let e = session
        .ask(20, encode(&[Record::new("s", "x")], Codec::None))
        .await
        .unwrap_err();
    assert_eq!(e.reason, "OUT_OF_ORDER");
    let e = session
        .ask(0, encode(&[Record::new("s", "x")], Codec::None))
        .await
        .unwrap_err();
    assert_eq!(e.reason, "BAD_PRODUCER_SEQUENCE");
    api.publish("brief", vec![message("brief", Some("a"))]).await.unwrap();
    api.publish("brief", vec![message("brief", Some("a"))]).await.unwrap();
    let request = v1::PublishRequest {
        stream: "s".into(),
        messages: vec![message("s", None)],
        expect: Some(v1::Expectation {
            last_sequence: Some(7),
            ..Default::default()
        }),
        ..Default::default()
    };
    assert!(api.publisher().publish(request).await.is_err());

    let publishes = |outcome: &str, reason: &str| {
        format!("mainstem_broker_publishes_total{{outcome=\"{outcome}\",reason=\"{reason}\"}}")
    };
    for (name, expected) in [
        (publishes("stored", "none"), 11.0),
        (publishes("duplicate", "none"), 1.0),
        (publishes("refused", "OUT_OF_ORDER"), 1.0),
        (publishes("refused", "BAD_PRODUCER_SEQUENCE"), 1.0),
        (publishes("refused", "EXPECTATION_FAILED"), 1.0),
        ("mainstem_broker_published_messages_total".into(), 201.0),
        // Counted for each batch that was submitted to a shard, regardless of its outcome.
        ("mainstem_broker_publish_duration_seconds_count".into(), 14.0),
        ("mainstem_broker_entry_items_sum".into(), 14.0),
        ("mainstem_api_open_sessions{kind=\"publish\"}".into(), 1.0),
        ("mainstem_api_open_sessions{kind=\"read\"}".into(), 0.0),
    ] {
        assert_eq!(node.metric(&name).await, expected, "{name}");
    }
    let published = node.metric("mainstem_broker_published_bytes_total").await;
    assert!(
        published > bytes as f64 && published < bytes as f64 + 1_000.0,
        "{published}"
    );
    let entries = node.metric("mainstem_broker_entry_bytes_count").await;
    assert!((1.0..=14.0).contains(&entries), "{entries}");
    let proposals = node.metric("mainstem_raft_proposals_total").await;
    assert!(proposals >= entries, "{proposals} proposals, {entries} entries");
    assert!(node.metric("mainstem_raft_apply_duration_seconds_count").await > 0.0);

    // Read the whole stream twice in sessions, then one message with `Get` and ten with `Fetch`.
    for _ in 0..2 {
        assert_eq!(api.read_all("s").await.unwrap().len(), 200);
    }
    api.get("s", 0, 1).await.unwrap();
    let fetch = v1::FetchRequest {
        stream: "s".into(),
        max_messages: 10,
        ..Default::default()
    };
    api.reader().fetch(fetch).await.unwrap();
    assert_eq!(node.metric("mainstem_broker_read_messages_total").await, 411.0);
    assert!(node.metric("mainstem_broker_read_bytes_total").await > 2.0 * bytes as f64);

    until("the groups are counted", async || {
        node.metric("mainstem_raft_held_groups").await == 5.0
    })
    .await;
    assert_eq!(
        node.metric("mainstem_raft_led_groups").await,
        5.0,
        "the catalog and a pool of four groups"
    );
    assert_eq!(node.metric("mainstem_raft_leader_changes_total").await, 0.0);
    until("a message has expired", async || {
        node.metric("mainstem_broker_expiry_runs_total").await > 0.0
    })
    .await;
    drop(session);
    until("the session is over", async || {
        node.metric("mainstem_api_open_sessions{kind=\"publish\"}").await == 0.0
    })
    .await;
}

/// Metrics for alerting must exist from the start. An alert may miss a metric that first appears with the problem.
#[tokio::test(flavor = "multi_thread")]
async fn fresh_node_exports_alerting_metrics() {
    let node = Node::start(Options::plain()).await;
    let page = node.monitor("/metrics").await;
    for name in [
        "mainstem_raft_leaderless_groups",
        "mainstem_raft_no_quorum_groups",
        "mainstem_raft_under_replicated_groups",
        "mainstem_storage_space_low",
        "mainstem_storage_poisoned",
        "mainstem_storage_damage_found_total{area=\"log\"}",
        "mainstem_node_alarm_state{alarm=\"certificate\"}",
        "mainstem_api_open_sessions{kind=\"read\"}",
        "mainstem_base_mailbox_refusals_total{mailbox=\"ingest\"}",
        "mainstem_access_authentication_failures_total{cause=\"unknown\"}",
        "mainstem_access_exposed_state",
        "mainstem_access_mode_state{mode=\"closed\"}",
        "mainstem_audit_pending_events",
        "mainstem_control_upgrade_held_state",
        "mainstem_quota_rejections_total{quota=\"sessions\"}",
    ] {
        let line = format!("{name} 0");
        assert!(page.lines().any(|found| found == line), "{line} is not there:\n{page}");
    }
    let mut series = page.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    assert_eq!(series.find(|line| !line.starts_with("mainstem_")), None);
    let families = |about: &str| -> BTreeSet<String> {
        let lines = page.lines().filter_map(|line| line.strip_prefix(about));
        lines
            .filter_map(|line| Some(line.split(' ').next()?.to_owned()))
            .collect()
    };
    assert_eq!(families("# TYPE "), families("# HELP "), "every metric is described");
}
