//! The Rust client against a closed cluster.

use std::time::Duration;

use mainstem::client::proto::{
    AccessMode, Action, Credential, Grant, NamespaceQuota, UpdateUserRequest, User, UserQuota,
};
use mainstem::client::{
    ApiKey, BucketSettings, Client, ClientConfig, ClientError, ConsumerConfig, Message, RetryClass, Start,
    StreamConfig, reason,
};

use crate::harness::{self, Cluster, Node, Options, TIMEOUT};

/// Returns a client that would retry far beyond the test's timeout, so that a retried denial fails the test.
fn patient_client(node: &Node) -> Client {
    let mut config = ClientConfig::new([node.client_addr()]);
    config.retry_for = TIMEOUT * 10;
    Client::new(config).unwrap()
}

/// Creates an administrator, closes the cluster, and returns the administrator's client.
async fn close(node: &Node) -> Client {
    let (client, key) = (patient_client(node), ApiKey::generate());
    let admin = User {
        name: "admin".into(),
        roles: vec!["admin".into()],
        credentials: vec![Credential::from(&key)],
        ..User::default()
    };
    client.create_user(admin).await.unwrap();
    let admin = client.with_key(key).unwrap();
    admin.set_access_mode(AccessMode::Closed).await.unwrap();
    admin
}

/// Creates the user `app`, who may publish, read and consume these subjects in every stream.
async fn create_app(admin: &Client, subjects: &str) -> ApiKey {
    let key = ApiKey::generate();
    let grant = Grant {
        actions: [Action::Publish, Action::Read, Action::Consume]
            .map(Into::into)
            .to_vec(),
        stream: "*".into(),
        subjects: vec![subjects.into()],
        ..Grant::default()
    };
    let app = User {
        name: "app".into(),
        grants: vec![grant],
        credentials: vec![Credential::from(&key)],
        ..User::default()
    };
    admin.create_user(app).await.unwrap();
    key
}

async fn revoke(admin: &Client, key: &ApiKey) {
    let request = UpdateUserRequest {
        name: "app".into(),
        remove_credentials: vec![key.id().into()],
        ..UpdateUserRequest::default()
    };
    admin.update_user(request).await.unwrap();
}

/// Waits for an operation that must be denied with this reason.
async fn denied<T>(reason: &str, operation: impl Future<Output = Result<T, ClientError>>) -> ClientError {
    let result = tokio::time::timeout(TIMEOUT, operation).await.expect("no retries");
    let error = result.err().expect("the operation is denied");
    assert!(error.is_access_denied() && error.reason == reason, "{error}");
    error
}

#[tokio::test]
async fn denials_are_final_for_every_kind_of_call() {
    let node = Node::start(Options::plain()).await;
    let admin = close(&node).await;
    admin.create_stream(StreamConfig::new("s").build()).await.unwrap();
    admin
        .create_consumer("s", ConsumerConfig::new("c").build())
        .await
        .unwrap();
    admin.create_bucket("b", BucketSettings::new()).await.unwrap();
    let key = create_app(&admin, "s.allowed").await;
    let (anonymous, address) = (patient_client(&node), node.client_addr());

    denied(reason::AUTHENTICATION_REQUIRED, Client::connect(&address)).await;
    denied(
        reason::BAD_CREDENTIAL,
        Client::connect_with_key(&address, ApiKey::generate()),
    )
    .await;
    let app = Client::connect_with_key(&address, key.clone()).await.unwrap();
    assert_eq!(app.who_am_i().await.unwrap().credential_id, key.id());

    for (client, reason) in [
        (anonymous.with_key(key).unwrap(), reason::PERMISSION_DENIED),
        (anonymous.with_key(ApiKey::generate()).unwrap(), reason::BAD_CREDENTIAL),
        (anonymous, reason::AUTHENTICATION_REQUIRED),
    ] {
        let (bucket, message) = (client.bucket("b"), Message::new("s.other", "x"));
        let publish = async { client.publisher("s").open().await?.publish(&message).await?.await };
        assert_ne!(denied(reason, publish).await.retry, RetryClass::DidNotHappen);
        for error in [
            denied(reason, client.publish("s", vec![message], None)).await,
            denied(reason, client.reader("s").open()).await,
            denied(reason, client.consumer("s", "c").open()).await,
            denied(reason, bucket.put("k", "v")).await,
            denied(reason, bucket.watch(">", false)).await,
            denied(reason, bucket.lock("l", Duration::from_secs(5))).await,
            denied(reason, client.list_users()).await,
        ] {
            assert_eq!(error.retry, RetryClass::CannotWork, "{error}");
        }
    }
}

