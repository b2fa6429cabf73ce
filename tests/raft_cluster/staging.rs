//! How proposals share rounds of replication.

use mainstem::machine::{FEATURE_LEVEL, GroupOutcome, ItemOutcome};
use mainstem::model::ShardId;
use mainstem::raft::{Applied, Footprint, Group, Pending, Urgency};
use mainstem_core::wire::internal as pb;
use mainstem_core::wire::v1::RetentionPolicy;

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

async fn defer_publish(group: &Group, may_share: bool, shard: ShardId) -> Pending {
    let footprint = may_share.then(|| Footprint::of_publish(shard, 1));
    group
        .stage(publish(shard, 0, 2_000), footprint, Urgency::Deferred)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfer_flushes_deferred_proposals() {
    let mut cluster = TestCluster::new(2, Settings::default()).await;
    cluster.bootstrap(GROUP, 2).await;
    let leader = cluster.leader(GROUP).await;
    let group = cluster.node(leader).group(GROUP);
    let target = cluster.node(1 - leader).group(GROUP).replica;
    let _pending = defer_publish(&group, true, SHARD_OF(GROUP)).await;
    group.transfer_leader(target, TIMEOUT).await.unwrap();
    cluster.converge(GROUP).await;
    cluster.assert_stored(1 - leader, GROUP, 0..1);
    drop(group);
    cluster.shutdown().await;
}

/// Returns the log index and the sequence of a publish.
async fn stored(mut pending: Pending) -> (u64, u64) {
    let (index, _, applied) = pending.wait().await.unwrap();
    if let Applied::Command(GroupOutcome::Published(items)) = &applied
        && let [ItemOutcome::Stored(stored)] = &items[..]
    {
        return (index.get(), stored.first.get());
    }
    panic!("not stored: {applied:?}");
}

// With one thread, all proposals are queued before the staging task runs.
#[tokio::test]
async fn shards_share_an_entry() {
    let (mut cluster, group) = start().await;
    // These shards also share a lock.
    let (one, other) = (SHARD_OF(GROUP), ShardId::new(SHARD_OF(GROUP).get() + 1_024));
    let base = cluster.propose(GROUP, create_shard(other)).await.0.get();
    let mut missing = defer_expiry(&group, 4, ShardId::new(999)).await;
    let mut publishes = Vec::new();
    for (may_share, shard) in [(true, one), (true, one), (true, other), (false, other), (false, one)] {
        publishes.push(defer_publish(&group, may_share, shard).await);
    }
    for (pending, (entry, sequence)) in publishes.into_iter().zip([(1, 1), (2, 2), (1, 1), (3, 2), (4, 3)]) {
        assert_eq!(stored(pending).await, (base + entry, sequence));
    }
    let (index, _, applied) = missing.wait().await.unwrap();
    assert_eq!(
        (index.get(), applied),
        (base + 1, Applied::Command(GroupOutcome::NoShard))
    );

    let before = cluster.converge(GROUP).await;
    drop(group);
    cluster.kill(0).await;
    cluster.restart(0, GROUP).await;
    assert!(cluster.converge(GROUP).await == before);
    cluster.shutdown().await;
}

#[tokio::test]
async fn consumer_commands_accompany_a_publish_only_with_limits_retention() {
    use RetentionPolicy::{Limits, WorkQueue};
    use pb::group_command::Op;

    let (cluster, group) = start().await;
    for (shard_id, actual, assumed, expected) in [
        (1, Limits, Limits, [Some(1), Some(1), Some(1)]),
        (2, WorkQueue, WorkQueue, [Some(1), Some(2), Some(3)]),
        (3, WorkQueue, Limits, [None, Some(1), None]),
    ] {
        let config = Some(pb::ShardConfig {
            retention: actual.into(),
            ..Default::default()
        });
        let (base, _) = cluster
            .propose(GROUP, command(Op::CreateShard(pb::CreateShard { shard_id, config })))
            .await;
        let shard = ShardId::new(shard_id);
        let consume = || {
            Op::Consume(pb::Consume {
                shard_id,
                ..Default::default()
            })
        };
        let footprint = Footprint::of_publish(shard, 1).with_retention(Some(assumed));
        let proposals = [
            group.submit_deferred(4, consume()).await,
            group
                .stage(publish(shard, 0, 10), Some(footprint), Urgency::Deferred)
                .await,
            group.submit(4, consume()).await,
        ];
        for (pending, entry) in proposals.into_iter().zip(expected) {
            let outcome = pending.unwrap().wait().await;
            assert_eq!(outcome.ok().map(|(index, ..)| index.get() - base.get()), entry);
        }
    }
    drop(group);
    cluster.shutdown().await;
}
