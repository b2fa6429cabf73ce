//! Locks.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{call, put, start};
use crate::harness::http::Http;
use crate::harness::{Cluster, Options, until};

const HOUR: Duration = Duration::from_hours(1);
const HOUR_US: u64 = 3_600_000_000;

fn token(lock: &Value) -> u64 {
    lock["fencingToken"].as_str().unwrap().parse().unwrap()
}

fn id(lock: &Value) -> Value {
    json!({"lockId": lock["lockId"]})
}

#[tokio::test]
async fn lock_is_shared_with_the_library() {
    let (_node, http, client) = start("").await;
    let bucket = client.bucket("b");
    let first = bucket.lock("k", HOUR).await.unwrap();
    let request = json!({"leaseUs": HOUR_US, "requestId": "r"});
    assert_eq!(call(&http, "AcquireLock", request.clone()).await.reason(), "LOCK_HELD");
    let first_token = first.token();
    first.release().await.unwrap();
    let lost_response = call(&http, "AcquireLock", request.clone()).await.ok();
    let second = call(&http, "AcquireLock", request).await.ok();
    assert_eq!(id(&lost_response), id(&second));
    assert!(bucket.try_lock("k", HOUR, Duration::ZERO).await.unwrap().is_none());
    assert_eq!(
        call(&http, "RenewLock", id(&second)).await.ok()["leaseUs"],
        second["leaseUs"]
    );
    assert_eq!(call(&http, "ReleaseLock", id(&second)).await.ok()["released"], true);
    let third = bucket.try_lock("k", HOUR, Duration::ZERO).await.unwrap().unwrap();
    assert!(first_token < token(&second) && token(&second) < third.token());
    assert_eq!(call(&http, "RenewLock", id(&second)).await.reason(), "LOCK_LOST");
    assert_eq!(call(&http, "ReleaseLock", id(&second)).await.ok()["released"], false);
    third.release().await.unwrap();
    put(&http, "k", "EUR").await.ok();
    assert_eq!(call(&http, "AcquireLock", json!({})).await.reason(), "NOT_A_LOCK");
}

#[tokio::test]
async fn waiters_hold_the_lock_one_at_a_time() {
    let (_node, http, _) = start("shards=3").await;
    put(&http, "count", "").await.ok();
    let workers = (0..8).map(async |_| {
        let request = json!({"leaseUs": HOUR_US, "waitUs": HOUR_US});
        let lock = call(&http, "AcquireLock", request).await.ok();
        let count = http.get("/v1/kv/b/count").await.text();
        put(&http, "count", &format!("{count}x")).await.ok();
        call(&http, "ReleaseLock", id(&lock)).await.ok();
        (token(&lock), count.len())
    });
    let mut turns = join_all(workers).await;
    turns.sort_unstable();
    assert!(turns.iter().map(|(_, count)| *count).eq(0..8), "{turns:?}");
}

#[tokio::test]
async fn lock_is_taken_over_one_lease_after_its_last_renewal() {
    let (_node, http, _) = start("").await;
    let first = call(&http, "AcquireLock", json!({"leaseUs": 1})).await.ok();
    assert_eq!(first["leaseUs"], "500000");
    assert_eq!(call(&http, "AcquireLock", json!({})).await.reason(), "LOCK_HELD");
    tokio::time::sleep(Duration::from_millis(500)).await;
    let renewed = Instant::now();
    call(&http, "RenewLock", id(&first)).await.ok();
    call(&http, "AcquireLock", json!({"leaseUs": 1, "waitUs": HOUR_US}))
        .await
        .ok();
    assert!(renewed.elapsed() >= Duration::from_millis(500));
    assert_eq!(call(&http, "RenewLock", id(&first)).await.reason(), "LOCK_LOST");
    until("a call that does not wait takes over", async || {
        call(&http, "AcquireLock", json!({})).await.status == 200
    })
    .await;
    assert!(renewed.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn lease_is_capped_at_the_maximum_age() {
    let (_node, http, _) = start("max_age=10m").await;
    let lock = call(&http, "AcquireLock", json!({"leaseUs": HOUR_US})).await.ok();
    assert_eq!(lock["leaseUs"], "600000000");
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_and_order_hold_across_nodes_and_leaders() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    cluster.wait().settled().await;
    cluster[0].cli_output("kv create b --replicas 3");
    let nodes = Vec::from_iter(cluster.nodes.iter().map(|node| Http::new(node.client_addr())));
    call(&nodes[0], "AcquireLock", json!({"leaseUs": 1})).await.ok();
    cluster[0].cli_output("shard leader step-down KV_b");
    tokio::time::sleep(Duration::from_secs(1)).await;
    // No caller has watched the lease expire.
    let client = mainstem::client::Client::connect(&cluster[1].client_addr())
        .await
        .unwrap();
    let first = client
        .bucket("b")
        .try_lock("k", HOUR, Duration::ZERO)
        .await
        .unwrap()
        .unwrap();

    let waiters = (0..6).map(async |number: u64| {
        let request = json!({"leaseUs": HOUR_US, "waitUs": HOUR_US, "waitedUs": number * HOUR_US});
        let http = &nodes[number as usize % 3];
        let lock = call(http, "AcquireLock", request).await.ok();
        call(http, "ReleaseLock", id(&lock)).await.ok();
        token(&lock)
    });
    let (tokens, again) = tokio::join!(join_all(waiters), async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        first.release().await.unwrap();
        client.bucket("b").lock("k", HOUR).await.unwrap().token()
    });
    assert!(tokens.iter().rev().chain([&again]).is_sorted(), "{tokens:?} {again}");
}
