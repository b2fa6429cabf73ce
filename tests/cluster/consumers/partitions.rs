//! Consumers while some of a stream's shard leaders are unreachable.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstem::client::proto::{AckPolicy, ConsumerSharing, ConsumerSpec, RetentionPolicy, StreamSpec};
use mainstem::client::{Client, ClientConfig};

use crate::consumers::{client_of, number, publish, stream};
use crate::harness::net::Flow;
use crate::harness::{Cluster, Node, Options, TIMEOUT, until};

fn spec(name: &str) -> ConsumerSpec {
    ConsumerSpec {
        name: name.into(),
        ..ConsumerSpec::default()
    }
}

/// Creates a single-shard stream with three replicas and a consumer. Also returns the index of the leader's node.
async fn on_every_node(cluster: &mut Cluster) -> (Client, usize) {
    let client = client_of(cluster.addresses());
    client.create_stream(stream(1, 3)).await.unwrap();
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("jobs").await;
    client.create_consumer("jobs", spec("c")).await.unwrap();
    (client, leader)
}

/// Creates a stream with unreplicated shards and a consumer. Also returns the node of the first shard, and another node
/// that hosts a shard.
async fn spread(cluster: &mut Cluster, stream: StreamSpec) -> (Client, usize, usize) {
    let client = client_of(cluster.addresses());
    client.create_stream(stream).await.unwrap();
    cluster.wait().settled().await;
    let shards = client.get_stream("jobs").await.unwrap().shards;
    let leaders: Vec<u64> = shards.iter().filter_map(|shard| shard.leader_node).collect();
    let other = leaders.iter().find(|leader| **leader != leaders[0]);
    client.create_consumer("jobs", spec("c")).await.unwrap();
    let other = *other.expect("the shards are on several nodes");
    (client, leaders[0] as usize - 1, other as usize - 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn client_leaves_a_partitioned_follower() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let (client, leader) = on_every_node(&mut cluster).await;
    let near = (leader + 1) % 3;
    let mut addresses = cluster.addresses();
    addresses.rotate_left(near);
    let config = ClientConfig::new(addresses);
    let mut consumer = Client::new(config).unwrap().consumer("jobs", "c").open().await.unwrap();
    publish(&client, 0..1).await;
    consumer.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();
    cluster.isolate(near, Flow::Held);
    let others = client_of(vec![cluster.nodes[leader].client_addr()]);
    publish(&others, 1..2).await;
    let next = tokio::time::timeout(Duration::from_secs(40), consumer.next()).await;
    let message = next
        .expect("the message is delivered through another node")
        .unwrap()
        .unwrap();
    assert_eq!(number(&message.payload), 1);
    message.ack_confirmed().await.unwrap();
}

/// A partitioned leader that clients can still reach must not keep reporting that there are no messages.
#[tokio::test(flavor = "multi_thread")]
async fn client_leaves_a_partitioned_leader() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let (client, leader) = on_every_node(&mut cluster).await;
    let mut addresses = cluster.addresses();
    addresses.rotate_left(leader);
    let mut consumer = client_of(addresses).consumer("jobs", "c").open().await.unwrap();
    publish(&client, 0..1).await;
    let first = consumer.next().await.unwrap().unwrap();
    cluster.isolate(leader, Flow::Held);
    first.ack();
    let others = client_of(vec![cluster.nodes[(leader + 1) % 3].client_addr()]);
    publish(&others, 1..2).await;
    let next = async {
        loop {
            let message = consumer.next().await.unwrap().unwrap();
            if number(&message.payload) == 1 {
                return message;
            }
        }
    };
    let next = tokio::time::timeout(Duration::from_secs(40), next).await;
    next.expect("the message is delivered through another node")
        .ack_confirmed()
        .await
        .unwrap();
}

/// A pending request of a closed client must not receive messages.
#[tokio::test(flavor = "multi_thread")]
async fn closed_client_claims_no_messages() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let (client, leader) = on_every_node(&mut cluster).await;
    client
        .create_consumer("jobs", super::delivery::long_ack_wait("patient"))
        .await
        .unwrap();
    let far = client_of(vec![cluster.nodes[(leader + 1) % 3].client_addr()]);
    for n in 0..30 {
        let mut consumer = far.consumer("jobs", "patient").open().await.unwrap();
        publish(&client, n..n + 1).await;
        let next = tokio::time::timeout(TIMEOUT, consumer.next()).await;
        let message = next.expect("no closed client holds the message").unwrap().unwrap();
        assert_eq!(number(&message.payload), n);
        message.ack_confirmed().await.unwrap();
        consumer.close().await.unwrap();
    }
}

/// A shard that missed a consumer update must apply it as soon as it is reachable, without waiting for another update.
#[tokio::test(flavor = "multi_thread")]
async fn offline_shard_applies_missed_consumer_update() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let (client, first, offline) = spread(&mut cluster, stream(6, 1)).await;
    cluster.pause(offline);
    let others = client_of(vec![cluster.nodes[first].client_addr()]);
    let paused = ConsumerSpec {
        paused_until_us: Some(u64::MAX / 2),
        ..spec("c")
    };
    let paths = vec!["paused_until_us".to_owned()];
    let missed = others.update_consumer("jobs", paused, paths).await.unwrap_err();
    assert_eq!(missed.reason, "NOT_SETTLED");
    cluster.resume(offline);
    until("all shards are paused", async || {
        publish(&client, 0..70).await;
        let wait = Duration::from_millis(200);
        let given = client.pull("jobs", "c", 1_000, wait).await.unwrap();
        given.is_empty()
    })
    .await;
}

