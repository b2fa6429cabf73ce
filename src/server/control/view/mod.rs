//! This node's in-memory view of the catalog, updated as the catalog replica applies entries.
//!
//! Every request reads the view, so a lookup costs only a short read lock and an `Arc` clone.

mod access;
mod directory;
mod feature_level;
mod mirrors;
mod owners;
mod republish;
mod shape;
mod sources;
mod stream;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

pub use self::owners::{Paused, destination_filter};
use super::failover::Phase;
pub use crate::machine::meta::{AccessView, RoleView, UserView};
use crate::machine::meta::{AuditQueue, activation_waits_for, is_updating, late_shards, shards_behind};
use crate::machine::placement::is_lost;
use crate::model::subject::Filter;
use crate::model::subject_index::SubjectIndex;
use crate::model::{GroupId, NodeId, ReplicaId, Revision, ShardId, StreamId};
use crate::raft::{MetaChange, MetaObserver};
use crate::wire::{internal as pb, jetstream, v1};
pub use directory::{Directory, ListedStream, RemoteStream};
pub use stream::{ShardPlace, StreamView};

/// A shard that is moving between Raft groups, as recorded in the catalog.
#[derive(Debug, Clone, PartialEq)]
pub struct MovingShard {
    pub stream: String,
    pub shard: ShardId,
    pub moving: pb::ShardMove,
}

/// A Raft group and the nodes that host its replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupPlace {
    pub group: GroupId,
    pub replicas: Vec<(ReplicaId, NodeId)>,
}

#[derive(Debug, Default)]
struct Inner {
    cluster: Option<pb::ClusterRecord>,
    nodes: BTreeMap<NodeId, pb::NodeRecord>,
    groups: BTreeMap<GroupId, GroupPlace>,
    group_records: BTreeMap<GroupId, Arc<pb::GroupRecord>>,
    streams: HashMap<StreamId, Arc<StreamView>>,
    /// Streams that are being created or have been removed.
    transitional: BTreeSet<StreamId>,
    /// Streams that may have released a name or subjects, and whose shards have not all applied that change yet.
    updating: BTreeSet<StreamId>,
    /// Streams that are mirrors, have been part of a region failover, or have sources.
    copies: BTreeSet<StreamId>,
    /// Active streams with a planned region failover in progress.
    failing_over: BTreeSet<StreamId>,
    /// Streams with the NATS setting `republish`.
    republishing: BTreeSet<StreamId>,
    /// The unparsed catalog record of each stream.
    stream_records: HashMap<StreamId, Arc<pb::StreamRecord>>,
    /// The stream and the owning group of each shard.
    owners: HashMap<ShardId, (StreamId, GroupId)>,
    moves: BTreeMap<ShardId, MovingShard>,
    /// Streams that had or needed a shard move at the last call of [`View::shape`], or that have changed since.
    move_candidates: Mutex<BTreeSet<StreamId>>,
    /// Stream ids by namespace and name, ordered for listing. Excludes removed streams.
    names: BTreeMap<(String, String), StreamId>,
    /// Subject indexes by namespace. Excludes removed streams.
    subjects: HashMap<String, SubjectIndex>,
    access: Arc<AccessView>,
    audit: Arc<AuditQueue>,
}

fn filters(stream: &StreamView) -> impl Iterator<Item = Filter> {
    stream.spec.subjects.iter().filter_map(|text| Filter::parse(text).ok())
}

impl Inner {
    /// Omits the stream records that the view already has. A change of a node or of the cluster reports every stream.
    fn without_known_streams(&self, changes: &[MetaChange]) -> Vec<MetaChange> {
        let is_new = |change: &&MetaChange| {
            let MetaChange::Stream(record) = change else {
                return true;
            };
            let known = StreamId::parse(&record.stream_id).and_then(|id| self.stream_records.get(&id));
            known.is_none_or(|known| !Arc::ptr_eq(known, record))
        };
        changes.iter().filter(is_new).cloned().collect()
    }

    /// Returns false if the Raft group can never apply another entry, because too many of its voters' nodes were
    /// removed.
    fn can_apply(&self, group: GroupId) -> bool {
        let is_removed = |node: &pb::NodeRecord| node.state() == pb::NodeState::Removed;
        let is_gone =
            |replica: &pb::ReplicaRecord| self.nodes.get(&NodeId::new(replica.node_id)).is_some_and(is_removed);
        let group = self.group_records.get(&group);
        group.is_none_or(|group| !is_lost(group, is_gone))
    }

