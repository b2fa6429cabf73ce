//! Starts the control plane on a standalone node, on the founder of a cluster, or on a cluster member.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::catalog::Catalog;
use super::executor::{self, Executor, GroupTasks, PingHandler};
use super::local::LocalNode;
use super::membership::{WaitReason, read_admin_key};
use super::view::View;
use super::{AdminError, Control, StreamAdmin, clocks, eviction, peer_service, reconcile, version};
use crate::base::alarms::Alarms;
use crate::base::boxed;
use crate::base::clock::Clock;
use crate::base::tasks::Tasks;
use crate::machine::meta::FIRST_META_REPLICA;
use crate::machine::placement::voters_of;
use crate::machine::{CLUSTER_VERSION, FEATURE_LEVEL, MetaOutcome, MetaRejection};
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, micros};
use crate::raft::transport::Peers;
use crate::raft::{Group, Groups, ProposeError, StartMode};
use crate::wire::{internal as pb, v1};

/// Timeout for a Raft group to become ready at startup.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time a starting cluster member waits to learn its groups' leaders. After that it serves requests anyway and
/// discovers the leaders on demand.
const LEADER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts to register this node with the cluster.
const REGISTER_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval at which a node without a catalog checks whether it has been assigned a catalog replica.
const CATALOG_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a catalog replica that has been replaced. If it has had no contact with a leader for this long, the node
/// stops waiting for the leader to notify the replica of its removal.
const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before this node tries to register again after the cluster rejected its registration.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(15);

/// The identity and configuration that a node registers with its cluster.
#[derive(Debug, Clone)]
pub struct NodeIdentity {
    pub node: NodeId,
    pub name: String,
    pub incarnation: u64,
    pub client_address: String,
    pub cluster_name: String,
    /// Number of Raft groups shared by streams that are not dedicated. Fixed when the cluster is founded.
    pub pool_groups: u32,
    /// The unique id of the node's data directory. This field and all fields after it are unused on a standalone node.
    pub store_id: u128,
    pub peer_address: String,
    /// Address for links from other clusters. Empty if the node has no gateway.
    pub gateway_address: String,
    pub zone: String,
    pub tags: BTreeMap<String, String>,
    /// How long a node may be offline before its replicas are rebuilt elsewhere. Used only as the initial cluster
    /// setting when this node founds the cluster.
    pub replace_after: Duration,
    /// The initial default number of replicas, if this node founds the cluster.
    pub default_replicas: u32,
}

impl NodeIdentity {
    /// Describes this node, with the highest cluster version that its binary supports.
    pub fn join_node(&self) -> pb::JoinNode {
        pb::JoinNode {
            node_id: self.node.get(),
            name: self.name.clone(),
            store_id: format!("{:032x}", self.store_id),
            incarnation: self.incarnation,
            peer_address: self.peer_address.clone(),
            client_address: self.client_address.clone(),
            gateway_address: self.gateway_address.clone(),
            zone: self.zone.clone(),
            tags: self.tags.clone(),
            cluster_version_max: CLUSTER_VERSION,
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..pb::JoinNode::default()
        }
    }

    /// Builds the command that registers this node while `active` is the cluster version. The `version` module explains
    /// why the record advertises no higher version.
    pub(super) fn registration(&self, active: u32) -> pb::JoinNode {
        pb::JoinNode {
            cluster_version_max: active.min(CLUSTER_VERSION),
            ..self.join_node()
        }
    }

    /// Returns true if the catalog's record of this node is up to date.
    fn is_registered(&self, known: &pb::NodeRecord, active: u32) -> bool {
        known.incarnation == self.incarnation
            && known.store_id == format!("{:032x}", self.store_id)
            && known.peer_address == self.peer_address
            && known.client_address == self.client_address
            && known.gateway_address == self.gateway_address
            && known.zone == self.zone
            && known.tags == self.tags
            && known.cluster_version_max == active.min(CLUSTER_VERSION)
            && known.name == self.name
    }
}

/// Parameters for starting the catalog replica on a cluster member.
#[derive(Debug, Clone)]
pub struct MetaStart {
    pub peers: Peers,
    pub cluster_id: String,
    pub replica: ReplicaId,
    /// True if this node founds or has founded the cluster.
    pub founder: bool,
    /// Receives the reason why the start waits for a migration.
    pub wait_reason: WaitReason,
    /// Ends the wait for a migration.
    pub stop: CancellationToken,
}

