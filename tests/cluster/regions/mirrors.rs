//! Mirroring, promotion, rejoin and failback between single-node regions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstem::client::proto::get_request::By;
use mainstem::client::proto::{Consistency, GetLastBySubject, RetentionPolicy, StreamSpec};
use mainstem::client::{Client, Message, Rollup, Start};
use serde_json::Value;

use crate::harness::net::{Flow, Link};
use crate::harness::until;
use crate::regions::forwarding::{Region, link, link_named, spec};

pub(crate) const ALL: &str = "read,publish,admin,mirror,take-over";

/// Starts two linked regions that grant each other all rights.
pub(crate) async fn two_regions() -> (Region, Region) {
    let (eu, us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    link(&eu, &us, ALL).await;
    (eu, us)
}

impl Region {
    fn mirror(&self, stream: &str) -> Value {
        let said = self.says(&format!("mirror status {stream} --format json"));
        serde_json::from_str(&said).unwrap_or_else(|e| panic!("{e}: {said}"))
    }

    /// Waits until the stream holds exactly `messages` messages.
    pub(crate) async fn wait_for_messages(&self, stream: &str, messages: u64) {
        until("the stream has the expected message count", async || {
            let stream = self.client().get_stream(stream).await.unwrap();
            stream.shards.iter().map(|shard| shard.messages).sum::<u64>() == messages
        })
        .await;
    }

    /// Returns the shard, sequence and payload of every message, sorted.
    pub(crate) async fn read(&self, stream: &str) -> Vec<(u32, u64, String)> {
        let client = self.client();
        let mut reader = (client.reader(stream).from(Start::Beginning).stop_at_tail().open())
            .await
            .unwrap();
        let mut read = Vec::new();
        while let Some(message) = reader.next().await.unwrap() {
            let payload = String::from_utf8(message.payload.to_vec()).unwrap();
            read.push((message.shard, message.sequence, payload));
        }
        read.sort();
        read
    }
}

pub(crate) async fn publish(client: &Client, stream: &str, payloads: impl Iterator<Item = String>) {
    let publisher = client.publisher(stream).open().await.unwrap();
    let mut acks = Vec::new();
    for payload in payloads {
        let message = Message::new(format!("{stream}.{}", payload.len() % 3), payload);
        acks.push(publisher.publish(&message).await.unwrap());
    }
    for ack in acks {
        ack.await.unwrap();
    }
    publisher.close().await.unwrap();
}

fn sharded(name: &str) -> StreamSpec {
    StreamSpec {
        shards: 2,
        ..spec(name)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_matches_its_origin() {
    let (eu, us) = two_regions().await;
    eu.client().create_stream(sharded("orders")).await.unwrap();
    publish(&eu.client(), "orders", (0..500).map(|n| format!("m{n}"))).await;
    let said = us.says("mirror create orders --from eu");
    assert!(said.contains("orders follows eu"), "{said}");
    us.wait_for_messages("orders", 500).await;
    assert_eq!(us.read("orders").await, eu.read("orders").await);

    // Deletions are mirrored.
    eu.says("stream purge orders --filter orders.2 --yes");
    let left = eu.client().get_stream("orders").await.unwrap();
    let left = left.shards.iter().map(|shard| shard.messages).sum::<u64>();
    assert!(left < 500);
    us.wait_for_messages("orders", left).await;
    assert_eq!(us.read("orders").await, eu.read("orders").await);
    eu.says("stream edit orders --max-messages 20 --yes");
    until("the mirror has the new limit", async || {
        let stream = us.client().get_stream("orders").await.unwrap();
        stream.spec.unwrap().limits.unwrap().max_messages == Some(20)
    })
    .await;

    // A publish to the mirror is redirected to the origin.
    publish(&us.client(), "orders", ["from us".to_owned()].into_iter()).await;
    until("the message is mirrored back", async || {
        us.read("orders")
            .await
            .iter()
            .any(|(_, _, payload)| payload == "from us")
    })
    .await;
    let said = us.says("stream purge orders --yes");
    assert!(said.contains("STREAM_IS_MIRROR"), "{said}");

    // A stream that exists only in the other cluster is found by name, but destructive commands are not forwarded.
    eu.client().create_stream(spec("invoices")).await.unwrap();
    until("the remote stream name is known", async || {
        us.says("pub invoices hello").contains('1')
    })
    .await;
    assert!(us.says("sub invoices --from last-1").contains("hello"));
    let said = us.says("stream rm invoices --yes");
    assert!(said.contains("STREAM_NOT_FOUND"), "{said}");
    assert_eq!(eu.client().list_streams("").await.unwrap().len(), 2);
}

/// Publishes consecutive numbers until `until` has elapsed, and stores the acknowledged count in `upto`. Returns the
/// number of publishes that took longer than a failover should.
async fn publish_on(client: Client, upto: Arc<AtomicU64>, until: Duration) -> usize {
    let publisher = client.publisher("orders").open().await.unwrap();
    let begun = std::time::Instant::now();
    let (mut next, mut late) = (0, 0);
    while begun.elapsed() < until {
        let message = Message::new("orders", next.to_string());
        let sent = std::time::Instant::now();
        publisher.publish(&message).await.unwrap().await.unwrap();
        late += usize::from(sent.elapsed() > Duration::from_millis(700));
        next += 1;
        upto.store(next, Ordering::Relaxed);
    }
    publisher.close().await.unwrap();
    late
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_failover_under_load_loses_nothing() {
    let (eu, us) = two_regions().await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    us.says("mirror create orders --from eu");
    let acknowledged = Arc::new(AtomicU64::new(0));
    let publishing = tokio::spawn(publish_on(eu.client(), acknowledged.clone(), Duration::from_secs(8)));
    until("publishing has started", async || {
        acknowledged.load(Ordering::Relaxed) > 100
    })
    .await;
    let said = us.says("mirror promote orders");
    assert!(said.contains("written here, epoch 2"), "{said}");
    let at_promotion = acknowledged.load(Ordering::Relaxed);
    until("publishing continues in the new region", async || {
        acknowledged.load(Ordering::Relaxed) > at_promotion + 50
    })
    .await;
    let said = eu.says("mirror failback orders --yes");
    assert!(said.contains("written here, epoch 3"), "{said}");
    let late = publishing.await.unwrap();
    assert!(late < 2, "both failovers delayed a publish for too long");
    let all = acknowledged.load(Ordering::Relaxed);
    eu.wait_for_messages("orders", all).await;
    us.wait_for_messages("orders", all).await;
    let payloads: Vec<_> = eu
        .read("orders")
        .await
        .into_iter()
        .map(|(_, _, payload)| payload)
        .collect();
    let expected: Vec<_> = (0..all).map(|n| n.to_string()).collect();
    assert_eq!(payloads, expected, "each message is stored once, in order");
    assert_eq!(us.read("orders").await, eu.read("orders").await);
    assert_eq!(us.mirror("orders")["role"], "mirror");
}

#[tokio::test(flavor = "multi_thread")]
async fn unreplicated_messages_are_quarantined_on_rejoin() {
    let (mut eu, us) = two_regions().await;
    eu.client().create_stream(sharded("orders")).await.unwrap();
    publish(&eu.client(), "orders", (0..100).map(|n| format!("old {n}"))).await;
    us.says("mirror create orders --from eu");
    us.wait_for_messages("orders", 100).await;
    // The link breaks, eu accepts more messages, and then it crashes.
    us.says("gateway pause eu");
    publish(&eu.client(), "orders", (0..19).map(|n| format!("only eu {n}"))).await;
    eu.node.kill9().await;
    let said = us.says("mirror promote orders");
    assert!(said.contains("use force") || said.contains("MIRROR_FAILED"), "{said}");
    let said = us.says("mirror promote orders --force --yes");
    // Epoch 2 is skipped, because eu may have granted it to another cluster.
    assert!(said.contains("written here, epoch 3"), "{said}");
    publish(&us.client(), "orders", (0..50).map(|n| format!("new {n}"))).await;

    us.says("gateway resume eu");
    eu.node.restart().await;
    until("eu detects the failover", async || {
        eu.mirror("orders")["role"] == "taken over"
    })
    .await;
    let fenced = eu
        .client()
        .reader("orders")
        .from(Start::Beginning)
        .stop_at_tail()
        .open()
        .await;
    assert!(fenced.is_ok(), "a fenced copy is still readable");
    let said = eu.says("mirror promote orders");
    assert!(said.contains("rejoin it first") && !said.contains("force"), "{said}");
    let said = eu.says("mirror rejoin orders --yes");
    assert!(
        said.contains("19 messages had been published only in this cluster; orders-aside-1 keeps any"),
        "{said}"
    );
    eu.wait_for_messages("orders", 150).await;
    assert_eq!(eu.read("orders").await, us.read("orders").await);
    let kept: BTreeSet<_> = eu
        .read("orders-aside-1")
        .await
        .into_iter()
        .map(|(_, _, payload)| payload)
        .collect();
    for n in 0..19 {
        assert!(kept.contains(&format!("only eu {n}")), "{kept:?}");
    }
    // Mirroring continues after the quarantined stream is removed.
    eu.says("stream rm orders-aside-1 --yes");
    us.says("gateway pause eu");
    us.says("gateway resume eu");
    publish(&us.client(), "orders", ["more".to_owned()].into_iter()).await;
    eu.wait_for_messages("orders", 151).await;
    let said = eu.says("mirror failback orders --yes");
    assert!(said.contains("written here, epoch 4"), "{said}");
    publish(&us.client(), "orders", ["again".to_owned()].into_iter()).await;
    us.wait_for_messages("orders", 152).await;
    assert_eq!(eu.read("orders").await, us.read("orders").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn third_region_follows_the_new_writer() {
    let (mut eu, us) = two_regions().await;
    let ap = Region::start("ap", &[]).await;
    link_named((&eu, "eu"), (&ap, "ap"), ALL).await;
    link_named((&us, "us"), (&ap, "ap"), "mirror").await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    us.says("mirror create orders --from eu");
    ap.says("mirror create orders --from eu");
    publish(&eu.client(), "orders", (0..10).map(|n| n.to_string())).await;
    ap.wait_for_messages("orders", 10).await;
    let said = us.says("mirror promote orders");
    assert!(said.contains("written here"), "{said}");
    until("ap learns the new epoch", async || ap.mirror("orders")["epoch"] == 2).await;
    assert_eq!(
        ap.mirror("orders")["cluster"],
        "eu",
        "us does not have the take-over right in ap"
    );
    let said = ap.says("mirror create orders --from us");
    assert!(said.contains("orders follows us"), "{said}");
    ap.says("gateway add us --allow mirror,take-over");
    let said = eu.says("mirror failback orders --yes");
    assert!(said.contains("written here"), "{said}");
    until("ap switches to eu", async || ap.mirror("orders")["cluster"] == "eu").await;
    let said = us.says("mirror promote orders");
    assert!(said.contains("written here"), "{said}");
    until("ap switches to us", async || ap.mirror("orders")["cluster"] == "us").await;
    eu.node.kill9().await;
    publish(&us.client(), "orders", ["without eu".to_owned()].into_iter()).await;
    ap.wait_for_messages("orders", 11).await;
}

/// The reader's cursor from eu is ahead of the mirror. It is waiting in us when us is promoted without those messages.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_reader_fails_after_forced_promotion() {
    let (mut eu, us) = two_regions().await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    us.says("mirror create orders --from eu");
    publish(&eu.client(), "orders", (0..50).map(|n| format!("old {n}"))).await;
    us.wait_for_messages("orders", 50).await;
    us.says("gateway pause eu");
    publish(&eu.client(), "orders", (0..10).map(|n| format!("only eu {n}"))).await;
    let client = eu.client();
    let mut reader = client
        .reader("orders")
        .from(Start::Beginning)
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    while reader.next().await.unwrap().is_some() {}
    let cursor = reader.cursor().unwrap().clone();
    eu.node.kill9().await;

    let client = us.client().with_consistency(Consistency::Local);
    let mut reader = client
        .reader("orders")
        .from(Start::Cursor(cursor))
        .open()
        .await
        .unwrap();
    let reading = tokio::spawn(async move { reader.next().await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!reading.is_finished(), "the mirror may still catch up with the cursor");
    let said = us.says("mirror promote orders --force --yes");
    assert!(said.contains("written here"), "{said}");
    publish(&us.client(), "orders", (0..20).map(|n| format!("new {n}"))).await;
    let ended = reading.await.unwrap();
    let error = ended.expect_err("the reader must not skip messages that it has not seen");
    assert_eq!(error.reason, "BAD_CURSOR", "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn interest_stream_is_promoted_with_its_consumers() {
    let (eu, us) = two_regions().await;
    let kept = StreamSpec {
        retention: RetentionPolicy::Interest.into(),
        ..spec("orders")
    };
    eu.client().create_stream(kept).await.unwrap();
    eu.says("consumer create orders billing");
    publish(&eu.client(), "orders", (0..20).map(|n| n.to_string())).await;
    us.says("mirror create orders --from eu");
    us.wait_for_messages("orders", 20).await;
    let said = us.says("mirror promote orders");
    assert!(said.contains("written here"), "{said}");
    publish(&us.client(), "orders", ["more".to_owned()].into_iter()).await;
    eu.wait_for_messages("orders", 21).await;
    assert_eq!(us.read("orders").await, eu.read("orders").await);
}

/// A publish without a response may be retried in another region, so message ids must be mirrored. Purged ids must be
/// forgotten in both regions.
#[tokio::test(flavor = "multi_thread")]
async fn message_ids_survive_a_promotion() {
    let (eu, us) = two_regions().await;
    let newest = StreamSpec {
        max_per_subject: 1,
        ..spec("prices")
    };
    eu.client().create_stream(newest).await.unwrap();
    let put = async |region: &Region, subject: &str, id: &str| {
        let message = Message::new(format!("prices.{subject}"), id.to_owned()).with_message_id(id);
        region.client().publish("prices", vec![message], None).await.unwrap();
    };
    put(&eu, "tea", "old").await;
    put(&eu, "rice", "gone").await;
    us.says("mirror create prices --from eu");
    us.wait_for_messages("prices", 2).await;
    put(&eu, "tea", "new").await;
    eu.says("stream purge prices --filter prices.rice --yes");
    us.wait_for_messages("prices", 1).await;
    let said = us.says("mirror promote prices");
    assert!(said.contains("written here"), "{said}");
    put(&us, "tea", "old").await;
    put(&us, "rice", "gone").await;
    let payloads: Vec<_> = us
        .read("prices")
        .await
        .into_iter()
        .map(|(_, _, payload)| payload)
        .collect();
    assert_eq!(payloads, ["new", "gone"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rollups_replace_the_same_messages_in_a_mirror() {
    let (eu, us) = two_regions().await;
    let allowing = StreamSpec {
        allow_rollup: true,
        ..spec("stock")
    };
    eu.client().create_stream(allowing).await.unwrap();
    let put = async |region: &Region, subject: &str, rollup: Option<Rollup>| {
        let message = Message::new(format!("stock.{subject}"), subject.to_owned());
        let message = rollup.into_iter().fold(message, Message::with_rollup);
        region.client().publish("stock", vec![message], None).await.unwrap();
    };
    for _ in 0..20 {
        put(&eu, "tea", None).await;
        put(&eu, "rice", None).await;
    }
    us.says("mirror create stock --from eu");
    us.wait_for_messages("stock", 40).await;
    put(&eu, "tea", Some(Rollup::Subject)).await;
    us.wait_for_messages("stock", 21).await;
    assert_eq!(us.read("stock").await, eu.read("stock").await);
    let said = us.says("mirror promote stock");
    assert!(said.contains("written here"), "{said}");
    put(&us, "rice", Some(Rollup::Subject)).await;
    eu.wait_for_messages("stock", 2).await;
    put(&us, "all", Some(Rollup::All)).await;
    eu.wait_for_messages("stock", 1).await;
    assert_eq!(eu.read("stock").await, [(0, 43, "all".to_owned())]);
}

/// The newer value is quarantined on rejoin, so the value that it replaced must be restored.
#[tokio::test(flavor = "multi_thread")]
async fn rejoin_restores_values_replaced_only_locally() {
    let (eu, us) = two_regions().await;
    // One replacement leaves a gap, and the other raises the floor.
    let replaced = [("hole", "tea"), ("floor", "rice")];
    for (stream, _) in replaced {
        eu.says(&format!(
            "stream create {stream} --subjects {stream}.* --max-per-subject 1"
        ));
        eu.says(&format!("pub {stream} common --subject {stream}.rice"));
        eu.says(&format!("pub {stream} common --subject {stream}.tea"));
        us.says(&format!("mirror create {stream} --from eu"));
        us.wait_for_messages(stream, 2).await;
    }
    us.says("gateway pause eu");
    for (stream, key) in replaced {
        eu.says(&format!("pub {stream} lost --subject {stream}.{key}"));
        us.says(&format!("mirror promote {stream} --force --yes"));
    }
    us.says("gateway resume eu");
    for (stream, _) in replaced {
        until("eu detects the failover", async || {
            eu.mirror(stream)["role"] == "taken over"
        })
        .await;
        eu.says(&format!("mirror rejoin {stream} --yes"));
        eu.wait_for_messages(stream, 2).await;
        assert_eq!(eu.read(stream).await, us.read(stream).await);
    }
}

/// A lagging mirror must not delete a message before it has the one that replaces it. If it were promoted in between,
/// it would have neither.
#[tokio::test(flavor = "multi_thread")]
async fn mirror_keeps_message_until_its_replacement_arrives() {
    let (eu, us) = two_regions().await;
    let allowing = StreamSpec {
        allow_rollup: true,
        ..spec("stock")
    };
    eu.client().create_stream(allowing).await.unwrap();
    let put = async |subject: &str, payload: Vec<u8>, rollup: Option<Rollup>| {
        let message = Message::new(format!("stock.{subject}"), payload);
        let message = rollup.into_iter().fold(message, Message::with_rollup);
        eu.client().publish("stock", vec![message], None).await.unwrap();
    };
    put("tea", b"10".to_vec(), None).await;
    put("rice", b"20".to_vec(), None).await;
    put("salt", b"30".to_vec(), None).await;
    us.says("mirror create stock --from eu");
    us.wait_for_messages("stock", 3).await;
    us.says("gateway pause eu");
    for _ in 0..60 {
        put("photo", vec![0; 300_000], None).await;
    }
    // Replace the stream's first message and one from the middle.
    put("tea", b"11".to_vec(), Some(Rollup::Subject)).await;
    put("salt", b"31".to_vec(), Some(Rollup::Subject)).await;
    us.says("gateway resume eu");
    let client = us.client().with_consistency(Consistency::Local);
    let mut is_new = [false; 2];
    while is_new != [true; 2] {
        for (subject, is_new) in ["stock.tea", "stock.salt"].into_iter().zip(&mut is_new) {
            let by = By::LastBySubject(GetLastBySubject {
                subject: subject.to_owned(),
            });
            let (last, _) = client.get("stock", by).await.unwrap();
            *is_new = last.payload.ends_with(b"1");
        }
    }
    us.wait_for_messages("stock", 63).await;
    assert_eq!(us.read("stock").await, eu.read("stock").await);
}

/// The writer's cluster controls which clusters may take over its streams.
#[tokio::test(flavor = "multi_thread")]
async fn promotion_requires_the_take_over_right() {
    let (eu, us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    link(&eu, &us, "mirror").await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    us.says("mirror create orders --from eu");
    publish(&eu.client(), "orders", ["one".to_owned()].into_iter()).await;
    us.wait_for_messages("orders", 1).await;
    let said = us.says("mirror promote orders");
    assert!(said.contains("does not allow \"us\" to take over"), "{said}");
    // Detaching needs no permission.
    let said = us.says("mirror detach orders --yes");
    assert!(said.contains("is now an independent stream"), "{said}");
    publish(&us.client(), "orders", ["of us".to_owned()].into_iter()).await;
    publish(&eu.client(), "orders", ["two".to_owned()].into_iter()).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    publish(&eu.client(), "orders", ["three".to_owned()].into_iter()).await;
    assert_eq!(eu.read("orders").await.len(), 3);
    assert_eq!(us.read("orders").await.len(), 2);
}

/// Mirrors a stream and fails over in both directions across links with 40 to 150 ms of delay, packet loss, stalls and
/// disconnects.
#[tokio::test(flavor = "multi_thread")]
async fn unreliable_link_loses_and_duplicates_nothing() {
    let (eu, to_eu) = Region::behind_proxy("eu").await;
    let (us, to_us) = Region::behind_proxy("us").await;
    link(&eu, &us, ALL).await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    us.says("mirror create orders --from eu");
    let acknowledged = Arc::new(AtomicU64::new(0));
    let publishing = tokio::spawn(publish_on(eu.client(), acknowledged.clone(), Duration::from_secs(14)));
    let slow = |milliseconds: u64, loss: f64| Link {
        delay: Duration::from_millis(milliseconds),
        loss,
        ..Link::default()
    };
    let conditions: [Link; 8] = [
        slow(40, 0.01),
        Flow::Held.into(),
        slow(150, 0.0),
        Flow::Broken.into(),
        Link::default(),
        Flow::Broken.into(),
        slow(40, 0.05),
        Flow::Broken.into(),
    ];
    for (turn, line) in conditions.into_iter().enumerate() {
        // Sometimes degrade only one direction.
        to_eu.set(line);
        to_us.set(if turn % 3 == 0 { Link::default() } else { line });
        tokio::time::sleep(Duration::from_millis(800)).await;
    }
    to_eu.set(slow(40, 0.0));
    to_us.set(slow(40, 0.0));
    until("us is promoted", async || {
        us.says("mirror promote orders").contains("written here")
    })
    .await;
    publishing.await.unwrap();
    let said = eu.says("mirror failback orders --yes");
    assert!(said.contains("written here"), "{said}");
    let all = acknowledged.load(Ordering::Relaxed);
    eu.wait_for_messages("orders", all).await;
    us.wait_for_messages("orders", all).await;
    let read = eu.read("orders").await;
    let payloads: Vec<_> = read.iter().map(|(_, _, payload)| payload.clone()).collect();
    assert_eq!(
        payloads,
        (0..all).map(|n| n.to_string()).collect::<Vec<_>>(),
        "each message is stored once, in order"
    );
    assert_eq!(us.read("orders").await, read);
}
