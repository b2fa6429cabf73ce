//! Regression tests for subtle cases in which mirrors or promotions could lose messages or stall without an error.

use std::time::Duration;

use mainstem::wire::v1::read_service_client::ReadServiceClient;
use mainstem::wire::v1::{self, MirrorRole};
use tonic::Streaming;
use tonic::transport::Endpoint;

use super::{
    ORDERS, catches_up, create, create_mirror, describe, eventually, has_role, links, publish, publish_bulk, read,
    rejoin, status, wait_for, wait_for_output, wait_until_equal,
};
use crate::harness::api::Event;
use crate::harness::copies::{Kept, kept_after_promotion};
use crate::harness::net::Flow;
use crate::harness::{History, Node};
use crate::regions::forwarding::{Region, link_named, spec};
use crate::regions::mirrors::{ALL, two_regions};

async fn force(node: &Node) {
    wait_for_output(node, "mirror promote orders --force --yes", "written here").await;
}

/// Both copies have the same epoch number and tail. Only the epoch tokens distinguish their histories.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_forced_promotions_keep_separate_histories() {
    let (mut eu, _to_eu) = Region::behind_proxy("eu").await;
    let (us, to_us) = Region::behind_proxy("us").await;
    let (ap, to_ap) = Region::behind_proxy("ap").await;
    link_named((&eu, "eu"), (&us, "us"), ALL).await;
    link_named((&eu, "eu"), (&ap, "ap"), ALL).await;
    link_named((&us, "us"), (&ap, "ap"), ALL).await;
    let (us, ap) = (&us.node, &ap.node);
    let history = History::default();
    create(&eu.node, spec(ORDERS)).await;
    publish(&history, &eu.node, ORDERS, 30).await.unwrap();
    for mirror in [us, ap] {
        create_mirror(mirror, ORDERS, "eu").await;
        catches_up(mirror, &eu.node, ORDERS).await;
    }

    eu.node.kill9().await;
    to_us.set(Flow::Broken);
    to_ap.set(Flow::Broken);
    for forced in [us, ap] {
        force(forced).await;
        publish(&history, forced, ORDERS, 12).await.unwrap();
    }
    assert_eq!(status(us, ORDERS).await.epoch, status(ap, ORDERS).await.epoch);

    to_us.set(Flow::Open);
    to_ap.set(Flow::Open);
    let roles = async || (status(us, ORDERS).await.role(), status(ap, ORDERS).await.role());
    let roles = wait_for("one region is fenced", roles, |(us, ap)| us != ap).await;
    let (winner, name, loser) = match roles {
        (MirrorRole::Writer, MirrorRole::Fenced) => (us, "us", ap),
        (MirrorRole::Fenced, MirrorRole::Writer) => (ap, "ap", us),
        roles => panic!("{roles:?}"),
    };
    let rejoined = rejoin(loser, ORDERS).await;
    assert_eq!((rejoined.aside_messages, rejoined.aside_from.get(&0)), (12, Some(&31)));
    publish(&history, winner, ORDERS, 5).await.unwrap();
    let stored = wait_until_equal(loser, winner, ORDERS).await;
    let aside = read(loser, &rejoined.aside).await;
    let kept = Kept {
        in_stream: 47,
        only_aside: 12,
    };
    assert_eq!(kept_after_promotion(&history, ORDERS, &stored, &aside), Ok(kept));

    // The original writer has no divergent messages, and follows the winner too.
    eu.node.restart().await;
    let knows = |now: &v1::Mirror| now.role() == MirrorRole::Fenced && now.cluster == name;
    wait_for(
        "eu detects the new writer",
        async || status(&eu.node, ORDERS).await,
        knows,
    )
    .await;
    assert_eq!(rejoin(&eu.node, ORDERS).await.aside, "");
    assert_eq!(wait_until_equal(&eu.node, winner, ORDERS).await.len(), 47);
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_mirror_adopts_the_origins_floor() {
    let (eu, mut us) = two_regions().await;
    let eu = &eu.node;
    let history = History::default();
    create(eu, spec(ORDERS)).await;
    create_mirror(&us.node, ORDERS, "eu").await;
    for _ in 0..38 {
        publish(&history, eu, ORDERS, 89).await.unwrap();
    }
    assert_eq!(wait_until_equal(&us.node, eu, ORDERS).await.len(), 3_382);

    us.node.kill9().await;
    // Move the floor into the middle of a batch.
    let said = eu.cli_output("stream purge orders --before 1000 --yes");
    assert_eq!(describe(eu, ORDERS).await.shards[0].floor, 1_000, "{said}");
    publish(&history, eu, ORDERS, 18).await.unwrap();
    us.node.restart().await;
    let us = &us.node;
    let has_heard = |now: &v1::Stream| now.shards[0].floor > 1 && now.shards[0].tail == 3_401;
    wait_for("the mirror resumes", async || describe(us, ORDERS).await, has_heard).await;
    // Later frames must not move the floor either.
    publish(&history, eu, ORDERS, 1).await.unwrap();
    assert_eq!(wait_until_equal(us, eu, ORDERS).await.len(), 2_402);
    assert_eq!(describe(us, ORDERS).await.shards[0].floor, 1_000);
}

fn expiring(name: &str, max_age: Duration) -> v1::StreamSpec {
    let limits = v1::Limits {
        max_age_us: Some(max_age.as_micros() as u64),
        ..Default::default()
    };
    v1::StreamSpec {
        limits: Some(limits),
        ..spec(name)
    }
}

