//! Shard moves between groups on the same nodes, including nodes that were offline during the move.

use std::assert_matches;

use mainstem::machine::GroupOutcome;
use mainstem::model::{GroupId, LogIndex};
use mainstem::raft::{Applied, StartMode};
use mainstem_core::wire::internal as pb;

use crate::cluster::*;

const TARGET: GroupId = GroupId::new(8);
const SHARD: mainstem::model::ShardId = SHARD_OF(GROUP);

async fn seal(cluster: &TestCluster) -> pb::Seal {
    let op = pb::group_command::Op::SealShard(pb::SealShard {
        shard_id: SHARD.get(),
        to_group: TARGET.get(),
        move_id: 1,
    });
    let (index, applied) = cluster.propose(GROUP, command(op)).await;
    let Applied::Command(GroupOutcome::Sealed { tail, digest, .. }) = applied else {
        panic!("not sealed: {applied:?}");
    };
    pb::Seal {
        index: index.get(),
        tail: tail.get(),
        digest,
    }
}

async fn adopt(cluster: &TestCluster, seal: pb::Seal) -> LogIndex {
    let op = pb::group_command::Op::AdoptShard(pb::AdoptShard {
        update: None,
        shard_id: SHARD.get(),
        from_group: GROUP.get(),
        move_id: 1,
        seal: Some(seal),
    });
    let (index, applied) = cluster.propose(TARGET, command(op)).await;
    assert!(
        matches!(applied, Applied::Command(GroupOutcome::Adopted { .. })),
        "not adopted: {applied:?}"
    );
    index
}

/// Publishes to the shard in its new group.
async fn publish_in_target(cluster: &TestCluster, range: std::ops::Range<u64>) {
    for n in range {
        let (_, applied) = cluster.propose(TARGET, publish(SHARD, n, 300)).await;
        assert_matches!(applied, Applied::Command(GroupOutcome::Published(_)));
    }
}

