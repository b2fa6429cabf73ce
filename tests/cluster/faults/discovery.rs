//! Discovery with multicast DNS. Every node runs in a network namespace, and the namespaces are connected only to each
//! other, so no announcement reaches the host's network.

use std::process::Command;

use mainstem::client::ApiKey;
use serde_json::Value;

use super::namespaces::ip;
use crate::harness::{Node, Options, binary, skip, until};

const HOSTS: usize = 5;
const TOKEN: &str = "a token of the test's own, long enough for discovery";

/// Hosts on one network segment. They are deleted on drop.
struct Lan {
    id: u32,
}

impl Lan {
    fn new() -> Result<Self, String> {
        let id = std::process::id();
        // Clean up after any earlier run with the same id.
        drop(Self { id });
        let lan = Self { id };
        let switch = lan.switch();
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add lan type bridge mcast_snooping 0"))?;
        ip(&format!("-n {switch} link set lan up"))?;
        for i in 0..HOSTS {
            let host = lan.host(i);
            ip(&format!("netns add {host}"))?;
            ip(&format!(
                "-n {switch} link add port{i} type veth peer name eth0 netns {host}"
            ))?;
            ip(&format!("-n {switch} link set port{i} master lan up"))?;
            ip(&format!("-n {host} link set lo up"))?;
            ip(&format!("-n {host} link set eth0 up"))?;
            ip(&format!("-n {host} addr add 10.215.0.{}/24 dev eth0", i + 1))?;
        }
        Ok(lan)
    }

    fn switch(&self) -> String {
        format!("msd{}switch", self.id)
    }

    fn host(&self, i: usize) -> String {
        format!("msd{}n{i}", self.id)
    }

    /// Connects a host to the others, or disconnects it. The host's own interface stays up.
    fn plug(&self, i: usize, connected: bool) {
        let master = if connected { "master lan" } else { "nomaster" };
        ip(&format!("-n {} link set port{i} {master}", self.switch())).unwrap();
    }

    fn renumber(&self, i: usize) {
        let host = self.host(i);
        ip(&format!("-n {host} addr flush dev eth0 scope global")).unwrap();
        ip(&format!("-n {host} addr add 10.215.1.{}/24 dev eth0", i + 1)).unwrap();
    }

    /// Configures a node on host `i`. It is given no address except a loopback address for clients.
    fn node(&self, i: usize, token: &str, flags: &str) -> Node {
        let name = format!("n{i}");
        let mut node = Node::new(&name, Options::plain());
        let file = node.place().join("token");
        std::fs::write(&file, token).unwrap();
        node.options = Options::plain()
            .flag("--name", &name)
            .flag("--token-file", file.to_str().unwrap())
            .flag("--insecure", "true")
            .flag("--raft-heartbeat", "150ms")
            .flag("--raft-election-min", "400ms")
            .flag("--raft-election-max", "800ms");
        node.options.flags.extend(flags.split(' ').map(str::to_owned));
        node.options.namespace = Some(self.host(i));
        node
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        for namespace in (0..HOSTS).map(|i| self.host(i)).chain([self.switch()]) {
            let _ = ip(&format!("netns del {namespace}"));
        }
    }
}

/// Runs a CLI command on the node's host. Returns its JSON output, or its standard error as a JSON string.
fn query(node: &Node, key: Option<&ApiKey>, line: &str) -> Value {
    let mut command = Command::new("ip");
    command
        .args(["netns", "exec", node.options.namespace.as_ref().unwrap()])
        .arg(binary())
        .args(line.split(' '))
        .args(["--format", "json", "--no-learn"])
        .env("MAINSTEM_SERVER", node.client_addr())
        .env("XDG_CONFIG_HOME", node.place())
        .envs(key.map(|key| ("MAINSTEM_KEY", key.expose())));
    let out = command.output().unwrap();
    serde_json::from_slice(&out.stdout).unwrap_or_else(|_| String::from_utf8_lossy(&out.stderr).into())
}

/// Waits until every node reports the same cluster, in which exactly these nodes respond.
async fn form_one_cluster(nodes: &mut [Node], key: Option<&ApiKey>) {
    for node in nodes.iter_mut() {
        node.ready().await;
    }
    let mut ids = Vec::new();
    for node in nodes.iter() {
        until("all nodes respond", async || {
            query(node, key, "cluster info")["live_nodes"] == nodes.len()
        })
        .await;
        ids.push(query(node, key, "cluster info")["cluster_id"].clone());
    }
    assert!(ids.iter().all(|id| id.is_string() && *id == ids[0]), "{ids:?}");
}

