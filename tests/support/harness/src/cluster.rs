//! A cluster of server processes. The first node bootstraps the cluster and the others join it. Each node reserves
//! its ports, and a restarted node keeps its peer port.
//!
//! [`Cluster::networked`] puts a proxy in front of each node's peer listener, so that nodes can be partitioned from
//! each other while clients can still reach them. It also keeps client addresses stable across restarts.

use std::time::Duration;

use mainstem_client::ApiKey;
use mainstem_client::proto as v1;

use super::net::{Flow, Link, Net, own_address};
use super::node::{Node, Options};
use super::ports::ANY_PORT;
use super::until;

pub struct Cluster {
    pub nodes: Vec<Node>,
    options: Options,
    net: Topology,
}

/// How the nodes are connected.
enum Topology {
    Direct,
    /// Each node is behind a proxy.
    Proxies {
        net: Net,
        addresses: Vec<String>,
    },
    /// Each node runs in a network namespace that the test created.
    Namespaces(Vec<Place>),
}

/// The network location of a node.
#[derive(Clone)]
pub struct Place {
    /// The network namespace.
    pub namespace: String,
    /// `HOST:PORT` of the client listener within the namespace.
    pub client: String,
    pub peer: String,
}

/// Adds the default flags for a cluster node. The Raft timeouts are relaxed because other tests run concurrently.
fn with_peers(options: &Options, number: usize) -> Options {
    let mut options = options.clone();
    for (flag, value) in [
        ("--name", format!("node-{}", number + 1).as_str()),
        ("--raft-heartbeat", "150ms"),
        ("--raft-election-min", "400ms"),
        ("--raft-election-max", "800ms"),
    ] {
        if !options.flags.iter().any(|known| known == flag) {
            options = options.flag(flag, value);
        }
    }
    options
}

impl Cluster {
    /// Starts `n` nodes with empty directories, and waits until they are ready and the catalog has all of its voters.
    pub async fn start(n: usize, options: Options) -> Self {
        if n == 1 {
            let mut node = Node::new("node 0", options.clone());
            node.launch();
            node.ready().await;
            return Self {
                nodes: vec![node],
                options,
                net: Topology::Direct,
            };
        }
        Self::found(options).await.grown_to(n).await
    }

    /// Like [`start`](Self::start), but with proxies between the nodes.
    pub async fn networked(n: usize, options: Options) -> Self {
        let wires = Topology::Proxies {
            net: Net::default(),
            addresses: Vec::new(),
        };
        Self::empty(options, wires).founded().await.grown_to(n).await
    }

    /// Starts one node in each of the given network namespaces.
    pub async fn placed(places: Vec<Place>, options: Options) -> Self {
        let n = places.len();
        let cluster = Self::empty(options, Topology::Namespaces(places));
        cluster.founded().await.grown_to(n).await
    }

    /// Configures `n` nodes without starting them. Each gets all peer addresses in `--join`, including its own. The
    /// nodes in `founders` also get `--bootstrap`.
    pub fn planned(n: usize, founders: &[usize], options: Options) -> Self {
        let mut cluster = Self::empty(options, Topology::Direct);
        for i in 0..n {
            let mut node = Node::new(&format!("node {i}"), with_peers(&cluster.options, i));
            if founders.contains(&i) {
                node.options.flags.push("--bootstrap".into());
            }
            cluster.nodes.push(node);
        }
        cluster.readdress();
        cluster
    }

    /// Assigns a new peer address to every node and updates all `--join` lists. The nodes must be stopped.
    pub fn readdress(&mut self) {
        let peers: Vec<String> = self.nodes.iter().map(|_| own_address()).collect();
        let all = peers.join(",");
        for (node, peer) in self.nodes.iter_mut().zip(&peers) {
            node.set_peer_listen(peer);
            let flags = &mut node.options.flags;
            match flags.iter().position(|flag| flag == "--join") {
                Some(at) => flags[at + 1].clone_from(&all),
                None => flags.extend(["--join".into(), all.clone()]),
            }
        }
    }

    /// Starts every node and waits until all are ready.
    pub async fn start_all(&mut self) {
        for node in &mut self.nodes {
            node.launch();
        }
        for node in &mut self.nodes {
            node.ready().await;
        }
    }

    /// Starts a single-node cluster that other nodes can join.
    pub async fn found(options: Options) -> Self {
        Self::empty(options, Topology::Direct).founded().await
    }

