//! Watches, expiry of delete markers, and compaction.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _};
use mainstem::client::{Bucket, BucketSettings, Client, Purge, StreamConfig, Watch, WatchEvent, WatchFrom, reason};

use super::Proxy;
use crate::harness::{Node, Options, TIMEOUT, until};

const SECOND: Duration = Duration::from_secs(1);

async fn start(settings: BucketSettings) -> (Node, Client, Bucket) {
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    client.create_bucket("b", settings).await.unwrap();
    let bucket = client.bucket("b");
    (node, client, bucket)
}

async fn stored(client: &Client) -> u64 {
    let stream = client.bucket_stream("b").await.unwrap();
    stream.shards.iter().map(|shard| shard.messages).sum()
}

/// Returns the next event as `key=value`, `-key` or `caught up`.
async fn next(watch: &mut Watch) -> String {
    let event = tokio::time::timeout(TIMEOUT, watch.next_event()).await.unwrap();
    let WatchEvent::Entry(entry) = event.unwrap().unwrap() else {
        return "caught up".to_owned();
    };
    match entry.value {
        Some(value) => format!("{}={}", entry.key, String::from_utf8_lossy(&value)),
        None => format!("-{}", entry.key),
    }
}

async fn until_caught_up(watch: &mut Watch) -> Vec<String> {
    let mut events = Vec::new();
    loop {
        match next(watch).await {
            event if event == "caught up" => return events,
            event => events.push(event),
        }
    }
}

#[tokio::test]
async fn a_watch_begins_with_the_current_values() {
    for history in [1, 5] {
        let (_node, _client, bucket) = start(BucketSettings::new().history(history)).await;
        let mut of_empty = bucket.watch(">", false).await.unwrap();
        assert!(until_caught_up(&mut of_empty).await.is_empty());
        for (key, value) in [("f.a", "1"), ("f.a", "2"), ("f.b", "on"), ("other", "x")] {
            bucket.put(key, value).await.unwrap();
        }
        bucket.delete("f.b", None).await.unwrap();

        let mut watch = bucket.watch("f.*", false).await.unwrap();
        assert!(!watch.is_caught_up());
        assert_eq!(until_caught_up(&mut watch).await, ["f.a=2"]);
        assert!(watch.is_caught_up());
        let mut replay = bucket.watch_from("f.*", WatchFrom::History).await.unwrap();
        let retained = ["f.a=1", "f.a=2", "f.b=on", "-f.b"];
        let retained = if history == 1 {
            &[retained[1], retained[3]][..]
        } else {
            &retained
        };
        assert_eq!(until_caught_up(&mut replay).await, retained);
        assert_eq!(bucket.keys_matching("f.*").await.unwrap(), ["f.a"]);

        let changes = bucket.watch("f.*", true).await.unwrap();
        bucket.put("f.c", "3").await.unwrap();
        bucket.delete("f.a", None).await.unwrap();
        assert_eq!([next(&mut watch).await, next(&mut watch).await], ["f.c=3", "-f.a"]);
        let keys = changes.map_ok(|entry| entry.key).take(2);
        assert_eq!(keys.try_collect::<Vec<_>>().await.unwrap(), ["f.c", "f.a"]);
    }
}

/// More keys than one page of the subject index, in batches that mix live, replaced and removed keys.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_has_each_live_key_once() {
    let (_node, _client, bucket) = start(BucketSettings::new().history(3).shards(2)).await;
    let keys: Vec<String> = (0..5_000).map(|n| format!("k{n:04}")).collect();
    for value in ["old", "new"] {
        let puts = join_all(keys.iter().map(|key| bucket.put(key, value))).await;
        assert!(puts.iter().all(Result::is_ok));
    }
    let deletes = join_all(keys.iter().step_by(2).map(|key| bucket.delete(key, None))).await;
    assert!(deletes.iter().all(Result::is_ok));
    let mut events = until_caught_up(&mut bucket.watch(">", false).await.unwrap()).await;
    events.sort();
    let live = keys.iter().skip(1).step_by(2).map(|key| format!("{key}=new"));
    assert_eq!(events, live.collect::<Vec<_>>());
}

