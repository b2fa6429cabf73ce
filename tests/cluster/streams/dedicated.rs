//! The life cycle of dedicated Raft groups.

use crate::harness::{Node, Options, until};

const HELD_GROUPS: &str = "mainstem_raft_held_groups";

async fn holds_groups(node: &Node, count: f64) {
    until(&format!("the node runs {count} groups"), async || {
        node.metric(HELD_GROUPS).await == count
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_node_stops_dedicated_groups_with_their_stream() {
    let mut node = Node::start(Options::plain()).await;
    node.cli_output("stream create kept --dedicated");
    node.cli_output("stream create pooled");
    let said = node.cli_output("stream edit pooled --dedicated");
    assert!(said.contains("cannot move shards"), "{said}");
    node.cli_output("pub kept hello");
    node.cli_output("stream rm kept --yes");
    // Add one for the catalog's own group.
    let before = node.api().await.report().await.unwrap().summary.unwrap().groups as f64 + 1.0;
    node.cli_output("stream create gone --dedicated --shards 20");
    holds_groups(&node, before + 20.0).await;
    node.cli_output("stream rm gone --now --yes");
    holds_groups(&node, before).await;

    // A stream in its grace period keeps its group and its messages.
    node.kill9().await;
    node.restart().await;
    node.cli_output("stream undelete kept");
    assert_eq!(node.api().await.read_all("kept").await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_dedicated_groups_are_rejected() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    until("the cluster version that has the limit is active", async || {
        api.info().await.is_ok_and(|info| info.cluster_version >= 3)
    })
    .await;
    let said = node.cli_output("stream create wide --dedicated --shards 513");
    assert!(said.contains("LIMIT_REACHED") && said.contains("512"), "{said}");
}