/// Raises a group's log floor on a node and waits until the log has been purged up to it.
async fn purge_to(cluster: &TestCluster, at: usize, id: GroupId, floor: LogIndex) {
    let (group, groups) = (cluster.node(at).group(id), &cluster.node(at).groups);
    group.set_floor(floor);
    for _ in 0..1_000 {
        groups.purge_to_floors().await;
        if !group.is_below_floor() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert!(!group.is_below_floor(), "{:?}", group.log().purged());
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_adopts_only_after_applying_the_seal() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.bootstrap(TARGET, 3).await;
    cluster.publish(GROUP, 0..20, 300).await;
    let offline = (0..3)
        .find(|at| !cluster.node(*at).group(GROUP).status().is_leader)
        .unwrap();
    cluster.kill(offline).await;
    cluster.publish(GROUP, 20..40, 300).await;
    let sealed = seal(&cluster).await;
    // A publish after the seal is rejected.
    let (_, late) = cluster.propose(GROUP, publish(SHARD, 99, 300)).await;
    assert_matches!(late, Applied::Command(GroupOutcome::Moved { to }) if to == TARGET);
    adopt(&cluster, sealed).await;
    publish_in_target(&cluster, 40..60).await;
    // The target group's replica starts first and has to wait for the source group's.
    cluster.start(offline).await;
    for group in [TARGET, GROUP] {
        let id = replica(group, offline as u64 + 1);
        let groups = &cluster.node(offline).groups;
        groups.start_as(group, id, StartMode::Restart).await.unwrap();
    }
    // The order matters: the source group holds the shard until the target group has adopted it.
    cluster.converge(TARGET).await;
    cluster.converge(GROUP).await;
    for at in 0..3 {
        cluster.assert_stored(at, GROUP, 0..60);
        let handle = cluster.node(at).groups.directory().get(SHARD).unwrap();
        assert_eq!((handle.group(), handle.target()), (TARGET, None), "node {at}");
    }
    // The move survives a restart of every node. Nothing was flushed, so the adoption is replayed, and the target group
    // starts before the source group that holds the seal.
    for at in 0..3 {
        cluster.kill(at).await;
        cluster.start(at).await;
        for group in [TARGET, GROUP] {
            let id = replica(group, at as u64 + 1);
            let started = cluster.node(at).groups.start_as(group, id, StartMode::Restart);
            let started = tokio::time::timeout(TIMEOUT, started).await;
            started
                .expect("starting a replica must not wait for another group")
                .unwrap();
        }
    }
    publish_in_target(&cluster, 60..70).await;
    cluster.converge(TARGET).await;
    cluster.assert_stored(offline, GROUP, 0..70);
    cluster.shutdown().await;
}

/// An offline node has applied the seal but nothing after it. The source group's snapshot no longer contains the shard,
/// and installing it must keep the sealed data.
#[tokio::test(flavor = "multi_thread")]
async fn source_snapshot_keeps_the_sealed_shard() {
    let settings = Settings {
        keep: mainstem::raft::LogRetention::with_bytes(1),
        ..Settings::default()
    };
    let mut cluster = TestCluster::new(3, settings).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.bootstrap(TARGET, 3).await;
    cluster.publish(GROUP, 0..20, 300).await;
    let sealed = seal(&cluster).await;
    cluster.converge(GROUP).await;
    let leader = |group: GroupId| {
        (0..3)
            .find(|at| cluster.node(*at).group(group).status().is_leader)
            .unwrap()
    };
    let offline = (0..3).find(|at| ![leader(GROUP), leader(TARGET)].contains(at)).unwrap();
    cluster.node(offline).flush().await;
    cluster.kill(offline).await;
    adopt(&cluster, sealed).await;
    publish_in_target(&cluster, 20..30).await;
    // Write more to the source group and purge its log, which forces a snapshot.
    let other = mainstem::model::ShardId::new(999);
    cluster.propose(GROUP, create_shard(other)).await;
    let last = cluster
        .node(cluster.leader(GROUP).await)
        .group(GROUP)
        .status()
        .last_log
        .unwrap();
    for at in (0..3).filter(|at| *at != offline) {
        purge_to(&cluster, at, GROUP, last).await;
    }
    cluster.start(offline).await;
    let start = async |group| {
        let id = replica(group, offline as u64 + 1);
        let groups = &cluster.node(offline).groups;
        groups.start_as(group, id, StartMode::Restart).await.unwrap()
    };
    let former = start(GROUP).await;
    until("the snapshot is installed", || {
        former.log().purged().is_some_and(|purged| purged.index >= last.get())
    })
    .await;
    cluster.assert_stored(offline, GROUP, 0..20);
    drop((former, start(TARGET).await));
    cluster.converge(TARGET).await;
    cluster.converge(GROUP).await;
    for at in 0..3 {
        cluster.assert_stored(at, GROUP, 0..30);
        let handle = cluster.node(at).groups.directory().get(SHARD).unwrap();
        assert_eq!((handle.group(), handle.target()), (TARGET, None), "node {at}");
    }
    cluster.shutdown().await;
}

/// The shard was sealed on this node but has since moved to other nodes.
#[tokio::test(flavor = "multi_thread")]
async fn orphaned_sealed_shard_is_deleted() {
    let mut cluster = TestCluster::new(1, Settings::default()).await;
    cluster.bootstrap(GROUP, 1).await;
    let (other, groups) = (mainstem::model::ShardId::new(999), cluster.node(0).groups.clone());
    cluster.propose(GROUP, create_shard(other)).await;
    cluster.publish(GROUP, 0..20, 300).await;
    let start = async || {
        let id = replica(GROUP, 1);
        groups.start_as(GROUP, id, StartMode::Restart).await.unwrap();
    };
    // A shard that is not sealed is left alone.
    groups.drop_sealed(GROUP, SHARD).await.unwrap();
    start().await;
    cluster.converge(GROUP).await;
    cluster.assert_stored(0, GROUP, 0..20);
    seal(&cluster).await;
    groups.drop_sealed(GROUP, SHARD).await.unwrap();
    for _ in 0..2 {
        start().await;
        cluster.converge(GROUP).await;
        assert!(groups.directory().get(SHARD).is_none());
        assert!(groups.directory().get(other).is_some());
        let (_, late) = cluster.propose(GROUP, publish(SHARD, 99, 300)).await;
        assert_matches!(late, Applied::Command(GroupOutcome::NoShard));
        groups.stop(GROUP).await;
    }
    drop(groups);
    cluster.shutdown().await;
}

/// A group sends no snapshot while one of its shards is sealed but not yet adopted.
#[tokio::test(flavor = "multi_thread")]
async fn sealed_shard_is_not_sent_in_a_snapshot() {
    let mut cluster = TestCluster::new(1, Settings::default()).await;
    cluster.bootstrap(GROUP, 1).await;
    cluster.bootstrap(TARGET, 1).await;
    cluster.publish(GROUP, 0..20, 300).await;
    let sealed = seal(&cluster).await;
    let new = cluster.add().await;
    let learner = replica(GROUP, new as u64 + 1);
    let groups = cluster.node(new).groups.clone();
    let floor = LogIndex::new(sealed.index);
    let joined = groups.start_at(GROUP, learner, StartMode::Join, floor).await.unwrap();
    let leader = cluster.node(0).group(GROUP);
    purge_to(&cluster, 0, GROUP, floor).await;
    leader.add_learner(learner).await.unwrap();
    let early = leader.wait_caught_up(learner, std::time::Duration::from_secs(1)).await;
    assert!(early.is_err(), "the learner received a sealed shard");
    assert_eq!(joined.status().last_applied, None);
    adopt(&cluster, sealed).await;
    leader.wait_caught_up(learner, TIMEOUT).await.unwrap();
    cluster.converge(GROUP).await;
    assert!(cluster.node(new).groups.directory().get(SHARD).is_none());
    drop((leader, joined));
    cluster.shutdown().await;
}

/// The quorum for the unseal entry may need the replica that is waiting for the snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn sealed_shard_is_sent_after_move_is_aborted() {
    let mut cluster = TestCluster::new(1, Settings::default()).await;
    cluster.bootstrap(GROUP, 1).await;
    cluster.publish(GROUP, 0..20, 300).await;
    let floor = LogIndex::new(seal(&cluster).await.index);
    let new = cluster.add().await;
    let learner = replica(GROUP, new as u64 + 1);
    let groups = cluster.node(new).groups.clone();
    let joined = groups.start_at(GROUP, learner, StartMode::Join, floor).await.unwrap();
    let leader = cluster.node(0).group(GROUP);
    purge_to(&cluster, 0, GROUP, floor).await;
    cluster
        .node(0)
        .groups
        .directory()
        .get(SHARD)
        .unwrap()
        .mark_move_aborted(1);
    leader.add_learner(learner).await.unwrap();
    leader.wait_caught_up(learner, TIMEOUT).await.unwrap();
    let unseal = pb::group_command::Op::UnsealShard(pb::UnsealShard {
        update: None,
        shard_id: SHARD.get(),
        move_id: 1,
    });
    cluster.propose(GROUP, command(unseal)).await;
    cluster.publish(GROUP, 20..30, 300).await;
    cluster.converge(GROUP).await;
    cluster.assert_stored(new, GROUP, 0..30);
    drop((leader, joined, groups));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_replica_rejects_entries_below_the_floor() {
    let mut cluster = TestCluster::new(1, Settings::default()).await;
    cluster.bootstrap(GROUP, 1).await;
    cluster.bootstrap(TARGET, 1).await;
    cluster.publish(GROUP, 0..20, 300).await;
    let sealed = seal(&cluster).await;
    let floor = adopt(&cluster, sealed).await;
    publish_in_target(&cluster, 20..30).await;
    let new = cluster.add().await;
    let learner = replica(TARGET, new as u64 + 1);
    let groups = cluster.node(new).groups.clone();
    let joined = groups.start_at(TARGET, learner, StartMode::Join, floor).await.unwrap();
    let leader = cluster.node(0).group(TARGET);
    leader.add_learner(learner).await.unwrap();
    // The leader's log is still complete and contains the adoption. Purge it now.
    assert_eq!(leader.log().purged(), None);
    publish_in_target(&cluster, 30..40).await;
    leader.set_floor(floor);
    assert!(leader.is_below_floor());
    purge_to(&cluster, 0, TARGET, floor).await;
    leader.wait_caught_up(learner, TIMEOUT).await.unwrap();
    cluster.converge(TARGET).await;
    cluster.assert_stored(new, GROUP, 0..40);
    let begins = joined.log().purged().expect("a snapshot was installed");
    assert!(begins.index >= floor.get(), "{begins:?}, {floor}");
    drop((leader, joined));
    cluster.shutdown().await;
}

/// After a restart, the durable state counts as the newest snapshot, and an idle group never builds another one.
#[tokio::test(flavor = "multi_thread")]
async fn idle_replica_purges_to_floor_after_restart() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    let at = (cluster.leader(GROUP).await + 1) % 3;
    let applied = |cluster: &TestCluster| cluster.node(at).group(GROUP).status().last_applied.unwrap();
    cluster.publish(GROUP, 0..10, 300).await;
    cluster.converge(GROUP).await;
    purge_to(&cluster, at, GROUP, applied(&cluster)).await;
    cluster.publish(GROUP, 10..20, 300).await;
    cluster.converge(GROUP).await;
    cluster.node(at).flush().await;
    cluster.kill(at).await;
    cluster.restart(at, GROUP).await;
    cluster.converge(GROUP).await;
    purge_to(&cluster, at, GROUP, applied(&cluster)).await;
    cluster.assert_stored(at, GROUP, 0..20);
    cluster.shutdown().await;
}