    fn index_shards(&mut self, record: &pb::StreamRecord) {
        let Some(id) = StreamId::parse(&record.stream_id) else {
            return;
        };
        for place in &record.shards {
            let shard = ShardId::new(place.shard_id);
            self.owners.insert(shard, (id, GroupId::new(place.group_id)));
            match place.moving {
                Some(moving) => {
                    let stream = record.stream_id.clone();
                    self.moves.insert(shard, MovingShard { stream, shard, moving });
                }
                None => drop(self.moves.remove(&shard)),
            }
        }
    }

    fn unindex_shards(&mut self, stream: &StreamView) {
        for place in stream.all_shards() {
            // A quarantined shard now belongs to another stream.
            if self.owners.get(&place.shard).is_some_and(|(id, _)| *id == stream.id) {
                self.owners.remove(&place.shard);
                self.moves.remove(&place.shard);
            }
        }
    }

    fn unindex(&mut self, stream: &StreamView) {
        self.republishing.remove(&stream.id);
        if self.names.get(&stream.key()) == Some(&stream.id) {
            self.names.remove(&stream.key());
        }
        if let Some(subjects) = self.subjects.get_mut(&stream.spec.namespace) {
            filters(stream).for_each(|filter| subjects.remove(&filter, stream.id));
            if subjects.is_empty() {
                self.subjects.remove(&stream.spec.namespace);
            }
        }
    }

    fn forget(&mut self, id: StreamId) {
        self.stream_records.remove(&id);
        self.move_candidates.get_mut().remove(&id);
        self.transitional.remove(&id);
        self.updating.remove(&id);
        self.copies.remove(&id);
        self.failing_over.remove(&id);
        if let Some(old) = self.streams.remove(&id) {
            old.removal.cancel();
            self.unindex(&old);
            self.unindex_shards(&old);
        }
    }

    fn index(&mut self, stream: &StreamView) {
        if stream.state == v1::StreamState::Removed {
            return;
        }
        if matches!(jetstream::republish(&stream.spec), Ok(Some(_))) {
            self.republishing.insert(stream.id);
        }
        self.names.insert(stream.key(), stream.id);
        let subjects = self.subjects.entry(stream.spec.namespace.clone()).or_default();
        filters(stream).for_each(|filter| subjects.insert(&filter, stream.id));
    }
}

/// This node's view of the catalog. Only the catalog replica's apply loop writes to it.
#[derive(Debug)]
pub struct View {
    inner: RwLock<Inner>,
    directory: Directory,
    /// Streams that changed since the reconciler last drained this set. Bounded by the number of streams.
    touched: Mutex<BTreeSet<StreamId>>,
    /// Incremented on every change of the catalog.
    revision: watch::Sender<Revision>,
    /// Incremented when a node joins, is removed, or changes its client address.
    addresses: watch::Sender<u64>,
    /// The revision of the access rules.
    access_revision: watch::Sender<u64>,
    /// Set once the view is at least as recent as the creation of this node's catalog replica.
    replayed: std::sync::atomic::AtomicBool,
    /// Set while any stream republishes its messages.
    has_republishing: std::sync::atomic::AtomicBool,
    /// The highest active feature level reported by another node.
    peer_feature_level: std::sync::atomic::AtomicU32,
}

impl Default for View {
    fn default() -> Self {
        Self {
            inner: RwLock::default(),
            directory: Directory::default(),
            touched: Mutex::default(),
            revision: watch::Sender::new(Revision::new(0)),
            addresses: watch::Sender::new(0),
            access_revision: watch::Sender::new(0),
            replayed: false.into(),
            has_republishing: false.into(),
            peer_feature_level: 0.into(),
        }
    }
}

