//! Expiry and renewal of the credentials of running sessions.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use mainstem::client::{ApiKey, BucketSettings, Client, ClientConfig, Message};
use mainstem::wire::RENEWAL_ID_HEADER;
use mainstem::wire::v1::consume_session_response::Frame;
use mainstem::wire::v1::{self, AccessMode};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::tokens::{bearer, register};
use super::{closed, consumer_spec, create_consumer, failure, message};
use crate::harness::tokens::{Provider, replace_file, token_credential};
use crate::harness::{Api, Cluster, Options, TIMEOUT};

/// A running request ends this long after its token has expired.
const GRACE: Duration = Duration::from_secs(5);
const LIFETIME: Duration = Duration::from_secs(4);

fn patient_client(cluster: &Cluster) -> Client {
    let mut config = ClientConfig::new(cluster.addresses());
    config.retry_for = TIMEOUT;
    Client::new(config).unwrap()
}

/// Without strict order, an exclusive consumer redelivers its unacknowledged messages after a reconnection.
async fn create_exclusive_consumer(admin: &Api, stream: &str) {
    let mut spec = consumer_spec(stream, "c", &[]);
    spec.set_sharing(v1::ConsumerSharing::Exclusive);
    spec.ack_wait_us = Some(600_000_000);
    create_consumer(admin, spec).await.unwrap();
}

async fn open_session(api: &Api, renewal_id: &str) -> tonic::Streaming<v1::ConsumeSessionResponse> {
    let open = v1::ConsumeOpen {
        stream: "s".into(),
        consumer: "c".into(),
        ..Default::default()
    };
    let frame = Some(v1::consume_session_request::Frame::Open(open));
    let mut request = tonic::Request::new(stream::iter([v1::ConsumeSessionRequest { frame }]).chain(stream::pending()));
    request
        .metadata_mut()
        .insert(RENEWAL_ID_HEADER, renewal_id.parse().unwrap());
    let mut responses = api.consumers().consume_session(request).await.unwrap().into_inner();
    responses.message().await.unwrap().expect("the session opens");
    responses
}

#[tokio::test]
async fn only_the_same_caller_renews_and_an_expired_session_is_sent_away() {
    let ((_cluster, admin), provider) = (closed().await, Provider::start().await);
    let key = register(&admin, provider.issuer("sso")).await;
    let sibling = vec![token_credential("sso:sub=sibling")];
    admin.update_user("shop", |edit| edit.add_credentials = sibling).await;
    admin.create_simple("s", 1).await;
    create_consumer(&admin, consumer_spec("s", "c", &[])).await.unwrap();
    let (id, other_id) = ("a".repeat(16), "b".repeat(16));
    let first = bearer(&admin, &provider.sign("pod", json!({})));
    let (mut session, _other) = (open_session(&first, &id).await, open_session(&first, &other_id).await);

    let renew = async |api: Api| {
        let request = v1::RenewSessionsRequest { renewal_id: id.clone() };
        api.access().renew_sessions(request).await.unwrap().into_inner().renewed
    };
    assert_eq!(renew(admin.clone()).await, 0);
    assert_eq!(renew(admin.with_key(&key)).await, 0);
    assert_eq!(renew(bearer(&admin, &provider.sign("sibling", json!({})))).await, 0);
    let short = bearer(&admin, &provider.sign_for("pod", LIFETIME));
    assert_eq!(renew(short.clone()).await, 1);

    let sent_away = async {
        loop {
            if let Some(Frame::GoAway(away)) = session.message().await.unwrap().unwrap().frame {
                return away.reason;
            }
        }
    };
    assert!(timeout(TIMEOUT, sent_away).await.unwrap().contains("token has expired"));
    let error = failure(short.publish("s", vec![message("s")]).await);
    assert_eq!((&*error.reason, &*error.retry), ("TOKEN_EXPIRED", "did_not_happen"));
}

