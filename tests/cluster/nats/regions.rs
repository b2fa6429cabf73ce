//! JetStream across linked clusters.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use async_nats::Client;
use async_nats::jetstream::consumer::{pull, push};
use async_nats::jetstream::{self, Context, kv, object_store};
use futures_util::{FutureExt as _, TryStreamExt as _};
use tokio::io::AsyncReadExt as _;

use super::{config, connect, next};
use crate::harness::{TIMEOUT, random_bytes, until};
use crate::regions::forwarding::{Region, link, share};

const REJECTED: &str = "mainstem_nats_rejected_publishes_total";

async fn two_regions(rights: &str) -> (Region, Region) {
    let flags = [("--nats-listen", "127.0.0.1:0".to_owned())];
    let (eu, us) = tokio::join!(Region::start("eu", &flags), Region::start("us", &flags));
    link(&eu, &us, rights).await;
    (eu, us)
}

async fn request(client: &Client, subject: &str, body: &str) -> String {
    match client.request(subject.to_owned(), body.to_owned().into()).await {
        Ok(response) => String::from_utf8(response.payload.to_vec()).unwrap(),
        Err(error) => error.to_string(),
    }
}

async fn expect(client: &Client, subject: &str, body: &str, words: &str) {
    let response = request(client, subject, body).await;
    assert!(response.contains(words), "{subject}: {response}");
}

async fn wait_for(client: &Client, subject: &str, words: &str) {
    until(&format!("{subject}: {words}"), async || {
        request(client, subject, "").await.contains(words)
    })
    .await;
}

fn bucket() -> kv::Config {
    kv::Config {
        bucket: "b".into(),
        history: 10,
        ..Default::default()
    }
}

fn worker() -> pull::Config {
    pull::Config {
        durable_name: Some("worker".into()),
        ..Default::default()
    }
}

fn pushed() -> push::Config {
    push::Config {
        durable_name: Some("pushed".into()),
        deliver_subject: "to.pushed".into(),
        ..Default::default()
    }
}

