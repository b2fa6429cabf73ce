//! Logging in, and what each route shows to callers with different rights.

use mainstem::frontend::console::{Audience, ROUTES, Route, Verb};
use mainstem::wire::v1;
use mainstem_client::ApiKey;
use serde_json::{Value, json};

use super::{Reply, Web, create_bucket, create_dead_letters, dead_letter_count, message};
use crate::harness::access::user;
use crate::harness::{Api, Node, Options, until};

/// The stream that is kept secret. It is a bucket, so that every route applies to it.
const STREAM: &str = "KV_payroll";
/// The names of the bucket, its key and its consumer, and its value.
const SECRETS: [&str; 4] = ["payroll", "secret-key", "secret-consumer", "secret-value"];

/// Starts a closed node with a dead letter in [`STREAM`]. Returns an administrator's client and key.
async fn closed_node() -> (Node, Api, ApiKey) {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    create_bucket(&api, "payroll").await;
    api.create_simple("other", 1).await;
    let secret = message("$KV.payroll.secret-key", "secret-value");
    api.publish(STREAM, vec![secret]).await.unwrap();
    create_dead_letters(&api, STREAM, "secret-consumer", 1, "").await;
    let administrator = v1::User {
        roles: vec!["admin".into()],
        ..user("root", &[])
    };
    let key = api.create_user(administrator).await;
    let api = api.with_key(&key);
    api.set_mode(v1::AccessMode::Closed).await;
    (node, api, key)
}

async fn log_in(web: &Web, key: &ApiKey) -> Web {
    let reply = web.post("/login", &[("key", key.expose())]).await;
    assert_eq!(reply.status, 303, "{reply:?}");
    web.with("cookie", reply.header("set-cookie").split(';').next().unwrap())
}

async fn new_session(node: &Node, api: &Api, name: &str, grants: &[&str]) -> Web {
    log_in(&Web::of(node), &api.create_user(user(name, grants)).await).await
}

/// Makes a request that succeeds for an administrator.
async fn call(web: &Web, route: &Route, query: &str) -> Reply {
    let values = [
        ("{namespace}", "default"),
        ("{stream}", STREAM),
        ("{consumer}", "secret-consumer"),
        ("{shard}", "0"),
        ("{sequence}", "1"),
        ("{issuer}", "sso"),
    ];
    let path = values
        .iter()
        .fold(route.path.to_owned(), |path, (name, value)| path.replace(name, value));
    assert!(!path.contains('{'), "add a value for the placeholder in {path}");
    let (path, name) = if path.contains("/keys/") {
        (format!("{path}?key=flag{}", query.replace('?', "&")), "flag")
    } else if path.contains("/consumers/") {
        (path + query, "secret-consumer")
    } else {
        (path + query, STREAM)
    };
    let form = [
        ("subject", "$KV.payroll.flag"),
        ("all", "1"),
        ("name", "new"),
        ("key", "new"),
        ("description", "new"),
        ("filter", "$KV.payroll.new"),
        ("start", "end"),
        ("confirm", name),
    ];
    let message = [("shard", "0"), ("sequence", "1")];
    match route.verb {
        Verb::Post if settles_a_message(route) => web.post(&path, &message).await,
        Verb::Get => web.get(&path).await,
        Verb::Post => web.submit(&path, &form).await,
    }
}

fn settles_a_message(route: &Route) -> bool {
    route.path.ends_with("/retry") || route.path.ends_with("/skip")
}

