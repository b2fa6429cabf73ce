//! The state machine of the catalog, which stores the cluster's settings, nodes, Raft groups, streams and access
//! rules.
//!
//! Every change increments the cluster's revision, which nodes use as the version of their view of the catalog.

mod access;
mod audit;
mod backups;
mod copies;
mod dedicated;
mod directory;
mod groups;
mod listing;
mod lost_groups;
mod moves;
mod names;
mod nodes;
mod outcome;
mod place;
mod quorum;
mod region;
mod region_failover;
mod remotes;
mod requests;
mod rescue;
mod reuse;
mod shard_settings;
mod shared_map;
mod streams;
mod subjects;
mod tombstones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mainstem_protocol::feature::Feature;
use prost::Message;

use super::placement::ClusterShape;
use super::port::{MetaKind, ShardSink};
use super::{LoadError, UnknownFeature};
use crate::model::limits::POOL_GROUPS_MAX;
use crate::model::{Filter, GroupId, NodeId, Revision, StreamId};
use crate::wire::internal::v1::{self as pb, meta_command::Op};
use crate::wire::v1::{StreamSpec, StreamState};

pub use access::{
    ADMIN_USER, AccessView, Account, CARRY_USERS_MAX, LinkScope, Resource, RoleView, Route, UserView,
    check_access_command, check_carried_user,
};
pub use audit::{
    AUDIT_BATCH_MAX, AUDIT_RESERVE, AUDIT_TRIM_MAX, AuditQueue, audit_replicas_due, bounded_event, protected_namespace,
};
pub use backups::is_backup_overdue;
pub use copies::{accepts_publishes, epoch_mark};
pub use directory::{StoredDirectory, StoredNames};
pub use listing::{IndexedListing, Listing};
use moves::MoveIndex;
use names::NameIndex;
pub use outcome::{LOST, MetaOutcome, MetaRejection};
pub use region::{PolicyError, StreamSelector, changed_policy};
pub use remotes::{RemoteError, addresses_to_keep, normalise_remote};
use requests::Requests;
pub use requests::{remembered, remembered_outcome};
pub use reuse::{activation_waits_for, is_updating, late_shards};
pub use shard_settings::shards_behind;
pub use subjects::SubjectIndex;

/// The ID of the catalog replica on the first node. Later replicas get increasing IDs.
pub const FIRST_META_REPLICA: u64 = 1;

