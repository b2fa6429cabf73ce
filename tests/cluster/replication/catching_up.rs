//! Reading from a restarted node while its replica catches up.

use std::time::Duration;

use mainstem::client::proto::{Consistency, ReplicaState, get_request::By};
use mainstem::client::{BucketSettings, Client, ClientConfig, Start, proto};

use crate::harness::net::Link;
use crate::harness::{Cluster, Options, TIMEOUT, until};
use crate::membership::operations::create_replicated;

const MESSAGES: u64 = 400;
const SIZE: usize = 32 << 10;

/// Returns a client that uses only one node and never retries.
fn strict(address: String) -> Client {
    let mut config = ClientConfig::new([address]);
    config.learn_nodes = false;
    config.retry_for = Duration::ZERO;
    Client::new(config).unwrap()
}

/// Parses the number that precedes the payload's padding.
fn number(payload: &[u8]) -> u64 {
    let text = payload.split(|b| *b == b' ').next().unwrap();
    std::str::from_utf8(text).unwrap().parse().unwrap()
}

async fn publish(client: &Client, range: std::ops::Range<u64>) {
    let publisher = client.publisher("s").open().await.unwrap();
    for n in range {
        // Use unique payloads, because snapshots skip data that the replica already has.
        let noise = (0..SIZE as u64 / 8).flat_map(|i| (n << 32 | i).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes());
        let mut payload = format!("{n} ").into_bytes();
        payload.extend(noise);
        publisher.send("s", &payload).await.unwrap();
    }
    publisher.close().await.unwrap();
}

/// Reads `count` messages. With `follow`, uses a session that does not stop at the tail.
async fn read_all(client: &Client, follow: bool, count: u64) {
    let mut reader = client.reader("s").from(Start::Beginning).retry_for(Duration::ZERO);
    if !follow {
        reader = reader.stop_at_tail();
    }
    let mut reader = reader.open().await.expect("the read must wait instead of failing");
    for n in 0..count {
        let message = reader
            .next()
            .await
            .expect("the read must wait instead of failing")
            .expect("the message must exist");
        assert_eq!(number(&message.payload), n);
    }
    if !follow {
        assert!(reader.next().await.unwrap().is_none());
    }
}

/// Starts a cluster that retains no log and sends snapshots slowly, and creates a stream with ten messages.
async fn cluster_without_log_retention() -> (Cluster, Client) {
    let mut options = Options::plain();
    for (name, value) in [
        ("MAINSTEM_STORAGE_FLUSH_INTERVAL", "100ms"),
        ("MAINSTEM_STORAGE_FLUSH_MIN", "0"),
        ("MAINSTEM_RAFT_LOG_KEEP", "0"),
        ("MAINSTEM_RAFT_SNAPSHOT_RATE", "2MiB"),
    ] {
        options.env.push((name.into(), value.into()));
    }
    let cluster = Cluster::start(3, options).await;
    let all = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&all).await;
    publish(&all, 0..10).await;
    (cluster, all)
}

/// Waits until the other nodes have purged their logs, so that the offline node needs a snapshot.
async fn wait_for_log_purge(cluster: &Cluster, offline: usize) {
    let others = (0..3).filter(|other| *other != offline);
    futures_util::future::join_all(others.map(|other| cluster[other].wait_for_log_purge())).await;
}

/// Reads are slower but do not fail, and they return every acknowledged message.
#[tokio::test(flavor = "multi_thread")]
async fn node_serves_reads_while_receiving_a_snapshot() {
    let (mut cluster, all) = cluster_without_log_retention().await;
    let away = cluster.wait().leader("s").await;
    cluster.kill(away).await;
    publish(&all, 10..MESSAGES).await;
    wait_for_log_purge(&cluster, away).await;
    cluster[away].restart().await;
    let here = strict(cluster[away].client_addr());
    let is_sent = async || {
        let report = all.cluster_report(Some("s"), Vec::new()).await.unwrap();
        let replicas = report.groups[0].replicas.iter();
        let mut sent = replicas.filter(|r| r.snapshot_bytes.is_some()).peekable();
        if sent.peek().is_some() {
            // The report must show that restarting another node is unsafe.
            let health = all.cluster_health().await.unwrap();
            assert!(
                report.groups[0].under_replicated && !report.problems.is_empty(),
                "{report:?}"
            );
            assert_eq!(health.summary.unwrap().shards, 1);
        }
        sent.any(|r| r.state() != ReplicaState::Current)
    };
    until("a snapshot transfer is running", is_sent).await;
    // Keep one session open for the whole transfer.
    let follower = tokio::spawn({
        let here = here.clone();
        async move { read_all(&here, true, MESSAGES + 10).await }
    });
    let mut rounds = 0;
    while is_sent().await {
        read_all(&here, false, MESSAGES).await;
        let last = here
            .get_by_sequence("s", 0, MESSAGES)
            .await
            .expect("the read must wait instead of failing");
        assert_eq!(number(&last.payload), MESSAGES - 1);
        let last = here
            .get_last_by_subject("s", "s")
            .await
            .expect("the read must wait instead of failing");
        assert_eq!(number(&last.payload), MESSAGES - 1);
        let page = here.fetch("s", Start::Sequence(MESSAGES), Vec::new(), 10).await;
        assert_eq!(page.expect("the read must wait instead of failing").messages.len(), 1);
        rounds += 1;
    }
    assert!(rounds > 0, "the snapshot finished before any read");
    publish(&all, MESSAGES..MESSAGES + 10).await;
    tokio::time::timeout(TIMEOUT, follower).await.unwrap().unwrap();
    read_all(&here, false, MESSAGES + 10).await;
}

