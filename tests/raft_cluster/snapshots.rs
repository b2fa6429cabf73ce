//! Snapshot transfers to replicas that cannot catch up from the log.

use std::time::Duration;

use mainstem::raft::transport::{PeerConfig, SnapshotDirection, SnapshotPhase, SnapshotProgress};
use mainstem::raft::{LogRetention, StartMode};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::*;

/// Returns settings that retain no log for lagging replicas.
pub fn no_retention() -> Settings {
    Settings {
        keep: LogRetention::with_bytes(0),
        ..Settings::default()
    }
}

/// Flushes every running replica and waits until it has purged the entries applied so far.
pub async fn purge(cluster: &TestCluster) {
    let leader = cluster.leader(GROUP).await;
    let goal = cluster.node(leader).group(GROUP).status().last_applied;
    for node in cluster.running().filter(|n| n.groups.get(GROUP).is_some()) {
        let group = node.group(GROUP);
        until("the entries are applied", || group.status().last_applied >= goal).await;
        node.flush().await;
        until("the log is purged", || group.report().purged >= goal).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_behind_purged_log_gets_a_snapshot() {
    let mut cluster = TestCluster::new(3, no_retention()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..30, 1_000).await;
    cluster.converge(GROUP).await;
    let behind = (cluster.leader(GROUP).await + 1) % 3;
    cluster.kill(behind).await;
    cluster.publish(GROUP, 30..120, 3_000).await;
    // The lagging replica misses this trim, so the snapshot must remove those messages.
    cluster.propose(GROUP, purge_before(SHARD_OF(GROUP), 21)).await;
    purge(&cluster).await;
    cluster.publish(GROUP, 120..130, 1_000).await;

    cluster.restart(behind, GROUP).await;
    cluster.converge(GROUP).await;
    cluster.assert_stored(behind, GROUP, 20..130);
    let group = cluster.node(behind).group(GROUP);
    assert!(group.report().purged.is_some(), "the log starts after the snapshot");
    drop(group);
    // The snapshot and the entries applied after it survive a crash.
    cluster.publish(GROUP, 130..140, 1_000).await;
    cluster.converge(GROUP).await;
    cluster.kill(behind).await;
    cluster.publish(GROUP, 140..150, 1_000).await;
    cluster.restart(behind, GROUP).await;
    cluster.converge(GROUP).await;
    cluster.assert_stored(behind, GROUP, 20..150);
    // The replica can also become the leader.
    let leader = cluster.leader(GROUP).await;
    if leader != behind {
        let to = replica(GROUP, behind as u64 + 1);
        cluster
            .node(leader)
            .group(GROUP)
            .transfer_leader(to, TIMEOUT)
            .await
            .unwrap();
    }
    cluster.publish(GROUP, 150..160, 1_000).await;
    cluster.converge(GROUP).await;
    cluster.shutdown().await;
}

/// A replica needs no snapshot after a short outage, even if the current leader was a follower during the outage.
#[tokio::test(flavor = "multi_thread")]
async fn short_outage_needs_no_snapshot_after_leader_change() {
    let settings = Settings {
        // Slow enough that a snapshot would be noticed.
        tune: slow,
        ..Settings::default()
    };
    let mut cluster = TestCluster::new(3, settings).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..5, 1_000).await;
    cluster.converge(GROUP).await;
    let offline = cluster.leader(GROUP).await;
    cluster.kill(offline).await;
    cluster.publish(GROUP, 5..165, 60_000).await;
    cluster.converge(GROUP).await;
    for node in cluster.running() {
        node.flush().await;
        let durable = node.store.state().durable_applied(GROUP).expect("it was flushed");
        node.group(GROUP).purge_durable(durable, 1 << 40, 1).await.unwrap();
    }
    let leader = cluster.leader(GROUP).await;
    let next = 3 - offline - leader;
    let to = replica(GROUP, next as u64 + 1);
    let transfer = cluster.node(leader).group(GROUP).transfer_leader(to, TIMEOUT).await;
    transfer.unwrap();
    cluster.publish(GROUP, 165..166, 1_000).await;
    let goal = cluster.node(next).group(GROUP).status().last_applied;
    cluster.restart(offline, GROUP).await;
    until("the replica has caught up", || {
        assert_eq!(received(&cluster, offline), None, "a snapshot is sent");
        cluster.node(offline).group(GROUP).status().last_applied >= goal
    })
    .await;
    cluster.converge(GROUP).await;
    cluster.assert_stored(offline, GROUP, 0..166);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_replica_starts_from_a_snapshot() {
    let mut cluster = TestCluster::new(3, no_retention()).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..50, 20_000).await;
    purge(&cluster).await;
    let new = cluster.add().await;
    let fourth = replica(GROUP, 4);
    cluster
        .node(new)
        .groups
        .start_as(GROUP, fourth, StartMode::Join)
        .await
        .unwrap();
    let leader = cluster.leader(GROUP).await;
    let group = cluster.node(leader).group(GROUP);
    group.add_learner(fourth).await.unwrap();
    group.wait_caught_up(fourth, TIMEOUT).await.unwrap();
    cluster.converge(GROUP).await;
    cluster.assert_stored(new, GROUP, 0..50);
    drop(group);
    cluster.shutdown().await;
}

/// The leader keeps writing and flushing during a transfer. It must retain the entries after the snapshot, or the
/// replica would need one snapshot after another.
#[tokio::test(flavor = "multi_thread")]
async fn log_is_retained_during_snapshot_transfer() {
    let mut settings = no_retention();
    settings.tune = |config| config.snapshot_bytes_per_second = 1 << 20;
    let mut cluster = TestCluster::new(3, settings).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..5, 1_000).await;
    cluster.converge(GROUP).await;
    let behind = (cluster.leader(GROUP).await + 1) % 3;
    cluster.kill(behind).await;
    cluster.publish(GROUP, 5..65, 50_000).await;
    purge(&cluster).await;
    cluster.restart(behind, GROUP).await;
    let leader = cluster.leader(GROUP).await;
    until("a transfer runs", || {
        cluster
            .running()
            .any(|n| n.peers.transfers().iter().any(|t| t.bytes > 0))
    })
    .await;
    let purged = cluster.node(leader).group(GROUP).report().purged;
    for n in 0..5 {
        cluster.publish(GROUP, 65 + n * 2..67 + n * 2, 1_000).await;
        cluster.node(leader).flush().await;
    }
    let running = cluster.node(leader).peers.transfers();
    if !running.is_empty() {
        let now = cluster.node(leader).group(GROUP).report().purged;
        assert_eq!(now, purged, "the log was purged during a transfer: {running:?}");
    }
    cluster.converge(GROUP).await;
    cluster.assert_stored(behind, GROUP, 0..75);
    cluster.shutdown().await;
}

