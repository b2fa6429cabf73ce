//! Reads, conditional writes and listings.

use futures_util::future::join_all;
use mainstem::client::BucketSettings;
use serde_json::{Value, json};

use super::{call, delete, put, start};
use crate::harness::http::Http;
use crate::harness::{Node, TIMEOUT, cli, until};
use crate::regions::forwarding::{Region, link};
use crate::regions::mirrors::ALL;

#[tokio::test]
async fn bucket_is_shared_with_the_library_and_nats() {
    let (node, http, client) = start("history=5").await;
    client
        .create_bucket("b", BucketSettings::new().history(5))
        .await
        .unwrap();
    let differs = http.send("PUT", "/v1/kv/b", "").await.unwrap();
    assert!(
        differs.status == 409 && differs.text().contains("history"),
        "{differs:?}"
    );
    let ports: Value = serde_json::from_slice(&std::fs::read(node.ports_file()).unwrap()).unwrap();
    let nats = async_nats::ConnectOptions::new().connection_timeout(TIMEOUT);
    let nats = nats.connect(ports["nats"].as_str().unwrap()).await.unwrap();
    let nats = async_nats::jetstream::ContextBuilder::new()
        .timeout(TIMEOUT)
        .build(nats);
    let (nats, library) = (nats.get_key_value("b").await.unwrap(), client.bucket("b"));

    assert_eq!(put(&http, "a/b.c", "1").await.ok()["revision"], 1);
    library.update("a/b.c", "2", 1).await.unwrap();
    nats.update("a/b.c", "<html>".into(), 2).await.unwrap();
    let value = http.get("/v1/kv/b/a/b.c").await;
    assert_eq!(value.text(), "<html>");
    assert_eq!(value.header("content-type"), Some("application/octet-stream"));
    delete(&http, "a/b.c").await.ok();
    assert!(library.get("a/b.c").await.unwrap().is_none() && nats.get("a/b.c").await.unwrap().is_none());

    put(&http, "k", "").await.ok();
    assert_eq!(http.get("/v1/kv/b/k").await.status, 200, "an empty value is a value");
    nats.purge("k").await.unwrap();
    assert_eq!(http.get("/v1/kv/b/k").await.reason(), "KEY_NOT_FOUND");

    put(&http, "k", "old").await.ok();
    put(&http, "k?ttl=100ms", "new").await.ok();
    until("the key expires", async || http.get("/v1/kv/b/k").await.status == 404).await;
}

#[tokio::test]
async fn conditions_treat_a_deleted_key_as_absent() {
    let (_node, http, _) = start("").await;
    let (create, replace) = (http.header("if-none-match", "*"), http.header("if-match", "*"));
    for _ in 0..2 {
        assert_eq!(put(&replace, "k", "x").await.status, 412);
        assert_eq!(delete(&replace, "k").await.status, 412);
        let mut racing = join_all((0..8).map(|_| put(&create, "k", "1"))).await;
        racing.retain(|reply| reply.status != 412);
        assert_eq!(racing.len(), 1, "{racing:?}");
        let etag = racing[0].header("etag").unwrap();
        let (same, changed) = (http.header("if-match", etag), http.header("if-none-match", etag));
        assert_eq!(changed.get("/v1/kv/b/k").await.status, 304);
        let revision = put(&same, "k", "2").await.ok()["revision"].to_string();
        for stale in [
            put(&same, "k", "x").await,
            delete(&same, "k").await,
            same.get("/v1/kv/b/k").await,
        ] {
            assert_eq!(stale.status, 412);
            assert_eq!(stale.json()["metadata"]["actual"], revision);
        }
        assert_eq!(changed.get("/v1/kv/b/k").await.text(), "2");
        put(&replace, "k", "3").await.ok();
        delete(&replace, "k").await.ok();
    }
}

#[tokio::test]
async fn retried_write_is_applied_once() {
    let (_node, http, _) = start("history=5").await;
    let retried = http.header("idempotency-key", "id");
    let (create, existing) = (retried.header("if-none-match", "*"), retried.header("if-match", "*"));
    delete(&http, "k").await.ok();
    for _ in 0..2 {
        assert_eq!(put(&create, "k", "1").await.ok()["revision"], 2);
    }
    for _ in 0..2 {
        assert_eq!(delete(&existing, "k").await.ok()["revision"], 3);
    }
    assert_eq!(put(&retried, "other", "1").await.ok()["revision"], 4);
}

async fn keys(http: &Http, query: &str) -> Vec<Value> {
    let (mut keys, mut after) = (Vec::new(), String::new());
    loop {
        let page = http.get(&format!("/v1/kv/b?{query}{after}")).await.ok();
        keys.extend_from_slice(page["keys"].as_array().unwrap());
        match page["next"].as_str().unwrap() {
            "" => return keys,
            next => after = format!("&after={next}"),
        }
    }
}

#[tokio::test]
async fn pages_list_each_key_that_has_a_value() {
    let (_node, http, client) = start("shards=3").await;
    assert!(keys(&http, "limit=1").await.is_empty());
    let bucket = client.bucket("b");
    for n in 0..10 {
        // Together, these values exceed one response.
        bucket.put(&format!("large.{n}"), vec![0; 700_000]).await.unwrap();
        bucket.put(&format!("small.{n}"), "").await.unwrap();
    }
    for n in 1..9 {
        bucket.delete(&format!("small.{n}"), None).await.unwrap();
    }
    for query in ["limit=3", "limit=1000"] {
        assert_eq!(keys(&http, query).await, bucket.keys().await.unwrap());
    }
    assert_eq!(keys(&http, "filter=small.*").await, ["small.0", "small.9"]);
}

