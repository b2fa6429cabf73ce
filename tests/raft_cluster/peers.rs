//! Peers that must be rejected, and peers that stop reading.

use std::time::Duration;

use mainstem::model::NodeId;
use mainstem::raft::LogRetention;
use mainstem::raft::transport::PeerConfig;

use super::net::Proxy;
use crate::cluster::*;

const REQUESTS_BYTES: usize = 4 << 20;

fn short_timeouts(config: &mut PeerConfig) {
    config.inflight_bytes_max = REQUESTS_BYTES;
    config.stream_bytes_max = 2 << 20;
    config.append_timeout = Duration::from_secs(2);
    config.handshake_timeout = Duration::from_secs(2);
    // Disable keep-alives so that only the append timeout can detect the stall.
    config.keepalive_interval = Duration::from_hours(1);
    config.keepalive_timeout = Duration::from_hours(1);
}

/// A peer accepts connections but never reads. The group keeps working, memory stays bounded, the leader can still
/// purge its log, and the peer catches up when it resumes.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_peer_times_out_with_bounded_memory() {
    let settings = Settings {
        keep: LogRetention::with_bytes(0),
        tune: short_timeouts,
        ..Settings::default()
    };
    let mut cluster = TestCluster::new(3, settings).await;
    cluster.bootstrap(GROUP, 3).await;
    cluster.publish(GROUP, 0..5, 1_000).await;
    let leader = cluster.leader(GROUP).await;
    let stalled = (leader + 1) % 3;
    let proxy = Proxy::new(cluster.node(stalled).address.clone()).await;
    let stalled_id = cluster.node(stalled).id;
    cluster.node(leader).map.set_node(stalled_id, proxy.address.clone());
    let connected = || {
        let links = cluster.node(leader).peers.links();
        links.iter().any(|l| l.node == stalled_id && l.up)
            && proxy.connections.load(std::sync::atomic::Ordering::Relaxed) > 0
    };
    until("the leader connects through the proxy", connected).await;
    cluster.publish(GROUP, 5..10, 1_000).await;
    proxy.stall(true);
    let before = cluster.node(leader).group(GROUP).status().last_applied;
    let mut most = 0;
    for n in 10..200 {
        cluster.publish(GROUP, n..n + 1, 100_000).await;
        for link in cluster.node(leader).peers.links() {
            most = most.max(link.unanswered_bytes);
        }
    }
    println!("peak in-flight bytes: {most}");
    assert!(
        most <= REQUESTS_BYTES + (1 << 20),
        "{most} bytes are in flight to a peer that does not read"
    );
    if cluster.leader(GROUP).await == leader {
        cluster.node(leader).flush().await;
        let group = cluster.node(leader).group(GROUP);
        until("the leader purges in spite of the hung stream", || {
            !group.status().is_leader || group.report().purged > before
        })
        .await;
    }
    proxy.stall(false);
    cluster.converge(GROUP).await;
    cluster.assert_stored(stalled, GROUP, 0..200);
    cluster.shutdown().await;
}

/// The leader does not wait for a peer that accepts connections but never responds.
#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_peer_is_unreachable() {
    let settings = Settings {
        tune: short_timeouts,
        ..Settings::default()
    };
    let mut cluster = TestCluster::new(1, settings).await;
    cluster.bootstrap(GROUP, 1).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let first = cluster.node(0);
    first
        .map
        .set_node(NodeId::new(2), listener.local_addr().unwrap().to_string());
    first.map.set_replica(replica(GROUP, 2), NodeId::new(2));
    first.group(GROUP).add_learner(replica(GROUP, 2)).await.unwrap();
    until("the connection attempt fails", || {
        let links = first.peers.links();
        links
            .iter()
            .any(|l| !l.up && l.reason.as_deref().is_some_and(|r| r != "connecting"))
    })
    .await;
    cluster.publish(GROUP, 0..10, 100).await;
    cluster.shutdown().await;
    drop(listener);
}

async fn rejection_reason(cluster: &TestCluster, at: usize, peer: u64) -> String {
    let mut reason = String::new();
    until("the link reports a reason", || {
        let links = cluster.node(at).peers.links();
        let found = links.into_iter().find(|l| l.node == NodeId::new(peer));
        reason = found.and_then(|l| l.reason).unwrap_or_default();
        reason.contains("token")
            || reason.contains("cluster")
            || reason.contains("incarnation")
            || reason.contains("store")
    })
    .await;
    reason
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_with_wrong_token_is_rejected() {
    let mut cluster = TestCluster::new(1, Settings::default()).await;
    cluster.settings.tune = |config| config.token = b"another".to_vec();
    cluster.add().await;
    cluster.introduce();
    cluster.bootstrap(GROUP, 1).await;
    let first = cluster.node(0);
    first.map.set_replica(replica(GROUP, 2), NodeId::new(2));
    first.group(GROUP).add_learner(replica(GROUP, 2)).await.unwrap();
    let reason = rejection_reason(&cluster, 0, 2).await;
    assert!(reason.contains("token"), "{reason}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_from_another_cluster_is_rejected() {
    let mut cluster = TestCluster::new(1, Settings::default()).await;
    cluster.settings.tune = |config| config.identity.cluster_id = "elsewhere".into();
    cluster.add().await;
    cluster.introduce();
    cluster.bootstrap(GROUP, 1).await;
    let first = cluster.node(0);
    first.group(GROUP).add_learner(replica(GROUP, 2)).await.unwrap();
    let reason = rejection_reason(&cluster, 0, 2).await;
    assert!(reason.contains("cluster"), "{reason}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_disk_and_older_incarnation_are_rejected() {
    let mut cluster = TestCluster::new(2, Settings::default()).await;
    cluster.bootstrap(GROUP, 2).await;
    cluster.publish(GROUP, 0..3, 100).await;
    // Pose as an earlier incarnation of the same store. The restart itself adds one, so subtract two.
    cluster.kill(1).await;
    cluster.settings.tune = |config| config.identity.incarnation -= 2;
    cluster.start(1).await;
    let message = rejection_reason(&cluster, 0, 2).await;
    assert!(message.contains("incarnation"), "{message}");
    cluster.kill(1).await;
    // Use the same node id with a different disk.
    cluster.settings.tune = |config| config.identity.store_id ^= 1;
    cluster.start(1).await;
    let mut message = String::new();
    until("the other store is rejected", || {
        let links = cluster.node(0).peers.links();
        message = links.into_iter().find_map(|l| l.reason).unwrap_or_default();
        message.contains("store")
    })
    .await;
    assert!(message.contains("emptied or replaced"), "{message}");
    cluster.kill(1).await;
    // The genuine node is accepted again.
    cluster.settings.tune = |_| {};
    cluster.restart(1, GROUP).await;
    cluster.publish(GROUP, 3..6, 100).await;
    cluster.converge(GROUP).await;
    cluster.shutdown().await;
}
