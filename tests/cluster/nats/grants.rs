//! Grants mean the same over NATS as over gRPC.

use std::collections::BTreeSet;

use async_nats::jetstream::{self, consumer, kv, object_store};
use async_nats::{Client, ConnectOptions, HeaderMap};
use mainstem::wire::v1::{self, AccessMode};
use mainstem_client::ApiKey;

use super::{address, config, next, wait_for_route, with_listener};
use crate::harness::access::{grant, user};
use crate::harness::{Api, Cluster, Failure, Node, Options, TIMEOUT, until};

const DENIED: &str = "PERMISSION_DENIED";

/// One user's clients for both protocols.
struct User {
    api: Api,
    nats: Client,
    js: jetstream::Context,
}

impl User {
    async fn connect(node: &Node, key: &ApiKey) -> Self {
        let options = ConnectOptions::with_token(key.expose().to_owned())
            .request_timeout(Some(TIMEOUT))
            .connection_timeout(TIMEOUT);
        let nats = options.connect(address(&node.ports_file()).unwrap()).await.unwrap();
        Self {
            api: node.api().await.with_key(key),
            js: jetstream::ContextBuilder::new().timeout(TIMEOUT).build(nats.clone()),
            nats,
        }
    }

    async fn create(node: &Node, name: &str, grants: &[&str]) -> Self {
        Self::connect(node, &node.api().await.create_user(user(name, grants)).await).await
    }

    /// Sends a JetStream request. Returns the status description or else the body of the response.
    async fn call(&self, call: &str, body: &str) -> String {
        let response = self
            .nats
            .request(format!("$JS.API.{call}"), body.to_owned().into())
            .await
            .unwrap();
        response
            .description
            .unwrap_or_else(|| String::from_utf8_lossy(&response.payload).into_owned())
    }

    /// Subscribes, and waits until the node has the subscription.
    async fn subscribe(&self, filter: &'static str) -> async_nats::Subscriber {
        let subscriber = self.nats.subscribe(filter).await.unwrap();
        self.call("INFO", "").await;
        subscriber
    }

    async fn store(&self, subject: &'static str) {
        self.js.publish(subject, "stored".into()).await.unwrap().await.unwrap();
    }

    async fn report(&self) -> Vec<v1::Denial> {
        let report = self.api.access().get_access_report(v1::GetAccessReportRequest {}).await;
        report.unwrap().into_inner().denials
    }
}

/// Starts a cluster with the stream `a`, and connects an administrator.
async fn start(nodes: usize, mode: AccessMode) -> (Cluster, User) {
    let mut cluster = Cluster::start(nodes, with_listener(Options::plain())).await;
    let key = cluster.secure(mode).await;
    let admin = User::connect(&cluster[0], &key).await;
    admin.js.create_stream(config("a", 1)).await.unwrap();
    (cluster, admin)
}

fn reason<T>(result: Result<T, impl Into<Failure>>) -> String {
    result.map_or_else(|failure| failure.into().reason, |_| "OK".to_owned())
}