#[tokio::test]
async fn quotas_fail_instead_of_waiting() {
    async fn exceeds<T>(operation: impl Future<Output = Result<T, ClientError>>) {
        let result = tokio::time::timeout(TIMEOUT, operation).await.expect("no long retries");
        assert_eq!(result.err().unwrap().reason, reason::QUOTA_EXCEEDED);
    }

    let node = Node::start(Options::plain()).await;
    let admin = close(&node).await;
    admin.create_stream(StreamConfig::new("s").build()).await.unwrap();
    admin
        .create_consumer("s", ConsumerConfig::new("c").build())
        .await
        .unwrap();
    let app = admin.with_key(create_app(&admin, ">").await).unwrap();
    let request = UpdateUserRequest {
        name: "app".into(),
        quota: Some(UserQuota {
            sessions: 1,
            ..UserQuota::default()
        }),
        ..UpdateUserRequest::default()
    };
    admin.update_user(request).await.unwrap();

    let forever = TIMEOUT * 10;
    let publisher = app.publisher("s").retry_for(forever).open().await.unwrap();
    tokio::join!(
        exceeds(app.reader("s").retry_for(forever).open()),
        exceeds(app.consumer("s", "c").retry_for(forever).open()),
        exceeds(app.publisher("s").open()),
    );

    let quota = NamespaceQuota {
        bytes: 1,
        ..NamespaceQuota::default()
    };
    admin.set_namespace_quota(quota).await.unwrap();
    exceeds::<()>(async {
        // Usage is sampled, so the first messages are accepted.
        loop {
            publisher.publish(&Message::new("s", "x")).await?.await?;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn revoked_key_ends_sessions_on_discovered_nodes() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let admin = close(&cluster.nodes[1]).await;
    admin
        .create_stream(StreamConfig::new("s").replicas(3).build())
        .await
        .unwrap();
    admin
        .create_consumer("s", ConsumerConfig::new("c").build())
        .await
        .unwrap();
    admin
        .create_bucket("b", BucketSettings::new().replicas(3))
        .await
        .unwrap();
    let key = create_app(&admin, ">").await;
    let app = patient_client(&cluster.nodes[0]).with_key(key.clone()).unwrap();
    app.server_info().await.unwrap();
    // From here on, the client can use only addresses that it has discovered.
    cluster.kill(0).await;

    let publisher = app.publisher("s").open().await.unwrap();
    let idle_publisher = app.publisher("s").open().await.unwrap();
    let message = Message::new("s", "first");
    publisher.publish(&message).await.unwrap().await.unwrap();
    let mut consumer = app.consumer("s", "c").open().await.unwrap();
    let delivered = consumer.next().await.unwrap().unwrap();
    let mut reader = app.reader("s").open().await.unwrap();
    let mut watch = app.bucket("b").watch("other", false).await.unwrap();
    let lock = app.bucket("b").lock("l", Duration::from_secs(15)).await.unwrap();

    let publish_until_denied = async {
        let mut pending = Vec::new();
        loop {
            let message = Message::new("s", pending.len().to_string());
            match publisher.publish(&message).await {
                Ok(ack) => pending.push(ack),
                Err(error) => return (pending, error),
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let ((pending, error), ()) = tokio::join!(publish_until_denied, revoke(&admin, &key));
    let bad_key = reason::BAD_CREDENTIAL;
    assert_eq!((error.reason.as_str(), error.retry), (bad_key, RetryClass::CannotWork));

    let mut stored = Vec::new();
    let mut all = admin
        .reader("s")
        .from(Start::Sequence(2))
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    while let Some(message) = all.next().await.unwrap() {
        stored.push(message.payload);
    }
    for (number, ack) in pending.into_iter().enumerate() {
        let is_stored = stored.contains(&number.to_string().into());
        match ack.await {
            Ok(_) => assert!(is_stored, "message {number} was acknowledged"),
            Err(error) => {
                assert_eq!(error.reason, bad_key);
                assert!(!is_stored || error.retry == RetryClass::MayHaveHappened, "{error}");
            }
        }
    }

    denied(bad_key, async { idle_publisher.publish(&message).await?.await }).await;
    denied(bad_key, watch.next()).await;
    denied(bad_key, async {
        while reader.next().await?.is_some() {}
        Ok(())
    })
    .await;
    denied(bad_key, async {
        while consumer.next().await?.is_some() {}
        Ok(())
    })
    .await;
    denied(bad_key, delivered.ack_confirmed()).await;
    harness::until("the lock is lost", async || !lock.is_held()).await;
    assert_eq!(lock.renewal_error().unwrap().reason, bad_key);
    // The nodes are not mistaken for unreachable or foreign ones.
    denied(bad_key, app.reader("s").open()).await;
    denied(bad_key, app.get_stream("s")).await;
}

/// An application lists the servers of two regions, and its key is valid in only the first.
#[tokio::test]
async fn servers_of_another_cluster_are_skipped() {
    let (mut home, other) = tokio::join!(Node::start(Options::plain()), Node::start(Options::plain()));
    let admin = close(&home).await;
    admin.create_stream(StreamConfig::new("s").build()).await.unwrap();
    let mut config = ClientConfig::new([home.client_addr(), other.client_addr()]);
    config.retry_for = Duration::from_secs(30);
    let key = create_app(&admin, ">").await;
    let client = Client::new(config).unwrap().with_key(key.clone()).unwrap();
    client.who_am_i().await.unwrap();

    home.set_client_listen(&home.client_addr());
    home.kill9().await;
    let response = tokio::time::timeout(Duration::from_secs(1), client.who_am_i()).await;
    assert!(response.is_err(), "the call waits for its own cluster: {response:?}");
    let restart = async {
        home.launch();
        home.ready().await;
    };
    let (publisher, ()) = tokio::join!(client.publisher("s").open(), restart);
    publisher.unwrap().close().await.unwrap();
    assert_eq!(client.who_am_i().await.unwrap().credential_id, key.id());
}
