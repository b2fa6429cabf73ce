//! Every replica has lost the same batch.

use super::{COUNT, accept_loss, assert_healed, damage, filled_cluster, publish, run, stop};
use crate::harness::{Node, until};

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
async fn replayed_entry_waits_until_the_loss_is_accepted() {
    let mut cluster = filled_cluster(true).await;
    for node in &cluster.nodes {
        damage(node, 2);
        damage(node, 7);
    }
    let api = cluster[0].api().await;
    assert_eq!(api.read_all("s").await.unwrap_err().reason, "DAMAGED");
    // The entry cannot be rejected while a replica is offline, because that replica may have a good copy.
    stop(&mut cluster.nodes[2..]).await;
    let trimming = tokio::spawn(async move { publish(&api, "s", COUNT + 1).await });
    let is_blocked = |node: &Node| node.has_logged(&["waits for a damaged batch"]);
    until("two replicas are blocked", async || {
        cluster.nodes[..2].iter().all(is_blocked)
    })
    .await;
    trimming.abort();
    for node in &mut cluster.nodes[..2] {
        node.kill9().await;
    }
    cluster.start_all().await;
    until("the third replica is blocked", async || is_blocked(&cluster[2])).await;
    for node in &cluster.nodes {
        let api = node.api().await;
        until("a read reports the cause", async || {
            format!("{:?}", api.get("s", 0, 3).await).contains("needs the damaged batch")
        })
        .await;
    }
    accept_loss(&cluster[1], &[2, 7]);
    let expected: Vec<_> = (1..=COUNT + 1).filter(|n| ![2, 7].contains(n)).collect();
    assert_eq!(assert_healed(cluster, &expected).await, 0);
}
