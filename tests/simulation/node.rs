//! A simulated node: the real store, replicas and transport on a dedicated runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mainstem::model::{GroupId, LogIndex, NodeId, ReplicaId, Sequence, ShardId, Term};
use mainstem::raft::transport::{PeerConfig, PeerIdentity, PeerMap, PeerServer, Peers};
use mainstem::raft::{Group, Groups, GroupsOptions, LogRetention, MetaChange, MetaObserver, RaftTimings, StartMode};
use mainstem::storage::{OpenError, Store, StoreOptions};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::observe::{LogItem, LogRange};
use crate::control_plane::{CLUSTER, ControlPlane, Member};
use crate::env::disk::Disk;
use crate::env::host::UntilIdle;
use crate::env::net::{Dialer, Net, NodeNo, address};

struct NoObserver;

impl MetaObserver for NoObserver {
    fn changed(&self, _changes: &[MetaChange]) {}
}

/// The last observed status of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedStatus {
    pub term: Term,
    pub leader: Option<ReplicaId>,
    pub is_leader: bool,
    pub applied: u64,
    pub last: Option<LogIndex>,
}

/// A replica that the node should run.
#[derive(Debug, Clone)]
pub struct Assignment {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub mode: StartMode,
    /// Whether the replica was removed and its data deleted. Starting it must fail.
    pub is_removed: bool,
}

/// A node's cluster membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The node has not joined yet.
    Joining,
    Member,
    /// The node was removed and never runs again.
    Removed,
}

/// A node, running or not.
pub struct Node {
    pub no: NodeNo,
    pub state: NodeState,
    pub disk: Disk,
    pub assignments: Vec<Assignment>,
    pub run: Option<Run>,
    /// Incremented at each start.
    pub boot: u64,
}

/// A running node.
pub struct Run {
    pub runtime: Runtime,
    pub store: Arc<Store>,
    pub groups: Arc<Groups>,
    pub map: Arc<PeerMap>,
    /// Time of the node's next timer.
    pub deadline: Option<u64>,
    pub paused_until: u64,
    /// Whether a log write is in flight.
    pub writing: bool,
    pub slow_until: u64,
    /// Whether the next fsync fails.
    pub sync_fails: bool,
    pub seen: BTreeMap<GroupId, ObservedStatus>,
    /// For each group, the last observed applied index. `ahead` holds the log entries after it.
    pub applied: BTreeMap<GroupId, LogIndex>,
    pub ahead: BTreeMap<GroupId, BTreeMap<u64, LogItem>>,
    /// For each group, the entries that were last read into `ahead`.
    pub read_ahead: BTreeMap<GroupId, LogRange>,
    /// For each shard, the next sequence that has not been checked yet.
    pub next: BTreeMap<ShardId, Sequence>,
    pub failures: Arc<Mutex<Vec<String>>>,
    /// `None` if the scenario models the catalog instead of running it.
    pub plane: Option<ControlPlane>,
}

impl Node {
    pub fn new(no: NodeNo, dir: std::path::PathBuf) -> Self {
        Self {
            no,
            state: NodeState::Member,
            disk: Disk::new(dir),
            assignments: Vec::new(),
            run: None,
            boot: 0,
        }
    }

    /// Opens the store.
    pub fn open(&self) -> Result<Arc<Store>, OpenError> {
        let options = StoreOptions {
            dir: self.disk.dir().to_owned(),
            min_free_bytes: 0,
            threads: false,
            // RocksDB allocates write buffers in eighths of this size.
            log_write_buffer_bytes: 8 << 20,
            state_write_buffer_bytes: 8 << 20,
            block_cache_bytes: 1 << 20,
            // Odd nodes use payload files for nearly all entries, and even nodes only for large ones.
            payload_min_bytes: 0,
            min_blob_bytes: if self.no % 2 == 1 { 96 } else { 1 << 10 },
            blob_file_bytes: 64 << 10,
            ..StoreOptions::default()
        };
        Store::open(options, Some(NodeId::new(self.no as u64)))
    }

