//! Node failures in three-node regions whose links are configured with one address each.

use mainstem::client::{Client, ClientConfig};
use mainstem::wire::v1;

use super::{
    Mirrored, ORDERS, create, create_mirror, describe, follows, links, two_shards, wait_for, wait_for_output,
    wait_until_equal,
};
use crate::harness::net::own_address;
use crate::harness::{Cluster, Node, Options, cli, seed};
use crate::regions::mirrors::ALL;

/// Starts a region with a gateway listener on every node. Also returns the first node's gateway address.
pub(super) async fn region(name: &str, nodes: usize) -> (Cluster, String) {
    let options = Options::plain().flag("--cluster-name", name);
    let mut cluster = Cluster::planned(nodes, &[0], options);
    let gateways: Vec<String> = (0..nodes).map(|_| own_address()).collect();
    for (node, gateway) in cluster.nodes.iter_mut().zip(&gateways) {
        node.set_client_listen(&own_address());
        node.options.flags.extend(["--gateway-listen".into(), gateway.clone()]);
    }
    cluster.start_all().await;
    if nodes > 1 {
        cluster.voters_are(nodes).await;
    }
    (cluster, gateways[0].clone())
}

/// Waits until every node of `cluster` has a link and knows all nodes of `other`.
pub(super) async fn wait_until_linked(cluster: &Cluster, other: &Cluster) {
    let is_up =
        |link: &v1::GatewayLink| link.state() == v1::LinkState::Up && link.remote_nodes as usize == other.nodes.len();
    let all_are = |links: &Vec<v1::GatewayLink>| links.len() == cluster.nodes.len() && links.iter().all(is_up);
    wait_for("every node is linked", async || links(&cluster[0]).await, all_are).await;
}

/// Starts load on `orders`, which a three-node eu writes and us mirrors.
async fn mirrored(test: &str, nodes_of_us: usize) -> (Cluster, Cluster, Mirrored) {
    let ((eu, eu_address), (us, us_address)) = tokio::join!(region("eu", 3), region("us", nodes_of_us));
    for (here, name, address) in [(&eu, "us", us_address), (&us, "eu", eu_address)] {
        let line = format!("gateway add {name} --url {address} --allow {ALL}");
        wait_for_output(&here[0], &line, "rights here").await;
    }
    wait_until_linked(&eu, &us).await;
    wait_until_linked(&us, &eu).await;
    let spec = v1::StreamSpec {
        replicas: 3,
        ..two_shards(ORDERS)
    };
    let stream = create(&eu[0], spec).await;
    create_mirror(&us[0], ORDERS, "eu").await;
    let load = Mirrored::start(&stream, seed(test), &eu.addresses(), (&us.addresses(), &eu.addresses()));
    follows(&us[0], &eu[0], ORDERS).await;
    (eu, us, load)
}

/// Returns the index of the first shard's leader. Nodes that start together receive their ids in any order.
pub(super) async fn leader(cluster: &Cluster) -> usize {
    let look = async || describe(&cluster[0], ORDERS).await.shards[0].leader_node;
    let leader = wait_for("the shard has a leader", look, Option::is_some).await;
    for (place, node) in cluster.nodes.iter().enumerate() {
        if Some(node.api().await.info().await.unwrap().node_id) == leader {
            return place;
        }
    }
    panic!("no node has the id {leader:?}");
}