#[tokio::test]
async fn tokens_expire_under_load_and_across_a_leaders_kill() {
    let (mut cluster, provider) = (Cluster::start(3, Options::plain()).await, Provider::start().await);
    let admin_key = cluster.secure(AccessMode::Closed).await;
    let admin = cluster[0].api().await;
    register(&admin, provider.issuer("sso")).await;
    let spec = v1::StreamSpec {
        replicas: 3,
        ..super::spec("s", &["s"])
    };
    admin.create(spec).await.unwrap();
    create_exclusive_consumer(&admin, "s").await;
    let manager = patient_client(&cluster).with_key(admin_key).unwrap();
    manager
        .create_bucket("b", BucketSettings::new().replicas(3))
        .await
        .unwrap();
    provider.set_down(true);

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    let rotate = || replace_file(&file, &provider.sign_for("pod", LIFETIME));
    rotate();
    let app = patient_client(&cluster).with_token_file(&file).unwrap();
    let (sent, is_done) = (Cell::new(0_u64), Cell::new(false));
    let rotation = async {
        loop {
            sleep(Duration::from_millis(500)).await;
            rotate();
        }
    };
    let load = async {
        let publisher = app.publisher("s").open().await.unwrap();
        while !is_done.get() {
            let ack = publisher.publish(&Message::new("s", sent.get().to_string())).await;
            ack.unwrap().await.unwrap();
            sent.set(sent.get() + 1);
            sleep(Duration::from_millis(20)).await;
        }
    };
    let checks = async {
        let lock = app.bucket("b").lock("l", Duration::from_secs(30)).await.unwrap();
        let mut consumer = app.consumer("s", "c").open().await.unwrap();
        let unacknowledged = consumer.next().await.unwrap().unwrap();
        let (started, mut next) = (Instant::now(), 2);
        while started.elapsed() < LIFETIME + GRACE + Duration::from_secs(1) {
            let delivered = consumer.next().await.unwrap().unwrap();
            assert_eq!((delivered.sequence, delivered.attempt()), (next, 1));
            delivered.ack();
            next += 1;
        }
        unacknowledged.ack_confirmed().await.unwrap();

        let leader = cluster.wait().leader("s").await;
        cluster.kill(leader).await;
        let (killed, before) = (Instant::now(), sent.get());
        while killed.elapsed() < LIFETIME || next <= before + 10 {
            let delivered = consumer.next().await.unwrap().unwrap();
            assert!(delivered.sequence <= next, "message {next} was skipped");
            next = next.max(delivered.sequence + 1);
            delivered.ack();
        }
        assert!(lock.is_held());
        is_done.set(true);
    };
    tokio::select! {
        ((), ()) = async { tokio::join!(load, checks) } => {}
        () = rotation => {}
        () = sleep(2 * TIMEOUT) => panic!("the clients are stuck"),
    }
    let mut reader = manager.reader("s").stop_at_tail().open().await.unwrap();
    for number in 0..sent.get() {
        assert_eq!(reader.next().await.unwrap().unwrap().payload, number.to_string());
    }
    assert!(reader.next().await.unwrap().is_none());
}

#[tokio::test]
async fn worker_survives_the_rotation_of_its_key_file() {
    let ((cluster, admin), directory) = (closed().await, tempfile::tempdir().unwrap());
    let old = admin
        .create_user(crate::harness::access::user("shop", &["consume,publish s"]))
        .await;
    admin.create_simple("s", 1).await;
    create_consumer(&admin, consumer_spec("s", "c", &[])).await.unwrap();
    let (new, file) = (ApiKey::generate(), directory.path().join("key"));
    admin
        .update_user("shop", |edit| edit.add_credentials.push((&new).into()))
        .await;
    replace_file(&file, old.expose());
    let app = patient_client(&cluster).with_key_file(&file).unwrap();
    let mut consumer = app.consumer("s", "c").open().await.unwrap();
    let publisher = app.publisher("s").open().await.unwrap();

    // The client may not have noticed the new file when the old key is revoked.
    replace_file(&file, new.expose());
    admin
        .update_user("shop", |edit| edit.remove_credentials.push(old.id().into()))
        .await;
    assert_eq!(app.who_am_i().await.unwrap().credential_id, new.id());
    publisher.publish(&Message::new("s", "x")).await.unwrap().await.unwrap();
    let delivered = timeout(TIMEOUT, consumer.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(delivered.attempt(), 1);
    delivered.ack_confirmed().await.unwrap();

    // A revoked key that is still in the file ends the worker.
    admin
        .update_user("shop", |edit| edit.remove_credentials.push(new.id().into()))
        .await;
    let error = timeout(TIMEOUT, consumer.next()).await.unwrap().err().unwrap();
    assert!(error.is_access_denied(), "{error}");
}
