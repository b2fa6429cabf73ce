//! Protection while a failover is in effect, and the failback that reverses it.

use mainstem::client::ApiKey;

use super::forwarding::{Region, link_named};
use super::policy::{KEY_FILE, RIGHTS, command, expect, has_state, regions, regions_page, run, states};
use super::wait_for;
use crate::harness::cli;

/// Repeats a command until its output contains `words`.
async fn shows(region: &Region, line: &str, words: &str) {
    let output = async || {
        let output = command(region, line).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    wait_for(line, output, |output| output.contains(words)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn protection_follows_the_writer_and_gaps_are_reported() {
    let (mut eu, mut us) = regions().await;
    run(&eu, "stream create orders", 0);
    run(&us, "stream create native", 0);
    run(&us, "region protect --from eu */* --except tmp*", 0);
    expect(
        &eu,
        "region status",
        0,
        "us is a standby of this cluster, protecting */* except default/tmp*\nus mirrors 1 of 1",
    );
    let is_shown = |page: &String| page.contains("Protection of this cluster") && page.contains("0 here, 1 there");
    wait_for("eu shows the policy", async || regions_page(&eu).await, is_shown).await;

    run(&us, "region failover --from eu --yes", 0);
    us.node.kill9().await;
    us.node.restart().await;
    for stream in ["tmp1", "invoices --namespace billing", "removed", "refunds"] {
        run(&us, &format!("stream create {stream}"), 0);
    }
    run(&us, "pub refunds first", 0);
    has_state(&eu, "refunds", "mirrored").await;
    has_state(&eu, "removed", "mirrored").await;
    run(&eu, "stream rm removed --now --yes", 0);
    // Without the take-over right, us cannot make eu store another stream.
    run(&eu, "gateway add us --allow read,publish,mirror", 0);
    run(&us, "stream create denied", 0);
    has_state(&eu, "denied", "unprotected: no policy").await;
    shows(
        &us,
        "cluster health",
        "billing/invoices is not protected after the failover",
    )
    .await;
    expect(&us, "region status", 0, "eu mirrors 2 of 5 local streams");
    for name in ["native", "tmp1", "invoices", "denied"] {
        has_state(&eu, name, "unprotected: no policy").await;
    }
    run(&eu, &format!("gateway add us --allow {RIGHTS}"), 0);
    has_state(&eu, "denied", "mirrored").await;

    // If us is lost too, eu selects the mirrors without a policy, even after a restart.
    run(&eu, "gateway pause us", 0);
    eu.node.kill9().await;
    eu.node.restart().await;
    let (plan, _) = run(&eu, "region failover --from us --force --dry-run", 0);
    assert_eq!(plan.matches("promote by force").count(), 3, "{plan}");
    run(&eu, "gateway resume us", 0);

    let (out, _) = run(&eu, "region failback --from us --yes", 10);
    assert!(
        out.contains("4 of 5 streams") && out.contains("its mirror was removed"),
        "{out}"
    );
    expect(&eu, "sub refunds --raw", 0, "first");
    let (_, status) = run(&us, "region adopt --from eu --yes", 0);
    assert!(status.contains("adopted all streams"), "{status}");
    run(&us, "stream create later", 0);
    expect(&eu, "region failback --from us", 0, "4 of 4 streams");
    run(&us, "cluster health --within 20s", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn three_regions_that_protect_each_other_take_back_only_their_own_streams() {
    let ((eu, us), ap) = tokio::join!(regions(), Region::start("ap", &[]));
    link_named((&eu, "eu"), (&ap, "ap"), RIGHTS).await;
    link_named((&us, "us"), (&ap, "ap"), RIGHTS).await;
    for from in [&eu, &us, &ap] {
        let name = from.node.name();
        run(from, &format!("stream create of-{name}"), 0);
        for standby in [&eu, &us, &ap].into_iter().filter(|other| other.node.name() != name) {
            run(standby, &format!("region protect --from {name} */*"), 0);
        }
    }
    expect(&us, "region failover --from eu --yes", 0, "1 of 1 stream");
    run(&us, "stream create during", 0);
    shows(&us, "region status --from ap", "ap mirrors 3 of 3").await;
    expect(&ap, "region failover --from us --yes", 0, "3 of 3 streams");
    shows(&ap, "region status --from eu", "eu mirrors 4 of 4").await;

    // The streams of eu have moved on to ap, so the failovers are reversed in the opposite order.
    expect(&eu, "region failback --from us --yes", 10, "follows cluster ap");
    let (_, refusal) = run(&eu, "region failback --from ap --yes", 10);
    assert!(refusal.contains("failback --from ap` in us"), "{refusal}");
    let (_, warning) = run(&eu, "region failback --from ap of-eu --dry-run", 0);
    assert!(warning.contains("adopt --from us` in ap"), "{warning}");
    expect(&us, "region failback --from ap --yes", 0, "3 of 3 streams");
    shows(&us, "region status --from eu", "eu mirrors 3 of 3").await;
    expect(&eu, "region failback --from us --yes", 0, "2 of 2 streams");

    // Both failovers have ended, and `during` now belongs to eu.
    run(&us, "stream create after", 0);
    expect(&eu, "region failback --from us", 0, "2 of 2 streams");
    expect(&us, "region failback --from eu", 0, "1 of 1 stream");
}

/// Follows "Rebuild a destroyed region" in the manual, with the links of a generated deployment.
#[tokio::test(flavor = "multi_thread")]
async fn destroyed_region_gets_back_its_streams_and_users() {
    let secrets = tempfile::tempdir().unwrap();
    let key_file = secrets.path().join(KEY_FILE);
    std::fs::write(&key_file, ApiKey::generate().expose()).unwrap();
    let start = async |name: &str, remote: &str| {
        let flags = [
            ("--admin-key-file", key_file.display().to_string()),
            (
                "--gateway-remotes",
                format!("{remote} allow={RIGHTS} share=names,users protect=*/*"),
            ),
        ];
        let region = Region::start(name, &flags).await;
        std::fs::copy(&key_file, region.node.place().join(KEY_FILE)).unwrap();
        shows(&region, "gateway ls", "names, users").await;
        region
    };
    let us = start("us", "eu").await;
    let to_us = format!("us {}", us.gateway);
    let mut eu = start("eu", &to_us).await;
    expect(
        &us,
        &format!("gateway add eu --url {}", eu.gateway),
        0,
        "shares: names, users",
    );
    run(&eu, "stream create orders", 0);
    run(&us, "stream create native", 0);
    let key = run(&eu, "user create shop --publish orders", 0).0;
    let publish = |region: &Region, text: &str| {
        let mut command = cli(
            &region.node.client_addr(),
            region.node.place(),
            &format!("pub orders {text}"),
        );
        let output = command.env("MAINSTEM_KEY", key.trim()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    publish(&eu, "before");
    has_state(&us, "orders", "mirrored").await;
    shows(&us, "sub orders --raw", "before").await;
    shows(&us, "user ls", "eu/shop").await;

    eu.node.kill9().await;
    run(&us, "region failover --from eu --force --yes", 0);
    publish(&us, "during");
    run(&us, "stream create refunds", 0);
    expect(&us, "region status", 0, "may be unprotected");

    let eu = start("eu", &to_us).await;
    run(&us, &format!("gateway add eu --renew --url {}", eu.gateway), 0);
    shows(&eu, "gateway ls", "1/1").await;
    let warnings = run(&eu, "user restore --from us", 0).1;
    assert!(warnings.contains("`backup`"), "{warnings}");
    expect(&eu, "region failback --from us --yes", 0, "2 of 2 streams");
    publish(&eu, "after");
    assert_eq!(run(&eu, "sub orders --raw", 0).0, "before\nduring\nafter\n");

    // The rebuilt region owns its streams in the next failover too.
    run(&eu, "stream create recent", 0);
    expect(&us, "region failover --from eu --yes", 0, "3 of 3 streams");
    publish(&us, "again");
    let (out, warnings) = run(&eu, "region failback --from us --yes", 0);
    assert!(out.contains("3 of 3 streams"), "{out}");
    assert!(!warnings.contains("stay in us"), "{warnings}");
    assert!(states(&eu)["native"].starts_with("mirrored"));
    run(&eu, "cluster health --within 20s", 0);
    run(&us, "cluster health --within 20s", 0);

    run(&us, "gateway add eu --share none --yes", 0);
    shows(
        &us,
        "region failover --from eu --force --dry-run",
        "shop would be locked out",
    )
    .await;
}
