//! Ordered, pull and push consumers.

use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::jetstream::consumer::{pull, push};
use async_nats::jetstream::{kv, object_store};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{address, config, connect, jetstream, next, start_cluster, start_node};
use crate::harness::{TIMEOUT, until};

fn durable() -> pull::Config {
    pull::Config {
        durable_name: Some("c".into()),
        ack_wait: 10 * TIMEOUT,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_lists_and_object_reads_end_while_other_data_changes() {
    for history in [1, 3] {
        read_during_changes(history).await;
    }
}

async fn read_during_changes(history: i64) {
    let node = start_node().await;
    let context = jetstream(&node).await;
    let bucket = context
        .create_key_value(kv::Config {
            bucket: "b".into(),
            history,
            ..Default::default()
        })
        .await
        .unwrap();
    let objects = context
        .create_object_store(object_store::Config {
            bucket: "o".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    let keys: BTreeSet<String> = (0..1_200).map(|number| format!("k{number}")).collect();
    futures_util::future::try_join_all(keys.iter().map(|key| bucket.put(key, "v".into())))
        .await
        .unwrap();
    let content: Vec<u8> = (0..5_000_000u32).map(|number| (number % 251) as u8).collect();
    objects.put("large", &mut &content[..]).await.unwrap();
    let churn = async {
        for key in keys.iter().cycle() {
            bucket.put(key, "w".into()).await.unwrap();
            bucket.put("last", "v".into()).await.unwrap();
            objects.put("other", &mut &b"x"[..]).await.unwrap();
            bucket.stream.purge().filter("$KV.b.last").await.unwrap();
        }
    };
    let reads = async {
        for _ in 0..5 {
            let mut listed: BTreeSet<String> = bucket.keys().await.unwrap().try_collect().await.unwrap();
            listed.remove("last");
            assert_eq!(listed.symmetric_difference(&keys).next(), None);
            let mut read = Vec::new();
            objects
                .get("large")
                .await
                .unwrap()
                .read_to_end(&mut read)
                .await
                .unwrap();
            assert!(read == content);
        }
    };
    tokio::select! {
        () = churn => unreachable!(),
        ended = tokio::time::timeout(2 * TIMEOUT, reads) => ended.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_pulls_and_stale_acks_consume_no_message() {
    const MESSAGES: usize = 100;
    let node = start_node().await;
    let (client, context) = (connect(&node).await, jetstream(&node).await);
    let stream = context.create_stream(config("s", 1)).await.unwrap();
    let once = pull::Config {
        max_deliver: 1,
        ..durable()
    };
    stream.create_consumer(once.clone()).await.unwrap();
    let publish = async {
        for _ in 0..MESSAGES {
            context.publish("s.a", "x".into()).await.unwrap().await.unwrap();
        }
    };
    let receive = async || {
        let inbox = client.new_inbox();
        let (mut responses, mut ack_subjects) = (client.subscribe(inbox.clone()).await.unwrap(), BTreeSet::new());
        // The expiry follows the duration of a claim, so that about half of the requests expire during theirs.
        let mut expires_ns = 100_000u64;
        while ack_subjects.len() < MESSAGES {
            assert!(
                expires_ns < 10_000_000_000,
                "only {} messages were delivered",
                ack_subjects.len()
            );
            let request = format!(r#"{{"batch":1,"expires":{expires_ns}}}"#).into();
            client
                .publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.s.c", inbox.clone(), request)
                .await
                .unwrap();
            let reply = next(&mut responses).await.reply;
            expires_ns = if reply.is_some() {
                expires_ns / 2
            } else {
                expires_ns * 2
            };
            ack_subjects.extend(reply);
        }
        ack_subjects
    };
    let ((), old_acks) = tokio::join!(publish, receive());

    stream.delete_consumer("c").await.unwrap();
    stream.create_consumer(once).await.unwrap();
    let new_acks = receive().await;
    // An info request waits for the earlier acks of its connection.
    let stream = async_nats::jetstream::new(client.clone())
        .get_stream("s")
        .await
        .unwrap();
    for (acks, unacknowledged) in [(old_acks, MESSAGES), (new_acks, 0)] {
        for subject in acks {
            client.publish(subject, "+ACK".into()).await.unwrap();
        }
        assert_eq!(stream.consumer_info("c").await.unwrap().num_ack_pending, unacknowledged);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filtered_consumer_keeps_max_ack_pending_exactly() {
    let node = start_node().await;
    let context = jetstream(&node).await;
    let stream = context.create_stream(config("s", 1)).await.unwrap();
    for number in 0..40 {
        context
            .publish(format!("s.{}", number % 2), "".into())
            .await
            .unwrap()
            .await
            .unwrap();
    }
    let mut consumer = stream
        .create_consumer(pull::Config {
            filter_subject: "s.1".into(),
            max_ack_pending: 5,
            ..durable()
        })
        .await
        .unwrap();
    for (requested, received) in [(3, 3), (10, 2), (10, 0)] {
        assert_eq!(
            consumer
                .fetch()
                .max_messages(requested)
                .messages()
                .await
                .unwrap()
                .count()
                .await,
            received
        );
    }
    let info = consumer.info().await.unwrap();
    assert_eq!((info.num_ack_pending, info.num_pending), (5, 15));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_consumer_continues_at_the_next_leader() {
    let mut cluster = start_cluster().await;
    jetstream(&cluster[0])
        .await
        .create_stream(config("s", 3))
        .await
        .unwrap();
    let leader = cluster.wait().leader("s").await;
    let context = jetstream(&cluster[(leader + 1) % 3]).await;
    let settings = push::Config {
        durable_name: Some("c".into()),
        deliver_subject: "deliveries".into(),
        ack_wait: Duration::from_secs(20),
        ..Default::default()
    };
    let mut messages = context
        .create_consumer_on_stream(settings, "s")
        .await
        .unwrap()
        .messages()
        .await
        .unwrap();
    for payload in ["before", "after"] {
        if payload == "after" {
            cluster.kill(leader).await;
        }
        until("the message is stored", async || {
            context.publish("s.a", payload.into()).await.unwrap().await.is_ok()
        })
        .await;
        let message = next(&mut messages).await.unwrap();
        assert_eq!(
            (message.subject.as_str(), &message.payload[..]),
            ("s.a", payload.as_bytes())
        );
        message.double_ack().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_stops_reading_does_not_block_the_others() {
    let node = start_node().await;
    let context = jetstream(&node).await;
    let stream = context.create_stream(config("s", 1)).await.unwrap();
    let consumer = stream.create_consumer(durable()).await.unwrap();
    for _ in 0..40 {
        context
            .publish("s.a", vec![0; 1_000_000].into())
            .await
            .unwrap()
            .await
            .unwrap();
    }
    let mut stuck = TcpStream::connect(address(&node.ports_file()).unwrap()).await.unwrap();
    stuck
        .write_all(b"SUB inbox 1\r\nPUB $JS.API.CONSUMER.MSG.NEXT.s.c inbox 2\r\n40\r\n")
        .await
        .unwrap();
    let delivered = async || stream.consumer_info("c").await.unwrap().num_ack_pending;
    until("delivery to the worker stalls", async || {
        let before = delivered().await;
        before > 4 && before == delivered().await
    })
    .await;
    next(&mut consumer.stream().max_messages_per_batch(1).messages().await.unwrap())
        .await
        .unwrap();
    assert_eq!(node.metric("mainstem_nats_slow_consumers_total").await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn trimmed_messages_do_not_count_towards_max_ack_pending() {
    let node = start_node().await;
    let context = jetstream(&node).await;
    let stream = context.create_stream(config("s", 1)).await.unwrap();
    let consumer = stream
        .create_consumer(pull::Config {
            max_ack_pending: 1,
            ..durable()
        })
        .await
        .unwrap();
    let mut messages = consumer.messages().await.unwrap();
    for payload in ["purged", "next"] {
        context.publish("s.a", payload.into()).await.unwrap().await.unwrap();
        assert_eq!(next(&mut messages).await.unwrap().payload, payload);
        stream.purge().await.unwrap();
    }
}