impl View {
    /// Subscribes to all changes of the catalog.
    pub fn watch(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Subscribes to changes of the node set and of client addresses. These are rare, so every client session can
    /// subscribe.
    pub fn watch_addresses(&self) -> watch::Receiver<u64> {
        self.addresses.subscribe()
    }

    /// Returns the cluster record, or `None` before the cluster is initialised.
    pub fn cluster(&self) -> Option<pb::ClusterRecord> {
        self.inner.read().cluster.clone()
    }

    /// Returns all nodes, including removed ones.
    pub fn nodes(&self) -> Vec<pb::NodeRecord> {
        self.inner.read().nodes.values().cloned().collect()
    }

    pub fn groups(&self) -> Vec<GroupPlace> {
        self.inner.read().groups.values().cloned().collect()
    }

    pub fn group(&self, group: GroupId) -> Option<GroupPlace> {
        self.inner.read().groups.get(&group).cloned()
    }

    pub fn group_record(&self, group: GroupId) -> Option<Arc<pb::GroupRecord>> {
        self.inner.read().group_records.get(&group).cloned()
    }

    pub fn group_records(&self) -> Vec<Arc<pb::GroupRecord>> {
        self.inner.read().group_records.values().cloned().collect()
    }

    pub fn node(&self, node: NodeId) -> Option<pb::NodeRecord> {
        self.inner.read().nodes.get(&node).cloned()
    }

    /// Returns a node's name for use in messages, or its ID if the catalog does not list the node.
    pub fn node_name(&self, node: NodeId) -> String {
        self.node(node).map_or_else(|| node.to_string(), |record| record.name)
    }

    /// Returns a node's client address, if it is known.
    pub fn client_address(&self, node: NodeId) -> Option<String> {
        let inner = self.inner.read();
        let record = inner.nodes.get(&node)?;
        Some(record.client_address.clone()).filter(|address| !address.is_empty())
    }

    /// Returns the node that hosts the given catalog replica.
    pub fn meta_node(&self, replica: ReplicaId) -> Option<NodeId> {
        let inner = self.inner.read();
        let mut nodes = inner.nodes.iter();
        nodes
            .find(|(_, node)| node.meta_replica_id == replica.get())
            .map(|(id, _)| *id)
    }

    /// Returns the group that owns a shard, or `None` if the shard belongs to no stream.
    pub fn owner_of(&self, shard: ShardId) -> Option<GroupId> {
        self.inner.read().owners.get(&shard).map(|(_, group)| *group)
    }

    /// Returns true if the shard belongs to a stream that has not been removed.
    pub fn is_in_use(&self, shard: ShardId) -> bool {
        let inner = self.inner.read();
        let stream = inner
            .owners
            .get(&shard)
            .and_then(|(stream, _)| inner.streams.get(stream));
        stream.is_some_and(|stream| stream.state != v1::StreamState::Removed)
    }

    /// Returns the settings revision that a shard should have, or `None` if the shard belongs to no stream.
    pub fn revision_of(&self, shard: ShardId) -> Option<Revision> {
        let inner = self.inner.read();
        let (stream, _) = inner.owners.get(&shard)?;
        inner.streams.get(stream).map(|stream| stream.revision)
    }

    /// Returns the shards that are moving into or out of a group, ordered by shard id.
    pub fn moves_of(&self, group: GroupId) -> Vec<MovingShard> {
        let touches = |on: &&MovingShard| [on.moving.from_group, on.moving.to_group].contains(&group.get());
        self.inner.read().moves.values().filter(touches).cloned().collect()
    }

    /// Returns all moving shards, ordered by shard id.
    pub fn moves(&self) -> Vec<MovingShard> {
        self.inner.read().moves.values().cloned().collect()
    }

    /// Looks up a stream by name. Removed streams are not found.
    pub fn stream(&self, namespace: &str, name: &str) -> Option<Arc<StreamView>> {
        let inner = self.inner.read();
        let id = inner.names.get(&(namespace.to_owned(), name.to_owned()))?;
        inner.streams.get(id).cloned()
    }

    /// Looks up a stream by id, including removed streams.
    pub fn stream_by_id(&self, id: StreamId) -> Option<Arc<StreamView>> {
        self.inner.read().streams.get(&id).cloned()
    }

    /// Returns the stream that owns a subject. A subject has at most one owner per namespace.
    pub fn stream_by_subject(&self, namespace: &str, subject: &str) -> Option<Arc<StreamView>> {
        let inner = self.inner.read();
        let owner = inner.subjects.get(namespace)?.owner_of(subject)?;
        inner.streams.get(&owner).cloned()
    }

    /// Returns the streams with subjects that overlap `filter`, in name order.
    pub fn streams_overlapping(&self, namespace: &str, filter: &crate::model::Filter) -> Vec<Arc<StreamView>> {
        let inner = self.inner.read();
        let index = inner.subjects.get(namespace);
        let ids = index.into_iter().flat_map(|index| index.overlapping(filter));
        let mut streams = Vec::from_iter(ids.filter_map(|id| inner.streams.get(&id).cloned()));
        streams.sort_by(|one, other| one.spec.name.cmp(&other.spec.name));
        streams
    }

    /// Lists the streams of a namespace in name order, starting after `after`.
    pub fn list(&self, namespace: &str, prefix: &str, after: Option<&str>, limit: usize) -> Vec<Arc<StreamView>> {
        let inner = self.inner.read();
        let from = match after {
            Some(after) if after >= prefix => (namespace.to_owned(), format!("{after}\0")),
            Some(_) | None => (namespace.to_owned(), prefix.to_owned()),
        };
        inner
            .names
            .range(from..)
            .take_while(|((ns, name), _)| ns == namespace && name.starts_with(prefix))
            .take(limit)
            .filter_map(|(_, id)| inner.streams.get(id).cloned())
            .collect()
    }

    /// Returns a page of streams in order of namespace and name, starting at the given name. The page ends once it has
    /// more than `shards` shards, not counting those of its first stream. Excludes removed streams.
    pub fn streams_from(&self, (namespace, name): (&str, &str), shards: usize) -> Vec<Arc<StreamView>> {
        let inner = self.inner.read();
        let listed = inner.names.range((namespace.to_owned(), name.to_owned())..);
        let mut found: Vec<Arc<StreamView>> = Vec::new();
        let mut behind_first = 0;
        for stream in listed.filter_map(|(_, id)| inner.streams.get(id)) {
            if behind_first > shards {
                break;
            }
            if !found.is_empty() {
                behind_first += stream.shards.len();
            }
            found.push(stream.clone());
        }
        found
    }

    /// Returns the number of streams, excluding removed ones.
    pub fn live_streams(&self) -> usize {
        self.inner.read().names.len()
    }

    /// Returns all streams, including removed ones.
    pub fn all_streams(&self) -> Vec<Arc<StreamView>> {
        self.inner.read().streams.values().cloned().collect()
    }

    /// Returns the streams that are being created or have been removed.
    pub fn transitional_streams(&self) -> Vec<Arc<StreamView>> {
        let inner = self.inner.read();
        let ids = inner.transitional.iter();
        ids.filter_map(|id| inner.streams.get(id).cloned()).collect()
    }

    /// Returns true if some shard of the stream has not yet applied the stream's removal, its restoration, or an update
    /// that removes subjects.
    pub fn is_updating(&self, stream: StreamId) -> bool {
        self.inner.read().updating.contains(&stream)
    }

    /// Returns the indexes of shards that still enforce older settings than their stream has.
    pub fn shards_behind(&self, stream: StreamId) -> Vec<u32> {
        let inner = self.inner.read();
        let record = inner.stream_records.get(&stream);
        let behind = record.into_iter().flat_map(|record| shards_behind(record));
        // Skip shards that have permanently lost their quorum. They will never apply anything.
        let behind = behind.filter(|place| inner.can_apply(GroupId::new(place.group_id)));
        behind.map(|place| place.index).collect()
    }

    /// Returns the indexes of a removed stream's shards that may still accept messages because they have not applied
    /// the removal. Excludes shards that have permanently lost their quorum.
    pub fn shards_still_open(&self, stream: StreamId) -> Vec<u32> {
        let inner = self.inner.read();
        let Some(record) = inner.stream_records.get(&stream) else {
            return Vec::new();
        };
        let late = late_shards(record).filter(|place| inner.can_apply(GroupId::new(place.group_id)));
        late.map(|place| place.index).collect()
    }

    /// Describes why a new or restored stream cannot become active yet, or returns `None` if the catalog shows no
    /// reason.
    pub fn activation_waits_for(&self, stream: StreamId) -> Option<String> {
        let inner = self.inner.read();
        let updating = inner.updating.iter().filter_map(|id| inner.stream_records.get(id));
        activation_waits_for(inner.stream_records.get(&stream)?, updating, |group| {
            inner.can_apply(group)
        })
    }

    /// Returns the streams that have changed since the previous call. Only the reconciler may call this.
    pub(super) fn take_touched(&self) -> BTreeSet<StreamId> {
        std::mem::take(&mut *self.touched.lock())
    }

    /// Filters `shards` down to the shards that belong to no stream.
    pub fn unknown_shards(&self, shards: impl IntoIterator<Item = ShardId>) -> Vec<ShardId> {
        let inner = self.inner.read();
        let unknown = |shard: &ShardId| !inner.owners.contains_key(shard);
        shards.into_iter().filter(unknown).collect()
    }
}

impl MetaObserver for View {
    fn changed(&self, changes: &[MetaChange]) {
        let changes = self.inner.read().without_known_streams(changes);
        let mut moved = false;
        let mut access_revision = None;
        {
            let mut inner = self.inner.write();
            for change in &changes {
                match change {
                    MetaChange::Cluster(record) => inner.cluster = Some(record.as_ref().clone()),
                    MetaChange::Node(record) => {
                        let node = record.as_ref().clone();
                        let address =
                            |n: &pb::NodeRecord| (n.client_address.clone(), n.state() == pb::NodeState::Removed);
                        let now = address(&node);
                        let before = inner.nodes.insert(NodeId::new(record.node_id), node);
                        moved |= before.is_none_or(|before| address(&before) != now);
                    }
                    MetaChange::Group(record) => {
                        let place = GroupPlace {
                            group: GroupId::new(record.group_id),
                            replicas: record
                                .replicas
                                .iter()
                                .map(|r| (ReplicaId::new(r.replica_id), NodeId::new(r.node_id)))
                                .collect(),
                        };
                        inner.put_group_record(record);
                        inner.groups.insert(place.group, place);
                    }
                    MetaChange::GroupForgotten(id) => {
                        inner.groups.remove(id);
                        inner.group_records.remove(id);
                    }
                    MetaChange::Groups(ids) => {
                        inner.groups.retain(|id, _| ids.contains(id));
                        inner.group_records.retain(|id, _| ids.contains(id));
                    }
                    MetaChange::Stream(record) => match StreamView::compile(record) {
                        Err(e) => {
                            // Records are validated before they are proposed, so this one must be corrupt.
                            tracing::error!(stream = %record.stream_id, error = %e, "invalid stream record in the catalog");
                        }
                        Ok(mut stream) => {
                            // Keep the existing cancellation tokens unless they have fired. A restored stream needs new
                            // ones.
                            if let Some(known) = inner.streams.get(&stream.id) {
                                let shards = |stream: &StreamView| stream.shards.first().map(|place| place.shard);
                                if shards(known) != shards(&stream) {
                                    // The stream has new shards because the previous ones were quarantined. End the
                                    // reads on the previous shards.
                                    known.removal.cancel();
                                } else if !known.removal.is_cancelled() {
                                    stream.removal = known.removal.clone();
                                }
                                if known.shards.len() == stream.shards.len()
                                    && known.recoveries() == stream.recoveries()
                                {
                                    stream.reshaping = known.reshaping.clone();
                                } else {
                                    known.reshaping.cancel();
                                }
                                if !known.takeover.is_cancelled() {
                                    stream.takeover = known.takeover.clone();
                                }
                            }
                            if stream.taken_over_by().is_some() {
                                stream.takeover.cancel();
                            }
                            if stream.state == v1::StreamState::Removed {
                                stream.removal.cancel();
                            }
                            let stream = Arc::new(stream);
                            match stream.state {
                                v1::StreamState::Active => inner.transitional.remove(&stream.id),
                                v1::StreamState::Creating | v1::StreamState::Removed | v1::StreamState::Unspecified => {
                                    inner.transitional.insert(stream.id)
                                }
                            };
                            if is_updating(record) {
                                inner.updating.insert(stream.id)
                            } else {
                                inner.updating.remove(&stream.id)
                            };
                            let has_sources = !stream.spec.sources.is_empty() || !stream.holds.is_empty();
                            if stream.copy.is_some() || has_sources || stream.spec.is_mirrored() {
                                inner.copies.insert(stream.id)
                            } else {
                                inner.copies.remove(&stream.id)
                            };
                            let phase = stream.copy.as_ref().map_or(Phase::Steady, Phase::of);
                            if stream.state == v1::StreamState::Active && phase != Phase::Steady {
                                inner.failing_over.insert(stream.id)
                            } else {
                                inner.failing_over.remove(&stream.id)
                            };
                            self.touched.lock().insert(stream.id);
                            inner.move_candidates.get_mut().insert(stream.id);
                            inner.stream_records.insert(stream.id, record.clone());
                            if let Some(old) = inner.streams.insert(stream.id, stream.clone()) {
                                inner.unindex(&old);
                                // A recreated mirror has the same id but different shards.
                                inner.unindex_shards(&old);
                            }
                            inner.index_shards(record);
                            inner.index(&stream);
                        }
                    },
                    MetaChange::Access(access) => {
                        access_revision = Some(access.revision());
                        inner.access = access.clone();
                    }
                    MetaChange::Audit(audit) => inner.audit = audit.clone(),
                    MetaChange::Directory(_) => {}
                    MetaChange::StreamForgotten(id) => inner.forget(*id),
                    MetaChange::Streams(ids) => {
                        let known = inner.streams.keys().copied();
                        let gone: Vec<StreamId> = known.filter(|id| !ids.contains(id)).collect();
                        gone.into_iter().for_each(|id| inner.forget(id));
                    }
                }
            }
            self.update_has_republishing(&inner);
        }
        self.directory.changed(&changes);
        if let Some(revision) = access_revision {
            self.access_revision
                .send_if_modified(|known| std::mem::replace(known, revision) != revision);
        }
        self.revision.send_modify(|r| *r = Revision::new(r.get() + 1));
        if moved {
            self.addresses.send_modify(|times| *times += 1);
        }
    }
}