/// A removed replica's data is deleted, and a new replica can take its place. The old replica can never restart.
#[tokio::test(flavor = "multi_thread")]
async fn node_hosts_new_replica_after_removal() {
    let mut cluster = TestCluster::new(2, Settings::default()).await;
    cluster.bootstrap(GROUP, 1).await;
    cluster.publish(GROUP, 0..20, 300).await;
    let old = replica(GROUP, 2);
    let groups = cluster.node(1).groups.clone();
    groups.start_as(GROUP, old, StartMode::Join).await.unwrap();
    let leader = cluster.node(0).group(GROUP);
    leader.add_learner(old).await.unwrap();
    leader.wait_caught_up(old, TIMEOUT).await.unwrap();
    cluster.converge(GROUP).await;
    leader.remove_learner(old).await.unwrap();
    groups.delete_replica(GROUP).await.unwrap();
    assert!(groups.stored_replicas().is_empty(), "{:?}", groups.stored_replicas());
    assert!(cluster.node(1).export(GROUP).await.is_empty());
    let back = groups.start_as(GROUP, old, StartMode::Join).await;
    assert!(back.err().unwrap().to_string().contains("was removed from this node"));
    cluster.publish(GROUP, 20..30, 300).await;
    let new = mainstem::model::ReplicaId::new(old.get() + 50);
    for node in cluster.running() {
        node.map.set_replica(new, cluster.node(1).id);
    }
    groups.start_as(GROUP, new, StartMode::Join).await.unwrap();
    leader.add_learner(new).await.unwrap();
    leader.wait_caught_up(new, TIMEOUT).await.unwrap();
    cluster.converge(GROUP).await;
    cluster.assert_stored(1, GROUP, 0..30);
    assert_eq!(groups.stored_replicas(), [(GROUP, Some(new))]);
    drop((leader, groups));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_to_the_floor_keeps_later_entries_that_a_follower_needs() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.converge(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let floor = cluster.node(leader).group(GROUP).status().last_log.unwrap();
    cluster.kill((leader + 1) % 3).await;
    cluster.publish(GROUP, 0..5, 300).await;
    purge_to(&cluster, leader, GROUP, floor).await;
    assert_eq!(
        cluster.node(leader).group(GROUP).log().purged().unwrap().index,
        floor.get()
    );
    cluster.shutdown().await;
}
