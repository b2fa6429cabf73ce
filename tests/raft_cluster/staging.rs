//! How proposals share rounds of replication.

use mainstem::machine::FEATURE_LEVEL;
use mainstem::model::ShardId;
use mainstem::raft::{Group, Pending};
use mainstem::wire::internal as pb;

use crate::cluster::*;

async fn start() -> (TestCluster, Group) {
    let mut cluster = TestCluster::new(1, Settings::default()).await;
    cluster.bootstrap(GROUP, 1).await;
    let group = cluster.node(0).group(GROUP);
    (cluster, group)
}

async fn defer_expiry(group: &Group, level: u32, shard: ShardId) -> Pending {
    let op = pb::group_command::Op::Expire(pb::Expire {
        shard_id: shard.get(),
        ..Default::default()
    });
    group.submit_deferred(level, op).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_proposal_keeps_its_order_and_survives_shutdown() {
    let (cluster, group) = start().await;
    let defer = || defer_expiry(&group, FEATURE_LEVEL, SHARD_OF(GROUP));
    defer().await.wait().await.unwrap();

    let mut earlier = defer().await;
    let (later, _) = propose_once(&group, publish(SHARD_OF(GROUP), 0, 10)).await.unwrap();
    assert!(earlier.wait().await.unwrap().0 < later);

    let mut last = defer().await;
    group.shutdown().await;
    // A slow disk can leave the outcome unknown, but the entry has been appended.
    assert!(last.wait().await.is_ok() || group.log().last().unwrap().index > later.get());
    drop(group);
    cluster.shutdown().await;
}
