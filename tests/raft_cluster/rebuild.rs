//! Measures how long it takes to build a replica from scratch, and the impact on concurrent publishers.
//!
//! These tests assert no target. Run them with `cargo test --release --workspace --test raft_cluster -- --ignored
//! --nocapture rebuild`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mainstem::raft::StartMode;

use crate::cluster::*;

const MIB: f64 = 1_048_576.0;
const BATCH_BYTES: usize = 64 << 10;
const IN_FLIGHT_MAX: usize = 64;

/// Returns the amount of data to rebuild, which `REBUILD_MIB` overrides.
fn total_bytes() -> u64 {
    let mib = std::env::var("REBUILD_MIB").map_or(1_024, |text| text.parse().unwrap());
    mib << 20
}

/// Publishes pipelined batches, numbered from `from`, while `go` returns `true`. Returns the next number.
async fn flood(cluster: &TestCluster, from: u64, done: &AtomicU64, go: impl Fn(u64) -> bool) -> u64 {
    let leader = cluster.leader(GROUP).await;
    let group = cluster.node(leader).group(GROUP);
    let mut waiting = std::collections::VecDeque::new();
    let mut n = from;
    loop {
        while waiting.len() < IN_FLIGHT_MAX && go(n) {
            waiting.push_back(group.propose(publish(SHARD_OF(GROUP), n, BATCH_BYTES)).await.unwrap());
            n += 1;
        }
        match waiting.pop_front() {
            Some(mut pending) => drop(pending.wait().await.unwrap()),
            None => return n,
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
}

/// Adds a fourth replica on a new node and returns the seconds it takes to catch up.
async fn rebuild(cluster: &mut TestCluster) -> f64 {
    let new = cluster.add().await;
    let fourth = replica(GROUP, new as u64 + 1);
    cluster
        .node(new)
        .groups
        .start_as(GROUP, fourth, StartMode::Join)
        .await
        .unwrap();
    let leader = cluster.leader(GROUP).await;
    let group = cluster.node(leader).group(GROUP);
    let begun = std::time::Instant::now();
    group.add_learner(fourth).await.unwrap();
    group.wait_caught_up(fourth, TIMEOUT).await.unwrap();
    begun.elapsed().as_secs_f64()
}

async fn filled(tune: fn(&mut mainstem::raft::transport::PeerConfig)) -> (TestCluster, u64) {
    let mut settings = super::snapshots::no_retention();
    settings.tune = tune;
    let mut cluster = TestCluster::new(3, settings).await;
    cluster.bootstrap(GROUP, 3).await;
    let count = total_bytes() / BATCH_BYTES as u64;
    let next = flood(&cluster, 0, &AtomicU64::new(0), |n| n < count).await;
    super::snapshots::purge(&cluster).await;
    (cluster, next)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn rebuild_idle() {
    let (mut cluster, _) = filled(|config| config.snapshot_bytes_per_second = 0).await;
    let seconds = rebuild(&mut cluster).await;
    println!(
        "rebuilt {:.0} MiB in {seconds:.2} s: {:.0} MiB/s",
        total_bytes() as f64 / MIB,
        total_bytes() as f64 / MIB / seconds
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn rebuild_under_load() {
    let (mut cluster, next) = filled(|_| {}).await;
    let done = AtomicU64::new(0);
    let go = AtomicBool::new(true);
    let rate = async |cluster: &TestCluster, from: u64, seconds: u64| {
        let before = done.load(Ordering::Relaxed);
        let begun = std::time::Instant::now();
        let next = flood(cluster, from, &done, |_| begun.elapsed().as_secs() < seconds).await;
        let rate = (done.load(Ordering::Relaxed) - before) as f64 / begun.elapsed().as_secs_f64();
        (next, rate)
    };
    let (next, alone) = rate(&cluster, next, 5).await;
    super::snapshots::purge(&cluster).await;
    // Add the node before publishing starts, because that needs a mutable borrow of the cluster.
    let new = cluster.add().await;
    let fourth = replica(GROUP, new as u64 + 1);
    let started = cluster.node(new).groups.start_as(GROUP, fourth, StartMode::Join).await;
    started.unwrap();
    let leader = cluster.leader(GROUP).await;
    let group = cluster.node(leader).group(GROUP);
    let begun = std::time::Instant::now();
    let before = done.load(Ordering::Relaxed);
    let load = flood(&cluster, next, &done, |_| go.load(Ordering::Relaxed));
    let transfer = async {
        group.add_learner(fourth).await.unwrap();
        until("a transfer runs", || !cluster.node(leader).peers.transfers().is_empty()).await;
        until("the transfer has finished", || {
            cluster.node(leader).peers.transfers().is_empty()
        })
        .await;
        let seconds = begun.elapsed().as_secs_f64();
        let beside = (done.load(Ordering::Relaxed) - before) as f64 / seconds;
        go.store(false, Ordering::Relaxed);
        (seconds, beside)
    };
    let (_, (seconds, beside)) = tokio::join!(load, transfer);
    let mib = BATCH_BYTES as f64 / MIB;
    println!(
        "under load: {seconds:.2} s; published {:.0} MiB/s before and {:.0} MiB/s during the rebuild: {:.0} % lower",
        alone * mib,
        beside * mib,
        (1.0 - beside / alone) * 100.0
    );
    cluster.shutdown().await;
}
