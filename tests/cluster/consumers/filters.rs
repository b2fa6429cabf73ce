//! Filtered consumers: the cost of messages that do not match, and the reported backlog.

use std::time::Duration;

use mainstem::client::proto::{ConsumerShard, ConsumerSharing, ConsumerSpec, Limits, StreamSpec};
use mainstem::client::{Client, Consumer, Message};

use super::{client_of, publish, says, stream};
use crate::harness::{Cluster, Node, Options, until};

async fn create(client: &Client, name: &str, filters: &[&str], sharing: ConsumerSharing) {
    let spec = ConsumerSpec {
        name: name.into(),
        filters: filters.iter().map(|filter| filter.to_string()).collect(),
        sharing: sharing.into(),
        ..ConsumerSpec::default()
    };
    client.create_consumer("jobs", spec).await.unwrap();
}

async fn send(client: &Client, subject: &str, count: usize) {
    let publisher = client.publisher("jobs").open().await.unwrap();
    publisher
        .send_all(&vec![Message::new(subject, "x"); count])
        .await
        .unwrap();
    publisher.close().await.unwrap();
}

/// Acknowledges the next message, and returns its sequence.
async fn take(consumer: &mut Consumer) -> u64 {
    let next = tokio::time::timeout(Duration::from_secs(30), consumer.next()).await;
    let message = next.expect("a message arrives in time").unwrap().unwrap();
    let sequence = message.sequence;
    message.ack_confirmed().await.unwrap();
    sequence
}

async fn shard(client: &Client, name: &str) -> ConsumerShard {
    client.get_consumer("jobs", name).await.unwrap().shards.remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn non_matching_messages_cost_no_log_entries() {
    const CONSUMERS: u64 = 30;
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let mut consumers = Vec::new();
    for n in 0..CONSUMERS {
        let sharing = [ConsumerSharing::Shared, ConsumerSharing::Keyed][n as usize % 2];
        create(&client, &format!("c{n}"), &[&format!("jobs.{n}.*")], sharing).await;
        consumers.push(client.consumer("jobs", format!("c{n}")).open().await.unwrap());
    }
    let publisher = client.publisher("jobs").open().await.unwrap();
    // The first round makes sure that every session has reached the leader.
    let mut proposals = Vec::new();
    for _ in 0..2 {
        for (n, consumer) in consumers.iter_mut().enumerate() {
            let message = Message::new(format!("jobs.{n}.x"), "x");
            let ack = publisher.publish(&message).await.unwrap().await.unwrap();
            assert_eq!(Some(take(consumer).await), ack.sequence);
        }
        proposals.push(node.metric("mainstem_raft_proposals_total").await);
    }
    let entries = proposals[1] - proposals[0];
    assert!(entries <= 4.0 * CONSUMERS as f64, "{entries} entries");

    let idle = shard(&client, "c0").await;
    assert_eq!(
        (idle.next, idle.ack_floor, idle.backlog),
        (idle.tail, idle.tail, Some(0))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_skips_no_matching_message() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(1, 3)).await.unwrap();
    create(&client, "rare", &["jobs.rare"], ConsumerSharing::Shared).await;
    let mut consumer = client.consumer("jobs", "rare").open().await.unwrap();
    for node in 0..3 {
        send(&client, "jobs.other", 2_000).await;
        cluster[node].kill9().await;
        send(&client, "jobs.rare", 1).await;
        send(&client, "jobs.other", 10).await;
        assert_eq!(take(&mut consumer).await, node as u64 * 2_011 + 2_001);
        cluster[node].restart().await;
        cluster.wait().healthy().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_counts_only_undelivered_matching_messages() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let consumers: [(&str, &[&str]); 4] = [
        ("all", &[]),
        ("one", &["jobs.1"]),
        ("same", &["jobs.1"]),
        ("two", &["jobs.1", "*.2"]),
    ];
    for (name, filters) in consumers {
        create(&client, name, filters, ConsumerSharing::Shared).await;
    }
    let assert_backlogs = async |expected: [u64; 4]| {
        let listed = client.list_consumers("jobs").await.unwrap();
        for ((listed, (name, _)), expected) in listed.iter().zip(consumers).zip(expected) {
            for report in [&listed.shards[0], &shard(&client, name).await] {
                assert_eq!(
                    (report.backlog, report.backlog_is_upper_bound),
                    (Some(expected), false),
                    "{name}"
                );
            }
        }
    };
    publish(&client, 0..700).await;
    assert_backlogs([700, 100, 100, 200]).await;

    // The call claims all 700 sequences, and returns those after the third match.
    let taken = client.pull("jobs", "one", 3, Duration::ZERO).await;
    assert_eq!(taken.unwrap().len(), 3);
    assert_backlogs([700, 97, 100, 200]).await;

    says(&node, "stream purge jobs --filter jobs.2 --yes");
    assert_backlogs([600, 97, 100, 100]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn min_behind_counts_only_matching_messages() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    create(&client, "w", &["jobs.a"], ConsumerSharing::Shared).await;
    send(&client, "jobs.b", 100).await;
    send(&client, "jobs.a", 1).await;
    send(&client, "jobs.b", 100).await;
    let mut overflow = client.consumer("jobs", "w").min_behind(50).open().await.unwrap();
    let early = tokio::time::timeout(Duration::from_secs(1), overflow.next()).await;
    assert!(early.is_err(), "one matching message is below the threshold of 50");

    send(&client, "jobs.a", 50).await;
    assert_eq!([take(&mut overflow).await, take(&mut overflow).await], [101, 202]);
    until("the backlog is below the threshold", async || {
        shard(&client, "w").await.backlog == Some(49)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_deleted_before_delivery_are_reported_as_skipped() {
    let mut node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    let limits = Some(Limits {
        max_messages: Some(4),
        ..Limits::default()
    });
    client
        .create_stream(StreamSpec { limits, ..stream(1, 1) })
        .await
        .unwrap();
    create(&client, "w", &[], ConsumerSharing::Shared).await;
    send(&client, "jobs.a", 7).await;
    assert_eq!(shard(&client, "w").await.skipped, 3);

    client.delete_message("jobs", 0, 5).await.unwrap();
    let taken = client.pull("jobs", "w", 10, Duration::ZERO).await;
    assert_eq!(taken.unwrap().len(), 3);
    node.kill9().await;
    node.restart().await;
    assert_eq!(shard(&client_of(vec![node.client_addr()]), "w").await.skipped, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn nak_of_last_attempt_creates_dead_letter_immediately() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    says(&node, "consumer create jobs w --filter jobs.1 --max-deliver 1");
    publish(&client, 0..7).await;
    says(&node, "consume jobs w --exec false --retry-after 1h");
    let report = shard(&client, "w").await;
    assert_eq!((report.dead_letters, report.pending), (1, 0));
}