/// Checks that a stream holds exactly the numbers below `count`, in order.
async fn assert_numbers(js: &Context, name: &str, count: u64) {
    let mut stream = js.get_stream(name).await.unwrap();
    let consumer = stream.create_consumer(pull::OrderedConfig::default()).await.unwrap();
    let mut messages = consumer.messages().await.unwrap();
    for number in 0..count {
        assert_eq!(next(&mut messages).await.unwrap().payload, number.to_string());
    }
    assert_eq!(stream.info().await.unwrap().state.messages, count);
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_names_reach_the_other_region() {
    let (eu, us) = two_regions("read,publish").await;
    share(&eu, &us, "names");
    let (near, far) = (super::jetstream(&eu.node).await, super::jetstream(&us.node).await);
    let client = far.client();
    near.create_stream(config("orders", 1)).await.unwrap();
    wait_for(&client, "$JS.API.STREAM.INFO.orders", "\"state\"").await;
    let orders = far.create_stream(config("orders", 1)).await.unwrap();
    far.update_stream(config("orders", 1)).await.unwrap();
    far.create_stream(config("local", 1)).await.unwrap();
    let mut names: Vec<_> = far.stream_names().try_collect().await.unwrap();
    names.sort();
    assert_eq!(names, ["local", "orders"]);
    assert_eq!(far.streams().try_collect::<Vec<_>>().await.unwrap().len(), 2);
    assert_eq!(far.stream_by_subject("orders.*").await.unwrap(), "orders");
    expect(&client, "$JS.us.API.STREAM.INFO.orders", "", "stream not found").await;
    for call in ["DELETE", "PURGE"] {
        expect(&client, &format!("$JS.API.STREAM.{call}.orders"), "", "to admin").await;
    }
    expect(
        &client,
        "$JS.API.STREAM.UPDATE.orders",
        r#"{"name":"orders"}"#,
        "to admin",
    )
    .await;

    for number in 0..199 {
        client.publish("orders.a", number.to_string().into()).await.unwrap();
    }
    expect(&client, "orders.a", "199", "\"seq\":200").await;
    assert_numbers(&far, "orders", 200).await;
    let mut pulled = orders
        .create_consumer(worker())
        .await
        .unwrap()
        .messages()
        .await
        .unwrap();
    orders.create_consumer(pushed()).await.unwrap();
    // A subscriber that has reconnected sends nothing but its subscription.
    let subscriber = connect(&us.node).await;
    let mut deliveries = subscriber.subscribe("to.pushed").await.unwrap();
    for _ in 0..200 {
        next(&mut pulled).await.unwrap().ack().await.unwrap();
        client
            .publish(next(&mut deliveries).await.reply.unwrap(), "".into())
            .await
            .unwrap();
    }
    for name in ["worker", "pushed"] {
        assert_eq!(orders.consumer_info(name).await.unwrap().ack_floor.stream_sequence, 200);
    }

    let there = near.create_key_value(bucket()).await.unwrap();
    let here = far.create_key_value(bucket()).await.unwrap();
    let mut watch = here.watch("lock").await.unwrap();
    let (one, other) = tokio::join!(here.create("lock", "us".into()), there.create("lock", "eu".into()));
    assert_ne!(one.is_ok(), other.is_ok());
    assert_eq!(
        here.get("lock").await.unwrap(),
        Some(next(&mut watch).await.unwrap().value)
    );

    // The object is larger than two flow control windows.
    let files = object_store::Config {
        bucket: "files".into(),
        ..Default::default()
    };
    near.create_object_store(files.clone()).await.unwrap();
    let (files, content, mut read) = (
        far.create_object_store(files).await.unwrap(),
        random_bytes(3 << 20),
        Vec::new(),
    );
    files.put("a", &mut &content[..]).await.unwrap();
    let mut object = files.get("a").await.unwrap();
    tokio::time::timeout(TIMEOUT, object.read_to_end(&mut read))
        .await
        .unwrap()
        .unwrap();
    assert!(read == content);
    files.delete("a").await.unwrap();

    eu.node.pause();
    let mut frozen = std::pin::pin!(request(&client, "orders.a", ""));
    assert!(frozen.as_mut().now_or_never().is_none());
    expect(&client, "local.a", "", "\"seq\":1").await;
    assert!(frozen.as_mut().now_or_never().is_none(), "the local publish has waited");
    assert!(frozen.await.contains("the outcome is unknown"));
    let rejected = us.node.metric(REJECTED).await;
    client.publish("orders.a", "".into()).await.unwrap();
    expect(&client, "orders.a", "", "\"code\":503").await;
    assert_eq!(us.node.metric(REJECTED).await, rejected + 2.0);
    expect(&client, "$JS.API.STREAM.INFO.orders", "", "is unreachable").await;
    expect(&client, "$JS.API.STREAM.LIST", "", "\"missing\"").await;
    eu.node.resume();
}

#[tokio::test(flavor = "multi_thread")]
async fn domains_select_between_streams_of_one_name() {
    let (eu, us) = two_regions("read").await;
    let (near, far) = (super::jetstream(&eu.node).await, super::jetstream(&us.node).await);
    let (client, mut in_eu) = (far.client(), jetstream::with_domain(far.client(), "eu"));
    in_eu.set_timeout(TIMEOUT);
    near.create_stream(config("events", 1)).await.unwrap();
    for (js, region) in [(&near, "eu"), (&far, "us")] {
        js.create_key_value(bucket())
            .await
            .unwrap()
            .put("k", region.into())
            .await
            .unwrap();
        js.create_consumer_on_stream(worker(), "KV_b").await.unwrap();
    }
    for (js, region) in [(&in_eu, "eu"), (&far, "us")] {
        let stream = js.get_stream("KV_b").await.unwrap();
        let consumer = stream.get_consumer::<pull::Config>("worker").await.unwrap();
        let message = next(&mut consumer.messages().await.unwrap()).await.unwrap();
        assert_eq!(message.payload, region);
        message.ack().await.unwrap();
        assert_eq!(stream.consumer_info("worker").await.unwrap().num_ack_pending, 0);
        let store = js.get_key_value("b").await.unwrap();
        assert_eq!(
            next(&mut store.watch_with_history("k").await.unwrap())
                .await
                .unwrap()
                .value,
            region
        );
    }
    assert!(in_eu.create_consumer_on_stream(pushed(), "KV_b").await.is_err());
    expect(&client, "$JS.eu.API.CONSUMER.DELETE.KV_b.worker", "", "to admin").await;
    expect(&client, "$JS.eu.API.$KV.b.k", "", "to publish").await;
    expect(&client, "events.a", "", "no responders").await;

    link(&eu, &us, "read,publish,messages").await;
    wait_for(&client, "events.a", "\"seq\":1").await;
    expect(&client, "$JS.API.STREAM.INFO.events", "", "stream not found").await;
    for domain in ["eu", "us"] {
        expect(&client, &format!("$JS.{domain}.API.$KV.b.k"), "", "\"seq\":2").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_failovers_keep_core_publishes_in_order() {
    let (eu, us) = two_regions("read,publish,mirror,take-over").await;
    let regions = [
        (super::jetstream(&eu.node).await, "a"),
        (super::jetstream(&us.node).await, "b"),
    ];
    for (_, stream) in &regions {
        regions[0].0.create_stream(config(stream, 1)).await.unwrap();
        us.says(&format!("mirror create {stream} --from eu"));
    }
    let is_done = std::sync::Arc::new(AtomicBool::new(false));
    let publishers = regions.each_ref().map(|(js, stream)| {
        let (client, subject, is_done) = (js.client(), format!("{stream}.n"), is_done.clone());
        tokio::spawn(async move {
            let mut count = 0u64;
            while !is_done.load(Relaxed) {
                client.publish(subject.clone(), count.to_string().into()).await.unwrap();
                count += 1;
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            expect(
                &client,
                &subject,
                &count.to_string(),
                &format!("\"seq\":{}}}", count + 1),
            )
            .await;
            count + 1
        })
    });
    for (region, stream) in [(&us, "a"), (&us, "b"), (&eu, "a"), (&eu, "b")] {
        until("the mirror is promoted", async || {
            region.says(&format!("mirror promote {stream} --yes"));
            region
                .node
                .api()
                .await
                .stream(stream)
                .await
                .unwrap()
                .written_in
                .is_empty()
        })
        .await;
    }
    is_done.store(true, Relaxed);
    for (publisher, (_, stream)) in publishers.into_iter().zip(&regions) {
        assert_numbers(&regions[0].0, stream, publisher.await.unwrap()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn purges_follow_planned_failovers() {
    let (eu, us) = two_regions("read,publish,mirror,take-over,admin").await;
    let near = super::jetstream(&eu.node).await;
    near.create_stream(config("orders", 1)).await.unwrap();
    us.says("mirror create orders --from eu");
    let done = std::sync::Arc::new(AtomicBool::new(false));
    let purgers = [near.client(), connect(&us.node).await].map(|client| {
        let done = done.clone();
        tokio::spawn(async move {
            while !done.load(Relaxed) {
                expect(&client, "$JS.API.STREAM.PURGE.orders", "", "\"success\":true").await;
            }
        })
    });
    for region in [&us, &eu] {
        let output = region.says("mirror promote orders --yes");
        assert!(!output.contains("error"), "{output}");
    }
    done.store(true, Relaxed);
    for purger in purgers {
        purger.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_pulls_follow_planned_failovers() {
    let (eu, us) = two_regions("read,publish,mirror,take-over").await;
    let near = super::jetstream(&eu.node).await;
    let orders = near.create_stream(config("orders", 1)).await.unwrap();
    let clients = [(near.client(), "near"), (connect(&us.node).await, "far")];
    for (_, name) in &clients {
        let consumer = pull::Config {
            durable_name: Some((*name).to_owned()),
            ..Default::default()
        };
        orders.create_consumer(consumer).await.unwrap();
    }
    us.says("mirror create orders --from eu");
    let mut inboxes = Vec::new();
    for (client, name) in &clients {
        wait_for(client, &format!("$JS.API.CONSUMER.INFO.orders.{name}"), "\"config\"").await;
        let (subject, inbox) = (format!("$JS.API.CONSUMER.MSG.NEXT.orders.{name}"), client.new_inbox());
        inboxes.push(client.subscribe(inbox.clone()).await.unwrap());
        let body = r#"{"batch":3,"max_bytes":10000,"expires":600000000000}"#;
        client.publish_with_reply(subject, inbox, body.into()).await.unwrap();
    }
    for (payload, promoted) in [("before", None), ("failover", Some(&us)), ("failback", Some(&eu))] {
        if let Some(region) = promoted {
            let output = region.says("mirror promote orders --yes");
            assert!(!output.contains("error"), "{output}");
        }
        expect(&near.client(), "orders.a", payload, "\"seq\"").await;
        for (inbox, (client, _)) in inboxes.iter_mut().zip(&clients) {
            let message = next(inbox).await;
            assert_eq!(message.payload, payload, "{message:?}");
            client.request(message.reply.unwrap(), "".into()).await.unwrap();
        }
    }
    for inbox in &mut inboxes {
        assert_eq!(next(inbox).await.description.as_deref(), Some("Batch Completed"));
    }
}
