//! A restore reproduces what was backed up.

use std::time::SystemTime;

use super::{Shell, start_node, wait_for_backup_support};
use crate::harness::{Cluster, Options, until};

const RUN: &str = "backup run nightly --to vault";

#[tokio::test(flavor = "multi_thread")]
async fn incremental_backup_restores_streams_buckets_and_consumers_in_another_cluster() {
    let (origin, target) = tokio::join!(start_node(), start_node());
    let mut shell = Shell::new(&origin);
    shell.ok("stream create orders --shards 2 --max-age 30days");
    shell.ok("stream create idle");
    shell.ok("stream create logs --namespace team --max-age 7days --allow-ttl");
    shell.ok("pub logs entry --namespace team");
    shell.publish("orders --subject orders.{n}", 1_000);
    shell.ok("consumer create orders billing");
    shell.ok("consume orders billing --ack --count 300");
    shell.ok("kv create config");
    shell.ok("kv put config color red");
    shell.ok("kv put config size large");
    let first = shell.json(&format!("{RUN} --all-namespaces --every 24h"));

    shell.publish("orders --subject orders.late.{n} --msg-id late-{n}", 10);
    shell.ok("stream purge orders --filter orders.7 --yes");
    shell.ok("kv put config color blue");
    let second = shell.json(&format!("{RUN} --all-namespaces"));
    let new_bytes = |run: &serde_json::Value| run["new_bytes"].as_u64().unwrap();
    assert!(new_bytes(&second) * 20 < new_bytes(&first), "{first}\n{second}");
    let record = &shell.json("backup ls")[0];
    assert_eq!(record["run"], second["run"]);
    assert_eq!(
        record["interval_us"], 86_400_000_000_u64,
        "a manual run keeps the interval"
    );
    shell.ok("backup forget nightly");
    assert_eq!(shell.json("backup ls"), serde_json::json!([]));
    let (orders, config) = (shell.messages("orders"), shell.messages("KV_config"));
    assert_eq!((orders.len(), config.len()), (1_009, 2));
    let consumer = shell.json("consumer info orders billing");

    shell.servers = target.client_addr();
    shell.ok("backup verify --from vault --all");
    let (_, notes) = shell.exits(0, "backup restore --all-namespaces --from vault");
    // Nothing is about to expire, so an application can declare the stream again.
    shell.ok("stream create orders --shards 2 --max-age 30days");
    assert!(
        !notes.contains("stream edit orders") && notes.contains("STREAM_DIFFERS"),
        "{notes}"
    );
    assert!(
        notes.contains("stream edit logs --max-age 7days --allow-ttl --namespace team"),
        "{notes}"
    );
    assert!(shell.messages("orders") == orders);
    assert_eq!(shell.messages("KV_config"), config);
    assert_eq!(shell.ok("kv get config color").trim(), "blue");
    assert_eq!(shell.messages("logs --namespace team").len(), 1);
    let restored = shell.json("consumer info orders billing");
    assert_eq!(restored["acknowledged"], consumer["acknowledged"]);
    shell.publish("orders --subject orders.late.{n} --msg-id late-{n}", 11);
    assert_eq!(shell.messages("orders").len(), 1_010, "message IDs are restored");
    let remaining = shell.ok("consume orders billing --ack --raw").lines().count();
    assert!((710..=711).contains(&remaining), "{remaining}");
    shell.ok("pub idle first");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_under_another_name_works_through_any_node() {
    let cluster = Cluster::start(3, Options::plain()).await;
    for node in &cluster.nodes {
        wait_for_backup_support(node).await;
    }
    let mut shell = Shell::new(&cluster.nodes[0]);
    shell.ok("stream create orders --shards 3 --replicas 3");
    shell.publish("orders --subject orders.{n}", 200);
    shell.ok("consumer create orders billing");
    shell.ok("consume orders billing --ack --count 50");
    shell.ok(&format!("{RUN} --no-learn"));

    shell.servers = cluster.nodes[2].client_addr();
    shell.fails(1, "backup restore orders --from vault", "--as NAME");
    shell.ok("backup restore orders --from vault --as copy --replicas 1 --no-learn");
    assert!(shell.messages("copy") == shell.messages("orders"));
    assert_eq!(shell.ok("consume copy billing --ack --raw").lines().count(), 150);
}

#[tokio::test(flavor = "multi_thread")]
async fn point_in_time_ignores_later_messages_acks_and_purges() {
    let now = || {
        let time = humantime::format_rfc3339_micros(SystemTime::now());
        time.to_string()
    };
    let node = start_node().await;
    let shell = Shell::new(&node);
    let restore = |name: &str, time: &str| {
        shell.ok(&format!("backup restore orders --from vault --as {name} --at {time}"));
        shell.ok(&format!("sub {name} --raw")).replace('\n', "")
    };
    let before_creation = now();
    shell.ok("stream create orders");
    shell.ok("consumer create orders billing");
    shell.ok("pub orders a");
    let before_first_run = now();
    shell.ok("pub orders b");
    shell.ok("consume orders billing --ack --count 1");
    shell.ok(RUN);
    shell.ok("pub orders c");
    let between_runs = now();
    shell.ok("pub orders d");
    shell.ok("consume orders billing --ack");
    shell.ok(RUN);
    let before_purge = now();
    shell.ok("pub orders e");
    shell.ok("stream purge orders --yes");
    shell.ok(RUN);

    assert_eq!(restore("one", &before_first_run), "a");
    assert_eq!(restore("two", &between_runs), "abc");
    assert_eq!(shell.ok("consume two billing --ack --raw"), "b\nc\n");
    assert_eq!(restore("three", &before_purge), "abcd");
    let line = format!("backup restore orders --from vault --as early --at {before_creation}");
    shell.fails(3, &line, "has no stream or bucket orders");

    let purged = shell.json("backup restore orders --from vault --as purged");
    assert_eq!(purged["streams"][0]["messages"], 0);
    assert_eq!(
        purged["streams"][0]["tails"][0], 6,
        "an empty shard keeps its next sequence"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn users_are_restored_only_on_request() {
    let (origin, target) = tokio::join!(start_node(), start_node());
    let mut shell = Shell::new(&origin);
    shell.ok("stream create orders");
    shell.ok("user create shop --publish orders --key-out shop.key");
    shell.ok("stream create logs --namespace team");
    let narrowed = shell.json(&format!("{RUN} --namespace default"));
    assert_eq!(narrowed["streams"].as_array().unwrap().len(), 1);
    shell.fails(3, "backup restore --users --from vault", "has no users");
    assert_eq!(shell.json(RUN)["streams"].as_array().unwrap().len(), 2);

    shell.servers = target.client_addr();
    shell.ok("backup restore orders --from vault");
    shell.exits(3, "user info shop");
    shell.ok("backup restore --users --from vault");
    shell.ok("user create root --role admin --key-out root.key");
    shell.ok("access close --yes --key-file root.key");
    shell.ok("pub orders paid --key-file shop.key");
    shell.exits(7, &format!("{RUN} --every 1h --key-file shop.key"));
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_brings_back_no_withdrawn_key() {
    let (origin, rebuilt) = tokio::join!(start_node(), start_node());
    let mut shell = Shell::new(&origin);
    for name in ["revoked", "removed"] {
        shell.ok(&format!("user create {name} --read orders --key-out {name}.key"));
    }
    shell.ok(&format!("{RUN} --users"));
    for node in [&origin, &rebuilt] {
        shell.servers = node.client_addr();
        shell.ok("backup restore --users --from vault");
        shell.ok("user whoami --key-file removed.key");
        let key = std::fs::read_to_string(shell.home.path().join("revoked.key")).unwrap();
        let key = mainstem::client::ApiKey::parse(&key).unwrap();
        shell.ok(&format!("key revoke {}", key.id()));
        shell.ok("user rm revoked --yes");
        shell.ok("user rm removed --yes");
        let (_, said) = shell.exits(0, "backup restore --users --from vault");
        assert!(said.contains("were not restored"), "{said}");
        for name in ["revoked", "removed"] {
            assert!(shell.ok(&format!("user info {name}")).contains("orders"));
            shell.exits(7, &format!("user whoami --key-file {name}.key"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn incremental_runs_follow_retention_and_acks() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create recent --max-messages 25");
    shell.ok("stream create jobs --retention work-queue --first-sequence 100");
    shell.ok("consumer create jobs worker");
    shell.ok(RUN);
    for (round, count) in [20, 10, 40].into_iter().enumerate() {
        shell.publish("recent", count);
        shell.publish("jobs", count);
        shell.ok("consume jobs worker --ack --count 15");
        shell.ok(RUN);
        for stream in ["recent", "jobs"] {
            let copy = format!("{stream}-{round}");
            shell.ok(&format!("backup restore {stream} --from vault --as {copy}"));
            until("the copy has the same messages", async || {
                shell.messages(&copy) == shell.messages(stream)
            })
            .await;
        }
    }
    shell.ok("backup verify --from vault --all");
    assert_eq!(shell.ok("consume jobs-2 worker --ack --raw").lines().count(), 25);
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_restore_keeps_the_order_of_messages() {
    let cluster = Cluster::start(3, Options::plain()).await;
    for node in &cluster.nodes {
        wait_for_backup_support(node).await;
    }
    let shell = Shell::new(&cluster.nodes[0]);
    shell.ok("stream create orders --replicas 3");
    // Several objects, and more requests than fit in the pipeline.
    shell.publish("orders", 20_000);
    shell.ok(RUN);
    let original = shell.messages("orders");
    for (index, node) in cluster.nodes.iter().enumerate().take(2) {
        let through = Shell {
            servers: node.client_addr(),
            home: tempfile::tempdir().unwrap(),
        };
        let vault = shell.home.path().join("vault");
        // Without node discovery, a node that does not lead the shard must forward every request.
        let flags = ["", "--no-learn"][index];
        through.ok(format!(
            "backup restore orders --from {} --as copy{index} {flags}",
            vault.display()
        )
        .trim());
        assert!(shell.messages(&format!("copy{index}")) == original);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_bucket_expires_keys_and_a_plain_copy_keeps_them() {
    let (origin, target) = tokio::join!(start_node(), start_node());
    let mut shell = Shell::new(&origin);
    shell.ok("kv create leases --max-age 1h");
    shell.ok("kv put leases owner permanent");
    shell.ok("kv put leases leader first --ttl 8s");
    shell.ok(RUN);

    shell.servers = target.client_addr();
    let restored = shell.json("backup restore leases --from vault");
    assert_eq!(restored["streams"][0]["disabled_settings"], serde_json::json!([]));
    shell.ok("backup restore leases --from vault --as copy");
    until("the key expires", async || {
        shell.command("kv get leases leader").output().unwrap().status.code() == Some(3)
    })
    .await;
    shell.ok("kv put leases leader second --create --ttl 1h");
    assert_eq!(shell.ok("kv get leases owner").trim(), "permanent");
    assert_eq!(shell.ok("sub copy --raw"), "permanent\nfirst\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_restore_disables_a_maximum_age_that_was_harmless_at_its_start() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders --max-age 16s");
    shell.publish("orders", 12);
    shell.ok(RUN);
    // At this rate, the restore takes more than half of the maximum age.
    let restored = shell.json("backup restore orders --from vault --as copy --rate 1KiB");
    assert_eq!(
        restored["streams"][0]["disabled_settings"],
        serde_json::json!(["limits.max_age_us"])
    );
    assert_eq!(shell.messages("copy").len(), 12);
}

#[tokio::test(flavor = "multi_thread")]
async fn fencing_tokens_increase_across_restores() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    let token = || {
        shell
            .ok("lock job -- printenv MAINSTEM_LOCK_TOKEN")
            .trim()
            .parse::<i64>()
            .unwrap()
    };
    let mut tokens = vec![token()];
    shell.ok(RUN);
    for _ in 0..2 {
        tokens.push(token());
        shell.ok("stream rm KV_locks --now --yes");
        shell.ok("backup restore --all --from vault");
        tokens.push(token());
    }
    assert!(tokens[0] == 1 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}
