//! Promotions of streams whose consumers decide which messages are retained.

use super::wait_for_output;
use crate::regions::forwarding::Region;
use crate::regions::mirrors::{publish, two_regions};

const PROMOTE: &str = "mirror promote events";

async fn mirror_five_events(eu: &Region, us: &Region) {
    publish(&eu.client(), "events", (0..5).map(|n| n.to_string())).await;
    us.says("mirror create events --from eu");
    us.wait_for_messages("events", 5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interest_stream_promotion_requires_all_consumers() {
    let (eu, us) = two_regions().await;
    eu.says("stream create events --retention interest");
    eu.says("consumer create events billing");
    eu.says("consumer create events shipping --filter events.*");
    mirror_five_events(&eu, &us).await;
    us.says("consumer create events billing");
    let said = us.says(PROMOTE);
    assert!(said.contains(r#""shipping" does not exist here"#), "{said}");
    assert!(!said.contains("billing"), "{said}");

    for (flags, reason) in [
        ("--filter events.1", "has narrower filters here"),
        ("--from new", "starts here after messages"),
        ("--ack none", "does not wait for acks here"),
        ("--inactive 1h", "is ephemeral here"),
    ] {
        let created = us.says(&format!("consumer create events shipping {flags}"));
        let said = us.says(PROMOTE);
        assert!(said.contains(reason), "{created}{said}");
        us.client().delete_consumer("events", "shipping").await.unwrap();
    }

    us.says("consumer create events shipping");
    let said = us.says(PROMOTE);
    assert!(said.contains("written here"), "{said}");
    us.says("consume events billing --ack");
    assert_eq!(us.read("events").await.len(), 5, "retained for shipping");
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_may_start_after_acknowledged_messages() {
    let (eu, us) = two_regions().await;
    eu.says("stream create events --retention interest");
    eu.says("consumer create events billing");
    eu.says("consumer create events shipping");
    mirror_five_events(&eu, &us).await;
    eu.says("consume events shipping --ack");
    us.says("consumer create events billing");
    us.says("consumer create events shipping --from new");
    wait_for_output(&us.node, PROMOTE, "written here").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn work_queue_promotion_requires_consumers_unless_forced() {
    let (eu, us) = two_regions().await;
    eu.says("stream create events --retention work-queue");
    eu.says("consumer create events worker");
    mirror_five_events(&eu, &us).await;
    us.says("consumer create events other");
    let said = us.says(PROMOTE);
    assert!(said.contains(r#""worker" does not exist here"#), "{said}");

    eu.node.pause();
    let said = us.says("mirror promote events --force --yes");
    assert!(said.contains("consumers in eu are not checked"), "{said}");
    assert!(said.contains("written here"), "{said}");
    eu.node.resume();
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_stream_promotion_requires_no_consumers() {
    let (eu, us) = two_regions().await;
    eu.says("stream create events");
    eu.says("consumer create events billing");
    mirror_five_events(&eu, &us).await;
    let said = us.says(PROMOTE);
    assert!(said.contains("written here"), "{said}");
}
