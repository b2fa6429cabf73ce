//! Workers, watches, readers and publishers of the Rust client that keep running through region failovers.

use std::collections::BTreeMap;

use mainstem::client::proto::{Consistency, StreamSpec};
use mainstem::client::{BucketSettings, Client, ClientConfig, Consumer, Delivered, Message, Watch, WatchEvent};
use mainstem::wire::v1::MirrorRole;

use super::forwarding::{Region, spec};
use super::mirrors::two_regions;
use super::{create_mirror, eventually, has_role, rejoin, wait_for_output};
use crate::harness::TIMEOUT;
use crate::harness::copies::PROMOTION_GAP_MIN;

const JOBS: &str = "jobs";
const WORKER: &str = "worker";

/// Starts eu with a stream and a consumer, and us with a mirror that follows both.
async fn mirrored_jobs() -> (Region, Region) {
    let (eu, us) = two_regions().await;
    eu.says("stream create jobs");
    eu.says("consumer create jobs worker --ack-wait 10m");
    create_mirror(&us.node, JOBS, "eu").await;
    let client = us.client();
    eventually("the consumer is mirrored", async || {
        client.get_consumer(JOBS, WORKER).await
    })
    .await;
    (eu, us)
}

async fn promote(region: &Region, arguments: &str) {
    wait_for_output(&region.node, &format!("mirror promote {arguments}"), "written here").await;
}

async fn expect(worker: &mut Consumer, payload: &str) -> Delivered {
    let next = tokio::time::timeout(TIMEOUT, worker.next()).await;
    let message = next.unwrap_or_else(|_| panic!("{payload} was not delivered"));
    let message = message.unwrap().unwrap();
    assert_eq!(message.payload, payload);
    message
}

