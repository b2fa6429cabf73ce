//! Leader failover and restarts. No acknowledged message is lost, and all replicas converge.

use std::time::{Duration, Instant};

use mainstem::raft::{GroupEvent, RaftTimings};

use super::net::Proxy;
use crate::cluster::*;

#[tokio::test(flavor = "multi_thread")]
async fn replicas_converge_and_survive_leader_failure() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    let mut events = cluster.node(0).groups.events();
    cluster.publish(GROUP, 0..60, 500).await;
    cluster.propose(GROUP, purge_before(SHARD_OF(GROUP), 6)).await;
    let export = cluster.converge(GROUP).await;
    assert!(export.len() > 30_000);

    let first = cluster.leader(GROUP).await;
    cluster.kill(first).await;
    cluster.publish(GROUP, 60..80, 500).await;
    let second = cluster.leader(GROUP).await;
    assert_ne!(second, first);

    cluster.restart(first, GROUP).await;
    cluster.publish(GROUP, 80..90, 500).await;
    cluster.converge(GROUP).await;
    for at in 0..3 {
        cluster.assert_stored(at, GROUP, 5..90);
    }
    if first != 0 {
        let mut seen = Vec::new();
        while let Ok(event) = events.try_recv() {
            seen.push(event);
        }
        let is_announced = seen.iter().any(
            |e| matches!(e, GroupEvent::Leader { leader: Some(l), .. } if *l == replica(GROUP, second as u64 + 1)),
        );
        assert!(is_announced, "the new leader was not announced: {seen:?}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_acknowledged_or_lost_without_quorum() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..10, 100).await;
    cluster.converge(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    for at in &others {
        cluster.kill(*at).await;
    }
    let group = cluster.node(leader).group(GROUP);
    let alone = tokio::time::timeout(
        Duration::from_secs(3),
        propose_once(&group, publish(SHARD_OF(GROUP), 10, 100)),
    );
    assert!(!matches!(alone.await, Ok(Ok(_))), "acknowledged by one of three");
    assert!(group.read_barrier().await.is_err());
    drop(group);
    cluster.restart(others[0], GROUP).await;
    cluster.publish(GROUP, 11..20, 100).await;
    cluster.restart(others[1], GROUP).await;
    cluster.converge(GROUP).await;
    for at in 0..3 {
        cluster.assert_stored(at, GROUP, 0..10);
        cluster.assert_stored(at, GROUP, 11..20);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_survives_restart_of_all_replicas() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..30, 1_000).await;
    for at in 0..3 {
        cluster.kill(at).await;
    }
    for at in 0..3 {
        cluster.restart(at, GROUP).await;
    }
    cluster.publish(GROUP, 30..40, 1_000).await;
    cluster.converge(GROUP).await;
    for at in 0..3 {
        cluster.assert_stored(at, GROUP, 0..40);
    }
    cluster.shutdown().await;
}

/// Prints the failover time with the default timings. The bound is loose and only catches a broken failover.
#[tokio::test(flavor = "multi_thread")]
async fn dead_leader_is_replaced_quickly() {
    let settings = Settings {
        timings: RaftTimings::default(),
        ..Settings::default()
    };
    let mut cluster = TestCluster::new(3, settings).await;
    cluster.bootstrap(GROUP, 3).await;
    let mut taken = Vec::new();
    for round in 0..5 {
        cluster.publish(GROUP, round * 10..round * 10 + 10, 200).await;
        cluster.converge(GROUP).await;
        let leader = cluster.leader(GROUP).await;
        let node = cluster.nodes[leader].take().unwrap();
        let begun = Instant::now();
        // The sessions close first, as when a process is killed.
        let killing = tokio::spawn(node.kill());
        cluster.publish(GROUP, 1_000 + round..1_001 + round, 200).await;
        taken.push(begun.elapsed());
        killing.await.unwrap();
        cluster.restart(leader, GROUP).await;
    }
    taken.sort();
    println!("from a leader's death to the next acknowledged publish: {taken:?}");
    assert!(taken[2] < Duration::from_secs(20), "{taken:?}");
    cluster.shutdown().await;
}

/// A follower whose connections to the leader are refused, but that still receives heartbeats, must neither start an
/// election nor grant votes.
#[tokio::test(flavor = "multi_thread")]
async fn one_broken_link_does_not_depose_the_leader() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..5, 100).await;
    let leader = cluster.leader(GROUP).await;
    let follower = (leader + 1) % 3;
    let proxy = Proxy::new(cluster.node(leader).address.clone()).await;
    let to = cluster.node(leader).id;
    let before = cluster.node(leader).group(GROUP).status();
    cluster.node(follower).map.set_node(to, proxy.address.clone());
    let link = |cluster: &TestCluster| cluster.node(follower).peers.links().into_iter().find(|l| l.node == to);
    until("the follower reaches its leader through the proxy", || {
        proxy.connections.load(std::sync::atomic::Ordering::Relaxed) > 0 && link(&cluster).is_some_and(|link| link.up)
    })
    .await;
    proxy.shut_down();
    until("the follower's connection is refused", || {
        link(&cluster).is_some_and(|link| link.reason.is_some_and(|reason| reason.contains("refused")))
    })
    .await;
    // Wait for longer than all fast failover attempts would take.
    let begun = Instant::now();
    let mut next = 5;
    while begun.elapsed() < Duration::from_secs(2) {
        cluster.publish(GROUP, next..next + 1, 100).await;
        next += 1;
    }
    let nothing_has_changed = |cluster: &TestCluster| {
        for node in cluster.running() {
            let now = node.group(GROUP).status();
            assert_eq!((now.term, now.leader), (before.term, before.leader), "node {}", node.id);
        }
    };
    nothing_has_changed(&cluster);
    // Repair the link, then cut off the third node from the leader. The follower's vote would be enough to elect it.
    cluster
        .node(follower)
        .map
        .set_node(to, cluster.node(leader).address.clone());
    until("the follower reaches its leader again", || {
        link(&cluster).is_some_and(|link| link.up)
    })
    .await;
    let third = cluster.node(3 - leader - follower);
    let proxy = Proxy::new(third.address.clone()).await;
    cluster.node(leader).map.set_node(third.id, proxy.address.clone());
    until("the leader reaches the third node through the proxy", || {
        let links = cluster.node(leader).peers.links();
        let up = links.iter().any(|link| link.node == third.id && link.up);
        up && proxy.connections.load(std::sync::atomic::Ordering::Relaxed) > 0
    })
    .await;
    cluster.converge(GROUP).await;
    proxy.stall(true);
    // Wait for the lease plus the longest election timeout.
    tokio::time::sleep(cluster.settings.timings.election_max * 3).await;
    nothing_has_changed(&cluster);
    proxy.stall(false);
    cluster.converge(GROUP).await;
    cluster.shutdown().await;
}

