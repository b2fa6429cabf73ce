//! Membership changes and leadership transfer.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mainstem::base::RetryClass;
use mainstem::raft::{ChangeError, StartMode};

use crate::cluster::*;

#[tokio::test(flavor = "multi_thread")]
async fn learner_is_promoted_and_leader_is_removed() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..40, 300).await;

    let new = cluster.add().await;
    let fourth = replica(GROUP, 4);
    let joining = cluster
        .node(new)
        .groups
        .start_as(GROUP, fourth, StartMode::Join)
        .await
        .unwrap();
    assert_eq!(joining.status().leader, None);
    let rejected = cluster
        .node(new)
        .groups
        .start_as(GROUP, replica(GROUP, 9), StartMode::Join)
        .await;
    assert!(rejected.is_err(), "two replicas of a group on one node");

    let leader = cluster.leader(GROUP).await;
    let group = cluster.node(leader).group(GROUP);
    group.add_learner(fourth).await.unwrap();
    assert!(group.members().learners.contains(&fourth));
    group.wait_caught_up(fourth, TIMEOUT).await.unwrap();
    cluster.converge(GROUP).await;

    // Remove the leader itself. It replicates the change, and then another replica takes over.
    let gone = replica(GROUP, leader as u64 + 1);
    let voters: BTreeSet<_> = (1..=4).map(|n| replica(GROUP, n)).filter(|r| *r != gone).collect();
    group.change_membership(voters.clone()).await.unwrap();
    until("the removed leader is stopped", || {
        cluster.node(leader).groups.get(GROUP).is_none()
    })
    .await;
    cluster.publish(GROUP, 40..60, 300).await;
    cluster.converge(GROUP).await;
    cluster.assert_stored(new, GROUP, 0..60);
    let now = cluster.leader(GROUP).await;
    assert_ne!(now, leader);
    let group = cluster.node(now).group(GROUP);
    until("the report shows every replica caught up", || {
        let replicas = group.report().replicas;
        replicas.iter().all(|r| r.voter && r.lag == 0 && r.matched.is_some())
    })
    .await;
    let report = group.report();
    drop(group);
    assert_eq!(report.members.voters, voters);
    assert!(!report.members.joint && report.members.learners.is_empty());
    assert_eq!(report.replicas.len(), 3);
    assert!(report.last_quorum_ack.is_some_and(|a| a < TIMEOUT));
    assert_eq!(report.leader.leader, Some(replica(GROUP, now as u64 + 1)));
    // The group tolerates the loss of one of its new voters.
    let other = (0..4).find(|at| *at != leader && *at != now).unwrap();
    cluster.kill(other).await;
    cluster.publish(GROUP, 60..70, 300).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_changes_are_rejected_with_a_reason() {
    let mut cluster = TestCluster::new(2, Settings::default()).await;
    cluster.bootstrap(GROUP, 2).await;
    let leader = cluster.leader(GROUP).await;
    let group = cluster.node(leader).group(GROUP);
    let unknown = BTreeSet::from([replica(GROUP, 1), replica(GROUP, 2), replica(GROUP, 3)]);
    let error = group.change_membership(unknown).await.unwrap_err();
    assert!(matches!(error, ChangeError::Rejected { .. }), "{error}");
    assert_eq!(error.retry_class(), RetryClass::CannotWork);
    let error = group.transfer_leader(replica(GROUP, 9), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, ChangeError::Rejected { .. }), "{error}");
    let follower = cluster.node(1 - leader).group(GROUP);
    let error = follower.add_learner(replica(GROUP, 3)).await.unwrap_err();
    assert!(
        matches!(error, ChangeError::NotLeader { leader: Some(l), .. } if l == replica(GROUP, leader as u64 + 1)),
        "{error}"
    );
    let store = cluster.add().await;
    let none = cluster
        .node(store)
        .groups
        .start_as(GROUP, replica(GROUP, 3), StartMode::Restart)
        .await;
    assert!(none.err().unwrap().to_string().contains("no log"));
    drop((group, follower));
    cluster.shutdown().await;
}

/// A recent response does not prove that a voter is alive, so the probe sends a new heartbeat. Confirming the
/// membership keeps the members but advances its index.
#[tokio::test(flavor = "multi_thread")]
async fn probe_ignores_earlier_responses_of_dead_voter() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..5, 300).await;
    let leader = cluster.leader(GROUP).await;
    let group = cluster.node(leader).group(GROUP);
    let id = |at: usize| replica(GROUP, at as u64 + 1);
    let (dead, alive) = ((leader + 1) % 3, (leader + 2) % 3);
    let (with_dead, with_alive) = (
        BTreeSet::from([id(leader), id(dead)]),
        BTreeSet::from([id(leader), id(alive)]),
    );
    assert!(group.probe_majority(&with_dead, TIMEOUT).await);
    cluster.kill(dead).await;
    assert_eq!(group.responsive_voters(TIMEOUT), 3, "the dead voter responded recently");
    assert!(!group.probe_majority(&with_dead, Duration::from_millis(500)).await);
    assert!(group.probe_majority(&with_alive, TIMEOUT).await);

    let before = group.members();
    let index = group.confirm_members().await.unwrap();
    until("the membership has the new index", || group.members().index == index).await;
    let after = group.members();
    assert!(index > before.index && !after.joint);
    assert_eq!((after.voters, after.learners), (before.voters, before.learners));
    let late = group
        .change_membership_from(before.index, with_alive)
        .await
        .unwrap_err();
    assert!(matches!(late, ChangeError::InProgress { .. }), "{late}");
    drop(group);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_loses_nothing() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..20, 300).await;
    let mut taken = Vec::new();
    for round in 0..6 {
        let leader = cluster.leader(GROUP).await;
        let to = replica(GROUP, (leader as u64 + 1) % 3 + 1);
        let group = cluster.node(leader).group(GROUP);
        let begun = Instant::now();
        if round % 2 == 0 {
            group.transfer_leader(to, TIMEOUT).await.unwrap();
            taken.push(begun.elapsed());
            assert_eq!(group.status().leader, Some(to));
        } else {
            group.step_down(TIMEOUT).await.unwrap();
            taken.push(begun.elapsed());
            assert!(!group.status().is_leader);
        }
        cluster.publish(GROUP, 20 + round * 5..25 + round * 5, 300).await;
    }
    taken.sort();
    println!("leadership transfers took {taken:?}");
    cluster.converge(GROUP).await;
    for at in 0..3 {
        cluster.assert_stored(at, GROUP, 0..50);
    }
    cluster.shutdown().await;
}