/// Returns a cluster in which one stopped replica has missed `missed` messages of 60 kB that the others have purged.
async fn fallen_behind(bytes_per_second: fn(&mut PeerConfig), had: u64, missed: u64) -> (TestCluster, usize) {
    let mut settings = no_retention();
    settings.tune = bytes_per_second;
    let mut cluster = TestCluster::new(3, settings).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..had, 60_000).await;
    cluster.converge(GROUP).await;
    let behind = (cluster.leader(GROUP).await + 1) % 3;
    cluster.node(behind).flush().await;
    cluster.kill(behind).await;
    cluster.publish(GROUP, had..had + missed, 60_000).await;
    purge(&cluster).await;
    (cluster, behind)
}

fn slow(config: &mut PeerConfig) {
    config.snapshot_bytes_per_second = 2 << 20;
}

/// Returns the snapshot that the node is receiving, if any.
fn received(cluster: &TestCluster, at: usize) -> Option<SnapshotProgress> {
    let all = cluster.node(at).groups.snapshots();
    all.into_iter().find(|s| s.direction == SnapshotDirection::Received)
}

async fn incoming_is_empty(cluster: &TestCluster, at: usize) {
    let incoming = cluster.node(at).store.options().dir.join("incoming");
    until("the staged files are removed", || {
        std::fs::read_dir(&incoming).map_or(0, Iterator::count) == 0
    })
    .await;
}

/// The sender dies midway, and the next leader resumes the transfer.
#[tokio::test(flavor = "multi_thread")]
async fn new_sender_resumes_interrupted_transfer() {
    let (mut cluster, behind) = fallen_behind(slow, 1, 120).await;
    cluster.restart(behind, GROUP).await;
    let leader = cluster.leader(GROUP).await;
    until("half of the snapshot has arrived", || {
        received(&cluster, behind).is_some_and(|s| s.bytes > 3_500_000)
    })
    .await;
    cluster.kill(leader).await;
    let mut seen = None;
    until("the transfer resumes", || {
        seen = received(&cluster, behind).filter(|s| s.phase > SnapshotPhase::Comparing && s.reused_bytes > 0);
        seen.is_some()
    })
    .await;
    let seen = seen.unwrap();
    // Data that was in flight, or that differs between the two leaders' terms, is sent again.
    assert!(seen.reused_bytes > 2_000_000, "{seen:?}");
    assert!(
        seen.total_bytes < 5_500_000 && seen.remaining_bytes() <= seen.total_bytes,
        "{seen:?}"
    );
    tokio::time::timeout(TIMEOUT, cluster.converge(GROUP)).await.unwrap();
    cluster.assert_stored(behind, GROUP, 0..121);
    incoming_is_empty(&cluster, behind).await;
    cluster.restart(leader, GROUP).await;
    cluster.converge(GROUP).await;
    tokio::time::timeout(Duration::from_secs(60), cluster.shutdown())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_receiver_resumes_transfer() {
    let (mut cluster, behind) = fallen_behind(slow, 1, 120).await;
    cluster.restart(behind, GROUP).await;
    until("half of the snapshot has arrived", || {
        received(&cluster, behind).is_some_and(|s| s.bytes > 3_500_000)
    })
    .await;
    cluster.kill(behind).await;
    cluster.publish(GROUP, 121..123, 60_000).await;
    cluster.restart(behind, GROUP).await;
    until("the transfer resumes", || {
        received(&cluster, behind).is_some_and(|s| s.phase > SnapshotPhase::Comparing && s.reused_bytes > 2_000_000)
    })
    .await;
    tokio::time::timeout(TIMEOUT, cluster.converge(GROUP)).await.unwrap();
    cluster.assert_stored(behind, GROUP, 0..123);
    incoming_is_empty(&cluster, behind).await;
    cluster.shutdown().await;
}

/// Batches that the replica already has are not transferred.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_is_incremental() {
    let (mut cluster, behind) = fallen_behind(slow, 120, 8).await;
    // Also change the data below the replica's tail by trimming its first messages.
    cluster.propose(GROUP, purge_before(SHARD_OF(GROUP), 15)).await;
    purge(&cluster).await;
    cluster.restart(behind, GROUP).await;
    let mut seen = None;
    until("the comparison has finished", || {
        seen = received(&cluster, behind).filter(|s| s.phase > SnapshotPhase::Comparing);
        seen.is_some()
    })
    .await;
    let seen = seen.unwrap();
    assert!(seen.reused_bytes > 4_000_000, "{seen:?}");
    assert!(seen.total_bytes < 2_500_000, "{seen:?}");
    cluster.converge(GROUP).await;
    cluster.assert_stored(behind, GROUP, 14..128);
    // Reused data is as durable as transferred data.
    cluster.kill(behind).await;
    cluster.restart(behind, GROUP).await;
    cluster.converge(GROUP).await;
    cluster.assert_stored(behind, GROUP, 14..128);
    cluster.shutdown().await;
}

