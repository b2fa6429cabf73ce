//! Slow and hung fsyncs.

use std::time::{Duration, Instant};

use mainstem::client::{Client, ClientConfig, Message, Start};

use crate::harness::{Cluster, Options, random_bytes};
use crate::membership::operations::create_replicated;

/// Followers keep responding during an fsync, so the leader keeps its leadership and serves reads.
#[tokio::test(flavor = "multi_thread")]
async fn slow_disks_cause_only_latency() {
    let mut cluster = Cluster::start(3, Options::faulty()).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&client).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    let (mut sent, mut term) = (0, None);
    // Slow down one follower, then the leader too, then all nodes.
    for (delay_ms, slow) in [(50, 1), (200, 1), (500, 2), (50, 3), (200, 3), (500, 3)] {
        for i in 0..slow {
            cluster[(leader + 1 + 2 * i) % 3].faults(&format!("sync-delay-us {}", delay_ms * 1_000));
        }
        let begun = Instant::now();
        let publisher = client.publisher("s").open().await.unwrap();
        // Publish continuously, so that an fsync is always pending.
        let mut acks = Vec::new();
        while begun.elapsed() < Duration::from_millis(2 * delay_ms) {
            acks.push(publisher.publish(&Message::new("s", "x")).await.unwrap());
            let page = client.fetch("s", Start::Sequence(sent + 1), Vec::new(), 1).await;
            page.expect("the read must wait instead of failing");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for ack in acks {
            let ack = ack.await.expect("the publish must wait instead of failing");
            sent += 1;
            assert_eq!(ack.sequence, Some(sent));
            assert_eq!(
                *term.get_or_insert(ack.term),
                ack.term,
                "the leader changed with {slow} disks that sync in {delay_ms} ms"
            );
        }
        publisher.close().await.unwrap();
    }
    assert_eq!(cluster.wait().leader("s").await, leader);
}

/// No replica is faster than the leader, so taking the leader out of service would only cause errors.
#[tokio::test(flavor = "multi_thread")]
async fn equally_slow_disks_keep_their_leader() {
    let mut cluster = Cluster::start(3, Options::faulty()).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&client).await;
    cluster.wait().settled().await;
    let publish = async || client.publish("s", vec![Message::new("s", "x")], None).await.unwrap()[0].term;
    let term = publish().await;
    (0..3).for_each(|node| cluster.slow_disk(node, Duration::from_millis(3_500)));
    assert_eq!(publish().await, term);
    (0..3).for_each(|node| cluster.slow_disk(node, Duration::ZERO));
    assert_eq!(publish().await, term);
}

/// The followers' disks form a quorum, so the leader would otherwise keep its leadership without ever responding.
#[tokio::test(flavor = "multi_thread")]
async fn hung_disk_triggers_a_leadership_transfer() {
    let mut cluster = Cluster::start(3, Options::faulty()).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&client).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    cluster[leader].faults("sync-delay-us 600000000");
    let publisher = client.publisher("s").open().await.unwrap();
    let begun = Instant::now();
    let mut sent = 0;
    while cluster.wait().leader("s").await == leader {
        assert!(
            begun.elapsed() < Duration::from_secs(60),
            "the node with the stuck disk still leads"
        );
        let ack = publisher.publish(&Message::new("s", "x")).await.unwrap().await;
        sent += 1;
        assert_eq!(
            ack.expect("the publish must wait instead of failing").sequence,
            Some(sent)
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let ack = publisher.publish(&Message::new("s", "x")).await.unwrap().await;
    assert_eq!(ack.unwrap().sequence, Some(sent + 1));
    // A client that knows only the hung node is still served, through the other nodes.
    let mut only = ClientConfig::new([cluster.addresses().swap_remove(leader)]);
    only.learn_nodes = false;
    let only = Client::new(only).unwrap();
    let publisher = only.publisher("s").open().await.unwrap();
    let ack = publisher.publish(&Message::new("s", "x")).await.unwrap().await;
    assert_eq!(ack.unwrap().sequence, Some(sent + 2));
    let page = only.fetch("s", Start::Sequence(sent + 2), Vec::new(), 1).await.unwrap();
    assert_eq!(page.messages.len(), 1);
}

/// The log keeps syncing, but apply stalls once the state's write buffers are full.
#[tokio::test(flavor = "multi_thread")]
async fn hung_state_disk_triggers_a_leadership_transfer() {
    let options = Options::faulty().flag("--storage-state-write-buffer", "4MiB");
    // Batches in payload files would not fill the buffers.
    let options = options.flag("--storage-payload-min", "1GiB");
    let mut cluster = Cluster::start(3, options).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&client).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    cluster[leader].faults("sync-delay-us 600000000 /state/");
    let publisher = client.publisher("s").open().await.unwrap();
    for sequence in 1..=40 {
        let payload = random_bytes(512 << 10);
        let ack = publisher.publish(&Message::new("s", payload)).await.unwrap().await;
        assert_eq!(
            ack.expect("the publish must wait instead of failing").sequence,
            Some(sequence)
        );
    }
    assert!(cluster[leader].has_logged(&["the disk has not completed an fsync"]));
}

