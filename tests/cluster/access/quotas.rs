//! Per-user quotas.

use std::time::{Duration, Instant};

use mainstem::wire::v1;

use super::{closed, consume_session, consumer_spec, create_consumer, failure, fetch, message, reason};
use crate::harness::batch::{Codec, Record, encode};
use crate::harness::until;

/// Both rate quotas, in bytes per second. The tests transfer messages of half this size.
const RATE: u64 = 20_000;
/// The least time in which the rate allows five messages. Three fit in the burst and the first overdraft.
const THROTTLED: Duration = Duration::from_millis(900);

#[tokio::test(flavor = "multi_thread")]
async fn quotas_limit_sessions_and_rates_of_one_user() {
    let (cluster, admin) = closed().await;
    admin.create_simple("orders", 1).await;
    let billing = admin.as_new_user("billing", &["publish,read,consume orders"]).await;
    let set_quota = async |sessions, rate| {
        let quota = v1::UserQuota {
            sessions,
            publish_bytes_per_second: rate,
            read_bytes_per_second: rate,
        };
        admin.update_user("billing", |change| change.quota = Some(quota)).await;
    };

    let first = billing.session_on("orders").await.unwrap();
    set_quota(1, 0).await;
    let rejected = failure(billing.read_all("orders").await);
    assert_eq!(
        (&*rejected.reason, &*rejected.retry),
        ("QUOTA_EXCEEDED", "did_not_happen")
    );
    admin.read_all("orders").await.unwrap();
    drop(first);
    until("the closed session no longer counts", async || {
        billing.read_all("orders").await.is_ok()
    })
    .await;

    set_quota(0, RATE).await;
    let mut session = billing.session_on("orders").await.unwrap();
    let batch = encode(&[Record::new("orders", vec![7; RATE as usize / 2])], Codec::None);
    let started = Instant::now();
    for sequence in 1..=5 {
        session.ask(sequence, batch.clone()).await.unwrap();
    }
    assert!(started.elapsed() >= THROTTLED);

    let started = Instant::now();
    assert_eq!(billing.read_all("orders").await.unwrap().len(), 5);
    assert!(started.elapsed() >= THROTTLED);

    create_consumer(&billing, consumer_spec("orders", "worker", &["orders"]))
        .await
        .unwrap();
    let (started, mut received) = (Instant::now(), 0);
    let mut consumer = consume_session(&billing, "orders", "worker").await.unwrap();
    while received < 5 {
        let frame = consumer.message().await.unwrap().unwrap().frame;
        if let Some(v1::consume_session_response::Frame::Batch(batch)) = frame {
            assert_eq!(batch.attempt, 1, "throttling causes no redelivery");
            received += batch.batch.unwrap().messages;
        }
    }
    assert!(started.elapsed() >= THROTTLED);
    assert!(
        cluster[0]
            .metric("mainstem_quota_throttle_delays_total{quota=\"read_rate\"}")
            .await
            > 0.0
    );

    // One request may exceed the rate, and the next ones are rejected until the excess has drained.
    let large = v1::Message {
        payload: vec![7; 45 * RATE as usize].into(),
        ..message("orders.large")
    };
    let publish = async |message: &v1::Message| reason(billing.publish("orders", vec![message.clone()]).await);
    let read = async || reason(fetch(&billing, "orders", &["orders.large"]).await);
    until("the large publish is accepted", async || publish(&large).await == "OK").await;
    until("the large read is accepted", async || read().await == "OK").await;
    assert_eq!([publish(&message("orders")).await, read().await], ["OVERLOADED"; 2]);
    admin.publish("orders", vec![message("orders")]).await.unwrap();
    set_quota(0, 0).await;
    assert_eq!([publish(&message("orders")).await, read().await], ["OK"; 2]);
}
