//! Reading at a node that was away, while its replica is brought up to date.

use std::time::Duration;

use mainstem::client::proto::{Consistency, ReplicaState, get_request::By};
use mainstem::client::{Client, ClientConfig, Start, proto};

use super::ops::create_replicated;
use crate::harness::net::Link;
use crate::harness::{Cluster, Options, TIMEOUT, until};

const MESSAGES: u64 = 400;
const SIZE: usize = 32 << 10;

/// A client of one node that tries everything once.
fn strict(address: String) -> Client {
    let mut config = ClientConfig::new([address]);
    config.learn_nodes = false;
    config.retry_for = Duration::ZERO;
    Client::new(config).unwrap()
}

/// The text in front of the padding.
fn number(payload: &[u8]) -> u64 {
    let text = payload.split(|b| *b == b' ').next().unwrap();
    std::str::from_utf8(text).unwrap().parse().unwrap()
}

async fn publish(client: &Client, range: std::ops::Range<u64>) {
    let publisher = client.publisher("s").open().await.unwrap();
    for n in range {
        // No two are alike: what a replica has already does not travel.
        let noise = (0..SIZE as u64 / 8).flat_map(|i| (n << 32 | i).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes());
        let mut payload = format!("{n} ").into_bytes();
        payload.extend(noise);
        publisher.send("s", &payload).await.unwrap();
    }
    publisher.close().await.unwrap();
}

/// Reads everything up to the end; `follow`: in a session that has none.
async fn read_all(client: &Client, follow: bool, count: u64) {
    let mut reader = client.reader("s").from(Start::Beginning).retry_for(Duration::ZERO);
    if !follow {
        reader = reader.stop_at_tail();
    }
    let mut reader = reader.open().await.expect("latency, and no error");
    for n in 0..count {
        let message = reader
            .next()
            .await
            .expect("latency, and no error")
            .expect("it is there");
        assert_eq!(number(&message.payload), n);
    }
    if !follow {
        assert!(reader.next().await.unwrap().is_none());
    }
}

/// A cluster in which a node that was away for a moment needs a snapshot, which takes some seconds; and a stream with ten messages.
async fn forgetful() -> (Cluster, Client) {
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

/// Waits until the others have purged what they stored: from then on, the one that is away needs a snapshot. The figure is a
/// second old at most.
async fn purged(cluster: &Cluster, away: usize) {
    tokio::time::sleep(Duration::from_secs(2)).await;
    for other in (0..3).filter(|other| *other != away) {
        let few = async || cluster[other].metric("mainstem_raft_log_entries").await < 5.0;
        until("the log is purged", few).await;
    }
}

/// Readers see latency, not errors, and everything that was acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_reads_while_its_replica_gets_a_snapshot() {
    let (mut cluster, all) = forgetful().await;
    let away = cluster.wait().leader("s").await;
    cluster.kill(away).await;
    publish(&all, 10..MESSAGES).await;
    purged(&cluster, away).await;
    cluster[away].restart().await;
    let here = strict(cluster[away].client_addr());
    let is_sent = async || {
        let report = all.cluster_report(Some("s"), Vec::new()).await.unwrap();
        let replicas = report.groups[0].replicas.iter();
        let mut sent = replicas.filter(|r| r.snapshot_bytes.is_some()).peekable();
        if sent.peek().is_some() {
            // No other node may be restarted now.
            let health = all.cluster_health().await.unwrap();
            assert!(
                report.groups[0].under_replicated && !report.problems.is_empty(),
                "{report:?}"
            );
            assert_eq!(health.summary.unwrap().shards, 1);
        }
        sent.any(|r| r.state() != ReplicaState::Current)
    };
    until("a snapshot is on its way", is_sent).await;
    // One session that goes on through all of it.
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
            .expect("latency, and no error");
        assert_eq!(number(&last.payload), MESSAGES - 1);
        let last = here.get_last_by_subject("s", "s").await.expect("latency, and no error");
        assert_eq!(number(&last.payload), MESSAGES - 1);
        let page = here.fetch("s", Start::Sequence(MESSAGES), Vec::new(), 10).await;
        assert_eq!(page.expect("latency, and no error").messages.len(), 1);
        rounds += 1;
    }
    assert!(rounds > 0, "it was over too soon");
    publish(&all, MESSAGES..MESSAGES + 10).await;
    tokio::time::timeout(TIMEOUT, follower).await.unwrap().unwrap();
    read_all(&here, false, MESSAGES + 10).await;
}

/// What a local read does not show is reported by its size: a replica that was away has only begun to get the entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_local_read_tells_how_much_is_missing() {
    let (mut cluster, all) = forgetful().await;
    let away = (cluster.wait().leader("s").await + 1) % 3;
    let here = strict(cluster[away].client_addr()).with_consistency(Consistency::Local);
    let by = By::Sequence(proto::GetBySequence { shard: 0, sequence: 1 });
    // It has the first message, and its state is written when it stops.
    until("it has a message", async || here.get("s", by.clone()).await.is_ok()).await;
    cluster[away].term();
    cluster[away].wait_exit().await;
    publish(&all, 10..MESSAGES).await;
    purged(&cluster, away).await;
    cluster[away].restart().await;
    let here = strict(cluster[away].client_addr()).with_consistency(Consistency::Local);
    let expected = (MESSAGES - 10) * SIZE as u64;
    let mut reported = 0;
    until("it tells what it lacks", async || {
        let fresh = here.get("s", by.clone()).await.unwrap().1.unwrap();
        reported = fresh.missing_bytes;
        reported > expected * 9 / 10
    })
    .await;
    assert!(reported < expected * 12 / 10, "{reported} of {expected}");
    until("it lacks nothing", async || {
        let fresh = here.get("s", by.clone()).await.unwrap().1.unwrap();
        (fresh.missing_bytes, fresh.tail) == (0, MESSAGES + 1)
    })
    .await;
}

/// It keeps answering, so nothing times out.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_too_slow_does_not_keep_the_log_from_being_purged() {
    let options = Options::plain()
        .flag("--storage-flush-interval", "100ms")
        .flag("--raft-log-keep", "0");
    let mut cluster = Cluster::networked(3, options).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&client).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    let snapshots = || cluster[leader].log().matches("sending a snapshot").count();
    let (begun, before, mut sent) = (std::time::Instant::now(), snapshots(), 0);
    while snapshots() == before {
        assert!(begun.elapsed() < TIMEOUT * 3, "it is still sent entries, after {sent}");
        // Ever slower, so that it gains nothing.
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