/// Waits until a fresh message in a new stream has expired, which proves that older messages are also due.
async fn expiry_passes(node: &Node, stream: &str, max_age: Duration) {
    create(node, expiring(stream, max_age)).await;
    publish(&History::default(), node, stream, 1).await.unwrap();
    wait_for("a message expires", async || read(node, stream).await, Vec::is_empty).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_expires_in_fenced_or_quarantined_copies() {
    // Long enough for eu to detect the promotion on a loaded machine.
    const MAX_AGE: Duration = Duration::from_secs(12);
    let (eu, us) = two_regions().await;
    let (eu, us) = (&eu.node, &us.node);
    let history = History::default();
    create(eu, expiring(ORDERS, MAX_AGE)).await;
    create_mirror(us, ORDERS, "eu").await;
    publish(&history, eu, ORDERS, 10).await.unwrap();
    catches_up(us, eu, ORDERS).await;
    wait_for_output(us, "gateway pause eu", "paused").await;
    force(us).await;
    publish(&history, eu, ORDERS, 19).await.unwrap();
    let unmirrored = async |stream: &str| {
        // A fenced copy serves only local reads.
        let open = v1::ReadOpen {
            stream: stream.into(),
            stop_at_tail: true,
            consistency: v1::Consistency::Local.into(),
            ..Default::default()
        };
        let mut reader = eventually("the stream is read", async || eu.api().await.read(open.clone()).await).await;
        let mut messages = Vec::new();
        while let Some(event) = reader.next().await.unwrap() {
            if let Event::Messages(batch) = event {
                messages.extend(batch.into_iter().filter(|m| m.sequence > 10));
            }
        }
        messages
    };
    let only_eu = unmirrored(ORDERS).await;
    assert_eq!(only_eu.len(), 19);
    us.cli_output("gateway resume eu");
    has_role(eu, ORDERS, MirrorRole::Fenced).await;

    expiry_passes(eu, "while-fenced", MAX_AGE).await;
    assert_eq!(unmirrored(ORDERS).await, only_eu);
    let rejoined = rejoin(eu, ORDERS).await;
    assert_eq!(rejoined.aside_messages, 19);
    // The messages are past `max_age` by now.
    expiry_passes(eu, "while-aside", Duration::from_secs(2)).await;
    assert_eq!(unmirrored(&rejoined.aside).await, only_eu);
    // The limit still applies in the writer.
    wait_for(
        "the messages expire in us",
        async || read(us, ORDERS).await,
        Vec::is_empty,
    )
    .await;
}

/// Opens a forwarded read of eu's stream `large` with plenty of credit and a small window. The response is never read.
async fn stalled_reader(node: &Node) -> Streaming<v1::ReadSessionResponse> {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.client_addr())).unwrap();
    let channel = endpoint.initial_stream_window_size(64 << 10).connect().await.unwrap();
    let open = v1::ReadOpen {
        stream: "large".into(),
        start: Some(v1::StartPosition {
            at: Some(v1::start_position::At::Beginning(v1::Beginning {})),
        }),
        credit: Some(v1::ReadCredit {
            messages: 1_000,
            bytes: 32 << 20,
        }),
        stop_at_tail: true,
        ..Default::default()
    };
    let mut request = tonic::Request::new(tokio_stream::once(v1::ReadSessionRequest {
        frame: Some(v1::read_session_request::Frame::Open(open)),
    }));
    request.metadata_mut().insert("mainstem-cluster", "eu".parse().unwrap());
    let mut client = ReadServiceClient::new(channel);
    client.read_session(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_forwarded_readers_do_not_block_mirrors() {
    const READERS: u32 = 32;
    let (eu, us) = two_regions().await;
    let (eu, us) = (&eu.node, &us.node);
    create(eu, spec("large")).await;
    publish_bulk(eu, "large", 16).await;
    create(eu, spec(ORDERS)).await;
    create_mirror(us, ORDERS, "eu").await;
    let mut readers = Vec::new();
    for _ in 0..READERS {
        readers.push(stalled_reader(us).await);
    }
    let handed_out = async || {
        let before = eu.metric("mainstem_broker_read_bytes_total").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        (before, eu.metric("mainstem_broker_read_bytes_total").await)
    };
    let are_full = |(before, after): &(f64, f64)| before == after && *after >= f64::from(READERS << 20);
    wait_for("the readers' windows are full", handed_out, are_full).await;

    // Check an existing mirror, and a new one that needs more data than any window holds.
    let history = History::default();
    for _ in 0..10 {
        publish(&history, eu, ORDERS, 10).await.unwrap();
        catches_up(us, eu, ORDERS).await;
    }
    create_mirror(us, "large", "eu").await;
    catches_up(us, eu, "large").await;
    history.check(ORDERS, &wait_until_equal(us, eu, ORDERS).await).unwrap();
    let link = links(us).await.remove(0);
    assert_eq!(link.open_calls, READERS, "the readers stayed stalled: {link:?}");
    drop(readers);
}

/// After a region failover, every session of the previous writer is forwarded.
#[tokio::test(flavor = "multi_thread")]
async fn one_node_forwards_hundreds_of_sessions() {
    const READERS: u32 = 300;
    let (eu, us) = two_regions().await;
    let client = us.client().of_cluster("eu").unwrap();
    let (eu, us) = (&eu.node, &us.node);
    create(eu, spec(ORDERS)).await;
    let mut readers = Vec::new();
    for _ in 0..READERS {
        readers.push(client.reader(ORDERS).open().await.unwrap());
    }
    assert_eq!(links(us).await[0].open_calls, READERS);
    publish(&History::default(), eu, ORDERS, 1).await.unwrap();
    for reader in &mut readers {
        assert!(reader.next().await.unwrap().is_some());
    }
}