/// When a watch reports that it has caught up, it has every key, at least as new as when it was opened.
#[tokio::test(flavor = "multi_thread")]
async fn no_key_is_missing_or_stale_when_caught_up() {
    for history in [1, 2] {
        let (_node, _client, bucket) = start(BucketSettings::new().history(history)).await;
        let keys: Vec<String> = (0..20).map(|n| format!("k{n}")).collect();
        let write = async || join_all(keys.iter().map(|key| bucket.put(key, "v"))).await;
        let writer = async {
            loop {
                write().await;
            }
        };
        let watcher = async {
            for _ in 0..15 {
                let acknowledged = write().await;
                let mut watch = bucket.watch(">", false).await.unwrap();
                let mut seen = BTreeMap::new();
                while let Some(WatchEvent::Entry(entry)) = watch.next_event().await.unwrap() {
                    assert!(seen.insert(entry.key, entry.revision) < Some(entry.revision));
                }
                for (key, revision) in keys.iter().zip(acknowledged) {
                    assert!(seen[key] >= revision.unwrap(), "{key}");
                }
            }
        };
        tokio::select! {
            () = writer => {}
            () = watcher => {}
        }
    }
}

#[tokio::test]
async fn a_delete_marker_expires_with_the_history_of_its_key() {
    let (_node, client, bucket) = start(BucketSettings::new().history(5).marker_ttl(SECOND)).await;
    for key in ["kept", "deleted", "deleted", "purged", "recreated"] {
        bucket.put(key, "v").await.unwrap();
    }
    bucket.delete("recreated", None).await.unwrap();
    bucket.create("recreated", "again").await.unwrap();
    bucket.delete("deleted", None).await.unwrap();
    bucket.purge("purged").await.unwrap();
    until("the markers have expired", async || {
        assert_eq!(bucket.get("deleted").await.unwrap(), None);
        bucket.history("purged").await.unwrap().is_empty()
    })
    .await;
    assert!(bucket.history("deleted").await.unwrap().is_empty());
    assert_eq!(bucket.keys().await.unwrap(), ["kept", "recreated"]);
    bucket.create("deleted", "again").await.unwrap();
    // Creating it again succeeds, although the server has added metadata.
    let settings = BucketSettings::new().history(5).marker_ttl(SECOND);
    client.create_bucket("b", settings).await.unwrap();
}

