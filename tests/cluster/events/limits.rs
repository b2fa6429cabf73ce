//! Session limits, revocation, shutdown and stalled clients.

use mainstem::wire::v1;

use super::{ORDERS, Source, http, run};
use crate::harness::access::{grant, user};
use crate::harness::{Cluster, Node, Options, random_bytes, until};

#[tokio::test(flavor = "multi_thread")]
async fn session_limit_and_shutdown_are_retryable() {
    let mut node = Node::start(Options::plain().flag("--sessions-max", "1")).await;
    run(&node, "stream create orders");
    let http = http(&node);
    let first = Source::open(&http, ORDERS, "").await;
    let mut rejected = Source::connect(&http, ORDERS, &first.last_id).await;
    rejected.fails_with("OVERLOADED").await;
    assert_eq!(rejected.last_id, first.last_id);
    drop(first);
    let mut second = Source::open(&http, ORDERS, "").await;
    node.term();
    second.fails_with("STOPPING").await;
    assert!(node.wait_exit().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_leave_sessions_and_connections_for_publishers() {
    for limit in ["--sessions-max", "--connections-max"] {
        let node = Node::start(Options::plain().flag(limit, "24")).await;
        run(&node, "stream create orders");
        let (http, mut pages) = (http(&node), Vec::new());
        for _ in 0..21 {
            pages.push(Source::open(&http, ORDERS, "").await);
        }
        Source::connect(&http, ORDERS, "").await.fails_with("OVERLOADED").await;
        node.api().await.session_on("orders").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_ends_tails_and_watches() {
    let mut cluster = Cluster::start(1, Options::plain()).await;
    run(&cluster[0], "stream create orders");
    run(&cluster[0], "kv create settings");
    cluster.secure(v1::AccessMode::Closed).await;
    let api = cluster[0].api().await;
    let key = api
        .create_user(user("page", &["read orders", "read KV_settings"]))
        .await;
    for (path, right) in [(ORDERS, "read orders"), ("/v1/kv/settings", "read KV_settings")] {
        assert_eq!(http(&cluster[0]).get(path).await.status, 401);
        let http = http(&cluster[0]).key(key.expose());
        let mut source = Source::open(&http, path, "").await;
        api.update_user("page", |update| update.remove_grants.push(grant(right)))
            .await;
        source.fails_with("PERMISSION_DENIED").await;
        assert_eq!(http.get(path).await.status, 403);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_clients_block_neither_readers_nor_shutdown() {
    const MIB: usize = 1 << 20;
    let options = Options::plain().flag("--read-memory", "16MiB");
    let mut node = Node::start(options.flag("--drain-timeout", "1s")).await;
    run(&node, "stream create orders");
    let (http, payload) = (http(&node), random_bytes(MIB - 1024));
    for _ in 0..12 {
        http.post("/v1/pub/orders", &payload).await.ok();
    }
    // Together, the pending messages of these clients exceed the read memory.
    let mut stalled = Vec::new();
    for _ in 0..18 {
        stalled.push(Source::connect(&http, ORDERS, "").await);
    }
    let used = async || node.metric("mainstem_base_budget_used_bytes{budget=\"read\"}").await as usize;
    for source in &mut stalled {
        source.read_until("message").await;
    }
    let mut reader = Source::open(&http, &format!("{ORDERS}?from=new"), "").await;
    http.post("/v1/pub/orders", "live").await.ok();
    assert_eq!(reader.expect("message").await[0]["payload"], "live");
    until("stalled clients have released memory", async || used().await == 0).await;
    for _ in 1..12 {
        stalled[0].expect("message").await;
    }
    node.term();
    assert!(node.wait_exit().await.success());
}