impl Control {
    /// Creates the control plane. It is idle until [`start`](Self::start) is called.
    pub fn new(
        view: Arc<View>,
        groups: Arc<Groups>,
        clock: Clock,
        alarms: Alarms,
        facts: NodeIdentity,
        peers: Option<Peers>,
    ) -> Arc<Self> {
        let local = Arc::new(LocalNode {
            view,
            groups,
            clock,
            alarms,
            facts,
            peers,
            stopping: AtomicBool::new(false),
        });
        let catalog = Arc::new(Catalog::new(local.clone()));
        let group_tasks = Arc::new(GroupTasks::new(local.clone(), catalog.clone()));
        Arc::new(Self {
            streams: StreamAdmin::new(local.clone(), catalog.clone()),
            pings: PingHandler::new(local.clone(), catalog.clone(), group_tasks.clone()),
            access: super::access::AccessAdmin::new(local.clone(), catalog.clone()),
            local,
            catalog,
            group_tasks,
        })
    }

    /// Starts the catalog and every Raft group that has a replica on this node.
    ///
    /// A standalone node founds its cluster on first start, and returns when all groups have elected a leader and
    /// applied their logs. A cluster member returns when it has loaded the catalog. Data groups do not wait for the
    /// catalog's quorum, unless the cluster needs a migration.
    pub async fn start(self: &Arc<Self>, meta_start: Option<MetaStart>, tasks: &Tasks) -> Result<(), AdminError> {
        self.start_with_admin_key(meta_start, None, tasks).await
    }

    /// Like [`start`](Self::start), but a cluster that this node founds is closed from its first log entry, and the key
    /// in `key_file` belongs to its administrator. The file is read only in that case.
    #[boxed]
    pub async fn start_with_admin_key(
        self: &Arc<Self>,
        meta_start: Option<MetaStart>,
        key_file: Option<&Path>,
        tasks: &Tasks,
    ) -> Result<(), AdminError> {
        match meta_start {
            None => self.start_standalone(key_file).await?,
            Some(start) => self.start_with_peers(start, key_file, tasks).await?,
        }
        tasks.spawn_vital("reconciler", reconcile::run(self.clone(), tasks.token()));
        Ok(())
    }

