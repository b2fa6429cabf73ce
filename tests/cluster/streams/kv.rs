//! Key-value buckets. Reads return the last acknowledged value, regardless of node failures.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use mainstem::client::{BucketSettings, Client, ClientConfig, Start, proto};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, Node, Options, cli, until};

fn client_of(addresses: Vec<String>) -> Client {
    Client::new(ClientConfig::new(addresses)).unwrap()
}

/// Writes a private set of keys sequentially, and returns the last value of each.
async fn write(client: Client, writer: u64) -> BTreeMap<String, String> {
    let bucket = client.bucket("state");
    let mut rng = StdRng::seed_from_u64(writer);
    let mut last = BTreeMap::new();
    for n in 0..400 {
        let key = format!("w{writer}.k{}", rng.random_range(0..20));
        let value = format!("{n}-{}", "x".repeat(rng.random_range(0..2_000)));
        while bucket.put(&key, value.clone()).await.is_err() {}
        last.insert(key, value);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    last
}

#[tokio::test(flavor = "multi_thread")]
async fn last_value_survives_node_crashes() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let settings = BucketSettings {
        replicas: 3,
        shards: 2,
        ..BucketSettings::default()
    };
    client.create_bucket("state", settings).await.unwrap();
    client.bucket("state").put("old", "never written again").await.unwrap();
    let writers: Vec<_> = (0..4)
        .map(|writer| tokio::spawn(write(client.clone(), writer)))
        .collect();
    for victim in 0..3 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.kill(victim).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.nodes[victim].restart().await;
        cluster.wait().healthy().await;
    }
    let mut expected = BTreeMap::from([("old".to_owned(), "never written again".to_owned())]);
    for writer in writers {
        expected.extend(writer.await.unwrap());
    }
    // Read through every node, including the restarted ones.
    for address in cluster.addresses() {
        let bucket = client_of(vec![address]).bucket("state");
        assert_eq!(
            bucket.keys().await.unwrap(),
            expected.keys().cloned().collect::<Vec<_>>()
        );
        for (key, value) in &expected {
            let entry = bucket.get(key).await.unwrap().unwrap();
            assert_eq!(entry.value.as_deref(), Some(value.as_bytes()), "{key}");
        }
    }
    let stream = client.get_stream("KV_state").await.unwrap();
    let messages: u64 = stream.shards.iter().map(|shard| shard.messages).sum();
    assert_eq!(messages, expected.len() as u64);
}

/// Values are overwritten before the watcher reads them.
#[tokio::test(flavor = "multi_thread")]
async fn watcher_follows_a_constantly_updated_key() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_bucket("hot", BucketSettings::default()).await.unwrap();
    let bucket = client.bucket("hot");
    bucket.put("key", "first").await.unwrap();
    let mut watch = bucket.watch("key", false).await.unwrap();
    for round in 0..50 {
        let puts = (0..20).map(|n| {
            let (bucket, value) = (bucket.clone(), format!("{round} {n}"));
            async move { bucket.put("key", value).await.unwrap() }
        });
        futures_util::future::join_all(puts).await;
        assert_eq!(bucket.keys().await.unwrap(), ["key"]);
    }
    let last = bucket.put("key", "last").await.unwrap();
    while watch.next().await.unwrap().unwrap().revision < last {}
}

/// A node without a replica may see a value's deletion before the value that replaced it.
#[tokio::test(flavor = "multi_thread")]
async fn constantly_updated_key_is_listed_on_every_node() {
    let cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_bucket("hot", BucketSettings::default()).await.unwrap();
    let bucket = client.bucket("hot");
    bucket.put("key", "first").await.unwrap();
    let token = CancellationToken::new();
    let writing = tokio::spawn({
        let token = token.clone();
        async move {
            let mut n = 0;
            while !token.is_cancelled() {
                n += 1;
                bucket.put("key", n.to_string()).await.unwrap();
            }
        }
    });
    for address in cluster.addresses() {
        let client = client_of(vec![address]);
        for _ in 0..25 {
            assert_eq!(client.bucket("hot").keys().await.unwrap(), ["key"]);
            assert!(!client.bucket("hot").history("key").await.unwrap().is_empty());
        }
    }
    token.cancel();
    writing.await.unwrap();
}

