//! Per-message TTLs. Messages expire identically on every replica, regardless of node failures.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mainstem::client::proto::Consistency;
use mainstem::client::{BucketSettings, Client, ClientConfig, Start};

use crate::harness::{Cluster, Node, Options, receive_timeout, until};

fn client_of(addresses: Vec<String>) -> Client {
    Client::new(ClientConfig::new(addresses)).unwrap()
}

/// Returns the shard, sequence and subject of every message in one node's replicas.
pub async fn read_replica(address: &str, stream: &str) -> Vec<(u32, u64, String)> {
    let client = client_of(vec![address.to_owned()]).with_consistency(Consistency::Local);
    let reader = client.reader(stream).from(Start::Beginning).stop_at_tail();
    let mut reader = reader.open().await.unwrap();
    let mut found = Vec::new();
    while let Some(message) = reader.next().await.unwrap() {
        found.push((message.shard, message.sequence, message.subject));
    }
    found.sort();
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_on_all_replicas_across_crashes() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let settings = BucketSettings {
        replicas: 3,
        shards: 2,
        ..BucketSettings::default()
    };
    client.create_bucket("state", settings).await.unwrap();
    let mut watch = client.bucket("state").watch(">", false).await.unwrap();
    // Use a TTL that is long enough for a heavily loaded machine.
    let (ttl, begun) = (Duration::from_secs(15), Instant::now());
    let clients: Vec<_> = cluster.addresses().into_iter().map(|at| client_of(vec![at])).collect();
    for (n, client) in (0..30).zip(clients.iter().cycle()) {
        let bucket = client.bucket("state");
        let bucket = if n < 20 { bucket.with_ttl(ttl) } else { bucket };
        bucket.put(&format!("k.{n}"), "here").await.unwrap();
    }
    let keys = client.bucket("state").keys().await.unwrap().len();
    assert!(keys == 30 || begun.elapsed() > ttl, "{keys}");
    // Overwriting a key without a TTL cancels its expiry.
    client.bucket("state").put("k.0", "for good").await.unwrap();
    let leader = cluster.wait().leader("KV_state").await;
    cluster.kill(leader).await;
    // Keep the node offline while the keys expire.
    until("the expired keys are deleted", async || {
        client.bucket("state").keys().await.is_ok_and(|keys| keys.len() == 11)
    })
    .await;
    cluster.nodes[leader].restart().await;
    cluster.wait().healthy().await;
    let expected = read_replica(&cluster.addresses()[0], "KV_state").await;
    assert_eq!(expected.len(), 30, "11 values and 19 markers");
    for address in &cluster.addresses()[1..] {
        until("the replicas are identical", async || {
            read_replica(address, "KV_state").await == expected
        })
        .await;
    }
    // The watcher sees each expiry exactly once.
    let mut ended: BTreeMap<String, u32> = BTreeMap::new();
    while let Ok(Ok(Some(entry))) = tokio::time::timeout(receive_timeout(ended.len(), 19), watch.next()).await {
        if entry.value.is_none() {
            *ended.entry(entry.key).or_default() += 1;
        }
    }
    assert_eq!(ended.len(), 19, "{ended:?}");
    assert!(
        ended.values().all(|times| *times == 1) && !ended.contains_key("k.0"),
        "{ended:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn ttl_from_the_command_line() {
    let node = Node::start(Options::plain()).await;
    let says = |line: &str| node.cli_output(line);
    says("stream create news");
    let refused = says("pub news first --ttl 1s");
    assert!(
        refused.contains("HEADER_NOT_ALLOWED") && refused.contains("--allow-ttl"),
        "{refused}"
    );
    assert!(says("stream edit news --delete-marker-ttl 1h").contains("--allow-ttl"));
    says("stream edit news --allow-ttl --delete-marker-ttl 1h");
    let info = says("stream info news");
    assert!(
        info.contains("per-message TTL") && info.contains("delete markers"),
        "{info}"
    );
    let wrong = says("pub news first -H Mainstem-TTL:soon");
    assert!(wrong.contains("BAD_MESSAGE") && wrong.contains("90s"), "{wrong}");
    says("pub news first --ttl 500ms");
    says("pub news second");
    until("the first message expires", async || {
        let all = says("sub news");
        assert!(all.contains("second"), "{all}");
        !all.contains("first")
    })
    .await;
    says("kv create sessions");
    says("kv put sessions user.1 online --ttl 500ms");
    until("the key expires", async || {
        says("kv get sessions user.1").contains("has no value")
    })
    .await;
    assert!(says("kv history sessions user.1").contains("(removed)"));
    assert_eq!(says("kv put sessions user.1 again --create"), "3\n");
}
