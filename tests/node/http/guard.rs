//! Hosts, origins and keys.

use mainstem::wire::v1;
use serde_json::json;

use super::{MESSAGES, PUBLISH, assert_error, start};
use crate::harness::Options;
use crate::harness::access::user;

#[tokio::test(flavor = "multi_thread")]
async fn only_listed_sites_can_reach_an_open_node() {
    let listed = "https://app.invalid";
    let (_node, http) = start(Options::plain().flag("--http-origins", listed)).await;
    for http in [http.clone(), http.http2()] {
        let rebound = http.header("host", "other.invalid");
        for (client, cause) in [
            (
                http.header("origin", "https://app.invalid.other.invalid"),
                "http.origins",
            ),
            (http.header("origin", "http://127.0.0.1:1"), "http.origins"),
            (http.header("origin", "null"), "http.origins"),
            (http.header("sec-fetch-site", "cross-site"), "another web site"),
            (rebound.header("origin", "http://other.invalid"), "console.hosts"),
            (rebound.key("anything"), "console.hosts"),
        ] {
            for (method, path) in [("POST", PUBLISH), ("GET", MESSAGES), ("OPTIONS", PUBLISH)] {
                let reply = client.send(method, path, "").await.unwrap();
                assert_error(&reply, 403, cause);
                assert_eq!(reply.header("access-control-allow-origin"), None);
            }
        }
        assert_eq!(rebound.key("mst_wrong").get(MESSAGES).await.status, 401);
    }
    assert_eq!(http.get(MESSAGES).await.ok()["messages"], json!([]));

    let page = http.header("origin", listed).header("sec-fetch-site", "cross-site");
    let preflight = page.header("access-control-request-headers", "authorization");
    let preflight = preflight.send("OPTIONS", PUBLISH, "").await.unwrap();
    assert_eq!(preflight.header("access-control-allow-headers"), Some("authorization"));
    for (reply, status) in [
        (preflight, 204),
        (page.post(PUBLISH, "x").await, 200),
        (page.post("/v1/pub/none", "").await, 404),
    ] {
        assert_eq!(
            (reply.status, reply.header("access-control-allow-origin")),
            (status, Some(listed))
        );
        assert_eq!(reply.header("access-control-allow-credentials"), None);
        assert_eq!(reply.header("x-content-type-options"), Some("nosniff"));
    }
    assert_eq!(
        page.get("/").await.status,
        403,
        "the list does not apply to the console"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_node_accepts_keys_only_in_the_authorization_header() {
    let (node, http) = start(Options::plain()).await;
    let mut admin = user("root", &[]);
    admin.roles = vec!["admin".into()];
    let key = node.api().await.create_user(admin).await;
    let key = key.expose();
    assert_error(&http.get(&format!("{MESSAGES}?key={key}")).await, 400, "Authorization");
    let close = json!({"mode": v1::AccessMode::Closed.as_str_name()});
    http.key(key).call("AccessService/SetAccessMode", &close).await.ok();

    let browser = http.header("origin", format!("http://{}", node.client_addr()));
    let login = browser.post("/login", format!("key={key}")).await;
    let browser = browser.header("cookie", login.header("set-cookie").unwrap().split(';').next().unwrap());
    assert_eq!(browser.get("/").await.status, 200);
    let denied = browser.post(PUBLISH, "").await;
    assert!(denied.text().contains("Authorization: Bearer"), "{denied:?}");
    assert_eq!(
        (denied.status, denied.header("www-authenticate")),
        (401, Some("Bearer"))
    );

    let balanced = http.header("host", "balancer.invalid");
    balanced.key(key).post(PUBLISH, "x").await.ok();
    for probe in ["/healthz", "/readyz"] {
        assert_eq!(balanced.get(probe).await.text(), "ok\n");
    }
    http.get("/v1/openapi.json").await.ok();
    http.call("AccessService/WhoAmI", &json!({})).await.ok();
}
