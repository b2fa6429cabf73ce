//! Tiered streams with faults in the store, in outlines and in the cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstem::model::Sequence;
use mainstem::storage::{BatchId, Store, StoreOptions};
use mainstem_core::wire::outline::SegmentName;
use serde_json::Value;

use super::{COUNT, assert_has, assert_healed, damage, fill, filled_cluster, options, publish, run, stop, until};
use crate::harness::{self, Cluster, Node};
use crate::regions::mirrors::two_regions;

fn set_tier(node: &Node, directory: &Path) {
    run(
        node,
        &format!("cluster tier set {} --delete-after 1s", directory.display()),
        0,
    );
}

async fn offload_all(node: &Node) {
    run(node, "stream edit s --local-bytes 1 --yes", 0);
    until("all messages are offloaded", async || {
        let info: Value = serde_json::from_str(&run(node, "stream info s --json", 0)).unwrap();
        info["shards"][0]["offloaded_bytes"] == info["shards"][0]["bytes"] && info["shards"][0]["bytes"] != 0
    })
    .await;
}

fn segments(directory: &Path) -> Vec<PathBuf> {
    let mut files = harness::files(directory);
    files.retain(|file| SegmentName::parse(&file.file_name().unwrap().to_string_lossy()).is_some());
    files.sort();
    files
}

async fn wait_for_alarm(node: &Node, alarm: &str, is_on: bool) {
    until(alarm, async || {
        node.monitor("/v1/status").await.contains(alarm) == is_on
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn offload_replaces_a_damaged_batch_and_reaches_a_new_node() {
    let (mut cluster, store) = (filled_cluster(true).await, tempfile::tempdir().unwrap());
    set_tier(&cluster[0], store.path());
    let leader = cluster.wait().leader("s").await;
    damage(&cluster[(leader + 1) % 3], 3);
    offload_all(&cluster[0]).await;
    run(&cluster[0], "stream delete-message s 4 --yes", 0);
    publish(&cluster[0].api().await, "s", COUNT + 1).await.unwrap();
    publish(&cluster[0].api().await, "s", COUNT + 2).await.unwrap();
    offload_all(&cluster[0]).await;
    let expected = Vec::from_iter((2..=COUNT + 2).filter(|n| *n != 4));

    cluster.join().await;
    assert_has(&cluster[3], expected.clone()).await;
    run(&cluster[3], "cluster tier verify", 0);
    run(&cluster[0], "stream edit s --replicas 4 --yes", 0);
    cluster.wait().settled().await;
    assert_eq!(assert_healed(cluster, &expected).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_accepts_outlines_only_where_they_were_applied() {
    let (mut cluster, store) = (filled_cluster(false).await, tempfile::tempdir().unwrap());
    set_tier(&cluster[0], store.path());
    stop(&mut cluster.nodes[2..]).await;
    offload_all(&cluster[0]).await;
    // A linearizable read makes each replica apply the offload.
    for node in &cluster.nodes[..2] {
        assert_has(node, 1..=COUNT).await;
    }
    stop(&mut cluster.nodes[..2]).await;
    let [one, other, behind] = [0, 1, 2].map(|n| Store::open(StoreOptions::new(cluster[n].data()), None).unwrap());
    let id = BatchId {
        shard: one.state().shards().unwrap()[0].0,
        base: Sequence::FIRST,
    };
    let repairs = |from: &Store, to: &Store| {
        to.state()
            .repair_batch(id, &from.state().copy_of(id, 0).unwrap())
            .unwrap()
    };
    assert!(repairs(&one, &other) && !repairs(&one, &behind) && !repairs(&behind, &one));
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_object_is_an_error_until_its_loss_is_accepted() {
    let (node, store) = (Node::start(options(true)).await, tempfile::tempdir().unwrap());
    fill(&node, 1).await;
    set_tier(&node, store.path());
    offload_all(&node).await;
    run(&node, "consumer create s c --max-deliver 1 --ack-wait 2s", 0);
    let (object, api) = (segments(store.path()).remove(0), node.api().await);
    let content = std::fs::read(&object).unwrap();
    std::fs::remove_file(&object).unwrap();

    assert_eq!(api.read_all("s").await.unwrap_err().reason, "DAMAGED");
    assert!(node.cli_output("consume s c --ack").contains("is missing"));
    wait_for_alarm(&node, "tier_damaged", true).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    std::fs::write(&object, &content).unwrap();
    wait_for_alarm(&node, "tier_damaged", false).await;
    assert_eq!(
        run(&node, "consume s c --ack --jsonl --quiet", 0).lines().count() as u64,
        COUNT
    );

    std::fs::write(&object, &content[..content.len() / 2]).unwrap();
    publish(&api, "s", COUNT + 1).await.unwrap();
    let report = run(&node, "cluster tier verify", 10);
    let shard = report.split("shard ID ").nth(1).unwrap().split(')').next().unwrap();
    run(&node, &format!("cluster tier accept-loss {shard} --yes"), 0);
    run(&node, "cluster tier verify", 0);
    assert_has(&node, [COUNT + 1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_shares_a_location_and_outlives_its_origin() {
    let ((eu, us), store) = (two_regions().await, tempfile::tempdir().unwrap());
    fill(&eu.node, 1).await;
    set_tier(&eu.node, store.path());
    offload_all(&eu.node).await;
    run(&eu.node, "stream delete-message s 4 --yes", 0);
    let original = segments(store.path());
    run(&us.node, "mirror create s --from eu", 0);
    us.wait_for_messages("s", COUNT - 1).await;
    set_tier(&us.node, store.path());
    offload_all(&us.node).await;
    run(&eu.node, "stream edit s --local-bytes none --yes", 0);
    run(&eu.node, "stream delete-message s 5 --yes", 0);
    run(&us.node, "mirror promote s", 0);

    run(&eu.node, "stream rm s --now --yes", 0);
    until("the origin's objects are deleted", async || {
        original.iter().all(|file| !file.exists())
    })
    .await;
    assert_has(&us.node, (1..=COUNT).filter(|n| ![4, 5].contains(n))).await;
    assert!(run(&us.node, "stream info s", 0).contains("local bytes"));
}

#[tokio::test(flavor = "multi_thread")]
async fn rescue_suspends_the_cleanup() {
    let (mut cluster, store) = (Cluster::start(3, options(true)).await, tempfile::tempdir().unwrap());
    cluster.wait().settled().await;
    fill(&cluster[0], 1).await;
    let kept = cluster.wait().leader("s").await;
    set_tier(&cluster[0], store.path());
    offload_all(&cluster[0]).await;
    cluster.wait().settled().await;
    for n in [2, 1, 0] {
        cluster.kill(n).await;
    }
    let gone = [1, 2].map(|n| format!("node-{}", (kept + n) % 3 + 1)).join(",");
    let node = &mut cluster[kept];
    let rescue = format!("rescue --data-dir {} --gone {gone} --yes", node.data().display());
    let output = harness::cli("-", node.place(), &rescue).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    node.launch();
    node.ready().await;
    wait_for_alarm(node, "tier_shared", true).await;
    assert_has(node, 1..=COUNT).await;

    run(node, "stream purge s --yes", 0);
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(segments(store.path()).len(), 1);
    run(node, "cluster tier claim --yes", 0);
    until("the object is deleted", async || segments(store.path()).is_empty()).await;
    wait_for_alarm(node, "tier_shared", false).await;
}
