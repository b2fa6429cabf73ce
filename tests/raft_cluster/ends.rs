//! Replicas that fail while their node keeps running.

use mainstem::raft::StartMode;

use super::lab::*;

/// After a transient failure, the replica has lost nothing and needs no rebuild.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_ends_leads_no_more_and_runs_again_on_its_own_log() {
    let mut lab = Lab::new(3, Settings::default()).await;
    lab.found(GROUP, 3).await;
    lab.publish(GROUP, 0..20, 300).await;
    lab.converge(GROUP).await;
    let leader = lab.leader(GROUP).await;
    let node = lab.node(leader);
    let ended = node.group(GROUP);
    let last = node.jam(GROUP).await;
    // The proposal may or may not commit on the other replicas.
    let _ = propose_once(&ended, publish(SHARD_OF(GROUP), 20, 300)).await;
    until("the replica fails and stops claiming leadership", || {
        ended.fault().is_some() && !ended.is_leader()
    })
    .await;
    assert!(node.groups.serving(GROUP).is_none() && !node.groups.holds(GROUP));
    node.clear_the_way(GROUP, last).await;
    lab.publish(GROUP, 21..40, 300).await;
    assert_ne!(lab.leader(GROUP).await, leader);
    let again = node.groups.start_as(GROUP, ended.replica, StartMode::Restart).await;
    assert!(again.unwrap().fault().is_none());
    lab.converge(GROUP).await;
    lab.holds(leader, GROUP, 0..20);
    lab.holds(leader, GROUP, 21..40);
    drop(ended);
    lab.end().await;
}

/// The catalog may still place a replica on a node where its data is gone. The node must report it, or the planner
/// would count on it forever. The node must not report a healthy replica.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_knows_which_replicas_never_run_on_it() {
    let mut lab = Lab::new(1, Settings::default()).await;
    lab.found(GROUP, 1).await;
    let groups = lab.node(0).groups.clone();
    let (old, new) = (replica(GROUP, 1), replica(GROUP, 9));
    assert!(!groups.never_runs(GROUP, old) && groups.never_runs(GROUP, new));
    assert!(!groups.may_start(GROUP));
    groups.clear_out(GROUP).await.unwrap();
    assert!(groups.never_runs(GROUP, old) && !groups.never_runs(GROUP, new));
    assert!(groups.may_start(GROUP));
    groups.start_as(GROUP, new, StartMode::Join).await.unwrap();
    assert!(groups.never_runs(GROUP, old) && !groups.never_runs(GROUP, new));
    drop(groups);
    lab.end().await;
}
