//! Region policies, and the failover and failback of all streams of a region.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::forwarding::{Region, link};
use super::{wait_for, wait_for_output};
use crate::harness::cli;

/// The rights that the manual recommends for failover.
pub(super) const RIGHTS: &str = "read,publish,mirror,take-over";

pub(super) async fn regions() -> (Region, Region) {
    let (eu, us) = tokio::join!(Region::start("eu", &[]), Region::start("us", &[]));
    link(&eu, &us, RIGHTS).await;
    (eu, us)
}

/// The file in a node's directory with the key that commands use, if the cluster is closed.
pub(super) const KEY_FILE: &str = "admin.key";

pub(super) fn command(region: &Region, line: &str) -> std::process::Command {
    let mut command = cli(&region.node.client_addr(), region.node.place(), line);
    if let Ok(key) = std::fs::read_to_string(region.node.place().join(KEY_FILE)) {
        command.env("MAINSTEM_KEY", key);
    }
    command
}

/// Runs a command, checks its exit code, and returns its standard output and standard error.
#[track_caller]
pub(super) fn run(region: &Region, line: &str, code: i32) -> (String, String) {
    let output = command(region, line).output().unwrap();
    let (out, err) = (
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    );
    assert_eq!(output.status.code(), Some(code), "{line}: {out}{err}");
    (out, err)
}

#[track_caller]
pub(super) fn expect(region: &Region, line: &str, code: i32, words: &str) {
    let (out, err) = run(region, line, code);
    assert!(out.contains(words) || err.contains(words), "{line}: {out}{err}");
}

/// Returns the state and the reason of each stream, by name.
pub(super) fn states(region: &Region) -> BTreeMap<String, String> {
    let status: Value = serde_json::from_str(&run(region, "region status --json", 0).0).unwrap();
    let text = |stream: &Value, key: &str| stream[key].as_str().unwrap().to_owned();
    let streams = status[0]["streams"].as_array().unwrap().iter();
    streams
        .map(|s| {
            (
                text(s, "stream"),
                format!("{}: {}", text(s, "state"), text(s, "reason")),
            )
        })
        .collect()
}

pub(super) async fn has_state(region: &Region, stream: &str, words: &str) {
    let matches = |states: &BTreeMap<String, String>| states.get(stream).is_some_and(|state| state.contains(words));
    wait_for(&format!("{stream} is {words}"), async || states(region), matches).await;
}

