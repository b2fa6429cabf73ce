//! Routing of requests between clusters, default rights, and link metrics.

use std::time::Duration;

use mainstem::wire::v1::{self, LinkState};

use super::{
    ORDERS, catches_up, create, create_mirror, links_are, publish_bulk, read, two_regions_with_wan, wait_for,
    wait_for_output,
};
use crate::harness::batch::Record;
use crate::harness::messages::message_of;
use crate::harness::net::{Flow, Link};
use crate::harness::{Api, Failure, Node};
use crate::regions::forwarding::{Region, link_named, spec};
use crate::regions::mirrors::ALL;

const FORWARDED: &str = "mainstem_gateway_forwarded_requests_total";

async fn three() -> (Region, Region, Region) {
    tokio::join!(
        Region::start("eu", &[]),
        Region::start("us", &[]),
        Region::start("ap", &[])
    )
}

fn with_metadata<T>(message: T, metadata: &[(&'static str, &str)]) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    for (name, value) in metadata {
        request.metadata_mut().append(*name, value.parse().unwrap());
    }
    request
}

/// Returns the name of the cluster that serves a request with this metadata.
async fn serving_cluster(address: &str, metadata: &[(&'static str, &str)]) -> Result<String, Failure> {
    let mut server = Api::connect(address).await.unwrap().server();
    let request = with_metadata(v1::GetServerInfoRequest {}, metadata);
    Ok(server.get_server_info(request).await?.into_inner().cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn ambiguous_stream_name_lists_the_clusters() {
    let (eu, us, ap) = three().await;
    link_named((&eu, "eu"), (&us, "us"), "read,publish").await;
    link_named((&eu, "eu"), (&ap, "ap"), "read,publish").await;
    create(&us.node, spec(ORDERS)).await;
    create(&ap.node, spec(ORDERS)).await;
    let candidates = "these clusters have a stream of that name: ap, us";
    wait_for_output(&eu.node, "stream info orders", candidates).await;
    for line in ["pub orders lost", "sub orders --from last-1"] {
        let said = eu.says(line);
        assert!(said.contains(candidates) && said.contains("--cluster"), "{said}");
    }
    eu.says("pub orders hello --cluster ap");
    assert_eq!(read(&ap.node, ORDERS).await.len(), 1);
    assert_eq!(read(&us.node, ORDERS).await.len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn link_grants_no_rights_by_default() {
    let (eu, us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    create(&us.node, spec(ORDERS)).await;
    us.says("pub orders secret");
    // The rights that eu grants do not apply to its own requests.
    eu.says(&format!("gateway add us --url {} --allow {ALL}", us.gateway));
    us.says(&format!("gateway add eu --url {}", eu.gateway));
    links_are(&eu.node, LinkState::Up).await;
    for line in [
        "sub orders --from last-1 --cluster us",
        "stream info orders --cluster us",
        "stream ls --cluster us",
        "mirror create orders --from us",
    ] {
        let said = eu.says(line);
        assert!(said.contains("does not allow \"eu\" to read"), "{line}: {said}");
    }
    us.says("gateway add eu --allow read");
    wait_for_output(&eu.node, "sub orders --from last-1 --cluster us", "secret").await;
}

/// eu is linked to us, and us to ap.
#[tokio::test(flavor = "multi_thread")]
async fn request_is_forwarded_only_once() {
    const CLUSTER: &str = "mainstem-cluster";
    let (eu, us, ap) = three().await;
    link_named((&eu, "eu"), (&us, "us"), ALL).await;
    link_named((&us, "us"), (&ap, "ap"), ALL).await;
    create(&ap.node, spec(ORDERS)).await;
    create_mirror(&us.node, ORDERS, "ap").await;
    let at_eu = eu.node.client_addr();

    let unknown = serving_cluster(&at_eu, &[(CLUSTER, "ap")]).await.unwrap_err();
    assert_eq!(unknown.reason, "CLUSTER_NOT_FOUND", "{unknown:?}");
    let route = [(CLUSTER, "us"), (CLUSTER, "ap")];
    assert_eq!(serving_cluster(&at_eu, &route).await.unwrap(), "us");
    // Simulate a node of eu that did not strip the routing header.
    let forwarded = [
        ("mainstem-passed-on", "eu"),
        ("mainstem-passed-on", "user anonymous open"),
        (CLUSTER, "ap"),
    ];
    assert_eq!(serving_cluster(&us.gateway, &forwarded).await.unwrap(), "us");
    // us returns a redirect to the writer instead of forwarding again.
    let publish = v1::PublishRequest {
        stream: ORDERS.into(),
        messages: vec![message_of(&Record::new(ORDERS, "x"))],
        ..Default::default()
    };
    let mut publisher = eu.node.api().await.publisher();
    let refused = publisher.publish(with_metadata(publish, &[(CLUSTER, "us")])).await;
    let refused = Failure::from(refused.unwrap_err());
    assert_eq!(refused.reason, "STREAM_IS_MIRROR", "{refused:?}");
    assert_eq!(refused.metadata["cluster"], "ap");
    assert_eq!(read(&ap.node, ORDERS).await.len(), 0);
    assert_eq!(eu.node.metric(FORWARDED).await, 2.0);
    assert_eq!(us.node.metric(FORWARDED).await, 0.0);

    let for_its_own_client = serving_cluster(&us.node.client_addr(), &[(CLUSTER, "ap")]).await;
    assert_eq!(for_its_own_client.unwrap(), "ap");
}

/// Waits until a metric exists and its value satisfies `is_wanted`.
async fn metric_is(node: &Node, name: &str, is_wanted: impl Fn(f64) -> bool) {
    let value = async || {
        let page = node.monitor("/metrics").await;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.map(|value| value.parse::<f64>().unwrap())
    };
    wait_for(name, value, |value| value.is_some_and(&is_wanted)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_track_links_mirrors_and_sources() {
    const OPEN: &str = "mainstem_gateway_open_links";
    const WANTED: &str = "mainstem_gateway_wanted_links";
    const BEHIND: &str = "mainstem_gateway_mirror_behind_seconds{stream=\"orders\"}";
    const MISSING: &str = "mainstem_gateway_source_missing_messages{stream=\"all\"}";
    let (eu, us, wan) = two_regions_with_wan().await;
    let (eu, us) = (&eu.node, &us.node);
    metric_is(us, OPEN, |links| links == 1.0).await;
    metric_is(us, WANTED, |links| links == 1.0).await;
    assert_eq!(us.metric(FORWARDED).await, 0.0);
    wait_for_output(us, "stream create orders --cluster eu", ORDERS).await;
    metric_is(us, FORWARDED, |calls| calls >= 1.0).await;

    create_mirror(us, ORDERS, "eu").await;
    metric_is(us, BEHIND, |seconds| seconds == 0.0).await;
    wan.set(Flow::Broken);
    eu.cli_output("pub orders hello");
    metric_is(us, OPEN, |links| links == 0.0).await;
    metric_is(us, WANTED, |links| links == 1.0).await;
    metric_is(us, BEHIND, |seconds| seconds > 1.0 && seconds.is_finite()).await;
    wan.set(Flow::Open);
    metric_is(us, OPEN, |links| links == 1.0).await;
    catches_up(us, eu, ORDERS).await;
    metric_is(us, BEHIND, |seconds| seconds == 0.0).await;

    // The proxy buffers at most 4 MiB, so this transfer takes several seconds.
    create(eu, spec("large")).await;
    publish_bulk(eu, "large", 24).await;
    let slow = Link {
        delay: Duration::from_millis(500),
        ..Link::default()
    };
    wan.set_each(slow, Link::default());
    us.cli_output("stream create all --source eu:large");
    metric_is(us, MISSING, |messages| messages > 0.0).await;
    wan.set(Flow::Open);
    metric_is(us, MISSING, |messages| messages == 0.0).await;

    us.cli_output("gateway pause eu");
    metric_is(us, WANTED, |links| links == 0.0).await;
    metric_is(us, OPEN, |links| links == 0.0).await;
}
