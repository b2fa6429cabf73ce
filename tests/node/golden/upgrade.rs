//! An old data directory is migrated at its start, and then keeps that cluster version until the upgrade is finished.

use std::time::Duration;

use mainstem::client::{Client, ClientConfig};
use mainstem::machine::CLUSTER_VERSION;
use mainstem::machine::migrate::MIGRATED_VERSION;
use mainstem::wire::v1::{Upgrade, UpgradeAction};

use super::data::unpack;
use crate::harness::{Cluster, Node, Options, until};

const HOUR_US: u64 = 3_600_000_000;

fn client(node: &Node) -> Client {
    Client::new(ClientConfig::new([node.client_addr()])).unwrap()
}

async fn upgrade(node: &Node) -> Upgrade {
    client(node).upgrade().await.unwrap()
}

async fn version(node: &Node) -> u32 {
    node.api().await.info().await.unwrap().cluster_version
}

fn golden() -> Options {
    Options::plain().flag("--cluster-name", "golden")
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_node_keeps_its_version_until_the_delay_has_passed() {
    let (_place, data, _) = unpack("consumers-v1.tar.gz");
    let mut node = Node::new("golden", golden());
    node.set_data(&data);
    node.restart().await;
    let pending = upgrade(&node).await;
    assert_eq!(
        (pending.cluster_version, pending.newest_version),
        (MIGRATED_VERSION, CLUSTER_VERSION)
    );
    // The node continues from the time of its data, once that is more than a week old.
    let now_us = node.api().await.info().await.unwrap().time_us;
    let hours = (pending.activates_us.unwrap() - now_us + HOUR_US / 2) / HOUR_US;
    assert_eq!(hours, 72);
    assert!(node.log().contains("migrated the cluster to cluster version 6"));
    let held = node.cli_output("cluster upgrade --hold");
    assert!(held.contains("Cluster version 6 is active and held."), "{held}");

    // Without a delay, a standalone node activates the next version before it is ready, unless the upgrade is held.
    node.options = golden().flag("--upgrade-delay", "0s");
    node.kill9().await;
    node.restart().await;
    assert_eq!(version(&node).await, MIGRATED_VERSION);
    node.kill9().await;
    std::fs::write(data.join("upgrade-hold"), "damaged").unwrap();
    node.restart().await;
    assert_eq!(
        version(&node).await,
        MIGRATED_VERSION,
        "a damaged file may have been a hold"
    );

    let released = client(&node).update_upgrade(UpgradeAction::Release).await.unwrap();
    assert!(!released.held);
    node.kill9().await;
    node.restart().await;
    assert_eq!(version(&node).await, CLUSTER_VERSION);
}

#[tokio::test(flavor = "multi_thread")]
async fn finishing_activates_the_newest_version_and_ends_the_hold() {
    let (_place, data, _) = unpack("data-v1.tar.gz");
    let mut node = Node::new("golden", golden());
    node.set_data(&data);
    node.restart().await;
    let held = client(&node).update_upgrade(UpgradeAction::Hold).await.unwrap();
    assert_eq!(
        (held.cluster_version, held.held, held.activates_us),
        (MIGRATED_VERSION, true, None)
    );
    let finished = format!("Cluster version {CLUSTER_VERSION} is active.\nNo upgrade is in progress.");
    // The second hold applies to the next upgrade.
    for _ in 0..2 {
        let output = node.cli_output("cluster upgrade --finish");
        assert!(output.contains(&finished), "{output}");
        assert!(client(&node).update_upgrade(UpgradeAction::Hold).await.unwrap().held);
    }
    let key = node.cli_output("user create anna");
    assert!(key.starts_with("mst_"), "{key}");
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_survives_restarts_and_reaches_offline_nodes() {
    let (_place, data, _) = unpack("consumers-v1.tar.gz");
    let mut cluster = Cluster::planned(3, &[0], golden());
    cluster[0].set_data(&data);
    cluster.start_all().await;
    cluster.voters_are(3).await;
    let info = cluster[1].cli_output("cluster info");
    assert!(
        info.contains("cluster version 6") && info.contains("cluster upgrade"),
        "{info}"
    );

    cluster.kill(2).await;
    let client_1 = client(&cluster[1]);
    until("the hold is stored on two of three nodes", async || {
        client_1.update_upgrade(UpgradeAction::Hold).await.is_ok()
    })
    .await;
    let refused = cluster[1].cli_output("cluster upgrade --finish");
    assert!(refused.contains("node-3 does not respond"), "{refused}");
    // An offline node is described by its catalog record, which advertises only the active version.
    let nodes = upgrade(&cluster[0]).await.nodes;
    let offline = nodes.iter().find(|node| !node.live).unwrap();
    assert_eq!(
        (offline.name.as_str(), offline.cluster_version_max),
        ("node-3", MIGRATED_VERSION)
    );

    // Only the hold prevents activation now, and only one node still has it.
    for i in 0..2 {
        cluster.kill(i).await;
    }
    std::fs::remove_file(data.join("upgrade-hold")).unwrap();
    for node in &mut cluster.nodes {
        node.options = node.options.clone().flag("--upgrade-delay", "0s");
    }
    cluster.start_all().await;
    until("every node has the hold", async || {
        cluster
            .nodes
            .iter()
            .all(|node| node.data().join("upgrade-hold").exists())
    })
    .await;
    // The leader checks every 5 s whether activation is due.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let held = upgrade(&cluster[2]).await;
    assert_eq!((held.cluster_version, held.held), (MIGRATED_VERSION, true));

    client(&cluster[2])
        .update_upgrade(UpgradeAction::Release)
        .await
        .unwrap();
    for node in &cluster.nodes {
        until("the version is activated", async || {
            version(node).await == CLUSTER_VERSION
        })
        .await;
    }
}
