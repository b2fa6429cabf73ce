//! Many groups share one connection per direction between two nodes.

use std::time::Duration;

use mainstem::model::GroupId;
use mainstem::raft::RaftTimings;

use crate::cluster::*;

#[tokio::test(flavor = "multi_thread")]
async fn sixty_four_groups_share_the_connections() {
    // No node fails, and frequent heartbeats of 64 groups are expensive in an unoptimised build.
    let settings = Settings {
        timings: RaftTimings {
            heartbeat: Duration::from_secs(1),
            election_min: Duration::from_secs(3),
            election_max: Duration::from_secs(6),
        },
        ..Settings::default()
    };
    let mut cluster = TestCluster::new(3, settings).await;
    let groups: Vec<GroupId> = (100..164).map(GroupId::new).collect();
    cluster.bootstrap_all(&groups, 3).await;
    let work = groups.iter().map(|group| cluster.publish(*group, 0..8, 2_000));
    futures_util::future::join_all(work).await;
    for group in &groups {
        cluster.converge(*group).await;
        cluster.assert_stored(0, *group, 0..8);
    }
    for node in cluster.running() {
        let links = node.peers.links();
        assert!(links.len() <= 2 && links.iter().all(|l| l.up), "{links:?}");
    }
    cluster.shutdown().await;
}
