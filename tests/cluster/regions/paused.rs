//! A paused region, which keeps its connections open but never responds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstem::wire::v1::{LinkState, MirrorRole};

use super::{
    ORDERS, Wan, catches_up, create, create_mirror, follows, grows, has_role, links_are, publish_bulk, read, rejoin,
    two_regions_with_wan, two_shards, wait_for_output, wait_until_equal,
};
use crate::harness::batch::Record;
use crate::harness::copies::kept_after_promotion;
use crate::harness::messages::message_of;
use crate::harness::net::Flow;
use crate::harness::traffic::{Watcher, Writers};
use crate::harness::{History, Node, cli, seed};
use crate::regions::forwarding::{Region, link, spec};
use crate::regions::mirrors::ALL;

/// A call that waits for another cluster takes at least 5 seconds, so a faster one did not wait.
const LOCAL_CALL_LIMIT: Duration = Duration::from_secs(4);

/// Runs commands that need no other cluster, and returns the duration of the slowest.
fn local_calls(node: &Node, new_stream: &str) -> Duration {
    let create = format!("stream create {new_stream}");
    let calls = ["pub local hello", &create, "gateway report", "mirror ls"];
    let times = calls.map(|line| {
        let mut command = cli(&node.client_addr(), node.place(), line);
        let begun = Instant::now();
        let output = command.output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        begun.elapsed()
    });
    times.into_iter().max().unwrap()
}

/// Partitions eu, lets it accept messages that are not mirrored, and pauses it.
///
/// Also checks that local calls in us do not wait for eu while the link still appears to be up.
async fn lose(eu: &Node, us: &Node, wan: &Wan) {
    links_are(us, LinkState::Up).await;
    follows(us, eu, ORDERS).await;
    wan.set(Flow::Held);
    grows(eu, ORDERS).await;
    eu.pause();
    let took = local_calls(us, "new");
    assert!(
        took < LOCAL_CALL_LIMIT,
        "a local call waited for the paused region: {took:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_region_blocks_nothing_and_is_fenced_on_resume() {
    let seed = seed("paused region");
    let (eu, us, wan) = two_regions_with_wan().await;
    let (eu, us) = (&eu.node, &us.node);
    let stream = create(eu, two_shards(ORDERS)).await;
    create(us, spec("local")).await;
    create_mirror(us, ORDERS, "eu").await;
    create_mirror(eu, "local", "us").await;
    let history = Arc::<History>::default();
    let in_eu = Writers::start(&history, &[eu.client_addr()], &stream, seed);
    let watcher = Watcher::start(ORDERS, &[us.client_addr()], &[eu.client_addr()]);

    lose(eu, us, &wan).await;
    links_are(us, LinkState::Down).await;
    local_calls(us, "later");
    let mirrored = watcher.stop().await;
    wait_for_output(us, "mirror promote orders --force --yes", "written here").await;
    let in_us = Writers::start(&history, &[us.client_addr()], &stream, seed + 1);
    grows(us, ORDERS).await;

    // Both regions accept publishes until the link is restored.
    eu.resume();
    grows(eu, ORDERS).await;
    wan.set(Flow::Open);
    assert_eq!(has_role(eu, ORDERS, MirrorRole::Fenced).await.cluster, "us");
    let late = vec![message_of(&Record::new(ORDERS, "too late"))];
    let refused = eu.api().await.publish(ORDERS, late).await.unwrap_err();
    assert_eq!(refused.reason, "STREAM_IS_MIRROR", "{refused:?}");
    in_eu.stop().await;

    let rejoined = rejoin(eu, ORDERS).await;
    let watcher = Watcher::start(ORDERS, &[eu.client_addr()], &[us.client_addr()]);
    follows(eu, us, ORDERS).await;
    in_us.stop().await;
    let stored = wait_until_equal(eu, us, ORDERS).await;
    let aside = read(eu, &rejoined.aside).await;
    watcher.stop().await.check(&stored).unwrap();
    mirrored.check(&stored).unwrap();
    mirrored.check(&aside).unwrap();
    let kept = kept_after_promotion(&history, ORDERS, &stored, &aside).unwrap();
    assert!(kept.in_stream > 0 && kept.only_aside > 0, "{kept:?}");
    // The response identifies exactly the messages that only eu had.
    for m in &aside {
        let is_named = rejoined
            .aside_from
            .get(&m.shard)
            .is_some_and(|from| m.sequence >= *from);
        assert_eq!(is_named, !stored.contains(m), "{m:?}, {rejoined:?}");
    }
    let only_eu = aside.iter().filter(|m| !stored.contains(m)).count();
    assert_eq!(rejoined.aside_messages, only_eu as u64);
    wait_until_equal(eu, us, "local").await;
}

/// The origin must not buffer messages in memory for a stalled mirror.
#[tokio::test(flavor = "multi_thread")]
async fn paused_mirror_does_not_grow_origin_memory() {
    const MEBIBYTES: usize = 192;
    // Use small buffers and caches, so that they fill during the warm-up.
    let small = [
        ("--storage-log-write-buffer", "16MiB".to_owned()),
        ("--storage-state-write-buffer", "4MiB".to_owned()),
        ("--storage-block-cache", "8MiB".to_owned()),
    ];
    let (eu, us) = (Region::start("eu", &small).await, Region::start("us", &small).await);
    link(&eu, &us, ALL).await;
    let (eu, us) = (&eu.node, &us.node);
    create(us, spec("bulk")).await;
    create_mirror(eu, "bulk", "us").await;
    publish_bulk(us, "bulk", 48).await;
    catches_up(eu, us, "bulk").await;

    let (before, _) = us.memory();
    eu.pause();
    publish_bulk(us, "bulk", MEBIBYTES).await;
    let (after, _) = us.memory();
    let grown = (after.saturating_sub(before) >> 20) as usize;
    println!("the peak of {} MiB has grown by {grown} MiB", before >> 20);
    assert!(grown < MEBIBYTES / 2, "{grown} MiB more after {MEBIBYTES} MiB");
    eu.resume();
    catches_up(eu, us, "bulk").await;
}
