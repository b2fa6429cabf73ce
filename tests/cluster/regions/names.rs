//! Declarations of streams and buckets in clusters that share names.

use std::time::Duration;

use futures_util::future::join_all;
use mainstem::client::{Client, ClientConfig};
use mainstem::wire::v1;

use super::forwarding::{Region, link_named, share, spec};
use super::multi_node::{region, wait_until_linked};
use super::policy::{has_state, regions, run};
use super::{eventually, links_are, two_regions_with_wan, wait_for, wait_for_output};
use crate::harness::Node;
use crate::harness::net::{Flow, Link};

fn client(node: &Node) -> Client {
    Client::new(ClientConfig::new([node.client_addr()])).unwrap()
}

#[track_caller]
fn expect(region: &Region, line: &str, words: &str) {
    let output = region.says(line);
    assert!(output.contains(words), "{line}: {output}");
}

/// Declares a bucket through all clients at once. Each then tries to create the same key, and only one may succeed.
async fn race_for_lock(clients: &[Client], bucket: &str) {
    let attempts = clients.iter().map(|client| async move {
        client.create_bucket(bucket, Default::default()).await.unwrap();
        client.bucket(bucket).create("lock", "mine").await
    });
    let errors: Vec<_> = join_all(attempts).await.into_iter().filter_map(Result::err).collect();
    assert_eq!(errors.len(), clients.len() - 1, "{errors:?}");
    assert!(errors.iter().all(|error| error.is_expectation_failed()), "{errors:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_declarations_in_three_regions_create_one_stream() {
    let ((eu, us, wan), ap) = tokio::join!(two_regions_with_wan(), Region::start("ap", &[]));
    link_named((&ap, "ap"), (&eu, "eu"), "read,publish").await;
    link_named((&ap, "ap"), (&us, "us"), "read,publish").await;
    for (one, other) in [(&eu, &us), (&ap, &eu), (&ap, &us)] {
        share(one, other, "names");
    }
    wan.set(Link {
        delay: Duration::from_millis(20),
        ..Link::default()
    });
    let clients = [&ap, &eu, &us, &us].map(|region| client(&region.node));
    for round in 0..6 {
        race_for_lock(&clients[round % 2..], &format!("locks{round}")).await;
    }

    let on_jobs = |name: &str| v1::StreamSpec {
        subjects: vec!["jobs.>".into()],
        ..spec(name)
    };
    let results = tokio::join!(
        clients[1].create_stream(on_jobs("a")),
        clients[2].create_stream(on_jobs("b"))
    );
    let error = results
        .0
        .err()
        .xor(results.1.err())
        .expect("exactly one stream has the subjects");
    assert_eq!(error.reason, "SUBJECTS_OVERLAP");
}

#[tokio::test(flavor = "multi_thread")]
async fn declared_stream_is_usable_through_every_node_at_once() {
    let ((eu, eu_address), (us, us_address)) = tokio::join!(region("eu", 1), region("us", 3));
    for (here, name, address) in [(&eu, "us", us_address), (&us, "eu", eu_address)] {
        let line = format!("gateway add {name} --url {address} --allow read,publish --share names");
        wait_for_output(&here[0], &line, "rights here").await;
    }
    wait_until_linked(&eu, &us).await;
    wait_until_linked(&us, &eu).await;
    let clients = [&eu[0], &us[0], &us[1], &us[2]].map(client);
    for (round, creator) in clients.iter().enumerate() {
        let name = format!("bucket{round}");
        creator.create_bucket(&name, Default::default()).await.unwrap();
        let buckets: Vec<_> = clients.iter().map(|client| client.bucket(&name)).collect();
        let puts = join_all(buckets.iter().map(|bucket| bucket.put("key", "value"))).await;
        assert!(puts.iter().all(Result::is_ok), "{puts:?}");
    }
    race_for_lock(&clients, "locks").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_way_of_creating_a_stream_respects_shared_names() {
    let (eu, us, _wan) = two_regions_with_wan().await;
    // The option has no effect while only one side sets it.
    expect(&us, "gateway add eu --share names", "rights here");
    for (kind, stream) in [("stream", "twice"), ("kv", "KV_twice")] {
        expect(&eu, &format!("{kind} create twice"), "twice is ");
        wait_for_output(&us.node, &format!("stream info {stream}"), "is in cluster eu").await;
        expect(&us, &format!("{kind} create twice"), "cluster eu also has");
    }
    assert!(us.node.has_logged(&["separate stream", "KV_twice"]));

    share(&eu, &us, "names");
    expect(&us, "stream create orders", "is created");
    let backups = us.node.place().join("backups").display().to_string();
    expect(&us, &format!("backup run nightly --to {backups}"), "nightly");
    client(&us.node).delete_stream("orders", None).await.unwrap();
    expect(&eu, "stream create orders", "is created");
    expect(&us, "stream create orders", "in cluster eu");
    expect(&us, "stream create orders --shards 2", "STREAM_DIFFERS");
    expect(&us, "stream create other --subject orders.new", "SUBJECTS_OVERLAP");
    expect(&us, "stream edit twice --subject orders.new", "SUBJECTS_OVERLAP");
    expect(&us, "stream undelete orders", "shares names");
    expect(&us, &format!("backup restore orders --from {backups}"), "shares names");

    // The name is free as soon as its stream is removed.
    client(&eu.node).delete_stream("orders", None).await.unwrap();
    let restored = client(&us.node).undelete_stream("orders", None).await.unwrap();
    let (declared, existed) = client(&eu.node).create_stream(spec("orders")).await.unwrap();
    assert!(existed && declared.written_in == "us" && declared.stream_id == restored.stream_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_keeps_known_names_and_health_reports_new_duplicates() {
    let (eu, mut us, wan) = two_regions_with_wan().await;
    for region in [&eu, &us] {
        expect(region, "stream create older", "is created");
    }
    share(&eu, &us, "names");
    expect(&eu, "stream create orders", "is created");
    expect(&us, "stream create orders", "in cluster eu");
    let (older, _) = client(&us.node).create_stream(spec("older")).await.unwrap();
    assert_eq!(older.written_in, "");

    wan.set(Flow::Broken);
    us.node.kill9().await;
    us.node.restart().await;
    let error = us.client().create_stream(spec("orders")).await.unwrap_err();
    assert_eq!(error.reason, "CLUSTER_UNREACHABLE");
    assert!(error.message.contains("belongs to cluster \"eu\""), "{error}");
    expect(&us, "stream create other --subject orders.new", "SUBJECTS_OVERLAP");
    for region in [&eu, &us] {
        expect(region, "stream create split", "is created");
    }

    wan.set(Flow::Open);
    for region in [&eu, &us] {
        links_are(&region.node, v1::LinkState::Up).await;
        let health = wait_for_output(&region.node, "cluster health", "split was created in both").await;
        assert!(
            health.contains("stream rm split") && !health.contains("older"),
            "{health}"
        );
    }
    client(&us.node).delete_stream("split", None).await.unwrap();
    for region in [&eu, &us] {
        let health = async || region.says("cluster health");
        wait_for("the problem is resolved", health, |text| !text.contains("split")).await;
    }

    // Ending the sharing releases the names of a lost cluster.
    wan.set(Flow::Broken);
    us.says("gateway add eu --share none");
    let create = async || us.client().create_stream(spec("orders")).await;
    assert_eq!(eventually("the name is free", create).await.0.written_in, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_sets_the_mirror_aside_and_frees_the_name() {
    let (eu, us) = regions().await;
    share(&eu, &us, "names");
    run(&us, "region protect --from eu *", 0);
    for (round, flags) in [(1, ""), (2, " --now")] {
        for region in [&eu, &us] {
            run(region, &format!("stream create D --subject d.{round}"), 0);
        }
        run(&us, &format!("pub d.{round} payload{round}"), 0);
        has_state(&us, "D", "mirrored").await;
        wait_for_output(&us.node, "sub D --from beginning --count 1", &format!("payload{round}")).await;
        run(&eu, &format!("stream rm D --yes{flags}"), 0);
    }
    expect(&us, "stream create D", "is created");
    for round in [1, 2] {
        expect(
            &us,
            &format!("sub D-aside-{round} --from beginning --count 1"),
            &format!("payload{round}"),
        );
    }
}