    /// Opens the store and starts the node.
    pub fn start(
        &mut self,
        net: &Net,
        nodes: usize,
        places: &BTreeMap<ReplicaId, NodeNo>,
        keep: LogRetention,
        floors: &BTreeMap<GroupId, LogIndex>,
    ) -> Result<(), OpenError> {
        let store = self.open()?;
        self.disk.opened();
        self.boot += 1;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime can be made");
        let entered = runtime.enter();
        let identity = PeerIdentity {
            cluster_id: CLUSTER.into(),
            node: NodeId::new(self.no as u64),
            store_id: store.identity().store_id,
            incarnation: store.identity().incarnation,
            starts: store.identity().starts,
        };
        let mut config = PeerConfig::new(identity, "a secret of the simulation");
        config.dial = Some(Arc::new(Dialer {
            net: net.clone(),
            from: self.no,
        }));
        let map = Arc::new(PeerMap::default());
        let member = Member::of(&store, &map);
        let peers = match &member {
            Some(member) => Peers::with_memory(config, map.clone(), member.keeper.clone()),
            None => {
                for other in 1..=nodes {
                    map.set_node(NodeId::new(other as u64), address(other));
                }
                for (replica, node) in places {
                    map.set_replica(*replica, NodeId::new(*node as u64));
                }
                Peers::new(config, map.clone())
            }
        };
        let peers = peers.expect("the peer settings are valid");
        let options = GroupsOptions {
            recent_bytes: 1 << 20,
            timings: RaftTimings::default(),
            retention: keep,
            peers: Some(peers.clone()),
        };
        let observer: Arc<dyn MetaObserver> = match &member {
            Some(member) => member.catalog.clone(),
            None => Arc::new(NoObserver),
        };
        let groups = Groups::with_options(&store, options, observer);
        let server = PeerServer::new(&peers, &groups);
        let serving = server
            .tuned()
            .add_service(server.service())
            .serve_with_incoming(net.listen(self.no));
        runtime.spawn(async move {
            // Runs until the node's runtime is dropped.
            let _ = serving.await;
        });
        runtime.spawn(groups.clone().run_maintenance(CancellationToken::new()));
        let failures = Arc::default();
        let plane = member.map(|member| member.start(&store, &peers, &groups, &failures));
        drop(entered);
        self.run = Some(Run {
            runtime,
            store,
            groups,
            map,
            deadline: None,
            paused_until: 0,
            writing: false,
            slow_until: 0,
            sync_fails: false,
            seen: BTreeMap::new(),
            applied: BTreeMap::new(),
            ahead: BTreeMap::new(),
            read_ahead: BTreeMap::new(),
            next: BTreeMap::new(),
            failures,
            plane,
        });
        for wanted in self.assignments.clone() {
            let floor = floors.get(&wanted.group).copied().unwrap_or_default();
            self.start_replica(wanted, floor);
        }
        Ok(())
    }

    /// Starts a replica if the node is running.
    pub fn start_replica(&self, wanted: Assignment, floor: LogIndex) {
        let Some(run) = &self.run else { return };
        let (groups, failures) = (run.groups.clone(), run.failures.clone());
        run.runtime.spawn(async move {
            let Assignment {
                group,
                replica,
                mode: origin,
                is_removed: gone,
            } = wanted;
            match groups.start_at(group, replica, origin, floor).await {
                Err(error) if !gone => failures.lock().push(error.to_string()),
                // If a removed replica does start, the ownership invariant catches it.
                Ok(_) | Err(_) => {}
            }
        });
    }

    pub fn group(&self, group: GroupId) -> Option<Group> {
        self.run.as_ref()?.groups.get(group)
    }

    /// Returns the control plane if the node is running and has one.
    pub fn plane(&self) -> Option<&ControlPlane> {
        self.run.as_ref()?.plane.as_ref()
    }
}

impl Run {
    /// Runs the node's tasks until all of them are blocked.
    pub fn slice(&mut self) {
        self.deadline = self.runtime.block_on(UntilIdle);
    }

    /// Stops all of the node's tasks immediately. Returns the store so that the caller can simulate the crash on disk.
    pub fn end(self) -> Arc<Store> {
        let Run {
            runtime, store, groups, ..
        } = self;
        drop(groups);
        drop(runtime);
        store
    }
}

/// Returns the id of a group's `n`th replica. Ids are never reused.
pub fn replica(group: GroupId, n: usize) -> ReplicaId {
    ReplicaId::new(group.get() * 100 + n as u64)
}

/// Returns the replica ids of a group's initial voters.
pub fn founders(group: GroupId, nodes: &[NodeNo]) -> BTreeSet<ReplicaId> {
    nodes.iter().map(|n| replica(group, *n)).collect()
}