/// The logs keep up, so only the heartbeat responses show that the followers are as slow as the leader.
#[tokio::test(flavor = "multi_thread")]
async fn equally_slow_state_disks_keep_a_leader() {
    let options = Options::faulty().flag("--storage-state-write-buffer", "4MiB");
    let mut cluster = Cluster::start(3, options.flag("--storage-payload-min", "1GiB")).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&client).await;
    cluster.wait().settled().await;
    let publisher = client.publisher("s").open().await.unwrap();
    for node in &cluster.nodes {
        node.faults("sync-delay-us 10000000 /state/");
    }
    let publish = async {
        let (mut acks, mut terms) = (Vec::new(), Vec::new());
        let payload = random_bytes(512 << 10);
        for _ in 0..40 {
            acks.push(publisher.publish(&Message::new("s", payload.clone())).await.unwrap());
        }
        for ack in acks {
            terms.push(ack.await.expect("the publish must wait instead of failing").term);
        }
        terms
    };
    let recover = async {
        tokio::time::sleep(Duration::from_secs(9)).await;
        (0..3).for_each(|node| cluster.slow_disk(node, Duration::ZERO));
    };
    let (terms, ()) = tokio::join!(publish, recover);
    let last = client.publish("s", vec![Message::new("s", "x")], None).await.unwrap()[0].term;
    // One transfer is correct if the leader's write buffers filled up before those of both followers.
    assert!(last <= terms[0] + 1, "{terms:?}, then {last}");
}

/// Applying an entry waits only briefly for the local payload file, and then stores the batch inline.
#[tokio::test(flavor = "multi_thread")]
async fn hung_payload_file_of_the_leader_does_not_stop_acks() {
    const PAYLOAD_BYTES: usize = 100_000;
    let mut cluster = Cluster::start(3, Options::powered().flag("--storage-payload-min", "0")).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    create_replicated(&client).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("s").await;
    let publisher = client.publisher("s").open().await.unwrap();
    let payloads: Vec<Vec<u8>> = (0..20).map(|_| random_bytes(PAYLOAD_BYTES)).collect();
    for (n, payload) in payloads.iter().enumerate() {
        if n == 10 {
            let written = cluster[leader].metric("mainstem_storage_state_write_bytes_total").await;
            assert!(written < (10 * PAYLOAD_BYTES) as f64, "every batch was written twice");
            cluster[leader].faults("sync-delay-us 600000000 /payload/");
        }
        publisher
            .publish(&Message::new("s", payload.clone()))
            .await
            .unwrap()
            .await
            .unwrap();
    }
    assert!(!cluster[leader].has_logged(&["the disk has not completed an fsync"]));
    cluster.power_fail(&[leader], 1).await;
    cluster[leader].restart().await;
    let stored = super::verify::read_all(&cluster, leader, "s").await;
    assert!(stored.iter().map(|message| &message.record.payload).eq(&payloads));
}
