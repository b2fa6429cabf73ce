//! Replicas that fail while their node keeps running.

use mainstem::raft::StartMode;

use crate::cluster::*;

/// After a transient failure, the replica has lost nothing and needs no rebuild.
#[tokio::test(flavor = "multi_thread")]
async fn failed_leader_steps_down_and_restarts_on_its_log() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..20, 300).await;
    cluster.converge(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let node = cluster.node(leader);
    let failed = node.group(GROUP);
    let last = node.block_log(GROUP).await;
    // The proposal may or may not commit on the other replicas.
    let _ = propose_once(&failed, publish(SHARD_OF(GROUP), 20, 300)).await;
    until("the replica fails and stops claiming leadership", || {
        failed.fault().is_some() && !failed.is_leader()
    })
    .await;
    assert!(node.groups.serving(GROUP).is_none() && !node.groups.is_serving(GROUP));
    node.unblock_log(GROUP, last).await;
    cluster.publish(GROUP, 21..40, 300).await;
    assert_ne!(cluster.leader(GROUP).await, leader);
    let again = node.groups.start_as(GROUP, failed.replica, StartMode::Restart).await;
    assert!(again.unwrap().fault().is_none());
    cluster.converge(GROUP).await;
    cluster.assert_stored(leader, GROUP, 0..20);
    cluster.assert_stored(leader, GROUP, 21..40);
    drop(failed);
    cluster.shutdown().await;
}

/// The catalog may still place a replica on a node where its data is gone. The node must report it, or the planner
/// would count on it forever. The node must not report a healthy replica.
#[tokio::test(flavor = "multi_thread")]
async fn node_reports_replicas_that_need_replacement() {
    let mut cluster = TestCluster::new(1, Settings::default()).await;
    cluster.bootstrap(GROUP, 1).await;
    let groups = cluster.node(0).groups.clone();
    let (old, new) = (replica(GROUP, 1), replica(GROUP, 9));
    assert!(!groups.needs_replacement(GROUP, old) && groups.needs_replacement(GROUP, new));
    assert!(!groups.may_start(GROUP));
    groups.delete_replica(GROUP).await.unwrap();
    assert!(groups.needs_replacement(GROUP, old) && !groups.needs_replacement(GROUP, new));
    assert!(groups.may_start(GROUP));
    groups.start_as(GROUP, new, StartMode::Join).await.unwrap();
    assert!(groups.needs_replacement(GROUP, old) && !groups.needs_replacement(GROUP, new));
    drop(groups);
    cluster.shutdown().await;
}