    fn empty(options: Options, net: Topology) -> Self {
        Self {
            nodes: Vec::new(),
            options,
            net,
        }
    }

    async fn founded(mut self) -> Self {
        let mut first = Node::new("node 0", with_peers(&self.options, 0));
        first.options.flags.push("--bootstrap".into());
        self.wire(&mut first).await;
        first.launch();
        first.ready().await;
        self.nodes.push(first);
        self
    }

    async fn grown_to(mut self, n: usize) -> Self {
        for _ in 1..n {
            self.join().await;
        }
        self.voters_are(if n % 2 == 1 { n.min(5) } else { (n - 1).min(5) })
            .await;
        self
    }

    /// Assigns a node's addresses according to the topology.
    async fn wire(&mut self, node: &mut Node) {
        match &mut self.net {
            Topology::Direct => node.set_peer_listen(ANY_PORT),
            Topology::Proxies { net, addresses } => {
                let peer = own_address();
                let proxy = net.add(peer.clone(), node.pid_cell()).await;
                node.set_peer_listen(&peer);
                node.set_client_listen(&own_address());
                node.options.flags.extend(["--advertise-peer".into(), proxy.clone()]);
                addresses.push(proxy);
            }
            Topology::Namespaces(places) => {
                let place = &places[self.nodes.len()];
                node.set_peer_listen(&place.peer);
                node.set_client_listen(&place.client);
                node.options.namespace = Some(place.namespace.clone());
            }
        }
    }

    /// Returns the address at which peers reach node `i`.
    fn peer_address(&self, i: usize) -> String {
        match &self.net {
            Topology::Proxies { addresses, .. } => addresses[i].clone(),
            Topology::Direct | Topology::Namespaces(_) => self.nodes[i].peer_addr(),
        }
    }

    /// Configures a new node that will join through node `through`, without starting it.
    pub fn joiner(&self, through: usize) -> Node {
        let number = self.nodes.len();
        let options = with_peers(&self.options, number).flag("--join", &self.peer_address(through));
        let mut node = Node::new(&format!("node {number}"), options);
        node.set_peer_listen(ANY_PORT);
        node
    }

    /// Adds a node, which joins through node 0.
    pub async fn join(&mut self) {
        self.join_through(0).await;
    }

    pub async fn join_through(&mut self, through: usize) {
        let mut node = self.joiner(through);
        // A closed cluster does not give its generated token to a new node.
        let token = self.nodes[through].data().join("token");
        if token.exists()
            && self.nodes[through]
                .metric(r#"mainstem_access_mode_state{mode="closed"}"#)
                .await
                > 0.0
        {
            std::fs::create_dir(node.data()).unwrap();
            std::fs::copy(token, node.data().join("token")).unwrap();
        }
        self.wire(&mut node).await;
        node.launch();
        node.ready().await;
        self.nodes.push(node);
    }

    /// Waits until some node logs that the catalog has this many voters.
    pub async fn voters_are(&mut self, voters: usize) {
        let what = format!("voters={voters}");
        until("the catalog has its voters", async || {
            // Upgrade tests also run the first release, which logs the second text.
            let texts = ["changed the catalog's voters", "the meta group's voters were changed"];
            self.nodes
                .iter()
                .any(|node| texts.iter().any(|text| node.has_logged(&[text, &what])))
        })
        .await;
    }

    /// Returns the client addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(Node::client_addr).collect()
    }

