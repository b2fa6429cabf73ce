//! A node of a region: every layer of the server below `node`, assembled as in `node::start`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::middleware::from_fn_with_state;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mainstem::base::{Alarms, ByteBudget, Clock, Tasks, clock};
use mainstem::broker::Broker;
use mainstem::control::operations::Operations;
use mainstem::control::upgrade::{UpgradeOptions, Upgrades};
use mainstem::control::view::View;
use mainstem::control::{Control, HintsKeeper, MetaStart, NodeIdentity};
use mainstem::frontend::grpc;
use mainstem::gateway::{self, Gateway, LinkService, admit};
use mainstem::model::NodeId;
use mainstem::node::gateway::with_other_clusters;
use mainstem::raft::transport::{Dial, PeerConfig, PeerIdentity, PeerMap, PeerServer, PeerStream, Peers};
use mainstem::raft::{Groups, GroupsOptions, LogRetention, RaftTimings};
use mainstem::service::{NodeInfo, Service, ServiceLimits};
use mainstem::storage::{ClockFile, ClusterHints, Store, StoreOptions, last_time_us, load_past, store_past};
use mainstem_core::wire::internal::gateway_server::GatewayServer;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::transport::Server;

use super::api::Region;
use crate::env::disk::Disk;
use crate::env::host;
use crate::env::net::{Dialer, Net, NodeNo, address};
use crate::invariants::{Violation, violation};

pub const CLIENT_PORT: u16 = 2;
pub const GATEWAY_PORT: u16 = 3;
/// The default of `clock.max_offline`.
const OFFLINE_MAX: Duration = Duration::from_secs(7 * 86_400);
const MEMORY_BYTES: usize = 64 << 20;

impl gateway::Dial for Dialer {
    fn dial(&self, address: String, _cluster: String) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        Dial::dial(self, &address)
    }
}

/// A node, running or not.
pub struct Node {
    /// The node's number in the network, which is unique across regions.
    pub no: NodeNo,
    pub region: Region,
    pub id: NodeId,
    pub disk: Disk,
    /// Error of the node's wall clock.
    pub wall_offset_ms: i64,
    /// When the node is started again, if it is down.
    pub restart_at: Option<u64>,
    pub run: Option<Run>,
}

/// A running node.
pub struct Run {
    pub runtime: Runtime,
    pub store: Arc<Store>,
    pub view: Arc<View>,
    pub peers: Peers,
    pub tasks: Tasks,
    /// Time of the node's next timer.
    pub deadline: Option<u64>,
    pub paused_until: u64,
    /// When the log write that is in flight completes.
    pub write_done_at: Option<u64>,
    pub flush_at: u64,
    /// Set if the node failed to start.
    pub start_error: Arc<OnceLock<String>>,
    /// Dropping this sender would end the node's sessions.
    _draining: watch::Sender<bool>,
}

impl Node {
    pub fn new(no: NodeNo, region: Region, id: NodeId, dir: PathBuf) -> Self {
        Self {
            no,
            region,
            id,
            disk: Disk::new(dir),
            wall_offset_ms: 0,
            restart_at: None,
            run: None,
        }
    }

    pub fn open(&self) -> Result<Arc<Store>, Violation> {
        let options = StoreOptions {
            dir: self.disk.dir().to_owned(),
            min_free_bytes: 0,
            threads: false,
            log_write_buffer_bytes: 8 << 20,
            state_write_buffer_bytes: 8 << 20,
            block_cache_bytes: 1 << 20,
            ..StoreOptions::default()
        };
        Store::open(options, Some(self.id))
            .map_err(|error| violation("a node restarts after a crash", format!("n{}: {error}", self.no)))
    }

    /// Returns the facts that the node registers in the catalog.
    pub fn facts(&self, store: &Store) -> NodeIdentity {
        let (identity, no) = (store.identity(), self.no);
        NodeIdentity {
            node: self.id,
            name: format!("node-{no}"),
            incarnation: identity.incarnation,
            client_address: format!("node-{no}:{CLIENT_PORT}"),
            cluster_name: self.region.to_string(),
            pool_groups: 1,
            store_id: identity.store_id,
            peer_address: address(no),
            gateway_address: format!("node-{no}:{GATEWAY_PORT}"),
            zone: super::rescue::zone(no),
            tags: BTreeMap::new(),
            replace_after: Duration::from_secs(600),
            default_replicas: 1,
        }
    }

