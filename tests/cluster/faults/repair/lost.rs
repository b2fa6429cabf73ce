//! Several replicas have lost the same batch.

use super::{COUNT, accept_loss, assert_has, assert_healed, damage, filled_cluster, publish, run, stop, until};

#[tokio::test(flavor = "multi_thread")]
async fn lost_batch_does_not_block_the_other_streams_of_its_group() {
    let cluster = filled_cluster(true).await;
    run(&cluster[0], "stream create other --replicas 3", 0);
    cluster.nodes.iter().for_each(|node| damage(node, 2));
    let api = cluster[0].api().await;
    // Trimming message 1 reads the next batch.
    assert_eq!(publish(&api, "s", COUNT + 1).await.unwrap_err().reason, "DAMAGED");
    publish(&api, "other", 100).await.unwrap();
    assert_eq!(api.read_all("other").await.unwrap().len(), 1);
    api.get("s", 0, 3).await.unwrap();
    assert!(run(&cluster[0], "cluster health", 10).contains("mainstem cluster verify"));
    accept_loss(&cluster[1], &[2]);
    let expected: Vec<_> = (1..=COUNT).filter(|n| *n != 2).collect();
    assert_eq!(assert_healed(cluster, &expected).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_node_keeps_its_data_until_another_copy_is_verified() {
    let mut cluster = filled_cluster(true).await;
    stop(&mut cluster.nodes[2..]).await;
    // The third node has the only good copy of this message, and the others have not noticed their damage.
    cluster.nodes[..2].iter().for_each(|node| damage(node, 5));
    mainstem::storage::record_damage(cluster[2].data(), "a damaged index").unwrap();
    cluster.nodes[2].launch();
    until("the node is rebuilt", async || {
        cluster[2].has_logged(&["the previous data was quarantined"])
    })
    .await;
    assert_has(&cluster[0], 1..=COUNT).await;
}

/// The offline replica could apply the rejected publishes, so it must not receive them.
#[tokio::test(flavor = "multi_thread")]
async fn offline_replica_neither_blocks_the_other_streams_nor_diverges() {
    let mut cluster = filled_cluster(true).await;
    run(&cluster[0], "stream create other --replicas 3", 0);
    stop(&mut cluster.nodes[2..]).await;
    cluster.nodes[..2].iter().for_each(|node| damage(node, 2));
    let api = cluster[0].api().await;
    until("the group has a leader", async || {
        publish(&api, "other", 100).await.is_ok()
    })
    .await;
    let failure = publish(&api, "s", 101).await.unwrap_err();
    assert_eq!(failure.retry, "did_not_happen", "{failure:?}");
    publish(&api, "other", 102).await.unwrap();
    cluster.nodes[2].restart().await;
    until("the batch is repaired", async || {
        publish(&api, "s", COUNT + 1).await.is_ok()
    })
    .await;
    assert_eq!(assert_healed(cluster, &Vec::from_iter(2..=COUNT + 1)).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_replica_restores_the_quorum_while_the_good_copy_is_offline() {
    let mut cluster = super::filled_cluster_with(super::options(false).flag("--raft-log-keep", "0")).await;
    run(&cluster[0], "stream create other --replicas 3", 0);
    stop(&mut cluster.nodes[1..2]).await;
    let api = cluster[0].api().await;
    for n in 100..110 {
        until("the group has a leader", async || {
            publish(&api, "other", n).await.is_ok()
        })
        .await;
    }
    cluster[0].wait_for_log_purge().await;
    cluster.nodes[2].kill9().await;
    cluster.nodes[..2].iter().for_each(|node| damage(node, 2));
    cluster.nodes[1].restart().await;
    until("the group has a quorum", async || {
        publish(&api, "other", 110).await.is_ok()
    })
    .await;
    assert!(cluster[0].has_logged(&["damaged batch found"]) && cluster[1].has_logged(&["received a snapshot"]));
    cluster.nodes[2].restart().await;
    assert_eq!(assert_healed(cluster, &Vec::from_iter(1..=COUNT)).await, 0);
}