/// The sender or the receiver is killed at a random point between the offer and the installation, while publishing
/// continues.
#[tokio::test(flavor = "multi_thread")]
async fn transfer_survives_crashes_at_any_point() {
    let seed = crate::seed("snapshots");
    let mut rng = StdRng::seed_from_u64(seed);
    let fast = |config: &mut PeerConfig| config.snapshot_bytes_per_second = 16 << 20;
    let (mut cluster, behind) = fallen_behind(fast, 20, 100).await;
    let mut next = 120;
    cluster.restart(behind, GROUP).await;
    for _ in 0..8 {
        let after = Duration::from_millis(rng.random_range(0..900));
        let begun = std::time::Instant::now();
        // Crash either at a random time after the transfer starts, or during the installation.
        if rng.random_bool(0.5) {
            until("the transfer has started or finished", || {
                received(&cluster, behind).is_some() || begun.elapsed() > Duration::from_secs(2)
            })
            .await;
            tokio::time::timeout(after, cluster.publish(GROUP, next..next + 1, 60_000))
                .await
                .ok();
        } else {
            until("the installation has started or finished", || {
                received(&cluster, behind).is_some_and(|s| s.phase == SnapshotPhase::Installing)
                    || begun.elapsed() > Duration::from_secs(2)
            })
            .await;
        }
        let leader = cluster.leader(GROUP).await;
        let victim = if rng.random_bool(0.5) || leader == behind {
            behind
        } else {
            leader
        };
        cluster.kill(victim).await;
        next += 1;
        // Two of three nodes are up. A message may be stored twice, which is harmless here.
        cluster.publish(GROUP, next..next + 3, 60_000).await;
        next += 3;
        if victim != behind && rng.random_bool(0.5) {
            purge(&cluster).await;
        }
        cluster.restart(victim, GROUP).await;
    }
    tokio::time::timeout(TIMEOUT, cluster.converge(GROUP)).await.unwrap();
    cluster.assert_stored(behind, GROUP, 0..120);
    cluster.assert_stored(behind, GROUP, next - 3..next);
    // The replica may have caught up from the log after a partial transfer. The staged files then remain until they
    // expire.
    cluster.node(behind).store.state().sweep_incoming(Duration::ZERO);
    incoming_is_empty(&cluster, behind).await;
    cluster.shutdown().await;
}

/// Damage to a staged file is detected before the installation, and only that file's data is resent.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_staged_file_is_resent() {
    let (mut cluster, behind) = fallen_behind(slow, 1, 120).await;
    cluster.restart(behind, GROUP).await;
    until("part of the snapshot has arrived", || {
        received(&cluster, behind).is_some_and(|s| s.bytes > 2_000_000)
    })
    .await;
    let total = received(&cluster, behind).unwrap().total_bytes;
    let dir = cluster
        .node(behind)
        .store
        .options()
        .dir
        .join("incoming")
        .join(GROUP.to_string());
    let mut notes = std::fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    let note = notes.find(|path| path.extension().is_some_and(|e| e == "toc")).unwrap();
    let file = note.with_extension("");
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&file, bytes).unwrap();
    let mut most = 0;
    until("the snapshot is installed", || {
        let now = received(&cluster, behind);
        most = most.max(now.as_ref().map_or(0, |s| s.bytes));
        now.is_none()
    })
    .await;
    assert!(
        most < total + 1_500_000,
        "received {most} bytes for a snapshot of {total}: too much was resent"
    );
    cluster.converge(GROUP).await;
    cluster.assert_stored(behind, GROUP, 0..121);
    incoming_is_empty(&cluster, behind).await;
    cluster.shutdown().await;
}