/// A local read on a lagging replica reports the size of the missing data.
#[tokio::test(flavor = "multi_thread")]
async fn local_read_reports_missing_bytes() {
    let (mut cluster, all) = cluster_without_log_retention().await;
    let away = (cluster.wait().leader("s").await + 1) % 3;
    let here = strict(cluster[away].client_addr()).with_consistency(Consistency::Local);
    let by = By::Sequence(proto::GetBySequence { shard: 0, sequence: 1 });
    // Wait for the first message, which a clean shutdown then persists.
    until("it has a message", async || here.get("s", by.clone()).await.is_ok()).await;
    cluster[away].term();
    cluster[away].wait_exit().await;
    publish(&all, 10..MESSAGES).await;
    wait_for_log_purge(&cluster, away).await;
    cluster[away].restart().await;
    let here = strict(cluster[away].client_addr()).with_consistency(Consistency::Local);
    let expected = (MESSAGES - 10) * SIZE as u64;
    let mut reported = 0;
    until("the replica reports missing bytes", async || {
        let fresh = here.get("s", by.clone()).await.unwrap().1.unwrap();
        reported = fresh.missing_bytes;
        reported > expected * 9 / 10
    })
    .await;
    assert!(reported < expected * 12 / 10, "{reported} of {expected}");
    until("the replica has caught up", async || {
        let fresh = here.get("s", by.clone()).await.unwrap().1.unwrap();
        (fresh.missing_bytes, fresh.tail) == (0, MESSAGES + 1)
    })
    .await;
}

/// The replica keeps responding, so no timeout fires.
#[tokio::test(flavor = "multi_thread")]
async fn slow_replica_does_not_block_log_purge() {
    let options = Options::plain()
        .flag("--storage-flush-interval", "100ms")
        .flag("--raft-log-keep", "0");
    let mut cluster = Cluster::networked(3, options).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&client).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    // A failed attempt counts too: at the longest delay, a transfer fails before it starts.
    let snapshots = || {
        let log = cluster[leader].log();
        log.matches("sending a snapshot").count() + log.matches("failed to send a snapshot").count()
    };
    let (begun, before, mut sent) = (std::time::Instant::now(), snapshots(), 0);
    while snapshots() == before {
        assert!(
            begun.elapsed() < TIMEOUT * 3,
            "the replica still receives log entries after {sent} publishes"
        );
        // Keep increasing the delay, so that the replica never catches up.
        let slow = Link {
            delay: (Duration::from_millis(500) + begun.elapsed() / 15).min(Duration::from_secs(3)),
            ..Link::default()
        };
        cluster.link(leader, (leader + 1) % 3, slow);
        publish(&client, sent..sent + 1).await;
        sent += 1;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_value_is_not_served_after_a_snapshot_replaced_it() {
    let (mut cluster, all) = cluster_without_log_retention().await;
    all.create_bucket("b", BucketSettings::new().replicas(3)).await.unwrap();
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("KV_b").await;
    let follower = (leader + 1) % 3;
    let only = |node: usize| ClientConfig {
        learn_nodes: false,
        ..ClientConfig::new([cluster[node].client_addr()])
    };
    let writer = Client::new(only(leader)).unwrap().bucket("b");
    let reader = Client::new(only(follower))
        .unwrap()
        .with_consistency(Consistency::Local);
    let has = async |key: &str, value: &str| {
        let found = reader.get_last_by_subject("KV_b", &format!("$KV.b.{key}")).await;
        found.is_ok_and(|found| found.payload == value)
    };
    for key in ["kept", "replaced"] {
        writer.put(key, "old").await.unwrap();
        until("the follower caches the value", async || has(key, "old").await).await;
    }
    cluster.pause(follower);
    // More entries than an append stream can have in flight.
    for _ in 0..100 {
        writer.put("other", "x").await.unwrap();
    }
    for key in ["replaced", "last"] {
        writer.put(key, "new").await.unwrap();
    }
    wait_for_log_purge(&cluster, follower).await;
    // The sender counts an installation, and the leader may change.
    let installs = async |cluster: &Cluster| {
        let name = "mainstem_raft_snapshot_installs_total";
        cluster[(follower + 1) % 3].metric(name).await + cluster[(follower + 2) % 3].metric(name).await
    };
    let before = installs(&cluster).await;
    cluster.resume(follower);
    until("a snapshot is installed", async || installs(&cluster).await > before).await;
    for (key, value) in [("last", "new"), ("replaced", "new"), ("kept", "old")] {
        until("the follower serves the snapshot", async || has(key, value).await).await;
    }
}
