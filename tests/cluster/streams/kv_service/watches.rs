//! Watches with generated stubs.

use bytes::Bytes;
use mainstem::client::{BucketSettings, Client, ClientConfig, Purge};
use mainstem::wire::v1::key_value_service_client::KeyValueServiceClient;
use mainstem::wire::v1::{self, WatchStart};

use super::{delete, put, start};
use crate::harness::{Cluster, Failure, Node, Options, TIMEOUT, until};

struct Watch {
    responses: tonic::Streaming<v1::WatchKeysResponse>,
    cursor: Bytes,
}

impl Watch {
    /// Watches `k.*`, and reads the first response.
    async fn open(node: &Node, start: WatchStart, cursor: &[u8]) -> Result<Self, Failure> {
        let request = v1::WatchKeysRequest {
            bucket: "b".into(),
            filter: "k.*".into(),
            start: start.into(),
            cursor: cursor.to_vec().into(),
            ..Default::default()
        };
        let mut stub = KeyValueServiceClient::new(node.api().await.transport());
        let mut watch = Self {
            responses: stub.watch(request).await?.into_inner(),
            cursor: Bytes::new(),
        };
        assert!(watch.next().await?.entries.is_empty());
        Ok(watch)
    }

    async fn next(&mut self) -> Result<v1::WatchKeysResponse, Failure> {
        let response = tokio::time::timeout(TIMEOUT, self.responses.message())
            .await
            .unwrap()?
            .unwrap();
        self.cursor = response.cursor.clone();
        Ok(response)
    }

    /// Returns the entries until the watch has caught up, sorted, as `key=value` or `-key`.
    async fn catch_up(&mut self) -> Result<Vec<String>, Failure> {
        let mut entries = Vec::new();
        loop {
            let response = self.next().await?;
            entries.extend(response.entries.iter().map(|entry| {
                if entry.deleted {
                    format!("-{}", entry.key)
                } else {
                    format!("{}={}", entry.key, entry.value.escape_ascii())
                }
            }));
            if response.caught_up {
                entries.sort();
                return Ok(entries);
            }
        }
    }
}

async fn resume(node: &Node, cursor: &[u8]) -> Result<Vec<String>, Failure> {
    Watch::open(node, WatchStart::Unspecified, cursor)
        .await?
        .catch_up()
        .await
}

#[tokio::test]
async fn watch_delivers_a_snapshot_and_changes_until_a_purge() {
    let (node, http, client) = start("history=5").await;
    for (key, value) in [("k.a", "1"), ("k.a", "2"), ("k.b", "3"), ("other", "4")] {
        put(&http, key, value).await.ok();
    }
    delete(&http, "k.b").await.ok();
    assert_eq!(resume(&node, b"").await.unwrap(), ["k.a=2"]);
    let mut history = Watch::open(&node, WatchStart::History, b"").await.unwrap();
    assert_eq!(history.catch_up().await.unwrap(), ["-k.b", "k.a=1", "k.a=2", "k.b=3"]);
    let mut new = Watch::open(&node, WatchStart::New, b"").await.unwrap();
    assert!(new.catch_up().await.unwrap().is_empty());
    put(&http, "k.c", "5").await.ok();
    until("the change arrives", async || {
        new.next().await.unwrap().entries.iter().any(|entry| entry.key == "k.c")
    })
    .await;
    assert_eq!(resume(&node, &new.cursor[1..]).await.unwrap_err().reason, "BAD_CURSOR");
    client.purge_stream("KV_b", Purge::default()).await.unwrap();
    assert_eq!(resume(&node, &new.cursor).await.unwrap_err().reason, "WATCH_EXPIRED");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_on_another_node_during_and_after_its_snapshot() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    client
        .create_bucket("b", BucketSettings::new().history(5).shards(2).replicas(3))
        .await
        .unwrap();
    let bucket = client.bucket("b");
    for (key, value) in [("k.a", "old"), ("k.a", "1"), ("k.b", "2")] {
        bucket.put(key, value).await.unwrap();
    }
    bucket.delete("k.b", None).await.unwrap();
    let (mut during, mut after) = (Bytes::new(), Bytes::new());
    until("the watch catches up", async || {
        let Ok(mut watch) = Watch::open(&cluster.nodes[0], WatchStart::Unspecified, b"").await else {
            return false;
        };
        during = watch.cursor.clone();
        let is_caught_up = watch.catch_up().await.is_ok();
        after = watch.cursor;
        is_caught_up
    })
    .await;
    cluster.kill(0).await;
    bucket.put("k.c", "3").await.unwrap();
    bucket.delete("k.c", None).await.unwrap();
    for (cursor, expected) in [(during, "-k.c k.a=1 k.c=3"), (after, "-k.c k.c=3")] {
        until("the watch resumes", async || {
            let entries = resume(&cluster.nodes[1], &cursor).await;
            entries
                .inspect(|entries| assert_eq!(entries.join(" "), expected))
                .is_ok()
        })
        .await;
    }
}