fn another(cluster: &Cluster, than: usize) -> &Node {
    &cluster[(than + 1) % cluster.nodes.len()]
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_survives_failures_of_seed_node_and_leaders() {
    let (mut eu, mut us, load) = mirrored("killed nodes", 3).await;

    eu.kill(0).await;
    follows(&us[0], &eu[1], ORDERS).await;
    eu[0].restart().await;
    eu.wait().healthy().await;

    let of_mirror = leader(&us).await;
    us.kill(of_mirror).await;
    follows(another(&us, of_mirror), &eu[0], ORDERS).await;
    us[of_mirror].restart().await;
    us.wait().healthy().await;
    wait_until_linked(&us, &eu).await;

    let of_origin = leader(&eu).await;
    eu.kill(of_origin).await;
    follows(&us[0], another(&eu, of_origin), ORDERS).await;
    load.check(&us[0], another(&eu, of_origin)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_calls_leave_a_frozen_node() {
    let ((eu, address), (us, us_address)) = tokio::join!(region("eu", 3), region("us", 1));
    for (here, name, address) in [(&eu, "us", us_address), (&us, "eu", address)] {
        let line = format!("gateway add {name} --url {address} --allow {ALL}");
        wait_for_output(&here[0], &line, "rights here").await;
    }
    wait_until_linked(&us, &eu).await;
    let client = Client::connect(&us[0].client_addr()).await.unwrap();
    let client = client.of_cluster("eu").unwrap();
    let linked = links(&us[0]).await.remove(0).address;
    let frozen = eu.nodes.iter().find(|node| node.options.flags.contains(&linked));
    frozen.unwrap().pause();
    let started = std::time::Instant::now();
    client.server_info().await.unwrap();
    println!("stalled for {:.1?}", started.elapsed());
    assert!(started.elapsed().as_secs() < 10);

    // An overdue call of the cluster itself moves the link without taking it down.
    frozen.unwrap().resume();
    wait_for_output(&eu[0], "stream create events", "events").await;
    let before = links(&us[0]).await.remove(0);
    let frozen = eu
        .nodes
        .iter()
        .find(|node| node.options.flags.contains(&before.address));
    frozen.unwrap().pause();
    wait_for_output(&us[0], "stream create copy --source eu:events", "eu:events").await;
    let after = links(&us[0]).await.remove(0);
    assert!(
        !after.address.is_empty() && after.address != before.address,
        "{after:?}"
    );
    assert_eq!(after.connects, before.connects);
}

/// Learned addresses must be persisted, because the configured node may be offline after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_reconnects_without_the_seed_node() {
    let (mut eu, mut us, load) = mirrored("named node gone", 1).await;
    eu.kill(0).await;
    follows(&us[0], &eu[1], ORDERS).await;
    us.kill(0).await;
    us[0].restart().await;
    wait_until_linked(&us, &eu).await;
    follows(&us[0], &eu[1], ORDERS).await;
    load.check(&us[0], &eu[1]).await;
}

/// A rescue may have rolled back a detach, so the mirror must not change until an operator confirms it.
#[tokio::test(flavor = "multi_thread")]
async fn mirror_resumes_after_rescue_once_confirmed() {
    let ((eu, eu_address), (mut us, us_address)) = tokio::join!(region("eu", 1), region("us", 3));
    for (here, name, address) in [(&eu, "us", us_address), (&us, "eu", eu_address)] {
        let line = format!("gateway add {name} --url {address} --allow {ALL}");
        wait_for_output(&here[0], &line, "rights here").await;
    }
    eu[0].cli_output("stream create orders --replicas 1");
    eu[0].cli_output("pub orders first");
    create_mirror(&us[0], ORDERS, "eu").await;
    wait_until_equal(&us[0], &eu[0], ORDERS).await;
    us.wait().settled().await;
    let client = Client::new(ClientConfig::new(us.addresses())).unwrap();
    let holder = describe(&us[0], ORDERS).await.shards[0].leader_node;
    let nodes = client.nodes(false).await.unwrap();
    let holder = nodes.iter().find(|node| Some(node.node_id) == holder).unwrap();
    let left = (0..3)
        .find(|at| us[*at].client_addr() == holder.client_address)
        .unwrap();
    let gone: Vec<usize> = (0..3).filter(|at| *at != left).collect();
    for at in 0..3 {
        us.kill(at).await;
    }
    gone.iter().for_each(|at| us[*at].retire());
    let others = nodes.iter().filter(|node| node.node_id != holder.node_id);
    let ids: Vec<String> = others.map(|node| node.node_id.to_string()).collect();
    let line = format!(
        "rescue --data-dir {} --gone {} --yes",
        us[left].data().display(),
        ids.join(",")
    );
    let rescued = cli("-", us[left].place(), &line).output().unwrap();
    assert!(rescued.status.success(), "{rescued:?}");
    us[left].launch();
    us[left].ready().await;

    eu[0].cli_output("pub orders second");
    wait_for_output(&us[left], "mirror status orders", "stream edit orders --replicas 1").await;
    assert_eq!(describe(&us[left], ORDERS).await.shards[0].messages, 1);
    us[left].cli_output("stream edit orders --replicas 1");
    wait_until_equal(&us[left], &eu[0], ORDERS).await;
    assert_eq!(describe(&us[left], ORDERS).await.shards[0].messages, 2);
}
