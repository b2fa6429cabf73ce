//! Full disks in a cluster.

use std::time::Duration;

use mainstem::client::{Client, ClientConfig, Message};

use crate::harness::{Cluster, Options, random_bytes, until};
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

/// Starts three nodes with the stream `s`. Returns the followers of that stream, and a client of its leader.
async fn start_with_small_reserve() -> (Cluster, [usize; 2], Client) {
    let options = Options::faulty()
        .flag("--storage-min-free", "16MiB")
        .flag("--storage-payload-min", "0")
        .flag("--storage-space-interval", "10ms")
        .flag("--storage-flush-interval", "200ms")
        .flag("--storage-reclaim-interval", "200ms");
    let mut cluster = Cluster::start(3, options).await;
    create_replicated(&Client::new(ClientConfig::new(cluster.addresses())).unwrap()).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    let mut config = ClientConfig::new([cluster[leader].client_addr()]);
    config.retry_for = Duration::ZERO;
    (cluster, [1, 2].map(|n| (leader + n) % 3), Client::new(config).unwrap())
}

/// Publishes 500 kB, or returns the reason of the error.
async fn publish_large(client: &Client) -> Result<(), String> {
    let sent = client
        .publish("s", vec![Message::new("s", random_bytes(500_000))], None)
        .await;
    sent.map(drop).map_err(|error| error.reason)
}

#[tokio::test(flavor = "multi_thread")]
async fn full_follower_restarts_and_applies_a_purge() {
    let (mut cluster, [full, _], client) = start_with_small_reserve().await;
    cluster[full].faults("space 26000000");
    for _ in 0..60 {
        until("a message is stored", async || publish_large(&client).await.is_ok()).await;
    }
    assert!(cluster[full].is_running(), "{}", cluster[full].log());
    cluster.kill(full).await;
    cluster[full].options.run.push("space 8000000".into());
    cluster[full].restart().await;
    cluster[full].cli_output("stream purge s --keep 1 --yes");
    let api = cluster[full].api().await;
    until("the follower has freed space", async || {
        !api.info().await.unwrap().alarms.contains(&"disk_low".into())
    })
    .await;
    cluster.wait().healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_commits_when_both_followers_are_full() {
    let (cluster, followers, client) = start_with_small_reserve().await;
    for _ in 0..36 {
        until("a message is stored", async || publish_large(&client).await.is_ok()).await;
    }
    for follower in followers {
        cluster[follower].faults("space 8000000");
    }
    until("publishes are rejected", async || {
        publish_large(&client).await == Err("DISK_LOW".into())
    })
    .await;
    cluster[0].cli_output("stream purge s --yes");
    until("publishes are accepted", async || publish_large(&client).await.is_ok()).await;
}