fn push_config(subject: &str) -> consumer::push::Config {
    consumer::push::Config {
        durable_name: Some("push".into()),
        deliver_subject: subject.into(),
        ack_policy: consumer::AckPolicy::None,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn report_lists_exactly_the_grants_that_nats_clients_need() {
    let (cluster, admin) = start(1, AccessMode::Watched).await;
    admin
        .js
        .create_consumer_on_stream(push_config("_INBOX.push"), "a")
        .await
        .unwrap();
    let publisher = User::create(&cluster[0], "publisher", &["publish a"]).await;
    let reader = User::create(&cluster[0], "reader", &["read a"]).await;
    let worker = User::create(&cluster[0], "worker", &[]).await;
    admin.js.create_stream(config("hidden", 1)).await.unwrap();
    let (mut news, mut jobs) = (worker.subscribe("news.*").await, worker.subscribe("_INBOX.push").await);
    let mut workload = async || {
        publisher.nats.publish("news.eu", "".into()).await.unwrap();
        next(&mut news).await;
        publisher.store("a.1").await;
        next(&mut jobs).await;
        publisher.js.get_stream("a").await.unwrap();
        let ordered = consumer::push::OrderedConfig {
            deliver_subject: reader.nats.new_inbox(),
            ..Default::default()
        };
        let ordered = reader.js.create_consumer_on_stream(ordered, "a").await.unwrap();
        next(&mut ordered.messages().await.unwrap()).await.unwrap();
    };
    workload().await;
    let rows = admin.report().await;
    assert_eq!(
        rows.iter().map(|row| row.command.as_str()).collect::<BTreeSet<_>>(),
        BTreeSet::from([
            "mainstem grant publisher publish '*' --subject news.eu",
            "mainstem grant worker consume a --subject a.1",
            "mainstem grant worker read '*' --subject 'news.*'",
        ])
    );
    for row in rows {
        admin
            .api
            .update_user(&row.user, |change| change.add_grants.extend(row.grant))
            .await;
    }
    admin.api.set_mode(AccessMode::Closed).await;
    workload().await;
    assert_eq!(admin.report().await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_authorized_and_bounded_before_they_are_parsed() {
    let (cluster, admin) = start(1, AccessMode::Closed).await;
    let nobody = User::create(&cluster[0], "nobody", &[]).await;
    for call in ["CONSUMER.MSG.NEXT.a.c", "STREAM.CREATE.a", "STREAM.UPDATE.a"] {
        let denied = nobody.call(call, "{").await;
        assert!(denied.contains("mainstem grant nobody"), "{denied}");
        let large = admin.call(call, &" ".repeat(100_000)).await;
        assert!(large.contains("larger than 65536 bytes"), "{large}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn publisher_can_erase_one_subject_but_not_the_stream() {
    let (cluster, admin) = start(1, AccessMode::Closed).await;
    admin
        .js
        .create_key_value(kv::Config {
            bucket: "b".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    admin
        .js
        .create_object_store(object_store::Config {
            bucket: "f".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    let app = User::create(&cluster[0], "app", &["read,publish *"]).await;
    let over_nats = async |scope: &str| {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Rollup", scope);
        app.js
            .publish_with_headers("$KV.b.k", headers, "".into())
            .await
            .unwrap()
            .await
            .is_ok()
    };
    let over_grpc = async || {
        let headers = vec![v1::Header {
            name: "Mainstem-Rollup".into(),
            value: "all".into(),
        }];
        reason(
            app.api
                .publish(
                    "KV_b",
                    vec![v1::Message {
                        subject: "$KV.b.k".into(),
                        headers,
                        ..Default::default()
                    }],
                )
                .await,
        )
    };
    assert!(over_nats("sub").await && !over_nats("all").await);
    assert_eq!(over_grpc().await, DENIED);
    for (stream, filter, expected) in [
        ("KV_b", "$KV.b.k", "success"),
        ("KV_b", "$KV.b.*", "grant app manage KV_b --subject '$KV.b.*'`"),
        ("KV_b", "", "grant app manage KV_b`"),
        ("a", "a.1", "grant app manage a --subject a.1`"),
    ] {
        let response = app
            .call(
                &format!("STREAM.PURGE.{stream}"),
                &format!(r#"{{"filter":"{filter}"}}"#),
            )
            .await;
        assert!(response.contains(expected), "{response}");
    }
    admin
        .api
        .update_user("app", |change| change.add_grants = vec![grant("manage KV_b")])
        .await;
    assert!(over_nats("all").await);
    assert_eq!(over_grpc().await, "OK");

    let objects = app.js.get_object_store("f").await.unwrap();
    for content in ["old", "new"] {
        objects.put("o", &mut content.as_bytes()).await.unwrap();
    }
    objects.delete("o").await.unwrap();
    assert_eq!(admin.api.stream("OBJ_f").await.unwrap().shards[0].messages, 1);
    assert!(app.js.delete_object_store("f").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn deliver_subject_in_metadata_needs_its_grant() {
    let (_cluster, admin) = start(1, AccessMode::Closed).await;
    let owner = admin.api.as_new_user("owner", &["manage a", "publish * own.*"]).await;
    let spec = |subject: &str| v1::ConsumerSpec {
        stream: "a".into(),
        name: "push".into(),
        metadata: [(
            "nats.config".into(),
            format!(r#"{{"deliver_subject":["{subject}",0]}}"#),
        )]
        .into(),
        ..Default::default()
    };
    for (subject, expected) in [("cmd.run", DENIED), ("_INBOX.x", "OK")] {
        let request = v1::CreateConsumerRequest {
            spec: Some(spec(subject)),
            ensure: false,
        };
        assert_eq!(reason(owner.consumers().create_consumer(request).await), expected);
    }
    for (subject, expected) in [("cmd.run", DENIED), ("own.x", "OK")] {
        let request = v1::UpdateConsumerRequest {
            spec: Some(spec(subject)),
            paths: vec!["metadata".into()],
            expected_revision: None,
        };
        assert_eq!(reason(owner.consumers().update_consumer(request).await), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wildcard_subscriber_receives_no_responses_for_other_users() {
    let (cluster, admin) = start(1, AccessMode::Closed).await;
    admin.store("a.1").await;
    let other = User::create(&cluster[0], "other", &["read * *.*.*"]).await;
    let mut seen = other.subscribe("*.*.*").await;
    // The response to the user's own request.
    next(&mut seen).await;
    assert_eq!(admin.call("DIRECT.GET.a.a.1", "").await, "stored");
    admin.call("STREAM.MSG.GET.a", r#"{"seq":1}"#).await;
    admin.call("STREAM.INFO.a", r#"{"subjects_filter":">"}"#).await;
    admin.nats.publish("the.last.one", "".into()).await.unwrap();
    assert_eq!(next(&mut seen).await.subject.as_str(), "the.last.one");
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_owner_cannot_claim_subjects_that_core_nats_uses() {
    let (cluster, admin) = start(1, AccessMode::Closed).await;
    admin.api.register(user("payments", &["read * pay.> b.>"])).await;
    admin.api.register(user("caller", &["publish * pay.> b.>"])).await;
    let _subscriptions = (admin.subscribe("cmd.*.run").await, admin.subscribe(">").await);
    let owner = User::create(&cluster[0], "owner", &["manage a", "manage B"]).await;
    let claim = async |call: &str, name: &str, subject: &str| {
        let body = format!(r#"{{"name":"{name}","subjects":["{subject}"]}}"#);
        owner.call(&format!("STREAM.{call}.{name}"), &body).await
    };
    for subject in ["pay.>", "pay.refund", "cmd.>", "cmd.x.*"] {
        for response in [claim("UPDATE", "a", subject).await, claim("CREATE", "B", subject).await] {
            assert!(response.contains("core NATS clients use"), "{response}");
        }
    }
    let spec = v1::StreamSpec {
        name: "B".into(),
        subjects: vec!["*.x.run".into()],
        ..Default::default()
    };
    assert_eq!(reason(owner.api.create(spec).await), DENIED);
    assert!(!claim("CREATE", "B", "b.>").await.contains("error"));
    assert!(!claim("UPDATE", "a", "cmd.x.log").await.contains("error"));
    let _later = admin.subscribe("cmd.>").await;
    assert!(!claim("UPDATE", "a", "cmd.x.log").await.contains("error"));
    for row in admin.report().await {
        admin
            .api
            .update_user(&row.user, |change| change.add_grants.extend(row.grant))
            .await;
    }
    assert!(!claim("UPDATE", "a", "pay.>").await.contains("error"));
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_that_allow_no_core_traffic_do_not_block_a_stream() {
    for (options, grants) in [
        (with_listener(Options::plain()), ["read * shop.>", "publish * web.>"]),
        (Options::plain(), ["read * shop.>", "publish * shop.>"]),
    ] {
        let mut cluster = Cluster::start(1, options).await;
        cluster.secure(AccessMode::Closed).await;
        let admin = cluster[0].api().await;
        admin.register(user("other", &grants)).await;
        let key = admin.create_user(user("owner", &["manage orders"])).await;
        let spec = v1::StreamSpec {
            name: "orders".into(),
            subjects: vec!["shop.orders.>".into(), "web.orders.>".into()],
            ..Default::default()
        };
        assert_eq!(reason(admin.with_key(&key).create(spec).await), "OK", "{grants:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_push_worker_loses_no_messages() {
    let (mut cluster, admin) = start(3, AccessMode::Closed).await;
    let leader = cluster.wait().leader("a").await;
    let key = cluster[0].options.key.clone().unwrap();
    let at_leader = User::connect(&cluster[leader], &key).await;
    let config = consumer::push::Config {
        deliver_group: Some("g".into()),
        ..push_config("_INBOX.jobs")
    };
    admin.js.create_consumer_on_stream(config, "a").await.unwrap();
    let join = async |offset: usize, name: &str| {
        let worker = User::create(&cluster[(leader + offset) % 3], name, &["consume a"]).await;
        let jobs = worker.nats.queue_subscribe("_INBOX.jobs", "g".into()).await.unwrap();
        wait_for_route(&at_leader.nats, &worker.nats).await;
        (worker, jobs)
    };
    let _revoked = join(1, "revoked").await;
    admin
        .api
        .update_user("revoked", |change| change.remove_grants = vec![grant("consume a")])
        .await;
    for _ in 0..20 {
        admin.store("a.1").await;
    }
    until("the delivery is denied", async || !admin.report().await.is_empty()).await;
    let (_worker, mut jobs) = join(2, "worker").await;
    for _ in 0..20 {
        next(&mut jobs).await;
    }
}
