//! Shard moves between groups on the same nodes, including nodes that were offline during the move.

use mainstem::machine::GroupOutcome;
use mainstem::model::{GroupId, LogIndex};
use mainstem::raft::{Applied, StartMode};
use mainstem::wire::internal as pb;

use crate::cluster::*;

const TARGET: GroupId = GroupId::new(8);
const SHARD: mainstem::model::ShardId = SHARD_OF(GROUP);

async fn seal(lab: &TestCluster) -> pb::Seal {
    let op = pb::group_command::Op::SealShard(pb::SealShard {
        shard_id: SHARD.get(),
        to_group: TARGET.get(),
        move_id: 1,
    });
    let (index, applied) = lab.propose(GROUP, command(op)).await;
    let Applied::Command(GroupOutcome::Sealed { tail, digest, .. }) = applied else {
        panic!("not sealed: {applied:?}");
    };
    pb::Seal {
        index: index.get(),
        tail: tail.get(),
        digest,
    }
}

async fn adopt(lab: &TestCluster, seal: pb::Seal) -> LogIndex {
    let op = pb::group_command::Op::AdoptShard(pb::AdoptShard {
        shard_id: SHARD.get(),
        from_group: GROUP.get(),
        move_id: 1,
        seal: Some(seal),
    });
    let (index, applied) = lab.propose(TARGET, command(op)).await;
    assert!(
        matches!(applied, Applied::Command(GroupOutcome::Adopted { .. })),
        "not adopted: {applied:?}"
    );
    index
}

/// Publishes to the shard in its new group.
async fn publish_in_target(lab: &TestCluster, range: std::ops::Range<u64>) {
    for n in range {
        let (_, applied) = lab.propose(TARGET, publish(SHARD, n, 300)).await;
        assert!(
            matches!(applied, Applied::Command(GroupOutcome::Published(_))),
            "{applied:?}"
        );
    }
}

