//! Promotions of streams whose consumers decide which messages are retained.

use super::{wait_for, wait_for_output};
use crate::regions::forwarding::Region;
use crate::regions::mirrors::{publish, two_regions};

const PROMOTE: &str = "mirror promote events";
const STATUS: &str = "mirror status events";

async fn mirror_five_events(eu: &Region, us: &Region) {
    publish(&eu.client(), "events", (0..5).map(|n| n.to_string())).await;
    us.says("mirror create events --from eu");
    us.wait_for_messages("events", 5).await;
}

/// Mirrors an interest stream with the consumer `billing`, which retains five events.
async fn mirrored_interest_stream() -> (Region, Region) {
    let (eu, us) = two_regions().await;
    eu.says("stream create events --retention interest");
    eu.says("consumer create events billing");
    mirror_five_events(&eu, &us).await;
    (eu, us)
}

/// Creates a consumer `shipping` in each region, with `flags` in us, and waits until us reports the conflict.
async fn create_conflict(eu: &Region, us: &Region, flags: &str) {
    us.says(&format!("consumer create events shipping {flags}"));
    eu.says("consumer create events shipping --filter events.*");
    wait_for_output(&us.node, STATUS, "conflict: consumer shipping").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrored_consumers_retain_their_messages_after_a_promotion() {
    let (eu, us) = mirrored_interest_stream().await;
    eu.says("consumer create events shipping");
    let said = us.says(PROMOTE);
    assert!(said.contains("written here"), "{said}");
    us.says("consume events billing --ack");
    assert_eq!(us.read("events").await.len(), 5, "retained for shipping");
    us.says("consume events shipping --ack");
    us.wait_for_messages("events", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicting_consumer_must_retain_the_same_messages() {
    let (eu, us) = mirrored_interest_stream().await;
    for (flags, reason) in [
        ("--filter events.1", "has narrower filters here"),
        ("--from new", "starts here after messages"),
        ("--ack none", "does not wait for acks here"),
        ("--inactive 1h", "is ephemeral here"),
    ] {
        create_conflict(&eu, &us, flags).await;
        let said = us.says(PROMOTE);
        assert!(said.contains(reason) && !said.contains("billing"), "{said}");
        eu.client().delete_consumer("events", "shipping").await.unwrap();
        let status = async || us.says(STATUS);
        wait_for("the conflict ends", status, |said| !said.contains("conflict")).await;
        us.client().delete_consumer("events", "shipping").await.unwrap();
    }

    create_conflict(&eu, &us, "--from beginning").await;
    let said = us.says(PROMOTE);
    assert!(said.contains("written here"), "{said}");
    us.says("consume events billing --ack");
    assert_eq!(us.read("events").await.len(), 5, "retained for shipping");
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_may_start_after_acknowledged_messages() {
    let (eu, us) = mirrored_interest_stream().await;
    create_conflict(&eu, &us, "--from new").await;
    eu.says("consume events shipping --ack");
    wait_for_output(&us.node, PROMOTE, "written here").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_promotion_skips_the_comparison() {
    let (eu, us) = mirrored_interest_stream().await;
    create_conflict(&eu, &us, "--from new").await;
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

#[tokio::test(flavor = "multi_thread")]
async fn mirror_and_source_pause_on_a_full_disk() {
    let (eu, mut us) = two_regions().await;
    us.node.kill9().await;
    us.node.options.faults = true;
    us.node.restart().await;
    eu.says("stream create events");
    wait_for_output(&us.node, "mirror create events --from eu", " follows ").await;
    mirror_five_events(&eu, &us).await;
    eu.says("stream create values --max-per-subject 1");
    publish(&eu.client(), "values", std::iter::once("old".to_owned())).await;
    us.says("mirror create values --from eu");
    us.wait_for_messages("values", 1).await;
    us.node.faults("space 100000000");
    wait_for_output(&us.node, "info", "disk_low").await;
    us.node.cli_output("stream create copy --source events");
    publish(&eu.client(), "events", (5..8).map(|n| n.to_string())).await;
    publish(&eu.client(), "values", std::iter::once("new".to_owned())).await;
    wait_for_output(&us.node, "mirror status values", "nearly full").await;
    wait_for_output(&us.node, STATUS, "nearly full").await;
    eu.node.cli_output("stream purge events --keep 2 --yes");
    us.wait_for_messages("events", 0).await;
    assert_eq!(us.read("copy").await, []);
    assert_eq!(us.node.cli_output("sub values --raw -q --consistency local"), "old\n");
    us.node.faults("space unlimited");
    us.wait_for_messages("events", 2).await;
    us.wait_for_messages("copy", 2).await;
}
