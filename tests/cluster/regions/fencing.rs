//! Reads, consumers and health checks in a region whose stream is fenced or whose origin is unreachable.

use mainstem::client::proto::Consistency;
use mainstem::wire::v1::{self, MirrorRole};

use super::{ORDERS, create_mirror, has_role, wait_for, wait_for_output};
use crate::harness::{Failure, TIMEOUT};
use crate::regions::forwarding::{Region, link_named};
use crate::regions::mirrors::two_regions;

/// Starts eu with a stream `orders` that holds the message "old", and us with a mirror of it.
async fn mirrored_orders() -> (Region, Region) {
    let (eu, us) = two_regions().await;
    eu.says("stream create orders");
    eu.says("pub orders old");
    create_mirror(&us.node, ORDERS, "eu").await;
    us.wait_for_messages(ORDERS, 1).await;
    (eu, us)
}

async fn take_over(eu: &Region, us: &Region) {
    wait_for_output(&us.node, "mirror promote orders --force --yes", "written here").await;
    has_role(&eu.node, ORDERS, MirrorRole::Fenced).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_in_a_fenced_region_go_to_the_writer() {
    let (eu, us) = mirrored_orders().await;
    let mut follower = eu.client().reader(ORDERS).open().await.unwrap();
    assert_eq!(follower.next().await.unwrap().unwrap().payload, "old");
    take_over(&eu, &us).await;
    eu.says("pub orders new");

    let last = eu.client().get_last_by_subject(ORDERS, ORDERS).await.unwrap();
    assert_eq!(last.payload, "new");
    assert_eq!(eu.read(ORDERS).await.len(), 2);
    let followed = tokio::time::timeout(TIMEOUT, follower.next()).await;
    assert_eq!(followed.unwrap().unwrap().unwrap().payload, "new");

    let api = eu.node.api().await;
    let fetch = v1::FetchRequest {
        stream: ORDERS.into(),
        ..Default::default()
    };
    let refused = Failure::from(api.reader().fetch(fetch).await.unwrap_err());
    assert_eq!(refused.reason, "STREAM_IS_MIRROR");
    let subjects = v1::ListSubjectsRequest {
        stream: ORDERS.into(),
        ..Default::default()
    };
    let refused = Failure::from(api.reader().list_subjects(subjects).await.unwrap_err());
    assert_eq!(refused.reason, "STREAM_IS_MIRROR");

    let local = eu.client().with_consistency(Consistency::Local);
    assert_eq!(local.get_last_by_subject(ORDERS, ORDERS).await.unwrap().payload, "old");

    let said = eu.says("cluster health");
    assert!(
        said.contains("unhealthy") && said.contains("failed over to cluster us"),
        "{said}"
    );
    eu.says("mirror rejoin orders --yes");
    eu.wait_for_messages(ORDERS, 2).await;
    assert_eq!(api.read_all(ORDERS).await.unwrap().len(), 2, "served locally again");
    until_healthy(&eu).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_tokens_outrank_the_old_region_after_a_forced_promotion_and_a_failback() {
    const LOCKS: &str = "KV_locks";
    let token = async |region: &Region| {
        let bucket = region.client().bucket("locks");
        let lock = bucket.lock("job", TIMEOUT).await.unwrap();
        let token = lock.token();
        lock.release().await.unwrap();
        token
    };
    let (eu, us) = two_regions().await;
    eu.says("kv create locks");
    assert_eq!(token(&eu).await, 1);
    create_mirror(&us.node, LOCKS, "eu").await;
    super::catches_up(&us.node, &eu.node, LOCKS).await;
    wait_for_output(&us.node, "mirror promote KV_locks --force --yes", "written here").await;
    let forced = token(&us).await;
    assert!(
        forced > 1 << 31,
        "{forced} leaves no room for the old region's revisions"
    );

    has_role(&eu.node, LOCKS, MirrorRole::Fenced).await;
    super::rejoin(&eu.node, LOCKS).await;
    wait_for_output(&eu.node, "mirror promote KV_locks", "written here").await;
    assert_eq!(token(&eu).await, forced + 2);
}

async fn until_healthy(region: &Region) {
    let said = region.says("cluster health --nodes 1 --within 60s");
    assert!(said.lines().any(|line| line.starts_with("healthy")), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_in_a_fenced_region_are_redirected() {
    let (eu, us) = mirrored_orders().await;
    eu.says("consumer create orders worker");
    let client = eu.client();
    let mut worker = client.consumer(ORDERS, "worker").open().await.unwrap();
    worker.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();
    let is_acknowledged = |found: &Result<v1::Consumer, _>| found.as_ref().is_ok_and(|c| c.shards[0].ack_floor == 2);
    let mirrored = async || us.client().get_consumer(ORDERS, "worker").await;
    wait_for("the ack is mirrored", mirrored, is_acknowledged)
        .await
        .unwrap();
    let api = eu.node.api().await;
    let mut request = mainstem::client::proto::PullRequest::default();
    (request.stream, request.consumer, request.wait_us) = (ORDERS.into(), "worker".into(), 20_000_000);

    let mut deliveries = api.deliveries();
    let (polled, ()) = tokio::join!(deliveries.pull(request), take_over(&eu, &us));
    let error = crate::harness::Failure::from(polled.expect_err("the waiting call must be rejected"));
    assert_eq!(
        (&*error.reason, &*error.metadata["cluster"]),
        ("STREAM_IS_MIRROR", "us")
    );
    us.says("pub orders new");
    let followed = tokio::time::timeout(TIMEOUT, worker.next()).await.unwrap();
    assert_eq!(followed.unwrap().unwrap().payload, "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_mirror_is_unhealthy_but_serves_local_reads() {
    let (mut eu, us) = mirrored_orders().await;
    us.says("stream create all --source eu:orders");
    us.wait_for_messages("all", 1).await;
    until_healthy(&us).await;
    eu.node.kill9().await;
    wait_for_output(&us.node, "cluster health", "mirror orders cannot follow cluster eu").await;
    // The health check reports a lost cluster as one problem.
    wait_for_output(&us.node, "mirror status all", "transport error").await;
    let said = us.says("cluster health --ignore-mirrors");
    assert!(said.starts_with("healthy"), "{said}");
    assert!(us.says("sub orders --consistency local").contains("old"));
    let refused = us.node.api().await.read_all(ORDERS).await.unwrap_err();
    assert_eq!(refused.reason, "CLUSTER_UNREACHABLE");

    eu.node.restart().await;
    until_healthy(&us).await;
}

/// ap has no link to the new writer, so it keeps following eu.
#[tokio::test(flavor = "multi_thread")]
async fn mirror_of_a_fenced_copy_is_unhealthy() {
    let (eu, us) = mirrored_orders().await;
    let ap = Region::start("ap", &[]).await;
    link_named((&eu, "eu"), (&ap, "ap"), "mirror").await;
    create_mirror(&ap.node, ORDERS, "eu").await;
    ap.wait_for_messages(ORDERS, 1).await;
    take_over(&eu, &us).await;
    wait_for_output(&ap.node, "cluster health", "the origin's copy is out of date").await;
}
