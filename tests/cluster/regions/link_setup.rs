//! Links from the configuration file, and the diagnostics on both sides of a failing link.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose as Purpose, Issuer, KeyPair, SanType};
use serde_json::Value;

use crate::harness::net::Link;
use crate::harness::{cli, until};
use crate::regions::forwarding::{Region, link, spec};

/// Waits until the caller's link is rejected with the text `here`, and the callee lists the rejection with the text
/// `there`.
async fn wait_for_rejection((caller, remote): (&Region, &str), here: &str, (callee, there): (&Region, &str)) {
    until("both sides report the reason", async || {
        let ((state, reason), report) = (caller.link(remote), callee.says("gateway report --format json"));
        println!("{state}: {reason}\n{report}");
        let report: Value = serde_json::from_str(&report).unwrap();
        let mut turned_away = report["refused"].as_array().unwrap().iter();
        let is_listed = turned_away.any(|caller| caller["reason"].as_str().unwrap().contains(there));
        state == "refused" && reason.contains(here) && is_listed
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_link_is_added_only_once() {
    let us = Region::start("us", &[("--gateway-remotes", "eu allow=read".into())]).await;
    let remotes = format!("eu nowhere:7414; us {}", us.gateway);
    let mut eu = Region::start("eu", &[("--gateway-remotes", remotes)]).await;
    us.client().create_stream(spec("orders")).await.unwrap();
    until("the stream is found by its name", async || {
        let said = eu.says("stream info orders");
        said.contains("orders is in cluster us") && said.contains("shards")
    })
    .await;
    assert!(eu.says("pub orders x --cluster us").contains("REMOTE_DENIED"));
    eu.says("gateway rm us");
    eu.node.kill9().await;
    eu.node.restart().await;
    until("the log reports that the configuration differs", async || {
        eu.node.has_logged(&["gateway.remotes differs"])
    })
    .await;
    assert!(eu.says("gateway ls").contains("has no links"));
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_explain_wrong_name_and_rebuilt_region() {
    let (eu, (mut us, proxy)) = (Region::start("eu", &[]).await, Region::behind_proxy("us").await);
    link(&eu, &us, "read").await;
    eu.says(&format!("gateway add america --url {}", us.gateway));
    let twice = "link it only under its own name";
    wait_for_rejection((&eu, "america"), twice, (&us, twice)).await;
    eu.says("gateway rm america");

    us.node.kill9().await;
    let empty = tempfile::tempdir().unwrap();
    us.node.set_data(empty.path());
    us.node.restart().await;
    let renew = "mainstem gateway add us --renew";
    wait_for_rejection((&eu, "us"), renew, (&us, renew)).await;
    // The retry delay starts at one second and doubles.
    let connections = || proxy.connections.load(Ordering::Relaxed);
    let before = connections();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(connections() - before <= 4, "{}", connections() - before);
    let renewed = eu.says("gateway add us --renew");
    assert!(!renewed.contains(renew), "{renewed}");
    link(&eu, &us, "read").await;
    us.node.kill9().await;
}

/// Replaces the certificate of eu with one that expires in `until_year`.
fn sign(dir: &Path, until_year: i32) {
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let authority = Issuer::from_ca_cert_pem(&read("ca.pem"), KeyPair::from_pem(&read("ca-key.pem")).unwrap()).unwrap();
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params
        .subject_alt_names
        .push(SanType::URI("mainstem://eu".try_into().unwrap()));
    params.extended_key_usages = vec![Purpose::ServerAuth, Purpose::ClientAuth];
    params.not_after = rcgen::date_time_ymd(until_year, 1, 1);
    let key = KeyPair::generate().unwrap();
    std::fs::write(dir.join("eu.pem"), params.signed_by(&key, &authority).unwrap().pem()).unwrap();
    std::fs::write(dir.join("eu-key.pem"), key.serialize_pem()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_is_reported_and_renewed_without_restart() {
    let place = tempfile::tempdir().unwrap();
    let dir = place.path();
    let made = cli("", dir, "certs --clusters eu,us --out .")
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    sign(dir, 2021);
    let files = |name: &str| {
        let file = |file: String| dir.join(file).display().to_string();
        [
            ("--gateway-cert", file(format!("{name}.pem"))),
            ("--gateway-key", file(format!("{name}-key.pem"))),
            ("--gateway-ca", file("ca.pem".into())),
        ]
    };
    let (eu, us) = (
        Region::start("eu", &files("eu")).await,
        Region::start("us", &files("us")).await,
    );
    eu.says(&format!("gateway add us --url {} --allow read", us.gateway));
    us.says(&format!("gateway add eu --url {} --allow read", eu.gateway));
    let (own, others) = ("rejected this node's certificate: it has expired", "expired on 2021");
    wait_for_rejection((&eu, "us"), own, (&us, others)).await;
    wait_for_rejection((&us, "eu"), others, (&eu, own)).await;
    let has_alarm = async || {
        eu.client()
            .server_info()
            .await
            .unwrap()
            .alarms
            .contains(&"certificate".to_owned())
    };
    until("there is an alarm", async || has_alarm().await).await;
    assert!(eu.node.has_logged(&["gateway.cert expired on"]));
    let health = eu.node.cli_output("cluster health");
    assert!(health.contains("certificate: gateway.cert expired on"), "{health}");

    sign(dir, 2999);
    eu.node.signal(libc::SIGHUP);
    until("both links are up", async || {
        eu.link("us").0 == "up" && us.link("eu").0 == "up"
    })
    .await;
    until("the alarm is off", async || !has_alarm().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_reports_its_lag_and_forced_promotion_loss() {
    let ((eu, line), us) = (Region::behind_proxy("eu").await, Region::start("us", &[]).await);
    link(&eu, &us, "read,mirror,take-over").await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    eu.says("bench pub --stream orders --count 5000 --size 10000");
    // The delay limits the link to a few megabytes per second.
    line.set(Link {
        delay: Duration::from_millis(500),
        ..Link::default()
    });
    us.says("mirror create orders --from eu");
    let shard = || {
        let said = us.says("mirror status orders --format json");
        serde_json::from_str::<Value>(&said).unwrap_or_else(|e| panic!("{e}: {said}"))["shards"][0].clone()
    };
    until("it is behind", async || {
        let seen = shard();
        let messages = seen["missing"].as_u64().unwrap_or(0);
        let bytes = seen["behind_bytes"].as_u64().unwrap_or(0);
        assert!((messages * 10_000..=messages * 10_100).contains(&bytes), "{seen}");
        messages > 0 && seen["state"] == "catching up"
    })
    .await;
    let said = us.says("mirror promote orders --force --yes");
    assert!(said.contains("eu will not be contacted. At the last contact"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_region_rejects_publishes_after_failover() {
    let ((mut eu, _line), (us, line)) = (Region::behind_proxy("eu").await, Region::behind_proxy("us").await);
    link(&eu, &us, "read,publish,mirror,take-over").await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    us.says("mirror create orders --from eu");
    eu.node.kill9().await;
    assert!(
        us.says("mirror promote orders --force --yes")
            .contains("is written here")
    );
    line.set(Link {
        delay: Duration::from_millis(50),
        ..Link::default()
    });
    eu.node.restart().await;
    let message = mainstem::wire::v1::Message {
        subject: "orders".into(),
        ..Default::default()
    };
    let refused = eu.node.api().await.publish("orders", vec![message]).await.unwrap_err();
    assert_eq!(refused.reason, "STREAM_IS_MIRROR");
    until("the monitor shows it", async || {
        let metrics = eu.node.monitor("/metrics").await;
        metrics.contains("mainstem_gateway_mirror_behind_seconds{stream=\"orders\"} inf")
    })
    .await;
}

/// In-flight entries with the previous settings are rejected and stored again.
#[tokio::test(flavor = "multi_thread")]
async fn settings_change_during_catch_up_loses_no_messages() {
    let (eu, us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    link(&eu, &us, "mirror").await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    eu.says("bench pub --stream orders --count 10000 --size 10000");
    us.says("mirror create orders --from eu");
    let held = async |region: &Region| {
        let shard = region.client().get_stream("orders").await.unwrap().shards.remove(0);
        (shard.tail, shard.messages, shard.bytes)
    };
    let all = held(&eu).await;
    assert_eq!(all.1, 10_000);
    let edits = AtomicU64::new(0);
    until("the mirror has caught up", async || {
        let edit = edits.fetch_add(1, Ordering::Relaxed);
        eu.says(&format!("stream edit orders --max-messages {}", 20_000 + edit));
        held(&us).await == all
    })
    .await;
}
