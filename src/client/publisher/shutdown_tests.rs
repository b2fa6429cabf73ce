//! Tests that every waiting caller gets an error when a publisher stops.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use tonic::Code;

use super::tests::within;
use crate::error::{RetryClass, reason};
use crate::testing::{Fault, MockServer};
use crate::{ClientError, Message};

/// Asserts that the publisher rejects new messages, and that `flush` and `finish` return.
async fn assert_stopped(publisher: &super::Publisher) {
    let again = async {
        loop {
            match publisher.send("s", b"again").await {
                Ok(()) => tokio::task::yield_now().await,
                Err(e) => return e,
            }
        }
    };
    let ended: ClientError = within(again).await;
    assert_eq!(
        (ended.reason.as_str(), ended.retry),
        (reason::CLOSED, RetryClass::CannotWork)
    );
    assert!(ended.message.contains("open a new one"), "{ended}");
    let _ = within(publisher.flush()).await;
    let _ = within(publisher.finish()).await;
}

#[tokio::test]
async fn publisher_closes_after_retry_timeout() {
    let server = MockServer::start(1).await;
    let rejection = Fault::Fail {
        reason: "NO_QUORUM",
        code: Code::Unavailable,
        retry: crate::wire::v1::RetryClass::DidNotHappen,
    };
    server.state.lock().faults.extend(std::iter::repeat_n(rejection, 1_000));
    let publisher = server.client().publisher("s").retry_for(Duration::from_millis(200));
    let publisher = publisher.open().await.unwrap();
    let ack = publisher.publish(&Message::new("s", "x")).await.unwrap();
    let refused = within(ack).await.unwrap_err();
    assert_eq!(
        (refused.reason.as_str(), refused.retry),
        ("NO_QUORUM", RetryClass::DidNotHappen)
    );
    assert_stopped(&publisher).await;
}

#[tokio::test]
async fn hook_panic_fails_pending_acks() {
    let server = MockServer::start(1).await;
    let publisher = server.client().publisher("s").on_batch(|_| panic!("on purpose"));
    let publisher = publisher.open().await.unwrap();
    let ack = publisher.publish(&Message::new("s", "x")).await.unwrap();
    let lost = within(ack).await.unwrap_err();
    assert_eq!(lost.retry, RetryClass::MayHaveHappened);
    assert_stopped(&publisher).await;
}

#[tokio::test]
async fn unlimited_retry_time_does_not_overflow() {
    let server = MockServer::start(1).await;
    let publisher = server
        .client()
        .publisher("s")
        .retry_for(Duration::MAX)
        .open()
        .await
        .unwrap();
    within(publisher.publish(&Message::new("s", "x")).await.unwrap())
        .await
        .unwrap();
    within(publisher.close()).await.unwrap();
}

#[tokio::test]
async fn close_reports_messages_lost_to_hook_panic() {
    let server = MockServer::start(1).await;
    let publisher = server.client().publisher("s").batch_messages(1);
    let publisher = publisher.on_batch(|_| panic!("the hook")).open().await.unwrap();
    within(async { while publisher.send("s", b"x").await.is_ok() {} }).await;
    let lost = within(publisher.close()).await.unwrap_err();
    assert_eq!(lost.retry, RetryClass::MayHaveHappened);
}

#[tokio::test]
async fn flush_reports_that_a_later_batch_may_be_stored() {
    let server = MockServer::start(1).await;
    let faults = [Fault::Reject { reason: "BAD_MESSAGE" }];
    let unknown = Fault::Fail {
        reason: "OUTCOME_UNKNOWN",
        code: Code::Unknown,
        retry: crate::wire::v1::RetryClass::MayHaveHappened,
    };
    let unknown = std::iter::repeat_n(unknown, 1_000);
    server.state.lock().faults.extend(faults.into_iter().chain(unknown));
    let publisher = server.client().publisher("s").retry_for(Duration::from_millis(200));
    let publisher = publisher.open().await.unwrap();
    for retry in [RetryClass::CannotWork, RetryClass::MayHaveHappened] {
        let ack = publisher.publish(&Message::new("s", "x")).await.unwrap();
        assert_eq!(within(ack).await.unwrap_err().retry, retry);
    }
    let error = within(publisher.flush()).await.unwrap_err();
    assert_eq!(
        (error.reason.as_str(), error.retry),
        ("BAD_MESSAGE", RetryClass::MayHaveHappened)
    );
}