/// Two of the nodes have no replica of the bucket.
#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_agree_on_wildcards_and_expired_markers() {
    let cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let settings = BucketSettings::new().history(3).marker_ttl(Duration::from_secs(1));
    client.create_bucket("b", settings).await.unwrap();
    let bucket = client.bucket("b");
    for key in ["a.1", "a.2", "a.1", "a.3"] {
        bucket.put(key, "v").await.unwrap();
    }
    bucket.delete("a.3", None).await.unwrap();
    let many: Vec<String> = (0..1_001).map(|n| format!("many.{n}")).collect();
    futures_util::future::join_all(many.iter().map(|key| bucket.put(key, "v"))).await;
    until("the marker has expired", async || {
        bucket.history("a.3").await.unwrap().is_empty()
    })
    .await;
    for node in &cluster.nodes {
        let mut config = ClientConfig::new([node.client_addr()]);
        config.learn_nodes = false;
        let client = Client::new(config).unwrap();
        assert_eq!(client.bucket("b").keys_matching("a.*").await.unwrap(), ["a.1", "a.2"]);
        let last = client.get_last_by_subject("KV_b", "$KV.b.a.*").await;
        assert_eq!(last.unwrap().sequence, 3);
        let too_broad = client.get_last_by_subject("KV_b", "$KV.b.many.*").await;
        assert_eq!(too_broad.unwrap_err().reason, "BAD_REQUEST");

        // Resume a watch from just before the expired marker.
        let open = proto::ReadOpen {
            stream: "KV_b".into(),
            start: Some(Start::Sequence(5).into()),
            watch: Some(proto::ReadWatch::default()),
            stop_at_tail: true,
            ..Default::default()
        };
        let mut reader = node.api().await.read(open).await.unwrap();
        let failure = loop {
            match reader.next().await {
                Ok(event) => assert!(event.is_some(), "the watch skipped the gap without an error"),
                Err(failure) => break failure,
            }
        };
        assert_eq!(failure.reason, "WATCH_EXPIRED");
    }
}