/// Fails if a reply contains a secret that was not part of the request's own path.
fn assert_no_secrets(route: &Route, reply: &Reply) {
    let is_in_path = |secret: &str| {
        (secret == "payroll" && route.path.contains("{stream}"))
            || (secret == "secret-consumer" && route.path.contains("{consumer}"))
    };
    let body = &reply.body;
    for secret in SECRETS.into_iter().filter(|secret| !is_in_path(secret)) {
        assert!(!body.contains(secret), "{} shows {secret}: {body}", route.path);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn console_works_behind_an_authenticating_proxy() {
    let (node, _, key) = closed_node().await;
    let proxied = Web::of(&node).with("authorization", "Basic YTpi");
    assert_eq!(proxied.get("/").await.header("location"), "/login");
    assert_eq!(proxied.get("/login").await.status, 200);
    let default_port = proxied
        .with("host", "localhost:443")
        .with("origin", "https://localhost");
    let dropped_port = proxied
        .with("host", "localhost")
        .with("origin", "https://localhost:8443");
    for web in [default_port, dropped_port.with("sec-fetch-site", "same-origin")] {
        assert_eq!(log_in(&web, &key).await.get("/").await.status, 200);
    }
    let rejected = dropped_port.post("/logout", &[]).await;
    assert_eq!(rejected.status, 403);
    assert!(
        rejected
            .body
            .contains(r#""https://localhost:8443" does not match the Host "localhost""#)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_enforces_the_callers_rights() {
    let (node, api, key) = closed_node().await;
    let anonymous = Web::of(&node);
    let administrator = log_in(&anonymous, &key).await;
    administrator.until_shown("/consumers", "secret-consumer").await;
    let without_rights = new_session(&node, &api, "nobody", &[]).await;
    let elsewhere = new_session(&node, &api, "neighbour", &["publish,read,consume,observe,manage other"]).await;
    let lists = [
        "/",
        "/streams",
        "/consumers",
        "/buckets",
        "/streams/new",
        "/buckets/new",
    ];

    for route in ROUTES {
        for query in ["", "?live=1"] {
            let reply = call(&anonymous, route, query).await;
            assert_no_secrets(route, &reply);
            let is_page = query.is_empty() || route.verb == Verb::Post;
            match route.audience {
                Audience::Public => {}
                Audience::User if is_page => assert!(reply.header("location").starts_with("/login"), "{reply:?}"),
                Audience::User | Audience::Scraper => assert_eq!(reply.status, 401, "{}", route.path),
            }
            for web in [&without_rights, &elsewhere] {
                let reply = call(web, route, query).await;
                assert_no_secrets(route, &reply);
                if route.audience != Audience::Public {
                    let expected = if route.verb == Verb::Get && lists.contains(&route.path) {
                        200
                    } else {
                        403
                    };
                    assert_eq!(reply.status, expected, "{}: {}", route.path, reply.body);
                }
            }
        }
    }
    assert!(elsewhere.get("/streams").await.body.contains("/streams/default/other"));
    assert_eq!(elsewhere.get("/streams/default/missing").await.status, 403);

    // An observer sees the stream and its consumer, but no messages, and can change nothing.
    let observer = new_session(&node, &api, "watcher", &["observe */*"]).await;
    for route in ROUTES.iter().filter(|route| route.audience != Audience::Public) {
        let reply = call(&observer, route, "").await;
        assert!(!reply.body.contains("secret-key") && !reply.body.contains("secret-value"));
        let needs_more = [
            "/messages",
            "/keys",
            "/access",
            "/clients",
            "/edit",
            "/purge",
            "/delete",
            "/reset",
            "/new-consumer",
        ]
        .iter()
        .any(|part| route.path.contains(part));
        let expected = if needs_more || route.verb == Verb::Post {
            403
        } else {
            200
        };
        assert_eq!(reply.status, expected, "{}: {}", route.path, reply.body);
    }
    // A grant on the stream does not reveal its consumers or its other subjects.
    let partial = new_session(&node, &api, "partial", &["read KV_payroll $KV.payroll.public"]).await;
    for route in ROUTES {
        let body = call(&partial, route, "").await.body;
        assert!(
            !body.contains("secret-key") && !body.contains("secret-value"),
            "{}",
            route.path
        );
        assert!(route.path.contains("{consumer}") || !body.contains("secret-consumer"));
    }
    for tab in ["messages", "keys"] {
        let page = partial.get(&format!("/streams/default/KV_payroll/{tab}")).await;
        assert!(
            page.status == 200 && page.body.contains("<code>$KV.payroll.public"),
            "{page:?}"
        );
    }
    let too_wide = partial.get("/streams/default/KV_payroll/messages?filter=%3E").await;
    assert_eq!(too_wide.status, 403);
    let allowed = partial.get("/streams/default/KV_payroll/keys?filter=public").await;
    assert_eq!(allowed.status, 200, "{}", allowed.body);
    // A manager of other subjects can open the forms, but cannot submit them.
    let manager = new_session(
        &node,
        &api,
        "manager",
        &["manage,publish KV_payroll $KV.payroll.public"],
    )
    .await;
    for route in ROUTES
        .iter()
        .filter(|route| route.verb == Verb::Post && route.audience == Audience::User)
    {
        let reply = call(&manager, route, "").await;
        assert_eq!(reply.status, 403, "{}: {}", route.path, reply.body);
    }
    assert_eq!(api.read_all(STREAM).await.unwrap().len(), 1);
    assert_eq!(dead_letter_count(&api, STREAM, "secret-consumer").await, 1);

    // The same requests succeed with rights, so the denials above were not caused by anything else.
    let routes = ROUTES.iter().filter(|route| route.audience != Audience::Public);
    let (deletions, others): (Vec<_>, Vec<_>) =
        routes.partition(|route| route.verb == Verb::Post && route.path.ends_with("/delete"));
    for route in others {
        let reply = call(&administrator, route, "").await;
        let expected = if route.verb == Verb::Post { 303 } else { 200 };
        // The request names no connected client, and no pending message.
        let expected = if route.path == "/clients/disconnect" || settles_a_message(route) {
            404
        } else {
            expected
        };
        assert_eq!(reply.status, expected, "{}: {}", route.path, reply.body);
    }
    assert_eq!(api.read_all(STREAM).await.unwrap().len(), 4);
    assert_eq!(dead_letter_count(&api, STREAM, "secret-consumer").await, 0);
    for route in deletions.into_iter().rev() {
        assert_eq!(call(&administrator, route, "").await.status, 303, "{}", route.path);
    }
    let access = administrator.get("/access").await.body;
    assert!(
        access.contains("Closed") && access.contains("mainstem grant watcher read"),
        "{access}"
    );

    // Opening pages never makes the report suggest the role `admin` or a grant on all streams.
    api.set_mode(v1::AccessMode::Watched).await;
    let visitor = new_session(&node, &api, "visitor", &[]).await;
    for mode in [v1::AccessMode::Watched, v1::AccessMode::Closed] {
        api.set_mode(mode).await;
        for path in ["/", "/nodes", "/regions", "/access", "/streams"] {
            visitor.get(path).await;
        }
    }
    let report = api.access().get_access_report(v1::GetAccessReportRequest {}).await;
    let denials = report.unwrap().into_inner().denials;
    assert!(denials.iter().all(|denial| denial.user != "visitor"), "{denials:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn session_starts_with_a_valid_key_and_ends_when_it_is_revoked() {
    let (node, api, _) = closed_node().await;
    let web = Web::of(&node);
    let key = api.create_user(user("anna", &["read other"])).await;

    let unknown = ApiKey::generate();
    for wrong in ["", "my-password", unknown.expose()] {
        let reply = web.post("/login", &[("key", wrong)]).await;
        assert_eq!((reply.status, reply.header("set-cookie")), (401, ""));
        assert!(wrong.is_empty() || !reply.body.contains(wrong));
    }
    let wrong_header = web.with("authorization", &format!("Bearer {}", unknown.expose()));
    assert_eq!(wrong_header.get("/").await.status, 401);

    let redirect = web.get("/streams?q=a").await;
    assert_eq!(redirect.header("location"), "/login?next=%2Fstreams%3Fq%3Da");
    for (next, expected) in [
        ("/streams?q=a", "/streams?q=a"),
        ("//other.invalid", "/"),
        ("/\\other.invalid", "/"),
        ("/\t/other.invalid", "/"),
        ("https://other.invalid", "/"),
    ] {
        let reply = web.post("/login", &[("key", key.expose()), ("next", next)]).await;
        assert_eq!(reply.header("location"), expected);
        let cookie = reply.header("set-cookie");
        assert!(
            cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"),
            "{cookie}"
        );
        assert!(!cookie.contains("Secure") && !cookie.contains(key.expose()), "{cookie}");
    }

    let session = log_in(&web, &key).await;
    assert!(session.get("/").await.body.contains(">anna<"));
    let logout = session.post("/logout", &[]).await;
    assert!(logout.header("set-cookie").contains("Max-Age=0"), "{logout:?}");

    api.update_user("anna", |update| update.remove_credentials.push(key.id().into()))
        .await;
    // An ended session does not continue as anonymous, even if the cluster would allow that.
    api.set_mode(v1::AccessMode::Open).await;
    let ended = session.get("/").await;
    assert_eq!(ended.header("location"), "/login?expired=1");
    assert!(ended.header("set-cookie").contains("Max-Age=0"));
    assert_eq!(session.get("/?live=1").await.status, 401);
    assert!(!node.has_logged(&[key.expose()]));
}

#[tokio::test(flavor = "multi_thread")]
async fn read_quota_only_slows_a_search() {
    let (node, api, _) = closed_node().await;
    let mut messages = vec![message("other", "x".repeat(30_000)); 12];
    messages.push(message("other", "needle"));
    api.publish("other", messages).await.unwrap();
    let limited = v1::User {
        roles: vec!["admin".into()],
        quota: Some(v1::UserQuota {
            read_bytes_per_second: 100_000,
            ..v1::UserQuota::default()
        }),
        ..user("limited", &[])
    };
    let web = log_in(&Web::of(&node), &api.create_user(limited).await).await;
    for (order, next) in [("&order=oldest", "Newer"), ("", "Older")] {
        let path = format!("/streams/default/other/messages?q=needle{order}");
        assert_eq!(super::pages::all_pages(&web, &path, next, "subject").await, ["other"]);
    }
}

/// Makes one request, and waits for its event. Each case has a node of its own, because a node writes only its first access
/// promptly.
async fn assert_audited(path: &str, action: &str) {
    let (node, api, key) = closed_node().await;
    let web = Web::of(&node);
    let expected = if path == "/login" {
        log_in(&web, &key).await;
        json!([action, "root", key.id(), null, null])
    } else {
        let web = web.with("authorization", &format!("Bearer {}", key.expose()));
        web.until_shown("/consumers", "secret-consumer").await;
        let reply = web.get(&format!("/streams/default/{STREAM}/{path}")).await;
        assert!(reply.body.contains("secret-value"), "{reply:?}");
        json!([action, "root", key.id(), "default/KV_payroll", "messages within 0:1-1"])
    };
    let request = v1::FetchRequest {
        namespace: "mainstem.system".into(),
        stream: "audit".into(),
        filters: vec!["audit.access".into()],
        ..Default::default()
    };
    let mut stored = Vec::new();
    until(action, async || {
        let page = api.reader().fetch(request.clone()).await;
        stored = page.map(|page| page.into_inner().messages).unwrap_or_default();
        !stored.is_empty()
    })
    .await;
    let event: Value = serde_json::from_slice(&stored.remove(0).message.unwrap().payload).unwrap();
    let fields = ["action", "user", "credential", "target", "detail"].map(|name| event[name].clone());
    assert_eq!(Value::from(fields.to_vec()), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn sign_ins_and_shown_messages_are_audited() {
    let cases = [
        ("/login", "console.sign_in"),
        ("messages/0/1/payload", "console.messages"),
        ("keys", "console.keys"),
        ("keys/edit?key=secret-key", "console.keys"),
        ("consumers/secret-consumer", "console.dead_letters"),
    ];
    futures_util::future::join_all(cases.map(|(path, action)| assert_audited(path, action))).await;
}
