//! A node with a full disk transfers its leadership to other nodes.

use std::time::Duration;

use mainstem::client::{Client, ClientConfig, Message};

use crate::harness::{Cluster, Options, until};
use crate::membership::operations::create_replicated;

/// Publishers see no errors from one full disk out of three, whichever node they use.
#[tokio::test(flavor = "multi_thread")]
async fn one_full_disk_causes_no_publish_errors() {
    let options = Options::faulty().flag("--storage-min-free", "64MiB");
    let mut cluster = Cluster::start(3, options).await;
    let all = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&all).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    // Publish through the full node, without retries.
    let mut config = ClientConfig::new([cluster[leader].client_addr()]);
    config.learn_nodes = false;
    config.retry_for = Duration::ZERO;
    let here = Client::new(config).unwrap();
    let publish = async || {
        let sent = here
            .publish("s", vec![Message::new("s", vec![b'x'; 1_000])], None)
            .await;
        sent.expect("another node stores the message");
    };
    cluster[leader].faults("space 60000000");
    until("another node leads", async || {
        publish().await;
        cluster.wait().leader("s").await != leader
    })
    .await;
    for _ in 0..20 {
        publish().await;
    }
    until("the full node leads no replicated group", async || {
        let nodes = all.nodes(false).await.unwrap();
        let full = nodes.iter().find(|node| node.node_id == leader as u64 + 1).unwrap();
        let report = all.cluster_report(None, Vec::new()).await.unwrap();
        let mut groups = report.groups.iter().filter(|group| group.replicas.len() > 1);
        full.alarms == ["disk_low"] && groups.all(|group| group.leader_node != Some(full.node_id))
    })
    .await;
}