    /// Opens the store and starts the node, whose cluster hints must be on its disk.
    pub fn start(&mut self, net: &Net) -> Result<(), Violation> {
        host::set_wall_offset_ms(self.wall_offset_ms);
        let store = self.open()?;
        self.disk.opened();
        let dir = self.disk.dir().to_owned();
        let runtime = new_runtime();
        let entered = runtime.enter();
        let dialer = Dialer {
            net: net.clone(),
            from: self.no,
        };
        let cluster_id = format!("{}-id", self.region);
        let identity = PeerIdentity {
            cluster_id: cluster_id.clone(),
            node: self.id,
            store_id: store.identity().store_id,
            incarnation: store.identity().incarnation,
            starts: store.identity().starts,
        };
        let mut config = PeerConfig::new(identity, "a secret of the simulation");
        config.dial = Some(Arc::new(dialer.clone()));
        let hints = ClusterHints::load(&dir).unwrap().expect("the node is a member");
        let (replica, founder) = (hints.meta_replica, hints.founder);
        let (keeper, map) = (HintsKeeper::new(dir.clone(), hints), Arc::new(PeerMap::default()));
        keeper.seed(&map);
        map.set_replica(replica, self.id);
        let peers = Peers::with_memory(config, map.clone(), keeper.clone()).expect("the peer settings are valid");
        let options = GroupsOptions {
            recent_bytes: 1 << 20,
            timings: RaftTimings::default(),
            retention: LogRetention::default(),
            peers: Some(peers.clone()),
        };
        let (view, tasks) = (Arc::new(View::default()), Tasks::new("node"));
        let groups = Groups::with_options(&store, options, view.clone());
        let server = PeerServer::new(&peers, &groups);
        let serving = server.tuned().add_service(server.service());
        tasks.spawn(
            "peer listener",
            serving.serve_with_incoming(net.listen(self.no)).map(drop),
        );
        tasks.spawn_vital("upkeep", groups.clone().run_maintenance(tasks.token()));
        tasks.spawn_vital("hints", keeper.run(view.clone(), map, tasks.token()));
        let draining = watch::Sender::new(false);
        let layers = Layers {
            clock: start_clock(dir, &tasks),
            facts: self.facts(&store),
            meta: MetaStart {
                peers: peers.clone(),
                cluster_id,
                replica,
                founder,
            },
            store: store.clone(),
            view: view.clone(),
            groups,
            tasks: tasks.clone(),
            draining: draining.subscribe(),
            dialer,
        };
        let start_error = Arc::new(OnceLock::new());
        let failed = start_error.clone();
        tasks.spawn("start", async move {
            if let Err(error) = layers.start().await {
                failed.get_or_init(|| error.to_string());
            }
        });
        drop(entered);
        self.restart_at = None;
        self.run = Some(Run {
            runtime,
            store,
            view,
            peers,
            tasks,
            deadline: Some(host::now()),
            paused_until: 0,
            write_done_at: None,
            flush_at: host::now(),
            start_error,
            _draining: draining,
        });
        Ok(())
    }
}

impl Run {
    /// Returns the next time at which the node has work that does not come from the network.
    pub fn next_at(&self) -> u64 {
        let times = [self.deadline, self.write_done_at].into_iter().flatten();
        times.fold(self.flush_at, u64::min).max(self.paused_until)
    }

    /// Stops all of the node's tasks immediately, and returns the store.
    pub fn end(self) -> Arc<Store> {
        let entered = self.runtime.enter();
        // The transport and its services refer to each other. The first poll breaks that cycle without running a task.
        let _ = self.peers.shutdown(Duration::ZERO).now_or_never();
        drop(entered);
        self.store
    }
}

pub fn new_runtime() -> Runtime {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime can be made")
}

