//! Background work on many streams and shards shares fsyncs.

use futures_util::future::join_all;

use crate::harness::{Node, Options};

const FSYNCS: &str = "mainstem_storage_sync_seconds_count";

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_creations_share_fsyncs() {
    let node = Node::start(Options::faulty()).await;
    let api = node.api().await;
    node.faults("sync-delay-us 20000");
    let names: Vec<_> = (0..64).map(|n| format!("s{n}")).collect();
    let before = node.metric(FSYNCS).await;
    join_all(names.iter().map(|name| api.create_simple(name, 1))).await;
    // Serial creation needs at least two fsyncs per stream.
    let fsyncs = node.metric(FSYNCS).await - before;
    assert!((1.0..128.0).contains(&fsyncs), "{fsyncs}");
}
