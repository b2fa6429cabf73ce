//! Bucket watches.

use super::{Source, http, run};
use crate::harness::{Node, Options};

const WATCH: &str = "/v1/kv/settings?watch=shop.*";

async fn node_with_keys() -> Node {
    let node = Node::start(Options::plain()).await;
    run(&node, "kv create settings --history 5");
    for entry in ["shop.a old", "shop.a 1", "shop.b 2", "other 3"] {
        run(&node, &format!("kv put settings {entry}"));
    }
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_during_and_after_its_snapshot() {
    let node = node_with_keys().await;
    let http = http(&node);
    let start = Source::open(&http, WATCH, "").await.last_id;
    let mut source = Source::open(&http, WATCH, &start).await;
    assert_eq!(source.backlog("value").await, ["1", "2"]);
    http.send("DELETE", "/v1/kv/settings/shop.a", "").await.unwrap().ok();
    let resumed = Source::open(&http, WATCH, &source.last_id).await;
    for mut source in [source, resumed] {
        let entry = &source.expect("message").await[0];
        assert!(
            entry["key"] == "shop.a" && entry["deleted"] == true && entry["revision"] == 5,
            "{entry}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resets_if_it_may_have_missed_a_deletion() {
    let node = node_with_keys().await;
    let http = http(&node);
    let mut live = Source::open(&http, WATCH, "").await;
    live.backlog("key").await;
    let outdated = format!("{WATCH}&cursor={}", live.last_id);
    run(&node, "stream purge KV_settings --keep 2 --yes");
    for mut source in [live, Source::connect(&http, &outdated, "").await] {
        assert_eq!(source.expect("reset").await["reason"], "WATCH_EXPIRED");
        assert_eq!(source.next().await, None);
        let mut restarted = Source::open(&http, &outdated, &source.last_id).await;
        assert_eq!(restarted.backlog("key").await, ["shop.b"]);
    }
    run(&node, "stream rm KV_settings --yes");
    run(&node, "kv create settings");
    let mut source = Source::connect(&http, &outdated, "").await;
    assert_eq!(source.expect("reset").await["reason"], "BAD_CURSOR");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resets_until_its_bucket_is_recreated() {
    let node = node_with_keys().await;
    let http = http(&node);
    let mut live = Source::open(&http, WATCH, "").await;
    live.backlog("key").await;
    let offline = live.last_id.clone();
    run(&node, "stream rm KV_settings --yes");
    live.expect("reset").await;
    for id in [&offline, &live.last_id] {
        Source::connect(&http, WATCH, id).await.expect("reset").await;
    }
    assert_eq!(http.get(WATCH).await.status, 404, "a new watch fails");
    run(&node, "kv create settings");
    run(&node, "kv put settings shop.c 1");
    let mut restarted = Source::open(&http, WATCH, &live.last_id).await;
    assert_eq!(restarted.backlog("key").await, ["shop.c"]);
}
