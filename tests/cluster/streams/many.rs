//! Background work on many streams and shards shares fsyncs.

use futures_util::future::join_all;
use mainstem::wire::v1;

use crate::harness::{Node, Options, messages, until};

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

#[tokio::test(flavor = "multi_thread")]
async fn expiry_of_many_shards_shares_fsyncs() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    node.cli_output("stream create aging --shards 64 --max-age 1s");
    let subjects = messages::subjects(&api.stream("aging").await.unwrap());
    let one_per_shard = subjects.iter().map(|subjects| v1::Message {
        subject: subjects[0].clone(),
        ..Default::default()
    });
    let mut fsyncs = f64::MAX;
    // The first rounds can overlap the log entries that complete the stream's creation.
    for round in 1..=3 {
        api.publish("aging", one_per_shard.clone().collect()).await.unwrap();
        let before = node.metric(FSYNCS).await;
        until("the messages have expired", async || {
            node.metric("mainstem_broker_expiry_runs_total").await >= f64::from(64 * round)
                && api.read_all("aging").await.is_ok_and(|found| found.is_empty())
        })
        .await;
        fsyncs = node.metric(FSYNCS).await - before;
    }
    assert!(fsyncs < 48.0, "{fsyncs}");
}