async fn pending(region: &Region) -> u64 {
    let consumer = region.client().get_consumer(JOBS, WORKER).await.unwrap();
    consumer.shards[0].pending
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_follows_planned_promotions_with_its_acks() {
    let (eu, us) = mirrored_jobs().await;
    let mut worker = eu.client().consumer(JOBS, WORKER).prefetch(1).open().await.unwrap();
    for (writer, job) in [(&us, "first"), (&eu, "second")] {
        eu.says(&format!("pub jobs {job}"));
        let in_progress = expect(&mut worker, job).await;
        promote(writer, JOBS).await;
        in_progress.ack_confirmed().await.unwrap();
        assert_eq!(pending(writer).await, 0);
    }
    eu.says("pub jobs third");
    expect(&mut worker, "third").await.ack();
    worker.close().await.unwrap();

    // New workers start at the mirror.
    eu.says("pub jobs fourth");
    let said = us.says("consume jobs worker --ack");
    assert!(said.contains("fourth") && !said.contains("third"), "{said}");
    eu.says("pub jobs fifth");
    let said = us.says("consume jobs worker --ack --follow --count 1");
    assert!(said.contains("fifth"), "{said}");
    assert_eq!(pending(&eu).await, 0);
}

/// Two jobs never reach the new writer.
#[tokio::test(flavor = "multi_thread")]
async fn clients_survive_a_lost_region_without_acknowledging_other_messages() {
    let (mut eu, us) = mirrored_jobs().await;
    let client = Client::new(ClientConfig::new([eu.node.client_addr(), us.node.client_addr()])).unwrap();
    let mut worker = client.consumer(JOBS, WORKER).open().await.unwrap();
    let publisher = client.publisher(JOBS).open().await.unwrap();
    let publish = async |job: &'static str| publisher.publish(&Message::new(JOBS, job)).await.unwrap();
    publish("mirrored").await.await.unwrap();
    let mirrored = expect(&mut worker, "mirrored").await;
    us.wait_for_messages(JOBS, 1).await;
    us.says("gateway pause eu");
    publish("lost 1").await.await.unwrap();
    publish("lost 2").await.await.unwrap();
    let acked_early = expect(&mut worker, "lost 1").await;
    let acked_late = expect(&mut worker, "lost 2").await;

    eu.node.pause();
    acked_early.ack();
    let unanswered = publish("new 1").await;
    promote(&us, "jobs --force --yes").await;
    eu.node.kill9().await;
    assert_eq!(unanswered.await.unwrap().sequence, Some(2 + PROMOTION_GAP_MIN));
    publish("new 2").await.await.unwrap();
    let again = expect(&mut worker, "mirrored").await;
    let new = [expect(&mut worker, "new 1").await, expect(&mut worker, "new 2").await];
    acked_late.ack_confirmed().await.expect_err("the message was lost");
    mirrored.ack_confirmed().await.unwrap();
    assert_eq!(pending(&us).await, 2);
    for message in new.into_iter().chain([again]) {
        message.ack_confirmed().await.unwrap();
    }

    eu.node.restart().await;
    us.says("gateway resume eu");
    has_role(&eu.node, JOBS, MirrorRole::Fenced).await;
    assert_eq!(rejoin(&eu.node, JOBS).await.aside_messages, 2);
    promote(&eu, JOBS).await;
    publish("back").await.await.unwrap();
    expect(&mut worker, "back").await.ack_confirmed().await.unwrap();
    assert_eq!(pending(&eu).await, 0);
}

/// Applies a watch's entries to `values` until it has caught up.
async fn load(watch: &mut Watch, values: &mut BTreeMap<String, String>) {
    loop {
        let event = tokio::time::timeout(TIMEOUT, watch.next_event()).await.unwrap();
        let WatchEvent::Entry(entry) = event.unwrap().unwrap() else {
            return;
        };
        match entry.value {
            Some(value) => values.insert(entry.key, String::from_utf8(value.to_vec()).unwrap()),
            None => values.remove(&entry.key),
        };
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_reload_after_a_forced_promotion_and_a_rejoin() {
    let (eu, us) = two_regions().await;
    eu.says("kv create flags");
    eu.says("kv put flags kept 1");
    create_mirror(&us.node, "KV_flags", "eu").await;
    us.wait_for_messages("KV_flags", 1).await;
    let local = eu.client().with_consistency(Consistency::Local);
    let mut reader = local.reader("KV_flags").open().await.unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap().payload, "1");
    us.says("gateway pause eu");
    eu.says("kv put flags region eu");
    eu.says("kv put flags lost 1");
    let mut watches = Vec::new();
    for client in [eu.client(), local] {
        let (mut watch, mut values) = (client.bucket("flags").watch(">", false).await.unwrap(), BTreeMap::new());
        load(&mut watch, &mut values).await;
        assert_eq!(values.len(), 3);
        watches.push((watch, values));
    }
    promote(&us, "KV_flags --force --yes").await;
    us.says("kv put flags region us");
    us.says("gateway resume eu");
    has_role(&eu.node, "KV_flags", MirrorRole::Fenced).await;
    rejoin(&eu.node, "KV_flags").await;
    eu.wait_for_messages("KV_flags", 2).await;
    let expected = [("kept", "1"), ("region", "us")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    for (mut watch, mut values) in watches {
        load(&mut watch, &mut values).await;
        assert_eq!(values, BTreeMap::from(expected.clone()));
    }
    // A reader has no way to retract the lost messages, so it fails after them.
    while let Ok(message) = tokio::time::timeout(TIMEOUT, reader.next()).await.unwrap() {
        assert_ne!(message.unwrap().payload, "us");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_streams_and_buckets_can_be_created_at_a_mirror() {
    let (eu, us) = two_regions().await;
    let (writer, mirror) = (eu.client(), us.client());
    writer.create_stream(spec(JOBS)).await.unwrap();
    writer.create_bucket("flags", BucketSettings::new()).await.unwrap();
    create_mirror(&us.node, JOBS, "eu").await;
    create_mirror(&us.node, "KV_flags", "eu").await;

    let (stream, existed) = mirror.create_stream(spec(JOBS)).await.unwrap();
    assert_eq!((existed, stream.written_in.as_str()), (true, "eu"));
    mirror.create_bucket("flags", BucketSettings::new()).await.unwrap();
    let other = StreamSpec {
        shards: 2,
        ..spec(JOBS)
    };
    let (here, there) = (mirror.create_stream(other.clone()), writer.create_stream(other));
    assert_eq!(here.await.unwrap_err().message, there.await.unwrap_err().message);
}