/// Creates the node's clock, and a task that checks it and records its time on disk.
fn start_clock(dir: PathBuf, tasks: &Tasks) -> Clock {
    let last_us = last_time_us(&dir);
    let clock = last_us.map_or_else(Clock::system, |last_us| Clock::system_after(last_us, OFFLINE_MAX));
    let mut written = load_past(&dir);
    let clock = clock.with_corrections(written.clone()).with_peers();
    let (checked, mut file) = (clock.clone(), ClockFile::open(&dir).unwrap());
    tasks.spawn("clock", async move {
        loop {
            checked.check();
            file.record(checked.now_us()).unwrap();
            if checked.corrections() != written {
                written = checked.corrections();
                store_past(&dir, &written).unwrap();
            }
            tokio::time::sleep(clock::CHECK_INTERVAL).await;
        }
    });
    clock
}

/// The inputs of the layers above Raft.
struct Layers {
    clock: Clock,
    facts: NodeIdentity,
    meta: MetaStart,
    store: Arc<Store>,
    view: Arc<View>,
    groups: Arc<Groups>,
    tasks: Tasks,
    draining: watch::Receiver<bool>,
    dialer: Dialer,
}

impl Layers {
    async fn start(self) -> anyhow::Result<()> {
        let Self {
            clock,
            facts,
            meta,
            store,
            view,
            groups,
            tasks,
            draining,
            dialer,
        } = self;
        let alarms = Alarms::new(clock.clone());
        let broker = Broker::start(
            view.clone(),
            groups.clone(),
            store.clone(),
            clock.clone(),
            alarms.clone(),
            tasks.clone(),
            ByteBudget::new("publish", MEMORY_BYTES),
            Some(meta.peers.clone()),
        );
        let peers = Some(meta.peers.clone());
        let control = Control::new(
            view,
            groups.clone(),
            clock.clone(),
            alarms.clone(),
            facts.clone(),
            peers,
        );
        let upgrade_options = UpgradeOptions {
            dir: store.options().dir.clone(),
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
            delay: Duration::ZERO,
        };
        let upgrades = Upgrades::new(control.clone(), upgrade_options);
        control.start(Some(meta), &tasks).await?;
        tasks.spawn_vital("upgrades", upgrades.clone().run(tasks.token()));
        let catalog = control.clone();
        broker.start_expiry(move || {
            let catalog = catalog.clone();
            async move { catalog.catch_up().await.is_ok() }
        });
        let operations = Operations::start(control.clone(), groups, store, clock.clone(), alarms.clone(), &tasks);
        let limits = ServiceLimits {
            sessions_max: 1_000,
            read_memory: ByteBudget::new("read", MEMORY_BYTES),
        };
        let info = NodeInfo {
            node_name: facts.name.clone(),
            node_id: facts.node.get(),
            incarnation: facts.incarnation,
            started_us: clock.now_us(),
            session_secret: [0; 32],
        };
        let service = Service::new(
            broker.clone(),
            operations.clone(),
            alarms,
            tasks.clone(),
            draining.clone(),
            limits,
            info,
            upgrades,
        );
        tasks.spawn(
            "unused consumers",
            service.consumer_reconciler.clone().run(tasks.token()),
        );
        let gateway = Gateway::new(
            (control, broker),
            clock,
            (facts.cluster_name, facts.name),
            Some(Arc::new(dialer.clone())),
            draining,
        );
        operations.set_links(gateway.clone());
        gateway.start(&tasks);
        let serve = |name: &'static str, port, routes| {
            let incoming = dialer.net.listen_on(dialer.from, port);
            let serving = Server::builder().add_routes(routes).serve_with_incoming(incoming);
            tasks.spawn(name, serving.map(drop));
        };
        let routes = grpc::routes(service.clone()).add_service(GatewayServer::new(LinkService(gateway.clone())));
        let admitted = routes
            .into_axum_router()
            .layer(from_fn_with_state(gateway.clone(), admit));
        serve("gateway listener", GATEWAY_PORT, Routes::from(admitted));
        gateway.check_failovers_at_start().await;
        tasks.spawn("take-overs", gateway.clone().commit_detected_failovers(tasks.token()));
        let routes = with_other_clusters(grpc::routes(service.clone()), gateway, service);
        serve("client listener", CLIENT_PORT, routes);
        Ok(())
    }
}