pub(super) async fn regions_page(region: &Region) -> String {
    let address = region.node.client_addr();
    let mut stream = tokio::net::TcpStream::connect(&address).await.unwrap();
    let request = format!("GET /regions HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).await.unwrap();
    page
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_mirrors_existing_and_future_streams_and_reports_the_others() {
    let (eu, mut us) = regions().await;
    for line in [
        "stream create app-orders",
        "stream create app-tmp",
        "stream create app-taken",
        "stream create app-clash --subject shared.>",
        "stream create logs",
        "kv create app-settings",
    ] {
        run(&eu, line, 0);
    }
    run(&us, "stream create app-taken", 0);
    run(&us, "stream create local --subject shared.>", 0);

    expect(&us, "region protect --from eu app-* --dry-run", 0, "KV_app-settings");
    expect(&us, "region status", 0, "eu: no policy");
    expect(
        &us,
        "region protect --from eu app-* --except app-tmp",
        10,
        "2 matching streams",
    );
    has_state(&us, "app-orders", "mirrored").await;
    has_state(&us, "KV_app-settings", "mirrored").await;
    has_state(&us, "app-tmp", "unprotected: no policy matches it").await;
    has_state(&us, "logs", "unprotected: no policy matches it").await;
    has_state(
        &us,
        "app-taken",
        "unprotected: another stream in this cluster has the same name",
    )
    .await;
    has_state(&us, "app-clash", "overlaps").await;
    expect(
        &us,
        "cluster health",
        10,
        "stream default/app-clash of cluster eu is not protected",
    );
    let is_shown = |page: &String| page.contains("Region policies") && page.contains("default/app-clash");
    wait_for(
        "the console shows the policy",
        async || regions_page(&us).await,
        is_shown,
    )
    .await;

    // The policy survives a restart, finds a new stream, and retries after a conflict is resolved.
    us.node.kill9().await;
    us.node.restart().await;
    run(&eu, "stream create app-new", 0);
    run(&us, "stream edit local --subject other.>", 0);
    run(&us, "region unprotect --from eu app-taken", 0);
    has_state(&us, "app-new", "mirrored").await;
    has_state(&us, "app-clash", "mirrored").await;
    run(&us, "cluster health --within 20s", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_neither_recreates_removed_mirrors_nor_deletes_mirrors() {
    let (eu, us) = regions().await;
    for name in ["removed", "detached", "gone"] {
        run(&eu, &format!("stream create {name}"), 0);
    }
    run(&eu, "pub gone kept", 0);
    run(&us, "region protect --from eu *", 0);
    wait_for_output(&us.node, "sub gone --raw", "kept").await;
    run(&us, "stream rm removed --now --yes", 0);
    run(&us, "mirror detach detached --yes", 0);
    wait_for(
        "the mirror is forgotten",
        async || us.says("stream ls --removed"),
        |list| !list.contains("removed "),
    )
    .await;
    run(&eu, "stream rm gone --now --yes", 0);
    wait_for_output(&eu.node, "stream create gone", "gone").await;

    // Once this stream is mirrored, the policy has processed all the changes above.
    run(&eu, "stream create later", 0);
    has_state(&us, "later", "mirrored").await;
    has_state(&us, "removed", "unprotected: its mirror was removed").await;
    has_state(&us, "detached", "unprotected: its mirror was detached").await;
    has_state(
        &us,
        "gone",
        "unprotected: the local mirror is a copy of an earlier stream",
    )
    .await;
    expect(&us, "sub gone --raw --consistency local", 0, "kept");

    // Removing the outdated mirror does not exclude the new stream that has its name.
    run(&us, "stream rm gone --now --yes", 0);
    has_state(&us, "gone", "mirrored").await;
    expect(&us, "region unprotect --from eu --all", 0, "no policy");
    has_state(&us, "later", "mirrored").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_failover_and_failback_move_only_the_selected_streams() {
    let (eu, us) = regions().await;
    run(&eu, "stream create orders", 0);
    run(&eu, "stream create invoices --namespace billing", 0);
    run(&eu, "kv create settings", 0);
    run(&us, "stream create native", 0);
    expect(&us, "region failover --from eu --yes", 3, "no policy");
    // Each region protects the other.
    run(&us, "region protect --from eu */*", 0);
    run(&eu, "region protect --from us */*", 0);
    run(&eu, "pub orders first", 0);

    expect(&us, "region failover --from eu --dry-run", 0, "No message is lost");
    expect(&us, "region failover --from eu", 2, "not confirmed");
    has_state(&us, "orders", "mirrored").await;
    expect(
        &us,
        "region failover --from eu settings --yes",
        0,
        "1 of 1 stream written here",
    );
    has_state(&us, "orders", "mirrored").await;
    // A stream that the policy has not mirrored yet is moved too.
    run(&eu, "stream create recent", 0);
    expect(&us, "region failover --from eu --yes", 0, "4 of 4 streams written here");
    expect(&us, "region failover --from eu", 0, "nothing was moved");
    expect(&us, "region failover --from us", 2, "this cluster is us");
    expect(&eu, "stream purge orders --yes", 1, "--cluster us");
    run(&us, "pub orders second", 0);

    let (out, err) = run(&eu, "region failback --from us --yes --json", 0);
    let report: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(report["streams"].as_array().unwrap().len(), 4, "{out}");
    assert_eq!(report["not_selected"][0]["stream"], "native", "{out}{err}");
    has_state(&eu, "native", "mirrored").await;
    has_state(&eu, "invoices", "written here").await;
    assert_eq!(run(&eu, "sub orders --raw", 0).0, "first\nsecond\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_failover_reports_what_is_missing_and_failback_keeps_diverged_messages() {
    let (eu, us) = regions().await;
    for name in ["orders", "events", "taken"] {
        run(&eu, &format!("stream create {name}"), 0);
    }
    run(&us, "stream create taken", 0);
    run(&eu, "pub orders both", 0);
    run(&eu, "consumer create orders billing", 0);
    run(&us, "region protect --from eu *", 10);
    wait_for_output(&us.node, "sub orders --raw", "both").await;

    run(&us, "gateway pause eu", 0);
    run(&eu, "pub orders only-eu", 0);
    expect(
        &us,
        "region failover --from eu --force --dry-run",
        0,
        "eu will not be contacted",
    );
    let (out, _) = run(&us, "region failover --from eu --force --yes", 10);
    assert!(out.contains("2 of 3 streams") && out.contains("same name"), "{out}");
    expect(
        &us,
        "region failover --from eu --force --except taken",
        0,
        "2 of 2 streams",
    );
    run(&us, "pub orders from-us", 0);
    run(&us, "stream create outage", 0);
    run(&us, "pub outage new", 0);

    // Without the take-over right, eu ignores the promotion. The plan must still warn of the rejoin.
    run(&eu, "gateway add us --allow read,publish,mirror", 0);
    run(&us, "gateway resume eu", 0);
    expect(
        &eu,
        "region failback --from us --dry-run",
        0,
        "2 streams must rejoin us",
    );
    run(&eu, &format!("gateway add us --allow {RIGHTS}"), 0);
    let (out, err) = run(&eu, "region failback --from us --yes", 0);
    assert!(out.contains("3 of 3 streams"), "{out}");
    assert!(
        err.contains("1 message had been published only in this cluster; orders-aside-1 keeps"),
        "{err}"
    );
    assert!(
        err.contains("are not part of a failover from this cluster: taken"),
        "{err}"
    );
    assert_eq!(run(&eu, "sub orders --raw", 0).0, "both\nfrom-us\n");
    expect(&eu, "sub orders-aside-1 --raw", 0, "only-eu");
    expect(&eu, "region status", 0, "orders-aside-1 is set aside");
    expect(&eu, "mirror status orders-aside-1", 0, "shard 0 diverged at sequence 2");
    expect(&eu, "consumer info orders-aside-1 billing", 0, "orders-aside-1");

    expect(&eu, "sub outage --raw", 0, "new");
    has_state(&us, "orders", "mirrored").await;
    has_state(&us, "outage", "mirrored").await;
    assert!(!states(&us).contains_key("orders-aside-1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_that_was_set_aside_does_not_appear_empty() {
    let (eu, us) = regions().await;
    run(&eu, "kv create settings", 0);
    run(&eu, "kv put settings a both", 0);
    run(&us, "region protect --from eu *", 0);
    wait_for_output(&us.node, "kv get settings a", "both").await;
    run(&us, "gateway pause eu", 0);
    run(&eu, "kv put settings d only-eu", 0);
    run(&us, "region failover --from eu --force --yes", 0);
    run(&us, "gateway resume eu", 0);
    run(&eu, "region failback --from us --yes", 0);

    for line in [
        "kv ls settings-aside-1",
        "kv get settings-aside-1 d",
        "kv history settings-aside-1 d",
        "kv watch settings-aside-1",
    ] {
        expect(&eu, line, 2, "mainstem sub KV_settings-aside-1");
    }
    expect(&eu, "sub KV_settings-aside-1 --raw", 0, "only-eu");
    expect(&eu, "kv put settings-aside-1 d new", 1, "set aside");
    assert!(!run(&eu, "export", 0).0.contains("aside"));

    let mistyped = format!("gateway add us --url {}", us.node.client_addr());
    expect(&eu, &mistyped, 10, &format!("gateway add us --url {}", us.gateway));
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_changes_are_validated() {
    let us = Region::start("us", &[]).await;
    expect(&us, "region protect --from eu *", 2, "no link");
    run(&us, "gateway add eu", 0);
    expect(&us, "region protect --from eu a*b", 2, "pattern is invalid");
    expect(
        &us,
        "region protect --from eu mainstem.system/*",
        2,
        "cannot be mirrored",
    );
    expect(&us, "region protect --from eu * --replicas 9", 2, "at most 7 replicas");
    run(&us, "region unprotect --from eu", 2);

    expect(&us, "region protect --from eu * --except tmp*", 10, "cannot be listed");
    wait_for_output(&us.node, "cluster health", "cannot list the streams of cluster eu").await;
    expect(
        &us,
        "region protect --from eu tmp1",
        2,
        "the exclusion default/tmp* overrides",
    );
    expect(
        &us,
        "region protect --from eu tmp*",
        10,
        "protecting default/* default/tmp*\n",
    );
    expect(
        &us,
        "region unprotect --from eu tmp*",
        0,
        "protecting default/* except default/tmp*;",
    );
    run(&us, "gateway rm eu", 0);
    run(&us, "gateway add eu", 0);
    expect(&us, "region status", 0, "eu: no policy");
}