/// The state machine of the catalog group.
#[derive(Debug, Default)]
pub struct MetaMachine {
    cluster: Option<Arc<pb::ClusterRecord>>,
    nodes: BTreeMap<NodeId, Arc<pb::NodeRecord>>,
    groups: BTreeMap<GroupId, Arc<pb::GroupRecord>>,
    streams: BTreeMap<StreamId, Arc<pb::StreamRecord>>,
    requests: Requests,
    names: NameIndex,
    directory: Arc<StoredDirectory>,
    moves: MoveIndex,
    /// The streams with shards that have not yet applied the stream's removal, its restore, or an update that dropped
    /// subjects. Other streams may be waiting to reuse the names or subjects of these streams.
    updating: BTreeSet<StreamId>,
    /// The groups that the current change has deleted. Empty between changes.
    dropped_groups: Vec<GroupId>,
    access: Arc<AccessView>,
    audit: Arc<AuditQueue>,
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
        fn decode<M: Message + Default>(what: &str, bytes: &[u8]) -> Result<Arc<M>, LoadError> {
            M::decode(bytes)
                .map(Arc::new)
                .map_err(|error| LoadError::new(what, error))
        }
        let mut machine = Self::default();
        for (kind, key, bytes) in records {
            match kind {
                MetaKind::Cluster => machine.cluster = Some(decode("the cluster", bytes)?),
                MetaKind::Node => {
                    let node: Arc<pb::NodeRecord> = decode("a node", bytes)?;
                    machine.nodes.insert(NodeId::new(node.node_id), node);
                }
                MetaKind::Group => {
                    let group: Arc<pb::GroupRecord> = decode("a group", bytes)?;
                    machine.groups.insert(GroupId::new(group.group_id), group);
                }
                MetaKind::Stream => {
                    let stream: Arc<pb::StreamRecord> = decode("a stream", bytes)?;
                    let what = format!("stream {}", stream.stream_id);
                    let id =
                        StreamId::parse(&stream.stream_id).ok_or_else(|| LoadError::new(&what, "its id is invalid"))?;
                    let spec = stream
                        .spec
                        .as_ref()
                        .ok_or_else(|| LoadError::new(&what, "it has no spec"))?;
                    filters_of(spec).map_err(|error| LoadError::new(&what, error))?;
                    if is_live(&stream) {
                        machine.names.insert(&stream);
                    }
                    machine.moves.insert(&stream);
                    if is_updating(&stream) {
                        machine.updating.insert(id);
                    }
                    machine.streams.insert(id, stream);
                }
                MetaKind::Directory => Arc::make_mut(&mut machine.directory).load_record(bytes)?,
                MetaKind::Request => machine.requests.load(bytes)?,
                MetaKind::Access => Arc::make_mut(&mut machine.access).load_record(key, bytes)?,
                MetaKind::User => Arc::make_mut(&mut machine.access).load_user(bytes)?,
                MetaKind::Role => Arc::make_mut(&mut machine.access).load_role(bytes)?,
                MetaKind::NamespaceQuota => Arc::make_mut(&mut machine.access).load_quota(bytes)?,
                MetaKind::Audit => Arc::make_mut(&mut machine.audit).load_record(bytes)?,
                MetaKind::AuditEvent => Arc::make_mut(&mut machine.audit).load_event(bytes)?,
            }
        }
        machine.derive_link_scopes();
        Ok(machine)
    }

    /// Returns the cluster record, or `None` before the cluster is initialised.
    pub fn cluster(&self) -> Option<&Arc<pb::ClusterRecord>> {
        self.cluster.as_ref()
    }

    /// Returns the catalog's revision, which every change increments.
    pub fn revision(&self) -> Revision {
        Revision::new(self.cluster.as_ref().map_or(0, |cluster| cluster.revision))
    }

    /// Returns all nodes in ID order, including removed nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<pb::NodeRecord>> {
        self.nodes.values()
    }

    /// Returns the view of the cluster that replica placement needs. The catalog has no liveness reports, so every node
    /// counts as live.
    pub fn shape(&self) -> ClusterShape {
        ClusterShape::of(
            &self.cluster.as_deref().cloned().unwrap_or_default(),
            self.nodes.values().map(|node| &**node),
            self.groups.values().map(|group| &**group),
            self.streams.values().map(|stream| &**stream),
        )
    }

    /// Returns all data groups in ID order. The catalog group is not included.
    pub fn groups(&self) -> impl DoubleEndedIterator<Item = &Arc<pb::GroupRecord>> {
        self.groups.values()
    }

    pub fn group(&self, id: GroupId) -> Option<&Arc<pb::GroupRecord>> {
        self.groups.get(&id)
    }

    /// Returns all streams in ID order, including removed streams.
    pub fn streams(&self) -> impl Iterator<Item = &Arc<pb::StreamRecord>> {
        self.streams.values()
    }

    /// Returns a stream, even if it is removed.
    pub fn stream(&self, id: StreamId) -> Option<&Arc<pb::StreamRecord>> {
        self.streams.get(&id)
    }

    /// Returns the stream with this name, unless it is removed.
    pub fn stream_by_name(&self, namespace: &str, name: &str) -> Option<&Arc<pb::StreamRecord>> {
        self.streams.get(&self.names.get(namespace, name)?)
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
        if let Some(outcome) = requests::check(&self.requests, id, window_us, digest, self.request_limit()) {
            // While too few nodes report their clocks, stored responses do not expire, so the request table can fill
            // up. Removing the dead nodes lets the responses expire again, so a node removal must be allowed even if
            // the table is full.
            let is_full = matches!(outcome, MetaOutcome::Rejected(MetaRejection::RequestsFull));
            let removes_node = command.window_us > 0 && matches!(op, Op::RemoveNode(_));
            // Any user who can create streams can fill the table, and must not be able to prevent a revocation that way.
            let revokes = Feature::AccessControl.is_active(self.cluster_version()) && access::only_revokes(op);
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
        {
            self.remember_removed_mirror(sink, stream);
        }
        outcome.unwrap_or_else(MetaOutcome::Rejected)
    }

    /// Runs the checks that precede every command.
    fn admit(&self, op: &Op) -> Result<(), MetaRejection> {
        let active = self.cluster_version();
        if check_access_command(op)? && !Feature::AccessControl.is_active(active) {
            return Err(MetaRejection::UpgradeNeeded {
                needed: Feature::AccessControl.version(),
                active,
            });
        }
        if access::adds_password(op) && !Feature::Passwords.is_active(active) {
            return Err(MetaRejection::UpgradeNeeded {
                needed: Feature::Passwords.version(),
                active,
            });
        }
        self.check_protection(op)
    }

    fn apply_op(
        &mut self,
        sink: &mut dyn ShardSink,
        command: &pb::MetaCommand,
        op: &Op,
    ) -> Result<MetaOutcome, MetaRejection> {
        let time_us = command.time_us;
        match op {
            Op::InitCluster(init) => self.init_cluster(sink, time_us, init),
            Op::RegisterNode(node) => self.register_node(sink, time_us, node),
            Op::JoinNode(join) => self.join_node(sink, time_us, join),
            Op::DrainNode(drain) => self.drain_node(sink, time_us, drain),
            Op::UndrainNode(undrain) => self.undrain_node(sink, time_us, undrain.node_id),
            Op::RemoveNode(remove) => self.remove_node(sink, time_us, remove),
            Op::SetClusterVersion(set) => self.set_cluster_version(sink, set),
            Op::UpdateSettings(update) => self.update_settings(sink, update),
            Op::SetMetaVoters(set) => self.set_meta_voters(sink, set),
            Op::ReplaceMetaReplica(replace) => self.replace_meta_replica(sink, replace),
            Op::GroupFormed(formed) => self.group_formed(sink, formed),
            Op::PlanReplicaChange(plan) => self.plan_replica_change(sink, time_us, plan),
            Op::ReplicaCaughtUp(report) => self.replica_caught_up(sink, report),
            Op::ChangeCommitted(report) => self.change_committed(sink, time_us, report),
            Op::AbortChange(abort) => self.abort_change(sink, time_us, abort),
            Op::ReplicaGone(gone) => self.replica_gone(sink, gone),
            Op::DropLostGroup(lost) => self.drop_lost_group(sink, lost),
            Op::PlanShardMove(plan) => self.plan_shard_move(sink, time_us, plan),
            Op::ShardSealed(sealed) => self.shard_sealed(sink, sealed),
            Op::ShardAdopted(adopted) => self.shard_adopted(sink, adopted),
            Op::ShardMoveDone(done) => self.shard_move_done(sink, done),
            Op::AbortShardMove(abort) => self.abort_shard_move(sink, abort),
            Op::GiveUpShardMove(up) => self.give_up_shard_move(sink, up),
            Op::CreateStream(create) => self.create_stream(sink, time_us, create),
            Op::ActivateStream(activate) => self.activate_stream(sink, activate),
            Op::UpdateStream(update) => self.update_stream(sink, update),
            Op::RemoveStream(remove) => self.remove_stream(sink, time_us, remove),
            Op::UndeleteStream(undelete) => self.undelete_stream(sink, time_us, undelete),
            Op::UpdateDirectory(update) => self.update_directory(sink, update),
            Op::ForgetStream(forget) => self.forget_stream(sink, time_us, forget),
            Op::ShardsUpdated(updated) => self.shards_updated(sink, updated),
            Op::SetRemote(set) => self.set_remote(sink, set),
            Op::UpdateLink(update) => self.update_link(sink, update),
            Op::RemoveRemote(remove) => self.remove_remote(sink, &remove.name),
            Op::PinRemote(pin) => self.pin_remote(sink, pin),
            Op::UpdateRegionPolicy(update) => self.update_region_policy(sink, update),
            Op::SetCopy(set) => self.set_copy(sink, set),
            Op::SetAside(set) => self.set_aside(sink, time_us, set),
            Op::Rescued(rescued) => self.rescued(sink, time_us, rescued),
            Op::DropQuarantined(tombstone) => self.drop_quarantined(sink, tombstone),
            Op::SetAccessMode(mode) => self.set_access_mode(sink, time_us, command.by.as_ref(), *mode),
            Op::CreateUser(user) => self.create_user(sink, time_us, user),
            Op::UpdateUser(update) => self.update_user(sink, time_us, update),
            Op::CarryUsers(carry) => self.carry_users(sink, carry),
            Op::DeleteUser(name) => self.delete_user(sink, time_us, name),
            Op::CreateRole(role) => self.create_role(sink, role),
            Op::UpdateRole(update) => self.update_role(sink, update),
            Op::DeleteRole(name) => self.delete_role(sink, name),
            Op::SetNamespaceQuota(quota) => self.set_namespace_quota(sink, quota),
            Op::RecoverAdmin(key) => self.recover_admin(sink, time_us, key),
            Op::RecordAudit(record) => self.record_audit(sink, command, record),
            Op::RecordBackup(backup) => self.record_backup(sink, time_us, backup),
            Op::ForgetBackup(name) => self.forget_backup(sink, name),
            Op::TrimAudit(upto) => self.trim_audit(sink, command, *upto),
            Op::EnsureAuditStream(ensure) => self.ensure_audit_stream(sink, time_us, ensure),
        }
    }

    fn init_cluster(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        init: &pb::InitCluster,
    ) -> Result<MetaOutcome, MetaRejection> {
        if let Some(cluster) = &self.cluster {
            if cluster.cluster_id != init.cluster_id {
                return Err(MetaRejection::OtherCluster {
                    cluster_id: cluster.cluster_id.clone(),
                });
            }
            return Ok(MetaOutcome::ClusterInitialised {
                cluster: cluster.clone(),
                existed: true,
            });
        }
        let cluster_version = init.cluster_version.max(1);
        self.check_version_supported(cluster_version)?;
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
            self.put_group(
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
        self.give_meta_replicas(sink, &mut cluster);
        if let Some(node) = self.nodes.keys().next().copied() {
            self.give_pool_to(sink, &mut cluster, node);
        }
        self.put_cluster(sink, cluster);
        if let Some(key) = &init.admin {
            self.close_new_cluster(sink, time_us, key)?;
        }
        Ok(MetaOutcome::ClusterInitialised {
            cluster: self.cluster.clone().ok_or(MetaRejection::NotInitialised)?,
            existed: false,
        })
    }

    /// Increments the revision and writes the cluster record. This is the last step of every change.
    fn put_cluster(&mut self, sink: &mut dyn ShardSink, mut cluster: pb::ClusterRecord) -> Arc<pb::ClusterRecord> {
        cluster.revision += 1;
        self.add_tombstones(&mut cluster);
        sink.put_meta(MetaKind::Cluster, b"", &cluster.encode_to_vec());
        let cluster = Arc::new(cluster);
        self.cluster = Some(cluster.clone());
        if self.derive_link_scopes() {
            self.store_access_revision(sink);
        }
        cluster
    }

    fn raise_revision(&mut self, sink: &mut dyn ShardSink) {
        if let Some(cluster) = &self.cluster {
            let cluster = pb::ClusterRecord::clone(cluster);
            self.put_cluster(sink, cluster);
        }
    }

    fn put_group(&mut self, sink: &mut dyn ShardSink, group: pb::GroupRecord) {
        sink.put_meta(MetaKind::Group, &group.group_id.to_be_bytes(), &group.encode_to_vec());
        self.groups.insert(GroupId::new(group.group_id), Arc::new(group));
    }

    fn put_stream(&mut self, sink: &mut dyn ShardSink, stream: pb::StreamRecord) -> Arc<pb::StreamRecord> {
        let id = id_of(&stream);
        sink.put_meta(MetaKind::Stream, &id.get().to_be_bytes(), &stream.encode_to_vec());
        let stream = Arc::new(stream);
        if let Some(old) = self.streams.insert(id, stream.clone()) {
            self.moves.remove(&old);
            if is_live(&old) {
                self.names.remove(&old);
            }
        }
        self.moves.insert(&stream);
        if is_live(&stream) {
            self.names.insert(&stream);
        }
        if is_updating(&stream) {
            self.updating.insert(id);
        } else {
            self.updating.remove(&id);
        }
        stream
    }
}
