//! Revocation of open sessions.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use mainstem::wire::v1;
use mainstem_client::ApiKey;

use super::{DENIED, closed, consume_session, consumer_spec, create_consumer, failure, message, start};
use crate::harness::access::{grant, user};
use crate::harness::{Api, Failure, Node, TIMEOUT, until};

const GRANTS: [&str; 2] = ["publish,read,consume orders", "observe */*"];

async fn open_sessions(node: &Node) -> f64 {
    let page = node.monitor("/metrics").await;
    let gauges = page
        .lines()
        .filter(|line| line.starts_with("mainstem_api_open_sessions"));
    gauges
        .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
        .sum()
}

/// Reads a response stream until it fails.
macro_rules! until_failure {
    ($next:expr) => {
        async move {
            loop {
                match $next.await {
                    Ok(frame) => assert!(frame.is_some(), "the session must end with an error"),
                    Err(error) => return Failure::from(error),
                }
            }
        }
        .boxed()
    };
}

/// Opens an idle session of each kind and two long polls. Each future returns the error that ends one of them.
async fn open_all(node: &Node, api: &Api) -> Vec<BoxFuture<'static, Failure>> {
    let mut publish = api.session_on("orders").await.unwrap();
    let open = v1::ReadOpen {
        stream: "orders".into(),
        ..Default::default()
    };
    let mut read = api.read(open).await.unwrap();
    read.next().await.unwrap();
    let mut consume = consume_session(api, "orders", "worker").await.unwrap();
    let events = api.cluster().watch_events(v1::WatchEventsRequest::default()).await;
    let mut events = events.unwrap().into_inner();
    let wait_us = 30_000_000;
    let fetch = v1::FetchRequest {
        stream: "orders".into(),
        wait_us,
        ..Default::default()
    };
    let mut poll = mainstem::client::proto::PullRequest::default();
    (poll.stream, poll.consumer, poll.wait_us) = ("orders".into(), "worker".into(), wait_us);
    let (mut reader, mut deliveries) = (api.reader(), api.deliveries());
    let fetch = tokio::spawn(async move { failure(reader.fetch(fetch).await) });
    let poll = tokio::spawn(async move { failure(deliveries.pull(poll).await) });
    until("the long polls are waiting", async || {
        let page = node.monitor("/metrics").await;
        let is_open = |method: &str| page.contains(&format!("mainstem_api_open_requests{{method=\"{method}\"}} 1"));
        is_open("ReadService/Fetch") && is_open("DeliveryService/Pull")
    })
    .await;
    vec![
        until_failure!(publish.next()),
        until_failure!(read.next()),
        until_failure!(consume.message()),
        until_failure!(events.message()),
        fetch.map(Result::unwrap).boxed(),
        poll.map(Result::unwrap).boxed(),
    ]
}

/// Waits until the sessions have ended, and checks their errors. The timeout is longer than the promised second because
/// the machine may be busy, but shorter than the interval of the heartbeats that also wake a session.
async fn assert_ended(sessions: Vec<BoxFuture<'static, Failure>>, reason: &str) {
    let ended = tokio::time::timeout(Duration::from_secs(4), join_all(sessions)).await;
    for (index, failure) in ended.expect(reason).into_iter().enumerate() {
        assert_eq!(failure.reason, reason, "session {index}: {failure:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_sessions_end_when_access_is_lost() {
    let (cluster, admin) = start(v1::AccessMode::Watched).await;
    let node = &cluster[0];
    admin.create_simple("orders", 1).await;
    create_consumer(&admin, consumer_spec("orders", "worker", &[]))
        .await
        .unwrap();

    let sessions = open_all(node, &admin.with_authorization(None)).await;
    admin.set_mode(v1::AccessMode::Closed).await;
    assert_ended(sessions, "AUTHENTICATION_REQUIRED").await;

    let key = admin.create_user(user("billing", &GRANTS)).await;
    let billing = admin.with_key(&key);
    let sessions = open_all(node, &billing).await;
    admin
        .update_user("billing", |change| change.add_grants = vec![grant("read other")])
        .await;
    assert_eq!(open_sessions(node).await, 4.0, "an unrelated change ends no session");
    admin
        .update_user("billing", |change| change.remove_grants = GRANTS.map(grant).into())
        .await;
    assert_ended(sessions, DENIED).await;

    admin
        .update_user("billing", |change| change.add_grants = GRANTS.map(grant).into())
        .await;
    let sessions = open_all(node, &billing).await;
    admin
        .update_user("billing", |change| change.disabled = Some(true))
        .await;
    assert_ended(sessions, "BAD_CREDENTIAL").await;

    admin
        .update_user("billing", |change| change.disabled = Some(false))
        .await;
    let sessions = open_all(node, &billing).await;
    admin
        .update_user("billing", |change| change.remove_credentials = vec![key.id().into()])
        .await;
    assert_ended(sessions, "BAD_CREDENTIAL").await;

    let key = ApiKey::generate();
    let expiring = v1::Credential {
        expires_us: Some(admin.info().await.unwrap().time_us + 5_000_000),
        ..(&key).into()
    };
    admin
        .update_user("billing", |change| change.add_credentials = vec![expiring])
        .await;
    let sessions = open_all(node, &admin.with_key(&key)).await;
    // The long polls would return without an error after 30 seconds.
    for failure in tokio::time::timeout(TIMEOUT, join_all(sessions)).await.unwrap() {
        assert!(failure.message.contains("has expired"), "{failure:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_of_a_client_that_does_not_read_release_their_resources() {
    let (cluster, admin) = closed().await;
    let node = &cluster[0];
    admin.create_simple("orders", 1).await;
    create_consumer(&admin, consumer_spec("orders", "worker", &[]))
        .await
        .unwrap();
    for _ in 0..24 {
        let large = v1::Message {
            payload: vec![7; 500_000].into(),
            ..message("orders")
        };
        admin.publish("orders", vec![large]).await.unwrap();
    }
    let key = admin.create_user(user("billing", &GRANTS)).await;
    // Each session has its own connection, whose flow-control window it fills.
    let open = v1::ReadOpen {
        stream: "orders".into(),
        ..Default::default()
    };
    let mut read = node.api().await.with_key(&key).read(open).await.unwrap();
    let consume = consume_session(&node.api().await.with_key(&key), "orders", "worker").await;
    let mut consume = consume.unwrap();
    let read_memory = async || node.metric("mainstem_base_budget_used_bytes{budget=\"read\"}").await;
    until("frames wait for the clients", async || read_memory().await > 2e6).await;

    admin
        .update_user("billing", |change| change.remove_credentials = vec![key.id().into()])
        .await;
    until("the sessions have released their slots and memory", async || {
        open_sessions(node).await == 0.0 && read_memory().await == 0.0
    })
    .await;
    assert_ended(
        vec![until_failure!(read.next()), until_failure!(consume.message())],
        "BAD_CREDENTIAL",
    )
    .await;
}
