//! A node keeps receiving catalog updates when its catalog replica fails, because the replica is restarted or replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstem::base::{Alarms, Clock, Tasks};
use mainstem::control::{Control, HintsKeeper, MetaStart, NodeIdentity};
use mainstem::machine::meta::FIRST_META_REPLICA;
use mainstem::machine::{GroupOutcome, MetaOutcome};
use mainstem::model::{GroupId, ReplicaId};
use mainstem::raft::Applied;
use mainstem::storage::ClusterHints;
use mainstem_core::wire::internal as pb;
use pb::meta_command::Op;

use crate::cluster::*;

const META: GroupId = GroupId::META;

pub fn change(op: Op) -> Bytes {
    command(pb::group_command::Op::Meta(pb::MetaCommand {
        window_us: 0,
        time_us: 1_000_000,
        op: Some(op),
        ..pb::MetaCommand::default()
    }))
}

fn facts(node: &Node) -> NodeIdentity {
    let identity = node.store.identity();
    NodeIdentity {
        node: node.id,
        name: format!("node-{}", node.id.get()),
        incarnation: identity.incarnation,
        client_address: node.address.clone(),
        cluster_name: "lab".into(),
        pool_groups: 1,
        store_id: identity.store_id,
        peer_address: node.address.clone(),
        gateway_address: String::new(),
        zone: String::new(),
        tags: BTreeMap::new(),
        replace_after: Duration::from_secs(300),
        default_replicas: 1,
    }
}

/// The control plane of a node.
pub struct ControlPlane {
    pub control: Arc<Control>,
    tasks: Tasks,
}

impl ControlPlane {
    /// Starts the control plane. `replica` is the catalog replica that the node has on record.
    pub async fn start(cluster: &TestCluster, at: usize, replica: ReplicaId) -> ControlPlane {
        let node = cluster.node(at);
        for other in cluster.running() {
            other.map.set_replica(replica, node.id);
        }
        let founder = at == 0;
        let hints = ClusterHints {
            founder,
            meta_replica: replica,
            peers: Vec::new(),
        };
        let tasks = Tasks::new("control");
        let keeper = HintsKeeper::new(node.store.options().dir.clone(), hints);
        tasks.spawn("hints", keeper.run(node.view.clone(), node.map.clone(), tasks.token()));
        let clock = Clock::system();
        let control = Control::new(
            node.view.clone(),
            node.groups.clone(),
            clock.clone(),
            Alarms::new(clock),
            facts(node),
            Some(node.peers.clone()),
        );
        let start = MetaStart {
            wait_reason: Default::default(),
            stop: tasks.token(),
            peers: node.peers.clone(),
            cluster_id: "lab".into(),
            replica,
            founder,
        };
        control.start(Some(start), &tasks).await.unwrap();
        ControlPlane { control, tasks }
    }

    pub async fn stop(self) {
        let _ = self.tasks.drain(Duration::from_secs(30)).await;
        drop(self.control);
    }
}

/// Registers a node in the catalog and returns the id of its catalog replica.
pub async fn register_node(cluster: &TestCluster, at: usize) -> ReplicaId {
    let join = Op::JoinNode(facts(cluster.node(at)).join_node());
    let (_, applied) = cluster.propose(META, change(join)).await;
    let Applied::Command(GroupOutcome::Meta(MetaOutcome::NodeRegistered { node, .. })) = applied else {
        panic!("the node was not registered: {applied:?}");
    };
    ReplicaId::new(node.meta_replica_id)
}

/// Makes a catalog change that a node can observe only through its own replica.
async fn update_setting(cluster: &TestCluster, seconds: u64) {
    let settings = pb::UpdateSettings {
        replace_after_us: Some(seconds * 1_000_000),
        ..pb::UpdateSettings::default()
    };
    cluster.propose(META, change(Op::UpdateSettings(settings))).await;
}

async fn wait_for_setting(cluster: &TestCluster, at: usize, seconds: u64) {
    let view = &cluster.node(at).view;
    until("the node sees the catalog change", || {
        let settings = view.cluster().and_then(|cluster| cluster.settings);
        settings.is_some_and(|settings| settings.replace_after_us == seconds * 1_000_000)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_receives_updates_after_catalog_replica_fails() {
    const AT: usize = 2;
    let mut cluster = TestCluster::new(3, Settings::default()).await;
    let first = ReplicaId::new(FIRST_META_REPLICA);
    let mut planes = vec![ControlPlane::start(&cluster, 0, first).await];
    let mut own = first;
    for at in 1..3 {
        own = register_node(&cluster, at).await;
        planes.push(ControlPlane::start(&cluster, at, own).await);
    }
    update_setting(&cluster, 400).await;
    wait_for_setting(&cluster, AT, 400).await;

    // After a transient failure, the same replica is restarted.
    let groups = cluster.node(AT).groups.clone();
    let last = cluster.node(AT).block_log(META).await;
    update_setting(&cluster, 401).await;
    let has_failed = || groups.faults().iter().any(|(group, ..)| *group == META);
    until("the catalog replica fails", has_failed).await;
    cluster.node(AT).unblock_log(META, last).await;
    wait_for_setting(&cluster, AT, 401).await;
    assert_eq!(groups.owner(META), Some(own));

    // After a permanent failure, the node gets a new replica.
    cluster.node(AT).block_log(META).await;
    update_setting(&cluster, 402).await;
    wait_for_setting(&cluster, AT, 402).await;
    until("the replica is replaced", || groups.owner(META) > Some(own)).await;
    let next = groups.owner(META);
    drop(groups);

    // The node restarts with the outdated replica id on record.
    planes.pop().expect("three").stop().await;
    cluster.kill(AT).await;
    update_setting(&cluster, 403).await;
    cluster.start(AT).await;
    planes.push(ControlPlane::start(&cluster, AT, own).await);
    wait_for_setting(&cluster, AT, 403).await;
    assert_eq!(cluster.node(AT).groups.owner(META), next);
    for plane in planes {
        plane.stop().await;
    }
    cluster.shutdown().await;
}
