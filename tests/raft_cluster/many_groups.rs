//! Many groups share one connection per direction between two nodes.

use mainstem::model::GroupId;

use crate::cluster::*;

#[tokio::test(flavor = "multi_thread")]
async fn sixty_four_groups_share_the_connections() {
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    let groups: Vec<GroupId> = (100..164).map(GroupId::new).collect();
    for group in &groups {
        cluster.bootstrap(*group, 3).await;
    }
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