    /// Returns the indexes of the nodes that are running and not paused.
    pub fn awake(&mut self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|i| self.nodes[*i].is_running() && !self.nodes[*i].is_paused())
            .collect()
    }

    /// Creates the user `admin` and sets the access mode. From then on, the harness sends that user's key, which this
    /// method returns, to the current and future nodes.
    pub async fn secure(&mut self, mode: v1::AccessMode) -> ApiKey {
        let api = self.nodes[0].api().await;
        until("the cluster supports users", async || {
            api.info().await.is_ok_and(|info| info.cluster_version >= 3)
        })
        .await;
        let admin = v1::User {
            name: "admin".into(),
            roles: vec!["admin".into()],
            ..v1::User::default()
        };
        let key = api.create_user(admin).await;
        api.with_key(&key).set_mode(mode).await;
        self.options.key = Some(key.clone());
        for node in &mut self.nodes {
            node.options.key = Some(key.clone());
        }
        key
    }

    // Node faults.

    /// Kills node `i` with SIGKILL.
    pub async fn kill(&mut self, i: usize) {
        self.nodes[i].kill9().await;
    }

    /// Cuts the power to these nodes simultaneously. The seed determines which unsynced writes are lost. Requires
    /// `Options::powered()`.
    pub async fn power_fail(&mut self, which: &[usize], seed: u64) {
        for &i in which {
            self.nodes[i].power_off(seed.wrapping_add(i as u64));
        }
        for &i in which {
            self.nodes[i].powered_off().await;
        }
    }

    pub fn pause(&mut self, i: usize) {
        self.nodes[i].pause();
    }

    pub fn resume(&mut self, i: usize) {
        self.nodes[i].resume();
    }

    /// Delays each fsync on node `i`. Requires the fault library.
    pub fn slow_disk(&self, i: usize, by: Duration) {
        self.nodes[i].faults(&format!("sync-delay-us {}", by.as_micros()));
    }

    /// Offsets the wall clock of node `i`. Requires the fault library.
    pub fn clock_jump(&self, i: usize, by_us: i64) {
        self.nodes[i].faults(&format!("clock-offset-us {by_us}"));
    }

    /// Deletes the data directory of a stopped node. If the node has only `--bootstrap`, that flag is replaced with
    /// `--join`, as an operator would do. Otherwise the node would start a new cluster.
    pub fn wipe(&mut self, i: usize) {
        assert!(!self.nodes[i].is_running(), "a running node cannot be wiped");
        let data = self.nodes[i].data().to_path_buf();
        if data.exists() {
            std::fs::remove_dir_all(data).unwrap();
        }
        let other = self.peer_address((i + 1) % self.nodes.len());
        let flags = &mut self.nodes[i].options.flags;
        let knows_others = flags.iter().any(|flag| flag == "--join");
        let founds = flags.iter().position(|flag| flag == "--bootstrap");
        if !knows_others && let Some(at) = founds {
            flags.splice(at..=at, ["--join".into(), other]);
        }
    }

    /// Waits until a started node is ready, exits, or is denied entry to the cluster. Returns `true` if it was denied
    /// because its name is still registered to its wiped predecessor.
    pub async fn is_join_rejected(&mut self, i: usize) -> bool {
        let node = &mut self.nodes[i];
        let mut rejected = false;
        until("the node is ready, exits, or is rejected", async || {
            rejected = node.has_logged(&["cannot join the cluster yet", "is already named"]);
            rejected || !node.is_running() || node.has_logged(&["ready client="])
        })
        .await;
        rejected
    }

    // Network faults.

    fn net(&self) -> &Net {
        match &self.net {
            Topology::Proxies { net, .. } => net,
            Topology::Direct | Topology::Namespaces(_) => panic!("requires Cluster::networked"),
        }
    }

    /// Blocks traffic from `from` to `to`. The other direction is unaffected.
    pub fn cut(&self, from: usize, to: usize) {
        self.net().set(from, to, Flow::Held);
    }

    /// Sets the properties of the link from `from` to `to`.
    pub fn link(&self, from: usize, to: usize, link: Link) {
        self.net().set(from, to, link);
    }

    /// Disconnects node `i` from all other nodes in both directions.
    pub fn isolate(&self, i: usize, how: Flow) {
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != i).collect();
        self.partition(&[&[i], &others], how);
    }

    /// Disconnects the groups of nodes from each other.
    pub fn partition(&self, groups: &[&[usize]], how: Flow) {
        for (at, group) in groups.iter().enumerate() {
            for (other_at, other) in groups.iter().enumerate() {
                for (&i, &j) in group.iter().flat_map(|i| other.iter().map(move |j| (i, j))) {
                    if at != other_at {
                        self.net().set(i, j, how);
                    }
                }
            }
        }
    }

    /// Restores all links, with no delay or loss.
    pub fn reconnect(&self) {
        self.net().heal();
    }

    // Waiting for conditions.

    pub fn wait(&mut self) -> Wait<'_> {
        Wait(self)
    }

    /// Returns the problems that the running nodes report, or an empty string if there are none.
    pub async fn problems(&mut self) -> String {
        let mut problems = String::new();
        for i in self.awake() {
            if let Err(what) = health(&self.nodes[i]).await {
                problems += &format!("node {i}: {what}\n");
            }
        }
        problems
    }
}

