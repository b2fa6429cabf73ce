//! Runs the real control plane on a simulated node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstem::base::{Alarms, Clock, Tasks};
use mainstem::control::view::View;
use mainstem::control::{Control, HintsKeeper, MetaStart, NodeIdentity};
use mainstem::machine::meta::FIRST_META_REPLICA;
use mainstem::model::ReplicaId;
use mainstem::raft::transport::{PeerMap, Peers};
use mainstem::raft::{Groups, MetaChange, MetaObserver};
use mainstem::storage::{ClusterHints, Store};
use parking_lot::Mutex;

use crate::env::net::{NodeNo, address};

pub const CLUSTER: &str = "simulation";
/// Number of groups that are shared between streams.
const POOL_GROUPS: u32 = 2;
/// Downtime after which a node is replaced.
const REPLACE_AFTER: Duration = Duration::from_secs(2);

/// A node's view of the catalog, which also records each batch of changes.
#[derive(Default)]
pub struct RecordingView {
    pub view: Arc<View>,
    changes: Mutex<Vec<Vec<MetaChange>>>,
}

impl MetaObserver for RecordingView {
    fn changed(&self, changes: &[MetaChange]) {
        self.changes.lock().push(changes.to_vec());
        self.view.changed(changes);
    }
}

impl RecordingView {
    /// Returns the changes since the previous call.
    pub fn take_changes(&self) -> Vec<Vec<MetaChange>> {
        std::mem::take(&mut *self.changes.lock())
    }
}

/// A node's cluster membership, as loaded at startup.
pub struct Member {
    pub catalog: Arc<RecordingView>,
    pub keeper: Arc<HintsKeeper>,
    replica: ReplicaId,
    founder: bool,
}

impl Member {
    /// Returns `None` if the node has no control plane.
    pub fn of(store: &Store, map: &PeerMap) -> Option<Self> {
        let dir = store.options().dir.clone();
        let hints = ClusterHints::load(&dir).expect("the cluster hints can be read")?;
        let (replica, founder) = (hints.meta_replica, hints.founder);
        let keeper = HintsKeeper::new(dir, hints);
        keeper.seed(map);
        map.set_replica(replica, store.identity().node_id);
        Some(Self {
            catalog: Arc::default(),
            keeper,
            replica,
            founder,
        })
    }

    /// Starts the control plane as the real node does. Must be called within the node's runtime.
    pub fn start(
        self,
        store: &Store,
        peers: &Peers,
        groups: &Arc<Groups>,
        failures: &Arc<Mutex<Vec<String>>>,
    ) -> ControlPlane {
        let (tasks, clock) = (Tasks::new("work"), Clock::system());
        let view = self.catalog.view.clone();
        let control = Control::new(
            view.clone(),
            groups.clone(),
            clock.clone(),
            Alarms::new(clock),
            facts(store),
            Some(peers.clone()),
        );
        tasks.spawn_vital("hints", self.keeper.run(view, peers.map().clone(), tasks.token()));
        let start = MetaStart {
            wait_reason: Default::default(),
            stop: tasks.token(),
            peers: peers.clone(),
            cluster_id: CLUSTER.into(),
            replica: self.replica,
            founder: self.founder,
        };
        let (starting, inner, failures) = (control.clone(), tasks.clone(), failures.clone());
        tasks.spawn("start", async move {
            if let Err(error) = starting.start(Some(start), &inner).await {
                failures.lock().push(format!("the control plane: {error}"));
            }
        });
        ControlPlane {
            control,
            catalog: self.catalog,
            tasks,
        }
    }
}

/// A running control plane.
pub struct ControlPlane {
    pub control: Arc<Control>,
    pub catalog: Arc<RecordingView>,
    pub tasks: Tasks,
}

/// Returns the facts that the store's node registers in the catalog.
pub fn facts(store: &Store) -> NodeIdentity {
    let identity = store.identity();
    let no = identity.node_id.get() as NodeNo;
    NodeIdentity {
        node: identity.node_id,
        name: format!("node-{no}"),
        incarnation: identity.incarnation,
        client_address: format!("node-{no}:2"),
        cluster_name: CLUSTER.into(),
        pool_groups: POOL_GROUPS,
        store_id: identity.store_id,
        peer_address: address(no),
        gateway_address: String::new(),
        zone: String::new(),
        tags: BTreeMap::new(),
        replace_after: REPLACE_AFTER,
        default_replicas: 1,
    }
}

/// Returns the cluster hints of the founding node.
pub fn founder() -> ClusterHints {
    ClusterHints {
        founder: true,
        meta_replica: ReplicaId::new(FIRST_META_REPLICA),
        peers: Vec::new(),
    }
}