/// Removes a consumer while a node that leads some of the shards is paused.
async fn remove_consumer_while_node_is_paused() -> (Cluster, Client) {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let interest = StreamSpec {
        retention: RetentionPolicy::Interest.into(),
        ..stream(6, 1)
    };
    let (client, first, offline) = spread(&mut cluster, interest).await;
    publish(&client, 0..70).await;
    cluster.pause(offline);
    let others = client_of(vec![cluster.nodes[first].client_addr()]);
    others.delete_consumer("jobs", "c").await.unwrap();
    assert!(others.list_consumers("jobs").await.unwrap().is_empty());
    cluster.resume(offline);
    (cluster, client)
}

async fn kept(client: &Client) -> u64 {
    let shards = client.get_stream("jobs").await.unwrap().shards;
    shards.iter().map(|shard| shard.messages).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn recreated_consumer_receives_all_messages() {
    let (_cluster, client) = remove_consumer_while_node_is_paused().await;
    until("it is created in all shards", async || {
        client.create_consumer("jobs", spec("c")).await.is_ok()
    })
    .await;
    let mut consumer = client.consumer("jobs", "c").open().await.unwrap();
    publish(&client, 100..170).await;
    let mut got = BTreeSet::new();
    while !(100..170).all(|number| got.contains(&number)) {
        let message = consumer.next().await.unwrap().unwrap();
        got.insert(number(&message.payload));
        message.ack();
    }
    consumer.close().await.unwrap();
    until("all is acknowledged", async || kept(&client).await == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_shard_drops_removed_consumer() {
    let (_cluster, client) = remove_consumer_while_node_is_paused().await;
    until("no messages are retained for the removed consumer", async || {
        kept(&client).await == 0
    })
    .await;
}

/// Without acks, delivered messages are complete, so the client must keep its buffer when its session ends.
#[tokio::test(flavor = "multi_thread")]
async fn no_ack_client_keeps_buffer_across_sessions() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let (client, _) = on_every_node(&mut cluster).await;
    let once = ConsumerSpec {
        sharing: ConsumerSharing::Exclusive.into(),
        ack: AckPolicy::None.into(),
        ..spec("once")
    };
    client.create_consumer("jobs", once.clone()).await.unwrap();
    publish(&client, 0..50).await;
    let mut consumer = client.consumer("jobs", "once").open().await.unwrap();
    let done = async |count| {
        let shards = client.get_consumer("jobs", "once").await.unwrap().shards;
        shards[0].acknowledged == count
    };
    until("all are sent", async || done(50).await).await;
    let edited = ConsumerSpec {
        description: "edited".into(),
        ..once
    };
    let paths = vec!["description".to_owned()];
    client.update_consumer("jobs", edited, paths).await.unwrap();
    publish(&client, 50..51).await;
    until("the next session has begun", async || done(51).await).await;
    for n in 0..51 {
        assert_eq!(number(&consumer.next().await.unwrap().unwrap().payload), n);
    }
}

/// The application acks in time, but the ack cannot be sent until after the ack wait has expired.
#[tokio::test(flavor = "multi_thread")]
async fn message_acked_during_outage_is_not_redelivered() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(1, 3)).await.unwrap();
    let short = ConsumerSpec {
        ack_wait_us: Some(3_000_000),
        ..spec("c")
    };
    client.create_consumer("jobs", short).await.unwrap();
    publish(&client, 0..1).await;
    let mut consumer = client.consumer("jobs", "c").open().await.unwrap();
    let message = consumer.next().await.unwrap().unwrap();
    for node in 0..3 {
        cluster.kill(node).await;
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    let confirmed = tokio::spawn(message.ack_confirmed());
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.nodes.iter_mut().for_each(Node::launch);
    confirmed.await.unwrap().unwrap();
    publish(&client, 1..2).await;
    assert_eq!(number(&consumer.next().await.unwrap().unwrap().payload), 1);
}

/// The first shard records the holder. An error would make the client retry and release the next holder too.
#[tokio::test(flavor = "multi_thread")]
async fn release_succeeds_while_a_shard_is_offline() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let (_, first, offline) = spread(&mut cluster, stream(6, 1)).await;
    let client = client_of(vec![cluster.nodes[first].client_addr()]);
    let exclusive = ConsumerSpec {
        sharing: ConsumerSharing::Exclusive.into(),
        ..spec("one")
    };
    client.create_consumer("jobs", exclusive).await.unwrap();
    publish(&client, 0..7).await;
    let mut consumer = client.consumer("jobs", "one").open().await.unwrap();
    consumer.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();
    cluster.kill(offline).await;
    assert!(client.release_consumer("jobs", "one").await.unwrap().is_some());
}
