//! An in-process test cluster. Each node has its own store, listener, transport and replica registry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstem::base::RetryClass;
use mainstem::control::view::View;
use mainstem::machine::{FEATURE_LEVEL, GroupOutcome, ItemOutcome};
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem::model::{GroupId, LogIndex, NodeId, ReplicaId, Sequence, ShardId};
use mainstem::raft::transport::{PeerConfig, PeerIdentity, PeerMap, PeerServer, Peers};
use mainstem::raft::{Applied, Group, Groups, GroupsOptions, LogRetention, ProposeError, RaftTimings, StartMode};
use mainstem::storage::{Done, Store, StoreOptions};
use mainstem_core::wire::internal as pb;
use prost::Message;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub const GROUP: GroupId = GroupId::new(7);
/// Generous enough for any operation on a slow machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Per-test settings.
#[derive(Clone)]
pub struct Settings {
    pub timings: RaftTimings,
    pub keep: LogRetention,
    pub tune: fn(&mut PeerConfig),
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            // Longer than the defaults, because other tests run concurrently.
            timings: RaftTimings {
                heartbeat: Duration::from_millis(150),
                election_min: Duration::from_millis(400),
                election_max: Duration::from_millis(800),
            },
            keep: LogRetention::default(),
            tune: |_| {},
        }
    }
}

pub struct Node {
    pub id: NodeId,
    pub store: Arc<Store>,
    /// The view fed by the node's catalog replica, if it has one.
    pub view: Arc<View>,
    pub groups: Arc<Groups>,
    pub peers: Peers,
    pub map: Arc<PeerMap>,
    pub address: String,
    serving: JoinHandle<()>,
    maintenance: JoinHandle<()>,
    stop: CancellationToken,
}

pub fn replica(group: GroupId, node: u64) -> ReplicaId {
    ReplicaId::new(group.get() * 100 + node)
}