#[tokio::test]
async fn invalid_requests_name_the_cause_and_store_nothing() {
    let (_node, http, client) = start("max_value_bytes=1024").await;
    for (reply, words) in [
        (http.get("/v1/kv/b/*").await, "invalid key"),
        (delete(&http, "%3E").await, "invalid key"),
        (http.get("/v1/kv/b.c/k").await, "invalid bucket name"),
        (http.get("/v1/kv/c/k").await, "bucket \"c\" was not found"),
        (http.get("/v1/kv/b?filter=a..b").await, "invalid key or filter"),
        (
            http.send("PUT", "/v1/kv/b", "value").await.unwrap(),
            "/v1/kv/BUCKET/KEY",
        ),
        (put(&http, "k", &"x".repeat(2_000)).await, "too large for bucket"),
        (put(&http, "k?ttl=0s", "").await, "TTL must be greater than 0"),
        (put(&http.header("if-match", ""), "k", "").await, "If-Match"),
        (put(&http.header("if-match", "\"1\", \"2\""), "k", "").await, "If-Match"),
        (
            put(&http.header("if-none-match", "\"1\""), "k", "").await,
            "If-None-Match",
        ),
        (
            call(&http, "Put", json!({"ifRevision": 1, "ifExists": true})).await,
            "if_exists",
        ),
        (call(&http, "ReleaseLock", json!({})).await, "lock_id"),
    ] {
        assert_eq!(reply.status / 100, 4, "{words}: {reply:?}");
        assert!(reply.json()["message"].as_str().unwrap().contains(words), "{reply:?}");
    }
    assert!(client.bucket("b").history(">").await.unwrap().is_empty());
}

#[track_caller]
fn run(node: &Node, line: &str) {
    let output = cli(&node.client_addr(), node.place(), line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

#[tokio::test]
async fn ttl_is_rejected_unless_watches_can_report_the_expiry() {
    let (node, http, client) = start("").await;
    client.delete_bucket("b").await.unwrap();
    run(&node, "kv create b --max-value-size 256");
    let rejected = put(&http, "k?ttl=1h", "x").await;
    assert!(
        rejected.status == 400 && rejected.text().contains("kv edit b --marker-ttl"),
        "{rejected:?}"
    );
    let lock = json!({"lockId": call(&http, "AcquireLock", json!({})).await.ok()["lockId"]});
    assert_eq!(call(&http, "ReleaseLock", lock).await.ok()["released"], true);

    run(&node, "kv edit b --marker-ttl 1h --max-value-size 512");
    put(&http, "k?ttl=1h", "x").await.ok();
}

#[tokio::test]
async fn etag_does_not_match_in_a_recreated_bucket() {
    let (node, http, client) = start("").await;
    let old = put(&http, "k", "old").await;
    client.delete_bucket("b").await.unwrap();
    run(&node, "kv create b");
    assert_eq!(put(&http, "k", "new").await.ok()["revision"], old.ok()["revision"]);
    let etag = old.header("etag").unwrap();
    let stale = http.header("if-match", etag);
    assert_eq!(put(&stale, "k", "lost").await.status, 412);
    assert_eq!(delete(&stale, "k").await.status, 412);
    assert_eq!(http.header("if-none-match", etag).get("/v1/kv/b/k").await.text(), "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn etag_is_valid_in_every_region_until_a_forced_promotion() {
    let (eu, us) = tokio::join!(Region::start("eu", &[]), Region::start("us", &[]));
    run(&eu.node, "kv create b");
    link(&eu, &us, ALL).await;
    let (far, near) = (Http::new(eu.node.client_addr()), Http::new(us.node.client_addr()));
    let first = put(&far, "k", "1").await;
    let second = put(
        &near.header("if-match", first.header("etag").unwrap()),
        "k?cluster=eu",
        "2",
    )
    .await;
    let etag = second.header("etag").unwrap();
    let cached = near.header("if-none-match", etag);
    run(&us.node, "mirror create KV_b --from eu");
    until("the mirror has the value", async || {
        cached.get("/v1/kv/b/k?consistency=local").await.status == 304
    })
    .await;

    drop(eu);
    run(&us.node, "mirror promote KV_b --force --yes");
    assert_eq!(put(&near.header("if-match", etag), "k", "3").await.status, 412);
    let current = cached.get("/v1/kv/b/k").await;
    assert_eq!(current.text(), "2");
    put(&near.header("if-match", current.header("etag").unwrap()), "k", "3")
        .await
        .ok();
}

#[tokio::test]
async fn size_limit_must_fit_a_delete_marker() {
    let (node, http, _) = start("max_value_bytes=512").await;
    delete(&http.header("idempotency-key", "x".repeat(600)), "k").await.ok();
    let small = http.send("PUT", "/v1/kv/c?max_value_bytes=511", "").await.unwrap();
    assert!(
        small.status == 400 && small.text().contains("at least 512"),
        "{small:?}"
    );
    run(&node, "kv create c --max-value-size 16");
    let deletion = http.send("DELETE", "/v1/kv/c/k", "").await.unwrap();
    assert!(deletion.text().contains("kv edit c --max-value-size"), "{deletion:?}");
}