/// Raises a group's log floor on a node and waits until the log has been purged up to it.
async fn purge_to(lab: &TestCluster, at: usize, id: GroupId, floor: LogIndex) {
    let (group, groups) = (lab.node(at).group(id), &lab.node(at).groups);
    group.set_floor(floor);
    for _ in 0..100 {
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
    let mut lab = TestCluster::new(3, Settings::default()).await;
    lab.bootstrap(GROUP, 3).await;
    lab.bootstrap(TARGET, 3).await;
    lab.publish(GROUP, 0..20, 300).await;
    let offline = (0..3)
        .find(|at| !lab.node(*at).group(GROUP).status().is_leader)
        .unwrap();
    lab.kill(offline).await;
    lab.publish(GROUP, 20..40, 300).await;
    let sealed = seal(&lab).await;
    // A publish after the seal is rejected.
    let (_, late) = lab.propose(GROUP, publish(SHARD, 99, 300)).await;
    assert!(
        matches!(late, Applied::Command(GroupOutcome::Moved { to }) if to == TARGET),
        "{late:?}"
    );
    adopt(&lab, sealed).await;
    publish_in_target(&lab, 40..60).await;
    // The target group's replica starts first and has to wait for the source group's.
    lab.start(offline).await;
    for group in [TARGET, GROUP] {
        let id = replica(group, offline as u64 + 1);
        let groups = &lab.node(offline).groups;
        groups.start_as(group, id, StartMode::Restart).await.unwrap();
    }
    // The order matters: the source group holds the shard until the target group has adopted it.
    lab.converge(TARGET).await;
    lab.converge(GROUP).await;
    for at in 0..3 {
        lab.assert_stored(at, GROUP, 0..60);
        let handle = lab.node(at).groups.directory().get(SHARD).unwrap();
        assert_eq!((handle.group(), handle.target()), (TARGET, None), "node {at}");
    }
    // The move survives a restart of every node. Nothing was flushed, so the adoption is replayed, and the target group
    // starts before the source group that holds the seal.
    for at in 0..3 {
        lab.kill(at).await;
        lab.start(at).await;
        for group in [TARGET, GROUP] {
            let id = replica(group, at as u64 + 1);
            let started = lab.node(at).groups.start_as(group, id, StartMode::Restart);
            let started = tokio::time::timeout(TIMEOUT, started).await;
            started
                .expect("starting a replica must not wait for another group")
                .unwrap();
        }
    }
    publish_in_target(&lab, 60..70).await;
    lab.converge(TARGET).await;
    lab.assert_stored(offline, GROUP, 0..70);
    lab.shutdown().await;
}

/// An offline node has applied the seal but nothing after it. The source group's snapshot no longer contains the shard,
/// and installing it must keep the sealed data.
#[tokio::test(flavor = "multi_thread")]
async fn source_snapshot_keeps_the_sealed_shard() {
    let settings = Settings {
        keep: mainstem::raft::LogRetention::with_bytes(1),
        ..Settings::default()
    };
    let mut lab = TestCluster::new(3, settings).await;
    lab.bootstrap(GROUP, 3).await;
    lab.bootstrap(TARGET, 3).await;
    lab.publish(GROUP, 0..20, 300).await;
    let sealed = seal(&lab).await;
    lab.converge(GROUP).await;
    let leader = |group: GroupId| (0..3).find(|at| lab.node(*at).group(group).status().is_leader).unwrap();
    let offline = (0..3).find(|at| ![leader(GROUP), leader(TARGET)].contains(at)).unwrap();
    lab.node(offline).flush().await;
    lab.kill(offline).await;
    adopt(&lab, sealed).await;
    publish_in_target(&lab, 20..30).await;
    // Write more to the source group and purge its log, which forces a snapshot.
    let other = mainstem::model::ShardId::new(999);
    lab.propose(GROUP, create_shard(other)).await;
    let last = lab
        .node(lab.leader(GROUP).await)
        .group(GROUP)
        .status()
        .last_log
        .unwrap();
    for at in (0..3).filter(|at| *at != offline) {
        purge_to(&lab, at, GROUP, last).await;
    }
    lab.start(offline).await;
    let start = async |group| {
        let id = replica(group, offline as u64 + 1);
        let groups = &lab.node(offline).groups;
        groups.start_as(group, id, StartMode::Restart).await.unwrap()
    };
    let former = start(GROUP).await;
    until("the snapshot is installed", || {
        former.log().purged().is_some_and(|purged| purged.index >= last.get())
    })
    .await;
    lab.assert_stored(offline, GROUP, 0..20);
    drop((former, start(TARGET).await));
    lab.converge(TARGET).await;
    lab.converge(GROUP).await;
    for at in 0..3 {
        lab.assert_stored(at, GROUP, 0..30);
        let handle = lab.node(at).groups.directory().get(SHARD).unwrap();
        assert_eq!((handle.group(), handle.target()), (TARGET, None), "node {at}");
    }
    lab.shutdown().await;
}

/// The shard was sealed on this node but has since moved to other nodes.
#[tokio::test(flavor = "multi_thread")]
async fn orphaned_sealed_shard_is_deleted() {
    let mut lab = TestCluster::new(1, Settings::default()).await;
    lab.bootstrap(GROUP, 1).await;
    let (other, groups) = (mainstem::model::ShardId::new(999), lab.node(0).groups.clone());
    lab.propose(GROUP, create_shard(other)).await;
    lab.publish(GROUP, 0..20, 300).await;
    let start = async || {
        let id = replica(GROUP, 1);
        groups.start_as(GROUP, id, StartMode::Restart).await.unwrap();
    };
    // A shard that is not sealed is left alone.
    groups.drop_sealed(GROUP, SHARD).await.unwrap();
    start().await;
    lab.converge(GROUP).await;
    lab.assert_stored(0, GROUP, 0..20);
    seal(&lab).await;
    groups.drop_sealed(GROUP, SHARD).await.unwrap();
    for _ in 0..2 {
        start().await;
        lab.converge(GROUP).await;
        assert!(groups.directory().get(SHARD).is_none());
        assert!(groups.directory().get(other).is_some());
        let (_, late) = lab.propose(GROUP, publish(SHARD, 99, 300)).await;
        assert!(matches!(late, Applied::Command(GroupOutcome::NoShard)), "{late:?}");
        groups.stop(GROUP).await;
    }
    drop(groups);
    lab.shutdown().await;
}

/// A group sends no snapshot while one of its shards is sealed but not yet adopted.
#[tokio::test(flavor = "multi_thread")]
async fn sealed_shard_is_not_sent_in_a_snapshot() {
    let mut lab = TestCluster::new(1, Settings::default()).await;
    lab.bootstrap(GROUP, 1).await;
    lab.bootstrap(TARGET, 1).await;
    lab.publish(GROUP, 0..20, 300).await;
    let sealed = seal(&lab).await;
    let new = lab.add().await;
    let learner = replica(GROUP, new as u64 + 1);
    let groups = lab.node(new).groups.clone();
    let floor = LogIndex::new(sealed.index);
    let joined = groups.start_at(GROUP, learner, StartMode::Join, floor).await.unwrap();
    let leader = lab.node(0).group(GROUP);
    purge_to(&lab, 0, GROUP, floor).await;
    leader.add_learner(learner).await.unwrap();
    let early = leader.wait_caught_up(learner, std::time::Duration::from_secs(1)).await;
    assert!(early.is_err(), "the learner received a sealed shard");
    assert_eq!(joined.status().last_applied, None);
    adopt(&lab, sealed).await;
    leader.wait_caught_up(learner, TIMEOUT).await.unwrap();
    lab.converge(GROUP).await;
    assert!(lab.node(new).groups.directory().get(SHARD).is_none());
    drop((leader, joined));
    lab.shutdown().await;
}

/// The quorum for the unseal entry may need the replica that is waiting for the snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn sealed_shard_is_sent_after_move_is_aborted() {
    let mut lab = TestCluster::new(1, Settings::default()).await;
    lab.bootstrap(GROUP, 1).await;
    lab.publish(GROUP, 0..20, 300).await;
    let floor = LogIndex::new(seal(&lab).await.index);
    let new = lab.add().await;
    let learner = replica(GROUP, new as u64 + 1);
    let groups = lab.node(new).groups.clone();
    let joined = groups.start_at(GROUP, learner, StartMode::Join, floor).await.unwrap();
    let leader = lab.node(0).group(GROUP);
    purge_to(&lab, 0, GROUP, floor).await;
    lab.node(0).groups.directory().get(SHARD).unwrap().give_up(1);
    leader.add_learner(learner).await.unwrap();
    leader.wait_caught_up(learner, TIMEOUT).await.unwrap();
    let unseal = pb::group_command::Op::UnsealShard(pb::UnsealShard {
        shard_id: SHARD.get(),
        move_id: 1,
    });
    lab.propose(GROUP, command(unseal)).await;
    lab.publish(GROUP, 20..30, 300).await;
    lab.converge(GROUP).await;
    lab.assert_stored(new, GROUP, 0..30);
    drop((leader, joined, groups));
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_replica_rejects_entries_below_the_floor() {
    let mut lab = TestCluster::new(1, Settings::default()).await;
    lab.bootstrap(GROUP, 1).await;
    lab.bootstrap(TARGET, 1).await;
    lab.publish(GROUP, 0..20, 300).await;
    let sealed = seal(&lab).await;
    let floor = adopt(&lab, sealed).await;
    publish_in_target(&lab, 20..30).await;
    let new = lab.add().await;
    let learner = replica(TARGET, new as u64 + 1);
    let groups = lab.node(new).groups.clone();
    let joined = groups.start_at(TARGET, learner, StartMode::Join, floor).await.unwrap();
    let leader = lab.node(0).group(TARGET);
    leader.add_learner(learner).await.unwrap();
    // The leader's log is still complete and contains the adoption. Purge it now.
    assert_eq!(leader.log().purged(), None);
    publish_in_target(&lab, 30..40).await;
    leader.set_floor(floor);
    assert!(leader.is_below_floor());
    purge_to(&lab, 0, TARGET, floor).await;
    leader.wait_caught_up(learner, TIMEOUT).await.unwrap();
    lab.converge(TARGET).await;
    lab.assert_stored(new, GROUP, 0..40);
    let begins = joined.log().purged().expect("a snapshot was installed");
    assert!(begins.index >= floor.get(), "{begins:?}, {floor}");
    drop((leader, joined));
    lab.shutdown().await;
}

/// After a restart, the durable state counts as the newest snapshot, and an idle group never builds another one.
#[tokio::test(flavor = "multi_thread")]
async fn idle_replica_purges_to_floor_after_restart() {
    let mut lab = TestCluster::new(3, Settings::default()).await;
    lab.bootstrap(GROUP, 3).await;
    let at = (lab.leader(GROUP).await + 1) % 3;
    let applied = |lab: &TestCluster| lab.node(at).group(GROUP).status().last_applied.unwrap();
    lab.publish(GROUP, 0..10, 300).await;
    lab.converge(GROUP).await;
    purge_to(&lab, at, GROUP, applied(&lab)).await;
    lab.publish(GROUP, 10..20, 300).await;
    lab.converge(GROUP).await;
    lab.node(at).flush().await;
    lab.kill(at).await;
    lab.restart(at, GROUP).await;
    lab.converge(GROUP).await;
    purge_to(&lab, at, GROUP, applied(&lab)).await;
    lab.assert_stored(at, GROUP, 0..20);
    lab.shutdown().await;
}

/// A removed replica's data is deleted, and a new replica can take its place. The old replica can never restart.
#[tokio::test(flavor = "multi_thread")]
async fn node_hosts_new_replica_after_removal() {
    let mut lab = TestCluster::new(2, Settings::default()).await;
    lab.bootstrap(GROUP, 1).await;
    lab.publish(GROUP, 0..20, 300).await;
    let old = replica(GROUP, 2);
    let groups = lab.node(1).groups.clone();
    groups.start_as(GROUP, old, StartMode::Join).await.unwrap();
    let leader = lab.node(0).group(GROUP);
    leader.add_learner(old).await.unwrap();
    leader.wait_caught_up(old, TIMEOUT).await.unwrap();
    lab.converge(GROUP).await;
    leader.remove_learner(old).await.unwrap();
    groups.clear_out(GROUP).await.unwrap();
    assert!(groups.left_here().is_empty(), "{:?}", groups.left_here());
    assert!(lab.node(1).export(GROUP).await.is_empty());
    let back = groups.start_as(GROUP, old, StartMode::Join).await;
    assert!(back.err().unwrap().to_string().contains("was removed from this node"));
    lab.publish(GROUP, 20..30, 300).await;
    let new = mainstem::model::ReplicaId::new(old.get() + 50);
    for node in lab.running() {
        node.map.set_replica(new, lab.node(1).id);
    }
    groups.start_as(GROUP, new, StartMode::Join).await.unwrap();
    leader.add_learner(new).await.unwrap();
    leader.wait_caught_up(new, TIMEOUT).await.unwrap();
    lab.converge(GROUP).await;
    lab.assert_stored(1, GROUP, 0..30);
    assert_eq!(groups.left_here(), [(GROUP, Some(new))]);
    drop((leader, groups));
    lab.shutdown().await;
}
