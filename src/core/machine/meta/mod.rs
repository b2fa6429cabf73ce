//! The state machine of the catalog, which stores the cluster's settings, nodes, Raft groups, streams and access
//! rules.
//!
//! Every change increments the cluster's revision, which nodes use as the version of their view of the catalog.

mod access;
mod audit;
mod backups;
mod cluster;
mod commit;
mod conversions;
mod copies;
mod dedicated;
mod directory;
mod durability;
mod former_buckets;
mod group_table;
mod groups;
mod listing;
mod lost_groups;
mod migrate;
mod moves;
mod names;
mod node_table;
mod nodes;
mod outcome;
mod place;
mod quorum;
mod recovery;
mod region;
mod region_failover;
mod remotes;
mod replicas;
mod requests;
mod rescue;
mod reuse;
mod shard_settings;
mod shared_map;
mod stream_table;
mod streams;
mod successor;
mod tier;
mod tombstones;

use std::sync::Arc;

use prost::Message;

use super::placement::ClusterShape;
use super::port::{MetaKind, ShardSink};
use super::{LoadError, UnknownFeature};
use crate::machine::migrate::FrozenRule;
use crate::model::limits::POOL_GROUPS_MAX;
use crate::model::{Filter, GroupId, NodeId, Revision, StreamId};
use crate::wire::internal::v1::{self as pb, NodeState, meta_command::Op};
use crate::wire::v1::{AccessMode, StreamSpec, StreamState};

use access::AccessRules;
pub use access::{
    ADMIN_USER, AccessView, Account, CARRY_USERS_MAX, LinkScope, Resource, RoleView, Route, UserView, access_features,
    check_access_command, check_carried_user,
};
pub use audit::{
    AUDIT_BATCH_MAX, AUDIT_RESERVE, AUDIT_TRIM_MAX, AuditQueue, audit_replicas_due, bounded_event, protected_namespace,
};
pub use backups::is_backup_overdue;
use cluster::ClusterState;
use commit::{Applied, Commit};
pub use conversions::gains_replicas;
pub use copies::{accepts_publishes, epoch_mark};
pub use directory::{StoredDirectory, StoredNames};
pub use durability::RequiredStandbys;
use group_table::GroupTable;
pub use listing::{IndexedListing, Listing};
use node_table::NodeTable;
pub use outcome::{LOST, MetaOutcome, MetaRejection};
pub use region::{PolicyError, StreamSelector, changed_policy};
pub use remotes::{RemoteError, addresses_to_keep, normalise_remote};
use requests::Requests;
pub use requests::{remembered, remembered_outcome};
pub use reuse::{activation_waits_for, is_updating, late_shards};
pub use shard_settings::shards_behind;
use stream_table::StreamTable;
pub use tier::tiered_revisions;

/// The ID of the catalog replica on the first node. Later replicas get increasing IDs.
pub const FIRST_META_REPLICA: u64 = 1;

/// The state machine of the catalog group.
///
/// Each part owns its records and their rules, and borrows the other parts that it needs. The machine passes a command to
/// its part, or calls several parts in a fixed order, and then commits the change.
#[derive(Debug, Default)]
pub struct MetaMachine {
    cluster: ClusterState,
    nodes: NodeTable,
    groups: GroupTable,
    streams: StreamTable,
    requests: Requests,
    directory: Arc<StoredDirectory>,
    access: AccessRules,
    audit: Arc<AuditQueue>,
}

fn decode<M: Message + Default>(what: &str, bytes: &[u8]) -> Result<Arc<M>, LoadError> {
    M::decode(bytes)
        .map(Arc::new)
        .map_err(|error| LoadError::new(what, error))
}

/// Parses the subject filters of a stream spec. This cannot fail for a normalised spec.
fn filters_of(spec: &StreamSpec) -> Result<Vec<Filter>, MetaRejection> {
    spec.subjects
        .iter()
        .map(|text| Filter::parse(text))
        .collect::<Result<_, _>>()
        .map_err(|error| MetaRejection::BadSpec { why: error.to_string() })
}