/// The mirror never receives the marker.
#[tokio::test(flavor = "multi_thread")]
async fn mirror_watch_sees_key_deleted_during_link_outage() {
    let (eu, us) = crate::regions::mirrors::two_regions().await;
    let settings = BucketSettings::new().marker_ttl(Duration::from_secs(1));
    eu.client().create_bucket("b", settings).await.unwrap();
    let bucket = eu.client().bucket("b");
    for key in ["kept", "deleted"] {
        bucket.put(key, "v").await.unwrap();
    }
    us.says("mirror create KV_b --from eu");
    us.wait_for_messages("KV_b", 2).await;
    let mut watch = us.client().bucket("b").watch(">", false).await.unwrap();
    for key in ["kept", "deleted"] {
        assert_eq!(watch.next().await.unwrap().unwrap().key, key);
    }
    us.says("gateway pause eu");
    bucket.delete("deleted", None).await.unwrap();
    until("the marker has expired", async || {
        bucket.history("deleted").await.unwrap().is_empty()
    })
    .await;
    us.says("gateway resume eu");
    let entry = tokio::time::timeout(crate::harness::TIMEOUT, watch.next()).await;
    let entry = entry.unwrap().unwrap().unwrap();
    assert_eq!((entry.key.as_str(), entry.value), ("deleted", None));
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_from_the_command_line() {
    let node = Node::start(Options::plain()).await;
    let says = |line: &str| node.cli_output(line);
    // The value limit is too small for delete markers. That is an error only if `marker_ttl` is set.
    let client = client_of(vec![node.client_addr()]);
    let small = BucketSettings {
        max_value_bytes: Some(100),
        ..BucketSettings::default()
    };
    client.create_bucket("small", small.clone()).await.unwrap();
    let marked = BucketSettings {
        marker_ttl: Some(Duration::from_secs(60)),
        ..small
    };
    assert_eq!(
        client.create_bucket("marked", marked).await.unwrap_err().reason,
        "BAD_SPEC"
    );
    client.delete_bucket("small").await.unwrap();
    until("the small bucket is deleted", async || says("kv ls").is_empty()).await;
    says("kv create settings --history 3");
    assert_eq!(says("kv put settings a.b one"), "1\n");
    assert_eq!(says("kv get settings a.b"), "one");
    assert!(says("kv put settings a.b two --create").contains("EXPECTATION_FAILED"));
    assert_eq!(says("kv put settings a.b two --revision 1"), "2\n");
    assert!(says("kv put settings a.b three --revision 1").contains("EXPECTATION_FAILED"));
    assert!(says("kv put nowhere a x").contains("kv create nowhere"));
    says("kv rm settings a.b");
    assert!(says("kv get settings a.b").contains("has no value"));
    assert_eq!(says("kv put settings a.b four --create"), "4\n");
    let history = says("kv history settings a.b");
    assert_eq!(history.lines().count(), 3, "{history}");
    assert!(history.contains("(removed)") && !history.contains("one"), "{history}");
    assert_eq!(says("kv ls settings"), "a.b\n");
    let mut watch = cli(&node.client_addr(), node.place(), "kv watch settings a.>");
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let is_watched = lines.take(1).any(|line| line.unwrap().contains("four"));
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert!(is_watched);
    says("kv put settings a.c stays");
    says("kv put settings a.c goes --ttl 500ms");
    assert_eq!(says("kv get settings a.c"), "goes");
    until("the value expires and no older value reappears", async || {
        let value = says("kv get settings a.c");
        assert!(!value.contains("stays"), "{value}");
        value.contains("has no value")
    })
    .await;
    says("kv rm settings a.b --purge --yes");
    assert_eq!(says("kv history settings a.b").lines().count(), 1);
    assert_eq!(says("kv ls"), "settings\n");
    says("kv rm settings --yes");
    until("the bucket is deleted", async || says("kv ls").is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_passes_on_when_its_holder_dies() {
    let cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let node = &cluster[0];
    let lock = |line: &str| cli(&node.client_addr(), node.place(), &format!("lock {line}"));
    // The command receives the fencing token, and its exit code is passed through.
    let script = "echo $MAINSTEM_LOCK_TOKEN; exit 7";
    let out = lock("nightly --").args(["sh", "-c", script]).output().unwrap();
    let first: u64 = String::from_utf8_lossy(&out.stdout).trim().parse().unwrap();
    assert_eq!(out.status.code(), Some(7));
    assert_eq!(client.get_stream("KV_locks").await.unwrap().spec.unwrap().replicas, 3);

    // The command's child processes are terminated with it.
    let beat = node.place().join("beat");
    let script = format!("while :; do date >> {}; sleep 0.1; done & wait", beat.display());
    let mut busy = lock("busy --").args(["sh", "-c", &script]).spawn().unwrap();
    until("the command runs", async || beat.exists()).await;
    crate::harness::node::signal(busy.id(), libc::SIGTERM);
    assert_eq!(busy.wait().unwrap().code(), Some(143));
    let size = std::fs::metadata(&beat).unwrap().len();
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(std::fs::metadata(&beat).unwrap().len(), size);

    let mut holder = lock("nightly --lease 2s -- sleep 60").spawn().unwrap();
    let bucket = client.bucket("locks");
    until("the lock is taken", async || {
        bucket.get("nightly").await.unwrap().is_some()
    })
    .await;
    assert_eq!(
        lock("nightly --wait 0s -- true").output().unwrap().status.code(),
        Some(5)
    );
    // Renewal keeps the lock beyond its lease.
    let wait = Duration::from_secs(3);
    assert!(bucket.try_lock("nightly", wait, wait).await.unwrap().is_none());
    holder.kill().unwrap();
    holder.wait().unwrap();
    let next = bucket.lock("nightly", wait).await.unwrap();
    assert!(next.token() > first && next.is_held());
    next.release().await.unwrap();
    assert!(bucket.get("nightly").await.unwrap().is_none());
    drop(bucket.lock("nightly", Duration::from_hours(1)).await.unwrap());
    until("dropping the lock releases it", async || {
        bucket.get("nightly").await.unwrap().is_none()
    })
    .await;
}

/// A get may come from the cache of last values, whereas a key's history is always read from storage.
#[tokio::test(flavor = "multi_thread")]
async fn cached_gets_agree_with_storage() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    let mut rng = StdRng::seed_from_u64(crate::harness::seed("cached_gets_agree_with_storage"));
    // The history of a bucket can be raised only by recreating it.
    for history in [1, 3] {
        client
            .create_bucket("state", BucketSettings::new().history(history))
            .await
            .unwrap();
        let bucket = client.bucket("state");
        for step in 0..100 {
            let key = format!("k{}", rng.random_range(0..4));
            match rng.random_range(0..12) {
                0 => bucket.delete(&key, None).await.unwrap(),
                1 => bucket.purge(&key).await.unwrap(),
                2 => drop(client.purge_stream("KV_state", Default::default()).await.unwrap()),
                3 => {
                    if let Some(entry) = bucket.get(&key).await.unwrap() {
                        assert!(client.delete_message("KV_state", 0, entry.revision).await.unwrap());
                    }
                }
                _ => drop(bucket.put(&key, format!("{history}-{step}")).await.unwrap()),
            }
            for key in ["k0", "k1", "k2", "k3"] {
                let stored = bucket.history(key).await.unwrap().pop().and_then(|entry| entry.value);
                for _ in 0..2 {
                    assert_eq!(
                        bucket.get(key).await.unwrap().and_then(|entry| entry.value),
                        stored,
                        "step {step}"
                    );
                }
            }
        }
        bucket.with_ttl(Duration::from_secs(1)).put("lease", "x").await.unwrap();
        until("the cached value expires", async || {
            bucket.get("lease").await.unwrap().is_none()
        })
        .await;
        client.delete_stream("KV_state", Some(0)).await.unwrap();
    }
}

/// A narrow prefix is served from the subject index, and a broad one by a scan.
#[tokio::test(flavor = "multi_thread")]
async fn large_bucket_lists_narrow_and_broad_prefixes() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_bucket("state", BucketSettings::new()).await.unwrap();
    let bucket = client.bucket("state");
    let keys: Vec<String> = (0..4_200).map(|n| format!("k.{}.{}", n % 1_400, n / 1_400)).collect();
    for keys in keys.chunks(100) {
        let puts = keys.iter().map(|key| bucket.put(key, "x"));
        futures_util::future::try_join_all(puts).await.unwrap();
    }
    bucket.delete("k.1.1", None).await.unwrap();
    assert_eq!(bucket.keys_matching("k.1.*").await.unwrap(), ["k.1.0", "k.1.2"]);
    assert_eq!(bucket.keys_matching("k.>").await.unwrap().len(), keys.len() - 1);
}