/// Waits for cluster conditions. Each method panics with a description if it times out.
pub struct Wait<'a>(&'a mut Cluster);

impl Wait<'_> {
    /// Waits until some node reports a leader for every shard of a stream. Returns the node index of the first shard's
    /// leader.
    pub async fn leader(self, stream: &str) -> usize {
        let cluster = self.0;
        let mut found = None;
        until("every shard has a leader", async || {
            for i in cluster.awake() {
                let Ok(api) = cluster.nodes[i].try_api().await else {
                    continue;
                };
                let reported = tokio::time::timeout(Duration::from_secs(5), api.stream(stream)).await;
                let Ok(Ok(reported)) = reported else { continue };
                let leaders: Option<Vec<u64>> = reported.shards.iter().map(|shard| shard.leader_node).collect();
                found = leaders.and_then(|leaders| leaders.first().map(|node| *node as usize - 1));
                if found.is_some() {
                    return true;
                }
            }
            false
        })
        .await;
        found.expect("a leader")
    }

    /// Waits until the first shard of a stream has a leader other than node `old`.
    pub async fn new_leader(self, stream: &str, old: usize) {
        until("another node leads", async || self.0.wait().leader(stream).await != old).await;
    }

    /// Waits until the cluster is healthy and the planner has no pending actions, such as rebalancing the leaders of a
    /// new cluster. Call this first if a test needs leaders to stay put.
    pub async fn settled(self) {
        let cluster = self.0;
        until_no_problems("settled", async || {
            let problems = cluster.problems().await;
            if !problems.is_empty() {
                return problems;
            }
            let node = cluster.awake()[0];
            match cluster.nodes[node].api().await.plan().await {
                Ok(plan) if plan.actions.is_empty() && plan.silent_nodes.is_empty() => String::new(),
                planned => format!("{planned:?}"),
            }
        })
        .await;
    }

    /// Waits until every running node reports a healthy cluster: all nodes respond, and every group has a leader, a
    /// quorum and all of its replicas.
    pub async fn healthy(self) {
        let cluster = self.0;
        until_no_problems("healthy", async || cluster.problems().await).await;
    }
}

/// Polls until `problems` returns an empty string.
async fn until_no_problems(what: &str, mut problems: impl AsyncFnMut() -> String) {
    let begun = tokio::time::Instant::now();
    loop {
        let problems = problems().await;
        if problems.is_empty() {
            return;
        }
        assert!(
            begun.elapsed() < super::TIMEOUT,
            "not {what} after {:?}:\n{problems}",
            super::TIMEOUT
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns an error describing any cluster problems that the node reports.
async fn health(node: &Node) -> Result<(), String> {
    let api = node.try_api().await.map_err(|e| e.to_string())?;
    let timeout = Duration::from_secs(10);
    let report = tokio::time::timeout(timeout, api.report())
        .await
        .map_err(|_| "no report in time".to_string())?
        .map_err(|e| format!("{e:?}"))?;
    let problems: Vec<&str> = report.problems.iter().map(|p| p.text.as_str()).collect();
    let silent: Vec<&str> = report.silent_nodes.iter().map(|n| n.name.as_str()).collect();
    let summary = report.summary.unwrap_or_default();
    // Ignore empty groups, which may have been lost when a node was removed by force.
    let degraded = |g: &&v1::GroupReport| g.leaderless || g.under_replicated || g.quorum_have < g.quorum_need;
    let groups: Vec<u64> = report
        .groups
        .iter()
        .filter(|g| g.shards > 0)
        .filter(degraded)
        .map(|g| g.group_id)
        .collect();
    let fine = problems.is_empty()
        && silent.is_empty()
        && groups.is_empty()
        && summary.changes + summary.moves == 0
        && report.meta.is_some_and(|meta| !meta.leaderless);
    if fine {
        Ok(())
    } else {
        Err(format!(
            "problems {problems:?}, silent {silent:?}, groups {groups:?}, {summary:?}"
        ))
    }
}

impl std::ops::Index<usize> for Cluster {
    type Output = Node;
    fn index(&self, i: usize) -> &Node {
        &self.nodes[i]
    }
}

impl std::ops::IndexMut<usize> for Cluster {
    fn index_mut(&mut self, i: usize) -> &mut Node {
        &mut self.nodes[i]
    }
}