/// Opens a store, waiting for a previous instance in this process to release the lock.
pub async fn open_store(dir: &std::path::Path, node: u64) -> Arc<Store> {
    let options = StoreOptions {
        dir: dir.to_owned(),
        min_free_bytes: 0,
        ..StoreOptions::default()
    };
    let begun = Instant::now();
    loop {
        let options = options.clone();
        let opened = tokio::task::spawn_blocking(move || Store::open(options, Some(NodeId::new(node)))).await;
        match opened.unwrap() {
            Ok(store) => return store,
            Err(e @ mainstem::storage::OpenError::Locked { .. }) => assert!(begun.elapsed() < TIMEOUT, "{e}"),
            Err(e) => panic!("{e}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl Node {
    pub async fn start(dir: &std::path::Path, node: u64, settings: &Settings) -> Node {
        let store = open_store(dir, node).await;
        let identity = PeerIdentity {
            cluster_id: "lab".into(),
            node: NodeId::new(node),
            store_id: store.identity().store_id,
            incarnation: store.identity().incarnation,
            starts: store.identity().starts,
        };
        let mut config = PeerConfig::new(identity, "a secret of the lab");
        (settings.tune)(&mut config);
        let map = Arc::new(PeerMap::default());
        let peers = Peers::new(config, map.clone()).unwrap();
        let options = GroupsOptions {
            recent_bytes: 1 << 20,
            timings: settings.timings,
            retention: settings.keep,
            peers: Some(peers.clone()),
        };
        let view = Arc::new(View::default());
        let groups = Groups::with_options(&store, options, view.clone());
        let server = PeerServer::new(&peers, &groups);
        let listener = TcpListener::bind(crate::net::own_address()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let serve = server
            .tuned()
            .add_service(server.service())
            .serve_with_incoming_shutdown(
                tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true)),
                stop.clone().cancelled_owned(),
            );
        Node {
            id: NodeId::new(node),
            serving: tokio::spawn(async move { serve.await.unwrap() }),
            maintenance: tokio::spawn(groups.clone().run_maintenance(stop.clone())),
            store,
            view,
            groups,
            peers,
            map,
            address,
            stop,
        }
    }

    /// Stops the node without notifying its peers. Unflushed data in `state/` is lost.
    pub async fn kill(self) {
        self.serving.abort();
        self.maintenance.abort();
        self.stop.cancel();
        self.peers.shutdown(Duration::from_secs(10)).await;
        self.groups.shutdown().await;
        tokio::task::spawn_blocking(move || drop(self.store)).await.unwrap();
    }

    pub fn group(&self, group: GroupId) -> Group {
        self.groups.get(group).expect("the group runs here")
    }

    /// Flushes `state/`, so that the log may be purged.
    pub async fn flush(&self) {
        let state = self.store.state().clone();
        tokio::task::spawn_blocking(move || state.flush())
            .await
            .unwrap()
            .unwrap();
    }

    /// Writes a bogus entry directly to the log, so that the replica fails on its next append. Returns the index of the
    /// last valid entry.
    pub async fn block_log(&self, group: GroupId) -> LogIndex {
        loop {
            // A replica that has just started may not report its last index yet.
            let Some(last) = self.group(group).status().last_log else {
                tokio::time::sleep(Duration::from_millis(5)).await;
                continue;
            };
            let jam = vec![(last.next(), Bytes::from_static(b"in the way"))];
            // Retry if a real entry was appended first.
            if run_log_op(|done| self.store.log().append(group, jam, done)).await {
                return last;
            }
        }
    }

    /// Removes the entry written by [`block_log`](Self::block_log).
    pub async fn unblock_log(&self, group: GroupId, last: LogIndex) {
        let cleared = run_log_op(|done| self.store.log().truncate_after(group, Some(last), done));
        assert!(cleared.await);
    }

    /// Exports the group's complete state on this node.
    pub async fn export(&self, group: GroupId) -> Vec<u8> {
        let state = self.store.state().clone();
        tokio::task::spawn_blocking(move || {
            let mut out = Vec::new();
            let sink = |chunk: Bytes| {
                out.extend_from_slice(&chunk);
                true
            };
            state.export_group(group, sink).unwrap();
            out
        })
        .await
        .unwrap()
    }
}

/// Runs a log operation and returns whether it succeeded.
async fn run_log_op(op: impl FnOnce(Done)) -> bool {
    let (tx, rx) = tokio::sync::oneshot::channel();
    op(Box::new(move |result| drop(tx.send(result))));
    rx.await.unwrap().is_ok()
}

/// A set of nodes that know each other's addresses. A stopped node is `None`.
pub struct TestCluster {
    pub nodes: Vec<Option<Node>>,
    dirs: Vec<tempfile::TempDir>,
    pub settings: Settings,
    groups: BTreeSet<GroupId>,
}

impl TestCluster {
    pub async fn new(nodes: usize, settings: Settings) -> TestCluster {
        let mut cluster = TestCluster {
            nodes: Vec::new(),
            dirs: Vec::new(),
            settings,
            groups: BTreeSet::new(),
        };
        for _ in 0..nodes {
            cluster.add().await;
        }
        cluster
    }

    /// Adds a node and returns its index, which is its node id minus one.
    pub async fn add(&mut self) -> usize {
        self.dirs.push(tempfile::tempdir().unwrap());
        self.nodes.push(None);
        let at = self.nodes.len() - 1;
        self.start(at).await;
        at
    }

    pub async fn start(&mut self, at: usize) {
        let node = Node::start(self.dirs[at].path(), at as u64 + 1, &self.settings).await;
        self.nodes[at] = Some(node);
        self.introduce();
    }

    pub async fn kill(&mut self, at: usize) {
        self.nodes[at].take().expect("the node is running").kill().await;
    }

    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    pub fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().expect("the node is running")
    }

    /// Updates every node's peer map with all addresses and replica locations.
    pub fn introduce(&self) {
        for node in self.running() {
            for other in self.running() {
                node.map.set_node(other.id, other.address.clone());
            }
            for group in &self.groups {
                for n in 1..=self.nodes.len() as u64 {
                    node.map.set_replica(replica(*group, n), NodeId::new(n));
                }
            }
        }
    }

    /// Bootstraps a group on the first `voters` nodes and creates a shard in it.
    pub async fn bootstrap(&mut self, group: GroupId, voters: u64) {
        self.bootstrap_all(&[group], voters).await;
    }

    /// Bootstraps several groups concurrently.
    pub async fn bootstrap_all(&mut self, groups: &[GroupId], voters: u64) {
        self.groups.extend(groups.iter().copied());
        self.introduce();
        let starts: Vec<_> = groups
            .iter()
            .map(|group| self.start_new_group(*group, voters))
            .collect();
        futures_util::future::join_all(starts).await;
    }

    async fn start_new_group(&self, group: GroupId, voters: u64) {
        let members: BTreeSet<_> = (1..=voters).map(|n| replica(group, n)).collect();
        for n in 1..=voters {
            let node = self.node(n as usize - 1);
            let origin = StartMode::Bootstrap(members.clone());
            node.groups.start_as(group, replica(group, n), origin).await.unwrap();
        }
        self.propose(group, create_shard(SHARD_OF(group))).await;
        // A replica cannot be restarted without a log, so wait until each has one.
        for n in 1..=voters {
            let log = self.node(n as usize - 1).group(group).log().clone();
            until("each replica has a log", || log.last().is_some()).await;
        }
    }

    /// Restarts a node and its replica of `group`.
    pub async fn restart(&mut self, at: usize, group: GroupId) {
        self.start(at).await;
        let origin = StartMode::Restart;
        let id = replica(group, at as u64 + 1);
        self.node(at).groups.start_as(group, id, origin).await.unwrap();
    }

    /// Waits for a leader that a quorum has confirmed, and returns its node's index.
    pub async fn leader(&self, group: GroupId) -> usize {
        let begun = Instant::now();
        loop {
            for (at, node) in self.nodes.iter().enumerate() {
                let Some(found) = node.as_ref().and_then(|n| n.groups.get(group)) else {
                    continue;
                };
                if found.status().is_leader && found.read_barrier().await.is_ok() {
                    return at;
                }
            }
            assert!(begun.elapsed() < TIMEOUT, "{group} has no leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Proposes a command until it succeeds. Unknown outcomes are retried, so the command may be applied twice.
    pub async fn propose(&self, group: GroupId, command: Bytes) -> (LogIndex, Applied) {
        let begun = Instant::now();
        loop {
            let leader = self.leader(group).await;
            match propose_once(&self.node(leader).group(group), command.clone()).await {
                Ok((index, applied)) => return (index, applied),
                Err(e) => assert!(begun.elapsed() < TIMEOUT, "{e}"),
            }
        }
    }

    /// Publishes the messages in `range` one at a time, each of size `bytes`.
    pub async fn publish(&self, group: GroupId, range: std::ops::Range<u64>, bytes: usize) {
        for n in range {
            let (_, applied) = self.propose(group, publish(SHARD_OF(group), n, bytes)).await;
            let Applied::Command(GroupOutcome::Published(outcomes)) = applied else {
                panic!("not a publish: {applied:?}");
            };
            assert!(
                matches!(outcomes[..], [ItemOutcome::Stored { .. }]),
                "not stored: {outcomes:?}"
            );
        }
    }

    /// Waits until every running replica has applied everything, and checks that all hold the same bytes.
    pub async fn converge(&self, group: GroupId) -> Vec<u8> {
        let begun = Instant::now();
        loop {
            let leader = self.leader(group).await;
            let goal = self.node(leader).group(group).status().last_log;
            let replicas: Vec<_> = self.running().filter(|n| n.groups.get(group).is_some()).collect();
            let statuses: Vec<_> = replicas.iter().map(|n| n.group(group).status()).collect();
            if statuses.iter().all(|s| s.last_applied == goal && s.last_log == goal) {
                let mut exports = Vec::new();
                for node in &replicas {
                    exports.push(node.export(group).await);
                }
                let same = exports.iter().all(|e| *e == exports[0]);
                let still = replicas.iter().all(|n| n.group(group).status().last_applied == goal);
                assert!(
                    same || !still,
                    "the replicas of {group} hold different bytes at {goal:?}"
                );
                if same && still {
                    return exports.swap_remove(0);
                }
            }
            assert!(begun.elapsed() < TIMEOUT, "{group} does not converge: {statuses:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Asserts that the node stores the messages in `range`, in order.
    pub fn assert_stored(&self, at: usize, group: GroupId, range: std::ops::Range<u64>) {
        let state = self.node(at).store.state();
        let stored: Vec<_> = state
            .batches(SHARD_OF(group), Sequence::FIRST)
            .map(|b| b.unwrap().batch)
            .collect();
        let mut from = 0;
        for n in range {
            let text = text(n);
            let found = stored[from..]
                .iter()
                .position(|b| b.windows(text.len()).any(|w| w == text.as_bytes()));
            from += found.unwrap_or_else(|| panic!("message {n} of {group} is missing on node {}", at + 1));
        }
    }

    pub async fn shutdown(self) {
        for node in self.nodes.into_iter().flatten() {
            node.kill().await;
        }
    }
}

pub async fn propose_once(group: &Group, command: Bytes) -> Result<(LogIndex, Applied), ProposeError> {
    let mut pending = group.propose(command).await?;
    let response = tokio::time::timeout(Duration::from_secs(20), pending.wait()).await;
    match response {
        Ok(Ok((index, _, applied))) => Ok((index, applied)),
        Ok(Err(e)) => {
            assert_ne!(e.retry_class(), RetryClass::CannotWork);
            Err(e)
        }
        Err(_) => Err(ProposeError::Unknown { group: group.id }),
    }
}

/// Polls `condition` until it holds, and panics after [`TIMEOUT`].
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the id of the group's only shard.
#[allow(non_snake_case)] // Used like a per-group constant.
pub const fn SHARD_OF(group: GroupId) -> ShardId {
    ShardId::new(group.get() * 10 + 3)
}

pub fn command(op: pb::group_command::Op) -> Bytes {
    pb::GroupCommand {
        feature_level: FEATURE_LEVEL,
        op: Some(op),
    }
    .encode_to_vec()
    .into()
}

pub fn create_shard(shard: ShardId) -> Bytes {
    command(pb::group_command::Op::CreateShard(pb::CreateShard {
        shard_id: shard.get(),
        config: Some(pb::ShardConfig {
            stream_id: format!("{:032x}", shard.get()),
            subject_in_one_shard: true,
            duplicate_window_us: 60_000_000,
            duplicate_ids_max: 10_000,
            producers_max: 10,
            // Longer than any election, so that a producer does not expire while it waits for a leader.
            producer_idle_us: 600_000_000,
            ..pb::ShardConfig::default()
        }),
    }))
}

pub fn text(n: u64) -> String {
    format!("<message {n}>")
}

pub fn publish(shard: ShardId, n: u64, bytes: usize) -> Bytes {
    let mut payload = text(n).into_bytes();
    let mut noise = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    while payload.len() < bytes {
        noise ^= noise << 13;
        noise ^= noise >> 7;
        noise ^= noise << 17;
        payload.push(noise as u8);
    }
    let mut builder = BatchBuilder::new();
    builder
        .push(&RecordFields {
            subject: ["a.b", "a.c", "d"][(n % 3) as usize],
            key: None,
            message_id: None,
            event_time: None,
            headers: &[],
            payload: &payload,
        })
        .unwrap();
    command(pb::group_command::Op::Publish(pb::Publish {
        shard_id: shard.get(),
        time_us: 1_000_000 + n,
        items: vec![pb::PublishItem {
            batch: builder.build(Codec::None).unwrap(),
            ..pb::PublishItem::default()
        }],
        ..pb::Publish::default()
    }))
}

pub fn purge_before(shard: ShardId, before: u64) -> Bytes {
    command(pb::group_command::Op::Purge(pb::Purge {
        shard_id: shard.get(),
        before_sequence: Some(before),
        ..pb::Purge::default()
    }))
}