    async fn start_standalone(&self, key_file: Option<&Path>) -> Result<(), AdminError> {
        // The founder's catalog replica is always replica 1.
        let meta = self.local.groups.start(GroupId::META, ReplicaId::new(1)).await?;
        meta.wait_ready(START_TIMEOUT).await?;
        self.found_cluster(uuid::Uuid::now_v7().simple().to_string(), None, key_file)
            .await?;
        self.migrate_as_leader().await?;
        self.register_as_leader().await?;
        self.start_groups().await?;
        for group in self.local.groups.all() {
            group.wait_ready(START_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn start_with_peers(
        self: &Arc<Self>,
        start: MetaStart,
        key_file: Option<&Path>,
        tasks: &Tasks,
    ) -> Result<(), AdminError> {
        peer_service::serve(self, &start.peers);
        tasks.spawn_vital(
            "clocks",
            clocks::compare(self.local.clone(), start.peers.clone(), tasks.token()),
        );
        let watch = eviction::watch(self.local.clone(), start.peers.clone(), tasks.token());
        tasks.spawn("removal", watch);
        // Prefer the replica id that is stored with the Raft log, because the hints file may name an older replica.
        let replica = self.local.groups.owner(GroupId::META).unwrap_or(start.replica);
        // Only the founder's original catalog replica bootstraps the group. Its replacement must join, even though the
        // hints file still marks this node as the founder.
        let is_first =
            replica.get() == FIRST_META_REPLICA && !self.local.groups.needs_replacement(GroupId::META, replica);
        let founds = start.founder && is_first;
        let origin = if founds {
            StartMode::Bootstrap([replica].into())
        } else {
            // Joining has no effect if the log already has entries.
            StartMode::Join
        };
        let damage = self.local.groups.damage_found();
        let started = self.local.groups.start_as(GroupId::META, replica, origin).await;
        if started.is_err() && self.local.groups.damage_found() > damage {
            // The second start omits the state. The replica then votes until the catalog's leader has replaced it.
            let voting = self
                .local
                .groups
                .start_as(GroupId::META, replica, StartMode::Join)
                .await;
            voting.or(started)?;
            tracing::error!(%replica, "this node's copy of the catalog is damaged; waiting for a new one");
        } else if founds && self.local.view.cluster().is_none() {
            started?.wait_ready(START_TIMEOUT).await?;
            let settings = pb::ClusterSettings {
                replace_after_us: micros(self.local.facts.replace_after),
                default_replicas: self.local.facts.default_replicas,
                ..pb::ClusterSettings::default()
            };
            self.found_cluster(start.cluster_id, Some(settings), key_file).await?;
            // The log may have held an existing catalog. The node then registers after the migration.
            if !self.local.view.awaits_migration() {
                self.register_as_leader().await?;
            }
        } else if let Err(error) = started {
            // Start the other known groups anyway. This replica is retried or replaced later.
            tracing::error!(%replica, %error, "cannot start this node's catalog replica");
        }
        tasks.spawn("registration", register(self.clone(), tasks.token()));
        let control = self.clone();
        tasks.spawn_cancellable(
            "migration",
            async move { control.run_migration(&start.wait_reason).await },
        );
        let (mut changes, begun) = (self.local.view.watch(), tokio::time::Instant::now());
        // Check the deadline only between iterations, so that starting a replica is never cancelled halfway.
        while self.local.view.cluster().is_none() && begun.elapsed() < START_TIMEOUT {
            self.ensure_catalog_replica().await;
            // Poll again after a change or after the interval.
            let _ = tokio::time::timeout(CATALOG_POLL_INTERVAL, changes.changed()).await;
        }
        if self.local.view.cluster().is_none() {
            tracing::warn!(
                "this node has not received the catalog from its cluster yet and serves no requests until it does"
            );
        }
        self.await_migration(&start.stop).await;
        self.start_groups().await?;
        let all = self.local.groups.all();
        let leaders_known = futures_util::future::join_all(all.iter().map(|group| async move {
            let mut leader = group.watch_leader();
            // An error means that the replica has stopped, which is reported elsewhere.
            let _ = leader.wait_for(|view| view.leader.is_some()).await;
        }));
        if tokio::time::timeout(LEADER_DISCOVERY_TIMEOUT, leaders_known)
            .await
            .is_err()
        {
            tracing::warn!("some Raft groups on this node have no leader yet");
        }
        self.catch_up_at_start().await;
        let executor = Executor::new(self.local.clone(), self.catalog.clone());
        tasks.spawn_vital("executor", executor.run(tasks.token()));
        tasks.spawn_vital("group tasks", self.group_tasks.clone().run(tasks.token()));
        let partition = executor::watch_for_partition(self.group_tasks.clone(), tasks.token());
        tasks.spawn_vital("partition check", partition);
        Ok(())
    }

    /// Creates the cluster at the highest version that this node supports, unless it exists. This takes one log entry,
    /// so a crash cannot leave a cluster that has an older version or lacks its administrator.
    async fn found_cluster(
        &self,
        cluster_id: String,
        settings: Option<pb::ClusterSettings>,
        key_file: Option<&Path>,
    ) -> Result<(), AdminError> {
        if self.local.view.cluster().is_some() {
            return Ok(());
        }
        let admin_key = key_file.map(read_admin_key).transpose();
        let admin_key = admin_key.map_err(|error| AdminError::Invalid(error.to_string()))?;
        let init = pb::InitCluster {
            cluster_id,
            cluster_name: self.local.facts.cluster_name.clone(),
            pool_groups: self.local.facts.pool_groups,
            settings,
            cluster_version: CLUSTER_VERSION,
            admin: admin_key.as_ref().map(v1::Credential::from),
        };
        // At this level, an older binary refuses to apply the entry instead of ignoring its unknown fields.
        self.local.view.learn_level(FEATURE_LEVEL);
        self.propose_at_start(pb::meta_command::Op::InitCluster(init)).await
    }

    /// Registers this node in the catalog. This node must be the catalog leader.
    async fn register_as_leader(&self) -> Result<(), AdminError> {
        let node = self.local.facts.registration(version::active(&self.local.view));
        self.propose_at_start(pb::meta_command::Op::JoinNode(node)).await
    }

    async fn propose_at_start(&self, op: pb::meta_command::Op) -> Result<(), AdminError> {
        if let MetaOutcome::Rejected(refusal) = self.catalog.propose_meta(String::new(), op).await? {
            return Err(AdminError::Refused(refusal));
        }
        Ok(())
    }

    /// Keeps this node's catalog replica running.
    ///
    /// A demoted voter briefly leaves the group and stops, and is restarted here as a learner. A failed replica is also
    /// restarted. If it keeps failing, the catalog leader assigns the node a new replica, and the old replica's data is
    /// deleted.
    pub(super) async fn ensure_catalog_replica(&self) {
        let id = GroupId::META;
        let known = self
            .local
            .view
            .node(self.local.facts.node)
            .map(|node| node.meta_replica_id);
        let wanted = self.catalog.liveness.own_meta().max(ReplicaId::new(known.unwrap_or(0)));
        let former = self.local.groups.owner(id);
        let Some(replica) = former.max(Some(wanted)).filter(|replica| replica.get() != 0) else {
            return;
        };
        if let Some(former) = former.filter(|former| *former < wanted) {
            // A replica that is still in contact with the group is notified of its removal and stops on its own.
            let running = self.local.groups.get(id).filter(|meta| meta.fault().is_none());
            if running.is_some_and(|meta| !has_lost_leader_contact(&meta)) {
                return;
            }
            // The other voters may have no leader because they need the old replica's vote. Keep it until a leader
            // confirms that it is no longer a voter.
            if !self.catalog.liveness.has_no_vote(former) {
                return;
            }
            tracing::warn!(%replica, "replacing this node's catalog replica");
            if let Err(error) = self.local.groups.delete_replica(id).await {
                tracing::warn!(%error, "cannot delete the data of the previous catalog replica yet");
                return;
            }
        } else if known == Some(0) || !self.local.groups.may_start(id) {
            // Either the node was removed and has no replica, or the replica is running or waiting for its restart
            // delay.
            return;
        }
        if let Err(error) = self.local.groups.start_as(id, replica, StartMode::Join).await {
            tracing::warn!(%replica, %error, "cannot start this node's catalog replica");
        }
    }

    /// Starts every group that has a replica on this node and is not running. A replica with damaged data does not keep
    /// the others from starting.
    pub(super) async fn start_groups(&self) -> Result<(), ProposeError> {
        if self.local.view.awaits_migration() {
            return Ok(());
        }
        let groups = &self.local.groups;
        for place in self.local.view.groups() {
            for (replica, node) in &place.replicas {
                if *node != self.local.facts.node || !groups.may_start(place.group) {
                    continue;
                }
                let (damage, is_standalone) = (groups.damage_found(), self.local.peers.is_none());
                let started = if is_standalone {
                    groups.start(place.group, *replica).await
                } else if groups.has_foreign_data(place.group, *replica) {
                    // The reconciler deletes the previous replica's data once the catalog shows its removal.
                    tracing::debug!(group = %place.group, %replica, "waiting for the previous replica's data to be deleted");
                    continue;
                } else {
                    let record = self.local.view.group_record(place.group);
                    let floor = LogIndex::new(record.map_or(0, |record| record.log_floor));
                    let origin = self.origin(place.group, *replica);
                    groups.start_at(place.group, *replica, origin, floor).await
                };
                match started {
                    Ok(_) => {}
                    Err(error) if is_standalone && groups.damage_found() == damage => return Err(error),
                    Err(error) => tracing::error!(group = %place.group, %replica, %error, "cannot start a replica"),
                }
            }
        }
        Ok(())
    }

    /// Decides whether a replica bootstraps or joins its group. The initial voters of a new group bootstrap it
    /// together. A replica added to an existing group starts empty and joins.
    fn origin(&self, group: GroupId, replica: ReplicaId) -> StartMode {
        let Some(record) = self.local.view.group_record(group) else {
            return StartMode::Join;
        };
        let voters = voters_of(&record).map(|replica| ReplicaId::new(replica.replica_id));
        let voters: std::collections::BTreeSet<_> = voters.collect();
        let is_new = !record.formed && record.change.is_none() && record.recovery.is_none();
        if is_new && voters.contains(&replica) {
            StartMode::Bootstrap(voters)
        } else {
            StartMode::Join
        }
    }
}

/// Returns true if the replica has had no contact with a leader for `LEADER_CONTACT_TIMEOUT`.
fn has_lost_leader_contact(replica: &Group) -> bool {
    let ran = replica.watch_leader().borrow().at.elapsed();
    let heard = replica.freshness().last_contact;
    ran >= LEADER_CONTACT_TIMEOUT && heard.is_none_or(|ago| ago >= LEADER_CONTACT_TIMEOUT)
}

/// Registers this node's current addresses and incarnation (start count) in the catalog, retrying until it succeeds.
async fn register(control: Arc<Control>, token: CancellationToken) {
    let (mut last, mut active) = (String::new(), 1);
    loop {
        active = version::active(&control.local.view).max(active);
        let known = control.local.view.node(control.local.facts.node);
        if known.is_some_and(|known| control.local.facts.is_registered(&known, active)) {
            return;
        }
        let op = pb::meta_command::Op::JoinNode(control.local.facts.registration(active));
        let outcome = token
            .run_until_cancelled(control.catalog.propose_meta(String::new(), op))
            .await;
        let pause = match outcome {
            None => return,
            Some(Ok(MetaOutcome::NodeRegistered { .. })) => return,
            // This node's copy of the catalog was behind.
            Some(Ok(MetaOutcome::Rejected(MetaRejection::NodeTooOld { now, .. }))) if now <= CLUSTER_VERSION => {
                active = now;
                Duration::ZERO
            }
            Some(Ok(MetaOutcome::Rejected(refusal))) => {
                tracing::error!(%refusal, "the cluster rejected this node's registration");
                REJECTED_RETRY_DELAY
            }
            Some(Ok(_)) => REJECTED_RETRY_DELAY,
            Some(Err(error)) => {
                let text = error.to_string();
                if text != last {
                    tracing::warn!(error = text, "cannot register with the cluster yet; retrying");
                    last = text;
                }
                REGISTER_RETRY_DELAY
            }
        };
        if token.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
            return;
        }
    }
}
