//! A pooled group is split when its cluster grows.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, ClientConfig, Message};

use crate::harness::{Cluster, Options, until};

#[tokio::test(flavor = "multi_thread")]
async fn streams_of_one_group_spread_over_five_nodes_while_publishing() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    let names = Vec::from_iter((0..8).map(|n| format!("s{n}")));
    for name in &names {
        super::operations::create(
            &client,
            StreamSpec {
                name: name.clone(),
                replicas: 3,
                ..StreamSpec::default()
            },
        )
        .await;
    }
    let groups = async || {
        let all = client.cluster_report(None, Vec::new()).await.unwrap().groups;
        Vec::from_iter(all.into_iter().filter(|group| group.shards > 0))
    };
    assert_eq!(groups().await.len(), 1);

    cluster.join().await;
    cluster.join().await;
    let mut published = 0;
    until("every node has shards, and several lead them", async || {
        let publishes = names.iter().map(|name| {
            client.publish(
                name,
                vec![Message {
                    message_id: Some(published.to_string()),
                    ..Message::new(name, "x")
                }],
                None,
            )
        });
        join_all(publishes).await.into_iter().for_each(|ack| drop(ack.unwrap()));
        published += 1;
        let groups = groups().await;
        let nodes = BTreeSet::from_iter(
            groups
                .iter()
                .flat_map(|group| &group.replicas)
                .map(|replica| &replica.node_name),
        );
        let leaders = BTreeSet::from_iter(groups.iter().filter_map(|group| group.leader_node));
        groups.iter().all(|group| group.shards == 2) && nodes.len() == 5 && leaders.len() >= 3
    })
    .await;
    cluster.wait().settled().await;
    let api = cluster[4].api().await;
    for name in &names {
        assert_eq!(api.read_all(name).await.unwrap().len(), published, "{name}");
    }
}