/// The target of a leadership transfer responds to the leader, but its own requests do not arrive.
#[tokio::test(flavor = "multi_thread")]
async fn leader_is_reelected_after_stalled_transfer() {
    let mut cluster = TestCluster::new(2, Settings::default()).await;
    cluster.bootstrap(GROUP, 2).await;
    cluster.publish(GROUP, 0..5, 500).await;
    let leader = cluster.leader(GROUP).await;
    let other = cluster.node(1 - leader);
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    other
        .map
        .set_node(cluster.node(leader).id, unresponsive.local_addr().unwrap().to_string());
    let (group, to) = (cluster.node(leader).group(GROUP), other.group(GROUP).replica);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let term = group.status().term;
    let failed = group.transfer_leader(to, Duration::from_secs(2)).await.unwrap_err();
    assert!(failed.to_string().contains("did not become the leader"), "{failed}");
    until("the old leader is elected again", || {
        group.status().is_leader && group.status().term > term
    })
    .await;
    cluster.publish(GROUP, 5..10, 500).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_leader_accepts_writes_and_is_replaced_only_if_a_majority_loses_it() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    let leader = cluster.leader(GROUP).await;
    let mut proxies = Vec::new();
    for follower in [1, 2].map(|n| cluster.node((leader + n) % 3)) {
        let proxy = Proxy::new(follower.address.clone()).await;
        cluster.node(leader).map.set_node(follower.id, proxy.address.clone());
        proxies.push(proxy);
    }
    let (group, lease) = (cluster.node(leader).group(GROUP), cluster.settings.timings.election_max);
    let term = group.status().term;
    let has_new_term = || cluster.running().any(|node| node.group(GROUP).status().term > term);

    // Between the group's own heartbeats, only node heartbeats keep the quorum.
    until("the group is idle", || group.is_idle()).await;
    for _ in 0..12 {
        tokio::time::sleep(lease / 4).await;
        assert!(group.has_quorum(lease) && !has_new_term());
    }
    propose_once(&group, publish(SHARD_OF(GROUP), 0, 100)).await.unwrap();
    assert!(!group.is_idle());

    until("the group is idle", || group.is_idle()).await;
    proxies[0].stall(true);
    tokio::time::sleep(lease * 3).await;
    assert!(!group.is_idle() && !has_new_term());
    proxies[0].stall(false);

    until("the group is idle", || group.is_idle()).await;
    proxies.iter().for_each(|proxy| proxy.stall(true));
    until("the followers hold an election", has_new_term).await;
    drop(group);
    cluster.shutdown().await;
}