async fn logs(node: &Node, words: &[&str]) {
    until(&format!("{} logs {words:?}", node.name()), async || {
        node.has_logged(words)
    })
    .await;
}

/// Returns true if a socket on the node's host is bound to the multicast DNS port.
fn uses_mdns(node: &Node) -> bool {
    ["udp", "udp6"].iter().any(|table| {
        let sockets = std::fs::read_to_string(format!("/proc/{}/net/{table}", node.pid()));
        sockets.unwrap_or_default().contains(&format!(":{:04X} ", 5353))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_find_each_other_and_form_one_cluster() {
    let lan = match Lan::new() {
        Ok(lan) => lan,
        Err(why) => return skip(&format!("cannot create network namespaces: {why}")),
    };
    let founding = "--discovery mdns --bootstrap-expect 3";

    // Discovery is off by default, and rejects a token that could be guessed.
    let mut plain = lan.node(0, TOKEN, "--bootstrap --peer-listen 10.215.0.1:7412");
    plain.restart().await;
    assert!(!uses_mdns(&plain));
    drop(plain);
    let mut weak = lan.node(0, "short token", founding);
    weak.launch();
    assert!(weak.try_ready().await.is_err() && weak.has_logged(&["at least 32 are required"]));

    // Nodes with another token or cluster name do not count.
    let mut nodes = vec![lan.node(0, TOKEN, founding), lan.node(1, TOKEN, founding)];
    let mut strangers = [
        lan.node(3, &TOKEN.to_uppercase(), founding),
        lan.node(4, TOKEN, &format!("{founding} --cluster-name other")),
    ];
    nodes.iter_mut().chain(&mut strangers).for_each(Node::launch);
    let ignored = [
        ["10.215.0.4:7412", "the tokens differ"],
        ["10.215.0.5:7412", "another cluster name"],
    ];
    for node in &nodes {
        logs(node, &["found 2 of 3 expected nodes"]).await;
        for words in &ignored {
            logs(node, words).await;
        }
        assert!(uses_mdns(node));
    }

    // The third node completes the cluster. Only it has an admin key, so it must become the founder.
    let (key, key_file) = (ApiKey::generate(), nodes[0].place().join("admin.key"));
    std::fs::write(&key_file, key.expose()).unwrap();
    nodes.push(lan.node(2, TOKEN, &format!("{founding} --admin-key-file {}", key_file.display())));
    nodes[2].launch();
    form_one_cluster(&mut nodes, Some(&key)).await;
    let denied = query(&nodes[0], None, "cluster info").to_string();
    assert!(denied.contains("AUTHENTICATION_REQUIRED"), "{denied}");
    assert_eq!(nodes[0].log().matches("ignoring a discovered node").count(), 2);
    assert!(strangers.iter().all(|node| !node.has_logged(&["ready client="])));
    drop(strangers);

    // A later node joins. After it has lost its disk, it founds no cluster, even while it cannot reach the others.
    nodes.push(lan.node(3, TOKEN, "--discovery mdns"));
    nodes[3].launch();
    form_one_cluster(&mut nodes, Some(&key)).await;
    nodes.pop();
    lan.plug(3, false);
    let mut wiped = lan.node(3, TOKEN, founding);
    wiped.launch();
    logs(&wiped, &["found 1 of 3 expected nodes"]).await;
    lan.plug(3, true);
    logs(&wiped, &["cannot join the cluster yet", "is already named"]).await;
    drop(wiped);

    // All addresses change at the same time.
    for node in &mut nodes {
        node.kill9().await;
    }
    (0..HOSTS).for_each(|i| lan.renumber(i));
    nodes.iter_mut().for_each(Node::launch);
    form_one_cluster(&mut nodes, Some(&key)).await;
    until("the catalog has the new addresses", async || {
        let listed = query(&nodes[0], Some(&key), "cluster nodes").to_string();
        (1..=3).all(|n| listed.contains(&format!("10.215.1.{n}:7412")))
    })
    .await;
    drop(nodes);

    // More nodes than expected start at the same time.
    let mut nodes: Vec<Node> = (0..HOSTS).map(|i| lan.node(i, TOKEN, founding)).collect();
    nodes.iter_mut().for_each(Node::launch);
    form_one_cluster(&mut nodes, None).await;
}
