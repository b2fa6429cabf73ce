//! Users that a region policy carries between closed clusters.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use mainstem::client::ApiKey;
use mainstem::wire::v1;

use super::gateways::{end_of, follow};
use super::{Caller, reason};
use crate::harness::net::Flow;
use crate::harness::tokens::Provider;
use crate::harness::{TIMEOUT, access, until};
use crate::regions::forwarding::{Region, link};

const RIGHTS: &str = "read,publish,mirror,take-over";
const TO_EU: [(&str, &str); 1] = [("mainstem-cluster", "eu")];
const TO_US: [(&str, &str); 1] = [("mainstem-cluster", "us")];

/// Closes a cluster. As in a generated deployment, all administrators have the same key.
async fn close(region: &Region, key: &ApiKey) -> Caller {
    let admin = v1::User {
        name: "admin".into(),
        roles: vec!["admin".into()],
        credentials: vec![key.into()],
        ..v1::User::default()
    };
    region.node.api().await.register(admin).await;
    let admin = Caller::anonymous(&region.node).with_key(key.expose());
    admin.run("access close --yes");
    admin
}

async fn wait_for_login(caller: &Caller, outcome: &str) {
    until(outcome, async || reason(caller.who_am_i().await) == outcome).await;
}

/// Repeats a command until it succeeds.
async fn retry(caller: &Caller, line: &str) {
    let started = Instant::now();
    while let Err(error) = caller.try_run(line) {
        assert!(started.elapsed() < TIMEOUT, "{line}: {error}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[track_caller]
fn assert_fails(caller: &Caller, line: &str, words: &str) {
    let error = caller.try_run(line).unwrap_err();
    assert!(error.contains(words), "{line}: {error}");
}

/// Declares a stream and a consumer, and then publishes and consumes a message.
#[track_caller]
fn run_application(shop: &Caller, payload: &str) {
    shop.run("stream create orders");
    shop.run("consumer create orders worker");
    shop.run(&format!("pub orders {payload}"));
    assert!(shop.run("consume orders worker --ack").contains(payload));
}

/// Returns the users that a failover of `orders` to `region` would lock out.
async fn lockouts(region: &Region, key: &ApiKey, from: &str, forced: bool) -> Vec<String> {
    let client = region.client().with_key(key.clone()).unwrap();
    let response = client
        .failover_lockouts(from, vec!["default/orders".into()], forced)
        .await
        .unwrap();
    assert_eq!(response.problem, "");
    response.lockouts.into_iter().map(|lockout| lockout.user).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_key_works_through_failover_loss_and_rebuild() {
    let (mut eu, mut us) = tokio::join!(Region::start("eu", &[]), Region::start("us", &[]));
    link(&eu, &us, RIGHTS).await;
    let key = ApiKey::generate();
    let (eu_admin, us_admin) = (close(&eu, &key).await, close(&us, &key).await);
    eu_admin.run("role create app --publish orders --consume orders --manage orders");
    let shop = eu_admin.create_user("shop --role app");
    let leaked = shop.with_key(&eu_admin.run("key create shop"));
    let batch = eu_admin.create_user("batch --read orders");
    run_application(&shop, "first");
    us_admin.run("region protect --from eu orders");

    // One side's option has no effect.
    us_admin.run("gateway add eu --share names,users");
    us_admin.run("user create eu/batch --read orders");
    assert_eq!(lockouts(&us, &key, "eu", false).await, ["eu/admin", "eu/shop"]);
    assert_eq!(lockouts(&us, &key, "eu", true).await, ["eu/batch", "eu/shop"]);
    let plan = us_admin.paste("mainstem region failover --from eu --dry-run 2>&1 || true");
    assert!(plan.contains("eu/shop"), "{plan}");
    eu_admin.run("gateway add us --share names,users");
    wait_for_login(&shop.at(&us.node), "OK").await;
    for forced in [false, true] {
        assert!(lockouts(&us, &key, "eu", forced).await.is_empty());
    }
    assert_eq!(us_admin.who_am_i().await.unwrap(), "admin");
    assert!(us_admin.run("user ls").contains("carried from eu"));

    retry(&shop.at(&us.node), "consumer create orders worker").await;
    run_application(&shop.at(&us.node), "forwarded-home");
    us_admin.run("region failover --from eu --yes");
    run_application(&shop, "forwarded");
    run_application(&shop.at(&us.node), "direct");
    eu_admin.run("region failback --from us --yes");
    run_application(&shop.at(&us.node), "failed-back");

    eu.node.kill9().await;
    us.node.kill9().await;
    us.node.restart().await;
    let [us_admin, shop, leaked, batch] = [us_admin, shop, leaked, batch].map(|caller| caller.at(&us.node));
    assert!(lockouts(&us, &key, "eu", true).await.is_empty());
    us_admin.run("region failover --from eu orders --force --yes");
    run_application(&shop, "forced");
    let revoked = us_admin.paste(&format!("mainstem key revoke {} 2>&1", leaked.key_id()));
    assert!(revoked.contains("cluster eu and its other standbys"), "{revoked}");
    run_application(&shop.with_key(&us_admin.run("key create eu/shop")), "new-key");
    us_admin.run("user edit eu/batch --disable");
    assert_fails(&leaked, "user whoami", "was revoked");
    assert_fails(&batch, "user whoami", "is disabled");

    let empty = tempfile::tempdir().unwrap();
    eu.node.set_data(empty.path());
    eu.node.restart().await;
    let eu_admin = close(&eu, &key).await;
    let fresh = eu_admin.create_user("fresh --read orders");
    us_admin.run("gateway add eu --renew");
    eu_admin.run(&format!(
        "gateway add us --url {} --allow {RIGHTS} --share names,users",
        us.gateway
    ));
    wait_for_login(&fresh.at(&us.node), "OK").await;
    run_application(&shop, "rebuilt");
    retry(&eu_admin, "user whoami --cluster us").await;
    assert!(lockouts(&eu, &key, "us", false).await.contains(&"shop".to_owned()));
    assert_fails(&shop, "stream info orders --cluster eu", "user restore --from us");
    eu_admin.run("user restore --from us");
    assert_fails(&leaked.at(&eu.node), "user whoami", "was revoked");
    assert_fails(&batch.at(&eu.node), "user whoami", "is disabled");
    eu_admin.run("region failback --from us orders --yes");
    run_application(&shop, "restored");
    run_application(&shop.at(&eu.node), "home");
    eu_admin.run("user rm shop --yes");
    wait_for_login(&shop, "BAD_CREDENTIAL").await;
    eu.node.kill9().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn carried_users_stay_within_the_link_and_the_policy() {
    let (eu, proxy) = Region::behind_proxy("eu").await;
    let nats = crate::harness::net::own_address();
    let us = Region::start("us", &[("--nats-listen", nats.clone())]).await;
    link(&eu, &us, &format!("{RIGHTS},messages")).await;
    let key = ApiKey::generate();
    let (eu_admin, us_admin) = (close(&eu, &key).await, close(&us, &key).await);
    eu_admin.run("stream create orders");
    us_admin.run("stream create private");
    // These users fill the first page of the list.
    let subjects: Vec<_> = (0..60).map(|index| format!("{index}{}", "s".repeat(200))).collect();
    eu_admin.run(&format!(
        "role create wide --read private --subject {}",
        subjects.join(",")
    ));
    let api = eu.node.api().await.with_key(&key);
    for index in 0..25 {
        let roles = vec!["wide".to_owned()];
        api.register(v1::User {
            roles,
            ..access::user(&format!("a{index}"), &[])
        })
        .await;
    }
    let [root, reader, late, outsider] = [
        "root --role admin",
        "reader --read orders",
        "late --read orders",
        "outsider --read private",
    ]
    .map(|arguments| eu_admin.create_user(arguments).at(&us.node));
    us_admin.run("region protect --from eu * --except private");
    us_admin.run("gateway add eu --share users");
    eu_admin.run("gateway add us --share users");
    wait_for_login(&root, "OK").await;
    retry(&reader, "sub orders").await;

    assert_eq!(reason(outsider.who_am_i().await), "BAD_CREDENTIAL");
    for line in [
        "user ls",
        "node ls",
        "sub private",
        "stream rm orders --yes",
        "sub audit --namespace mainstem.system --cluster eu",
    ] {
        assert_fails(&root, line, "may not");
    }
    assert_fails(&root, "node ls", "`mainstem user create NAME --role observer`");
    assert_fails(&reader, "pub orders x", "in cluster \"us\"");
    assert_fails(&reader, "pub orders x", "mainstem grant reader publish orders");
    assert_fails(&us_admin, "user rm eu/reader --yes", "--disable");
    assert_eq!(root.with_metadata(&TO_EU).who_am_i().await.unwrap(), "root");
    // Local grants add to the carried ones, but never exceed the link.
    us_admin.run("user create eu/root --role admin");
    root.at(&eu.node)
        .with_metadata(&TO_US)
        .publish("private", ["private"])
        .await
        .unwrap();
    root.publish("private", ["private"]).await.unwrap();
    assert_fails(&root, "user ls", "may not");

    let login = async_nats::ConnectOptions::with_user_and_password("root".into(), root.key.clone().unwrap());
    let client = login.connect(nats).await.unwrap();
    let mut news = client.subscribe("news").await.unwrap();
    client.publish("news", "x".into()).await.unwrap();
    tokio::time::timeout(TIMEOUT, news.next()).await.unwrap().unwrap();
    drop((news, client));

    let session = follow(&reader).await;
    eu_admin.run("revoke reader read orders");
    assert_eq!(end_of(session).await, "BAD_CREDENTIAL");

    proxy.set(Flow::Broken);
    eu_admin.run(&format!("key revoke {}", late.key_id()));
    let session = follow(&late).await;
    us_admin.run("gateway add eu --allow take-over --yes");
    assert_eq!(end_of(session).await, "PERMISSION_DENIED");
    assert_fails(&root, "pub private x", "needs the right `publish`");
    proxy.set(Flow::Open);
    wait_for_login(&late, "BAD_CREDENTIAL").await;

    eu_admin.run("gateway add us --share none");
    wait_for_login(&root, "BAD_CREDENTIAL").await;
    until("the change is audited", async || {
        us_admin.audit().iter().any(|event| event["action"] == "user.carry")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_selects_a_carried_user_once_the_issuer_lists_its_home() {
    let (eu, us) = tokio::join!(Region::start("eu", &[]), Region::start("us", &[]));
    link(&eu, &us, RIGHTS).await;
    let (key, provider) = (ApiKey::generate(), Provider::start().await);
    let (eu_admin, us_admin) = (close(&eu, &key).await, close(&us, &key).await);
    let add_issuer = format!("issuer add sso --url {} --audience mainstem", provider.url);
    for (admin, other) in [(&eu_admin, "us"), (&us_admin, "eu")] {
        retry(admin, &add_issuer).await;
        admin.run(&format!("gateway add {other} --share names,users"));
    }
    eu_admin.run("stream create orders");
    eu_admin.run("user create shop --publish orders --token sso:sub=pod");
    us_admin.run("region protect --from eu orders");
    retry(&us_admin, "user info eu/shop").await;

    let shop = us_admin.with_key(&provider.sign("pod", serde_json::json!({})));
    assert_eq!(reason(shop.who_am_i().await), "BAD_CREDENTIAL");
    assert_eq!(lockouts(&us, &key, "eu", true).await, ["eu/shop"]);
    us_admin.run("issuer edit sso --carried-from eu");
    assert_eq!(shop.who_am_i().await.unwrap(), "eu/shop");
    assert!(lockouts(&us, &key, "eu", true).await.is_empty());
    for (admin, is_missing_here) in [(&eu_admin, true), (&us_admin, false)] {
        admin.run("role create senders --publish orders");
        admin.run("issuer edit sso --add-group-role ops=senders");
        let group = "sso:groups=ops".to_owned();
        assert!(lockouts(&us, &key, "eu", false).await.contains(&group));
        assert_eq!(lockouts(&us, &key, "eu", true).await.contains(&group), is_missing_here);
    }
    eu_admin.run("user create oncall --no-key --token sso:groups=ops");
    retry(&us_admin, "user info eu/oncall").await;
    let operator = us_admin.with_key(&provider.sign("olga", serde_json::json!({"groups": ["ops"]})));
    assert_eq!(operator.who_am_i().await.unwrap(), "sso:olga");
    eu_admin.run("user rm oncall --yes");

    eu_admin.run("issuer rm sso --yes");
    wait_for_login(&shop, "BAD_CREDENTIAL").await;
    eu_admin.run(&format!("{add_issuer} --yes"));
    wait_for_login(&shop, "OK").await;
    eu_admin.run("user edit shop --remove-token sso:sub=pod");
    wait_for_login(&shop, "BAD_CREDENTIAL").await;
}
