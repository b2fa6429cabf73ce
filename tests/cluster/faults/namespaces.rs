//! Network faults injected in the kernel, so that packets are dropped silently. Each node runs in its own network
//! namespace, with separate interfaces for peers and clients.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use super::random::{name_of, streams};
use super::verify;
use crate::harness::cluster::Place;
use crate::harness::ports::ReservedPort;
use crate::harness::{Cluster, Crowd, History, Node, Options, seed, skip};

pub(super) fn ip(line: &str) -> Result<(), String> {
    let out = Command::new("ip")
        .args(line.split(' '))
        .output()
        .map_err(|e| format!("ip: {e}"))?;
    if out.status.success() {
        Ok(())
    } else {
        Err(format!("ip {line}: {}", String::from_utf8_lossy(&out.stderr).trim()))
    }
}

/// The test's namespaces and bridges, which are deleted on drop.
struct Networks {
    /// Distinguishes the names and subnets of concurrent runs.
    id: u16,
    nodes: usize,
}

impl Networks {
    /// Fails with the reason if namespaces cannot be created.
    fn new(id: u16, nodes: usize) -> Result<Self, String> {
        // Clean up after any earlier run with the same id.
        drop(Self { id, nodes });
        let networks = Self { id, nodes };
        networks.make().map(|()| networks)
    }

    fn make(&self) -> Result<(), String> {
        let id = self.id;
        // Put the peer bridge in its own namespace, out of reach of the host's firewall. Container engines configure
        // that firewall to drop traffic between bridge ports.
        let hub = self.hub();
        ip(&format!("netns add {hub}"))?;
        ip(&format!("-n {hub} link add msp{id} type bridge"))?;
        ip(&format!("-n {hub} link set msp{id} up"))?;
        ip(&format!("link add msc{id} type bridge"))?;
        ip(&format!("addr add {}/24 dev msc{id}", self.address("client", 253)))?;
        ip(&format!("link set msc{id} up"))?;
        for i in 0..self.nodes {
            let namespace = self.namespace(i);
            ip(&format!("netns add {namespace}"))?;
            ip(&format!("-n {namespace} link set lo up"))?;
            for (wire, bridge) in [("peer", "msp"), ("client", "msc")] {
                let outside = format!("{bridge}{id}n{i}");
                ip(&format!(
                    "link add {outside} type veth peer name {wire} netns {namespace}"
                ))?;
                if wire == "peer" {
                    ip(&format!("link set {outside} netns {hub}"))?;
                    ip(&format!("-n {hub} link set {outside} master {bridge}{id} up"))?;
                } else {
                    ip(&format!("link set {outside} master {bridge}{id} up"))?;
                }
                ip(&format!(
                    "-n {namespace} addr add {}/24 dev {wire}",
                    self.address(wire, i)
                ))?;
                ip(&format!("-n {namespace} link set {wire} up"))?;
            }
        }
        Ok(())
    }

    fn hub(&self) -> String {
        format!("ms{}hub", self.id)
    }

    fn namespace(&self, i: usize) -> String {
        format!("ms{}n{i}", self.id)
    }

    fn address(&self, wire: &str, i: usize) -> String {
        let net = if wire == "peer" { 213 } else { 214 };
        format!("10.{net}.{}.{}", self.id % 250, i + 1)
    }

    fn places(&self) -> Vec<Place> {
        let place = |i| Place {
            namespace: self.namespace(i),
            client: format!("{}:7411", self.address("client", i)),
            peer: format!("{}:7412", self.address("peer", i)),
        };
        (0..self.nodes).map(place).collect()
    }

    /// Sets the bridge side of a node's peer link up or down. The node's own interface stays up.
    fn plug(&self, i: usize, up: bool) {
        let state = if up { "up" } else { "down" };
        ip(&format!("-n {} link set msp{}n{i} {state}", self.hub(), self.id)).unwrap();
    }

    /// Adds or removes a blackhole route from one node to another.
    fn route(&self, from: usize, to: usize, open: bool) {
        let what = if open { "del" } else { "add" };
        let (namespace, to) = (self.namespace(from), self.address("peer", to));
        ip(&format!("-n {namespace} route {what} blackhole {to}/32")).unwrap();
    }
}

impl Drop for Networks {
    fn drop(&mut self) {
        for i in 0..self.nodes {
            // Deleting the namespace would free the name of this link only later.
            let _ = ip(&format!("link del msc{}n{i}", self.id));
            let _ = ip(&format!("netns del {}", self.namespace(i)));
        }
        let _ = ip(&format!("netns del {}", self.hub()));
        let _ = ip(&format!("link del msc{}", self.id));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_networks_lose_nothing() {
    let seed = seed("cut_networks_lose_nothing");
    // The port serves as a lock on one of the 250 subnets.
    let lock = ReservedPort::consecutive(9_500..9_750, 1);
    let networks = match Networks::new(lock[0].address().port(), 3) {
        Ok(networks) => networks,
        Err(why) => return skip(&format!("cannot create network namespaces: {why}")),
    };
    let token = Node::new("token", Options::plain());
    let file = token.place().join("token");
    std::fs::write(&file, "a token of the test's own\n").unwrap();
    let mut options = Options::plain().flag("--token-file", file.to_str().unwrap());
    options.flags.extend(["--insecure".into(), "--allow-open".into()]);
    let mut cluster = Cluster::placed(networks.places(), options).await;
    let streams = streams(&cluster, true).await;
    let names: Vec<String> = streams.iter().map(name_of).collect();
    let history = Arc::new(History::default());
    let crowd = Crowd::start(&history, &cluster.addresses(), &streams, seed);
    let more = async || history.wait_acked(history.acked_batches() + 200).await;
    more().await;
    for round in 0..2 {
        // Disconnect the leader, wait for progress, and reconnect it.
        let leader = cluster.wait().leader("own").await;
        networks.plug(leader, false);
        tokio::time::sleep(Duration::from_secs(2)).await;
        more().await;
        println!(
            "round {round}: {} acked with node {leader} unplugged",
            history.acked_batches()
        );
        networks.plug(leader, true);
        // Drop packets in one direction between two nodes. The third node reaches both.
        let leader = cluster.wait().leader("own").await;
        let other = (leader + 1) % 3;
        networks.route(leader, other, false);
        tokio::time::sleep(Duration::from_secs(2)).await;
        more().await;
        println!(
            "round {round}: {} acked without a route from {leader} to {other}",
            history.acked_batches()
        );
        networks.route(leader, other, true);
        more().await;
    }
    // Isolate all nodes, then reconnect them.
    (0..3).for_each(|i| networks.plug(i, false));
    tokio::time::sleep(Duration::from_secs(2)).await;
    (0..3).for_each(|i| networks.plug(i, true));
    more().await;
    cluster.wait().healthy().await;
    let counts = crowd.stop().await;
    let tally = verify::at_every_node(&cluster, &history, &names).await;
    let tally = tally.unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong:#?}\n{counts}"));
    println!("{tally:?}\n{counts}");
}