fn spec_of(stream: &pb::StreamRecord) -> &StreamSpec {
    stream
        .spec
        .as_ref()
        .expect("validated when the stream was created or loaded")
}

fn id_of(stream: &pb::StreamRecord) -> StreamId {
    StreamId::parse(&stream.stream_id).expect("validated when the stream was created or loaded")
}

fn is_live(stream: &pb::StreamRecord) -> bool {
    match stream.state() {
        StreamState::Creating | StreamState::Active => true,
        StreamState::Unspecified | StreamState::Removed => false,
    }
}

impl MetaMachine {
    /// Creates an empty catalog for a cluster that is not yet initialised.
    pub fn new() -> Self {
        Self::default()
    }

    /// Loads the catalog from its records, in any order.
    pub fn load<'a>(records: impl IntoIterator<Item = (MetaKind, &'a [u8], &'a [u8])>) -> Result<Self, LoadError> {
        let mut machine = Self::default();
        for (kind, key, bytes) in records {
            match kind {
                MetaKind::Cluster => machine.cluster.load(bytes)?,
                MetaKind::Node => machine.nodes.load(bytes)?,
                MetaKind::Group => machine.groups.load(bytes)?,
                MetaKind::Stream => machine.streams.load(bytes)?,
                MetaKind::Directory => Arc::make_mut(&mut machine.directory).load_record(bytes)?,
                MetaKind::Request => machine.requests.load(bytes)?,
                MetaKind::Access => machine.access.load_record(key, bytes)?,
                MetaKind::User => machine.access.load_user(bytes)?,
                MetaKind::Role => machine.access.load_role(bytes)?,
                MetaKind::Issuer => machine.access.load_issuer(bytes)?,
                MetaKind::NamespaceQuota => machine.access.load_quota(bytes)?,
                MetaKind::Audit => Arc::make_mut(&mut machine.audit).load_record(bytes)?,
                MetaKind::AuditEvent => Arc::make_mut(&mut machine.audit).load_event(bytes)?,
            }
        }
        machine.access.derive_link_scopes(&machine.cluster);
        Ok(machine)
    }

    /// Returns the cluster record, or `None` before the cluster is initialised.
    pub fn cluster(&self) -> Option<&Arc<pb::ClusterRecord>> {
        self.cluster.get()
    }

    /// Returns the catalog's revision, which every change increments.
    pub fn revision(&self) -> Revision {
        self.cluster.revision()
    }

    /// Returns all nodes in ID order, including removed nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<pb::NodeRecord>> {
        self.nodes.iter()
    }

    /// Returns the view of the cluster that replica placement needs. The catalog has no liveness reports, so every node
    /// counts as live.
    pub fn shape(&self) -> ClusterShape {
        ClusterShape::of(
            &self.cluster.edit().unwrap_or_default(),
            self.nodes.iter().map(|node| &**node),
            self.groups.iter().map(|group| &**group),
            self.streams.iter().map(|stream| &**stream),
        )
    }

    /// Returns all data groups in ID order. The catalog group is not included.
    pub fn groups(&self) -> impl DoubleEndedIterator<Item = &Arc<pb::GroupRecord>> {
        self.groups.iter()
    }

    pub fn group(&self, id: GroupId) -> Option<&Arc<pb::GroupRecord>> {
        self.groups.get(id)
    }

    /// Returns all streams in ID order, including removed streams.
    pub fn streams(&self) -> impl Iterator<Item = &Arc<pb::StreamRecord>> {
        self.streams.iter()
    }

    /// Returns a stream, even if it is removed.
    pub fn stream(&self, id: StreamId) -> Option<&Arc<pb::StreamRecord>> {
        self.streams.get(id)
    }

    /// Returns the stream with this name, unless it is removed.
    pub fn stream_by_name(&self, namespace: &str, name: &str) -> Option<&Arc<pb::StreamRecord>> {
        self.streams.named(namespace, name)
    }

    /// Returns the active cluster version.
    pub fn cluster_version(&self) -> u32 {
        self.cluster.version()
    }

    /// Returns the nodes that have not been removed.
    pub fn present_nodes(&self) -> impl Iterator<Item = &Arc<pb::NodeRecord>> {
        self.nodes.present()
    }

    /// Returns a node, even if it is removed.
    pub fn node(&self, id: NodeId) -> Option<&Arc<pb::NodeRecord>> {
        self.nodes.get(id)
    }

    pub fn directory(&self) -> &Arc<StoredDirectory> {
        &self.directory
    }

    /// Returns a snapshot of the access rules.
    pub fn access(&self) -> &Arc<AccessView> {
        self.access.view()
    }

    /// Returns a snapshot of the queued audit events.
    pub fn audit(&self) -> &Arc<AuditQueue> {
        &self.audit
    }

    /// Applies a command. The replica must stop after an error.
    pub fn apply(
        &mut self,
        sink: &mut dyn ShardSink,
        command: &pb::MetaCommand,
    ) -> Result<MetaOutcome, UnknownFeature> {
        let op = command.op.as_ref().ok_or(UnknownFeature::Command)?;
        let time_us = command.time_us;
        let window_us = Some(command.window_us).filter(|us| *us > 0).unwrap_or(time_us);
        self.requests.forget(sink, window_us);
        let id = command.request_id.as_str();
        if id.is_empty() {
            return Ok(self.execute(sink, command, op));
        }
        let digest = requests::digest(op);
        let limit = requests::limit(&self.cluster, &self.streams);
        if let Some(outcome) = requests::check(&self.requests, id, window_us, digest, limit) {
            // While too few nodes report their clocks, stored responses do not expire, so the request table can fill
            // up. Removing the dead nodes lets the responses expire again, so a node removal must be allowed even if
            // the table is full.
            let is_full = matches!(outcome, MetaOutcome::Rejected(MetaRejection::RequestsFull));
            let removes_node = command.window_us > 0 && matches!(op, Op::RemoveNode(_));
            // Any user who can create streams can fill the table, and must not be able to prevent a revocation that way.
            let revokes = self.cluster.has(FrozenRule::AccessControl) && access::only_revokes(op);
            if is_full && (removes_node || revokes) {
                return Ok(self.execute(sink, command, op));
            }
            return Ok(outcome);
        }
        let outcome = self.execute(sink, command, op);
        self.requests.remember(sink, id, time_us, digest, &outcome);
        Ok(outcome)
    }

    fn execute(&mut self, sink: &mut dyn ShardSink, command: &pb::MetaCommand, op: &Op) -> MetaOutcome {
        let outcome = self.admit(op).and_then(|()| self.apply_audited(sink, command, op));
        if matches!(op, Op::RemoveStream(_))
            && let Ok(MetaOutcome::StreamRemoved(stream) | MetaOutcome::StreamDoomed(stream)) = &outcome
            && let Some(cluster) = self.cluster.remember_removed_mirror(stream)
        {
            self.put_cluster(sink, cluster);
        }
        if outcome.is_ok() && replicas::changes_hosts(op) {
            self.fit_replicas(sink);
        }
        outcome.unwrap_or_else(MetaOutcome::Rejected)
    }

    /// Runs the checks that precede every command.
    fn admit(&self, op: &Op) -> Result<(), MetaRejection> {
        if check_access_command(op)? {
            self.cluster.require(FrozenRule::AccessControl)?;
        }
        if access::adds_password(op) {
            self.cluster.require(FrozenRule::Passwords)?;
        }
        for feature in access_features(op) {
            self.cluster.require(feature)?;
        }
        audit::check_protection(&self.cluster, &self.nodes, &self.groups, &self.streams, op)
    }

    fn apply_op(&mut self, sink: &mut dyn ShardSink, command: &pb::MetaCommand, op: &Op) -> Applied {
        let time_us = command.time_us;
        match op {
            Op::InitCluster(init) => self.init_cluster(sink, time_us, init),
            Op::RegisterNode(node) => self
                .nodes
                .register(sink, &self.cluster, &mut self.groups, time_us, node),
            Op::JoinNode(join) => self.nodes.join(sink, &self.cluster, &mut self.groups, time_us, join),
            Op::DrainNode(drain) => self.drain_node(sink, time_us, drain),
            Op::UndrainNode(undrain) => self.set_node_state(sink, time_us, undrain.node_id, NodeState::Active, false),
            Op::RemoveNode(remove) => self.remove_node(sink, time_us, remove),
            Op::SetClusterVersion(set) => self.set_cluster_version(sink, set),
            Op::Migrate(_) => self.migrate(sink),
            Op::UpdateSettings(update) => self.cluster.update_settings(update),
            Op::UpdateTier(update) => self.cluster.update_tier(&self.streams, update),
            Op::SetMetaVoters(set) => self.cluster.set_meta_voters(set),
            Op::ReplaceMetaReplica(replace) => self.nodes.replace_meta_replica(sink, &self.cluster, replace),
            Op::GroupFormed(formed) => self.groups.formed(sink, formed),
            Op::PlanReplicaChange(plan) => {
                self.groups
                    .plan_change(sink, &self.cluster, &self.nodes, &self.streams, time_us, plan)
            }
            Op::ReplicaCaughtUp(report) => self.groups.replica_caught_up(sink, report),
            Op::ChangeCommitted(report) => self.groups.change_committed(sink, &self.nodes, time_us, report),
            Op::AbortChange(abort) => self
                .groups
                .abort_change(sink, &self.cluster, &self.nodes, time_us, abort),
            Op::ReplicaGone(gone) => self.groups.replica_gone(sink, gone),
            Op::DropLostGroup(lost) => self.placer().drop_lost_group(sink, lost),
            Op::SplitGroup(split) => self.mover().split(sink, time_us, split),
            Op::PlanShardMove(plan) => self.mover().plan(sink, time_us, plan),
            Op::ShardSealed(sealed) => self.mover().sealed(sink, sealed),
            Op::ShardAdopted(adopted) => self.mover().adopted(sink, adopted),
            Op::ShardMoveDone(done) => self.mover().done(sink, done),
            Op::AbortShardMove(abort) => self.mover().abort(sink, abort),
            Op::GiveUpShardMove(up) => self.mover().give_up(sink, up),
            Op::CreateStream(create) => self.create_stream(sink, time_us, create),
            Op::ActivateStream(activate) => {
                self.streams
                    .activate(sink, &self.cluster, &self.nodes, &self.groups, activate)
            }
            Op::UpdateStream(update) => self.update_stream(sink, update),
            Op::RemoveStream(remove) => self.streams.remove(sink, &self.cluster, time_us, remove),
            Op::UndeleteStream(undelete) => self.undelete_stream(sink, time_us, undelete),
            Op::UpdateDirectory(update) => self.update_directory(sink, update),
            Op::ForgetStream(forget) => self.forget_stream(sink, time_us, forget),
            Op::ShardsUpdated(updated) => self.streams.shards_updated(sink, updated),
            Op::SetRemote(set) => self.cluster.set_remote(set),
            Op::UpdateLink(update) => self.cluster.update_link(sink, &mut self.streams, update),
            Op::RemoveRemote(remove) => self.cluster.remove_remote(&remove.name),
            Op::PinRemote(pin) => self.cluster.pin_remote(pin),
            Op::UpdateRegionPolicy(update) => self.cluster.update_region_policy(update),
            Op::SetCopy(set) => self.streams.set_copy(sink, &self.cluster, set),
            Op::SetAside(set) => self.set_aside(sink, time_us, set),
            Op::Rescued(rescued) => self.rescued(sink, time_us, rescued),
            Op::RemoveLostNodes(lost) => self.remove_lost_nodes(sink, time_us, lost),
            Op::RecoverGroups(recover) => self.recover_groups(sink, time_us, recover),
            Op::DropQuarantined(tombstone) => self
                .cluster
                .drop_quarantined(&mut self.groups, &self.streams, tombstone),
            Op::SetAccessMode(mode) => self.access.set_mode(time_us, command.by.as_ref(), *mode),
            Op::CreateUser(user) => self.access.create_user(sink, time_us, user),
            Op::UpdateUser(update) => self.update_user(sink, time_us, update),
            Op::CarryUsers(carry) => self.access.carry_users(sink, &self.cluster, carry),
            Op::DeleteUser(name) => self.delete_user(sink, time_us, name),
            Op::CreateRole(role) => self.access.create_role(sink, role),
            Op::UpdateRole(update) => self.access.update_role(sink, update),
            Op::DeleteRole(name) => self.access.delete_role(sink, name),
            Op::SetIssuer(request) => self.access.set_issuer(sink, request),
            Op::RefreshIssuer(refresh) => self.access.refresh_issuer(sink, refresh),
            Op::DeleteIssuer(name) => self.access.delete_issuer(sink, name),
            Op::SetNamespaceQuota(quota) => self.access.set_namespace_quota(sink, quota),
            Op::RecoverAdmin(key) => self.recover_admin(sink, time_us, key),
            Op::RecordAudit(record) => self.record_audit(sink, command, record),
            Op::RecordBackup(backup) => self.cluster.record_backup(time_us, backup),
            Op::ForgetBackup(name) => self.cluster.forget_backup(name),
            Op::TrimAudit(upto) => self.trim_audit(sink, command, *upto),
            Op::EnsureAuditStream(ensure) => self.ensure_audit_stream(sink, time_us, ensure),
        }
    }

    fn init_cluster(&mut self, sink: &mut dyn ShardSink, time_us: u64, init: &pb::InitCluster) -> Applied {
        if let Some(cluster) = self.cluster.get() {
            if cluster.cluster_id != init.cluster_id {
                return Err(MetaRejection::OtherCluster {
                    cluster_id: cluster.cluster_id.clone(),
                });
            }
            return Ok(Commit::Done(MetaOutcome::ClusterInitialised {
                cluster: cluster.clone(),
                existed: true,
            }));
        }
        let cluster_version = init.cluster_version.max(1);
        self.nodes.check_version_supported(cluster_version)?;
        let pool = u64::from(init.pool_groups.clamp(1, POOL_GROUPS_MAX));
        let first = GroupId::META.get() + 1;
        let mut cluster = pb::ClusterRecord {
            cluster_id: init.cluster_id.clone(),
            cluster_name: init.cluster_name.clone(),
            next_group_id: first + pool,
            next_replica_id: FIRST_META_REPLICA + 1,
            next_shard_id: 1,
            revision: 0,
            pool_groups: (first..first + pool).collect(),
            cluster_version,
            next_move_id: 1,
            settings: init.settings,
            ..pb::ClusterRecord::default()
        };
        for group_id in first..first + pool {
            self.groups.put(
                sink,
                pb::GroupRecord {
                    group_id,
                    pooled: true,
                    replica_count: 1,
                    ..pb::GroupRecord::default()
                },
            );
        }
        // Nodes may have registered before the cluster was initialised, or register after it.
        self.nodes.give_meta_replicas(sink, &mut cluster);
        if let Some(node) = self.nodes.iter().next() {
            self.groups.give_pool_to(sink, &mut cluster, NodeId::new(node.node_id));
        }
        self.put_cluster(sink, cluster);
        // Close the cluster in the log entry that initialises it, so that no node ever sees it open.
        if let Some(key) = &init.admin {
            let admin = self.access.put_admin(sink, time_us, key)?;
            self.commit(sink, admin);
            let closed = self.access.set_mode(time_us, None, AccessMode::Closed.into())?;
            self.commit(sink, closed);
        }
        Ok(Commit::Done(MetaOutcome::ClusterInitialised {
            cluster: self.cluster.initialised()?.clone(),
            existed: false,
        }))
    }
}