#[tokio::test]
async fn markers_of_an_older_bucket_stay_until_it_is_compacted() {
    let settings = BucketSettings::new().history(5).marker_ttl(SECOND);
    let (_node, client, bucket) = start(settings.clone()).await;
    // As created by the first release: without metadata.
    let spec = StreamConfig::new("KV_b").build();
    client.update_stream(spec, vec!["metadata".into()], None).await.unwrap();
    client.create_bucket("b", settings).await.unwrap();
    bucket.put("kept", "v").await.unwrap();
    bucket.put("deleted", "v").await.unwrap();
    bucket.delete("deleted", None).await.unwrap();
    // Expires later than the delete marker would.
    bucket.with_ttl(SECOND).put("clock", "v").await.unwrap();
    until("the later key and its marker have expired", async || {
        bucket.history("clock").await.unwrap().is_empty()
    })
    .await;
    assert_eq!(bucket.history("deleted").await.unwrap().len(), 2);
    assert_eq!(bucket.compact().await.unwrap(), 1);
    assert_eq!(stored(&client).await, 1);
    assert_eq!(bucket.compact().await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_keeps_values_that_are_written_concurrently() {
    let (_node, client, bucket) = start(BucketSettings::new().history(2).shards(2)).await;
    let keys: Vec<String> = (0..2_400).map(|n| format!("k{n:04}")).collect();
    let deletes = join_all(keys.iter().map(|key| bucket.delete(key, None))).await;
    assert!(deletes.iter().all(Result::is_ok));
    let recreated: Vec<String> = keys.iter().step_by(60).cloned().collect();
    let writer = async {
        for key in &recreated {
            bucket.create(key, "v").await.unwrap();
        }
    };
    let (compacted, ()) = tokio::join!(bucket.compact(), writer);
    assert!(compacted.unwrap() >= (keys.len() - recreated.len()) as u64);
    assert_eq!(bucket.keys().await.unwrap(), recreated);
    // A recreated key may keep its marker as history.
    assert!(stored(&client).await <= 2 * recreated.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn create_succeeds_while_the_delete_marker_is_removed() {
    let (_node, client, bucket) = start(BucketSettings::new()).await;
    let stream = client.bucket_stream("b").await.unwrap().spec.unwrap().name;
    let mut revision = 0;
    for _ in 0..200 {
        bucket.delete("k", None).await.unwrap();
        let marker = Purge {
            before_sequence: Some(revision + 2),
            ..Purge::default()
        };
        let (created, purged) = tokio::join!(bucket.create("k", "v"), client.purge_stream(&stream, marker));
        purged.unwrap();
        revision = created.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_missed_a_marker_does_not_keep_the_key() {
    let (mut node, _, _) = start(BucketSettings::new().marker_ttl(SECOND)).await;
    let proxy = Proxy::to(&node).await;
    let bucket = proxy.client().bucket("b");
    for key in ["kept", "changed", "deleted"] {
        bucket.put(key, "1").await.unwrap();
    }
    let mut watch = bucket.watch(">", false).await.unwrap();
    assert_eq!(until_caught_up(&mut watch).await.len(), 3);
    let mut changes = bucket.watch(">", true).await.unwrap();
    let mut restart = async || {
        node.kill9().await;
        node.restart().await;
        proxy.retarget(&node);
    };
    // A watch reconnects only when it is polled.
    restart().await;
    bucket.delete("deleted", None).await.unwrap();
    bucket.put("changed", "2").await.unwrap();
    until("the marker has expired", async || {
        bucket.history("deleted").await.unwrap().is_empty()
    })
    .await;
    restart().await;

    assert_eq!(until_caught_up(&mut watch).await, ["changed=2", "-deleted"]);
    assert_eq!(changes.next().await.unwrap_err().reason, reason::WATCH_EXPIRED);
    bucket.put("later", "3").await.unwrap();
    assert_eq!(next(&mut watch).await, "later=3");
    assert_eq!(changes.next().await.unwrap().unwrap().key, "later");

    // Replaced values are gaps too, but they do not hide a removal.
    restart().await;
    for value in ["4", "5"] {
        bucket.put("later", value).await.unwrap();
    }
    assert_eq!(changes.next().await.unwrap().unwrap().value.unwrap(), "5");
}

#[tokio::test]
async fn a_full_bucket_accepts_writes_that_free_space() {
    let (node, _, bucket) = start(BucketSettings::new()).await;
    node.cli_output("stream edit KV_b --max-bytes 4096 --discard new --yes");
    bucket.put("a", vec![0; 2_000]).await.unwrap();
    bucket.put("b", vec![0; 1_950]).await.unwrap();
    assert_eq!(
        bucket.put("c", vec![0; 500]).await.unwrap_err().reason,
        reason::STREAM_FULL
    );
    bucket.put("a", vec![1; 1_999]).await.unwrap();
    bucket.delete("b", None).await.unwrap();
    bucket.put("c", vec![0; 500]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_reports_purged_keys() {
    let (mut node, _, _) = start(BucketSettings::new()).await;
    let proxy = Proxy::to(&node).await;
    let client = proxy.client();
    let bucket = client.bucket("b");
    for key in ["a", "b", "c", "d"] {
        bucket.put(key, "1").await.unwrap();
    }
    let purge = async |key: &str| {
        let purge = Purge::matching(format!("$KV.b.{key}")).unwrap();
        client.purge_stream("KV_b", purge).await.unwrap();
    };
    let mut restart = async || {
        node.kill9().await;
        node.restart().await;
        proxy.retarget(&node);
    };
    let mut watch = bucket.watch(">", false).await.unwrap();
    assert_eq!(until_caught_up(&mut watch).await.len(), 4);
    client.delete_message("KV_b", 0, 2).await.unwrap();
    assert_eq!(until_caught_up(&mut watch).await, ["-b"]);
    // A watch reconnects only when it is polled.
    restart().await;
    bucket.keys().await.unwrap();
    purge("c").await;
    assert_eq!(until_caught_up(&mut watch).await, ["-c"]);

    // Neither a reconnect nor the purge of a marker that was delivered causes a reload.
    restart().await;
    bucket.delete("d", None).await.unwrap();
    assert_eq!(next(&mut watch).await, "-d");
    purge("d").await;
    for value in ["2", "3"] {
        bucket.put("a", value).await.unwrap();
        assert_eq!(next(&mut watch).await, format!("a={value}"));
    }
}

#[tokio::test]
async fn lease_is_capped_at_the_maximum_age() {
    let (_node, _, bucket) = start(BucketSettings::new().max_age(10 * SECOND)).await;
    let mut watch = bucket.watch("l", true).await.unwrap();
    until_caught_up(&mut watch).await;
    let lock = bucket.lock("l", 3_600 * SECOND).await.unwrap();
    let acquired = next(&mut watch).await;
    assert_eq!(next(&mut watch).await, acquired, "it is renewed before it expires");
    assert!(acquired.starts_with("l=lease_ms=10000 "), "{acquired}");
    assert_eq!(lock.lease(), 10 * SECOND);
}
