//! The node's view of the cluster's streams, which the meta group's apply keeps up to date. Every request reads it
//! first, so a look-up costs one short read lock and one clone of an `Arc`.

mod copies;
mod level;
mod stream;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::machine::meta::{SubjectIndex, activation_waits_for, is_updating, late_shards, shards_behind};
use crate::machine::placement::{ClusterShape, is_lost};
use crate::model::subject::Filter;
use crate::model::{GroupId, NodeId, ReplicaId, Revision, ShardId, StreamId};
use crate::raft::{MetaChange, MetaObserver};
use crate::wire::{internal as pb, v1};
pub use stream::{ShardPlace, StreamView};

/// A shard that is being moved from one group to another, as the catalog has it.
#[derive(Debug, Clone, PartialEq)]
pub struct ShardOnItsWay {
    pub stream: String,
    pub shard: ShardId,
    pub moving: pb::ShardMove,
}

/// A group and the nodes that have its replicas.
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
    /// The few streams with steps pending: those being created, and removed ones.
    unsettled: BTreeSet<StreamId>,
    /// Streams with shards that other streams may have to wait for.
    updating: BTreeSet<StreamId>,
    /// Streams that depend on others: copies, and those with sources.
    copies: BTreeSet<StreamId>,
    /// As the catalog has them.
    stream_records: HashMap<StreamId, Arc<pb::StreamRecord>>,
    /// The stream of each shard, and the group that owns it.
    owners: HashMap<ShardId, (StreamId, GroupId)>,
    moves: BTreeMap<ShardId, ShardOnItsWay>,
    /// Only streams that are not removed. Ordered, for listings.
    names: BTreeMap<(String, String), StreamId>,
    /// By namespace; also only of streams that are not removed.
    subjects: HashMap<String, SubjectIndex>,
}

fn filters(stream: &StreamView) -> impl Iterator<Item = Filter> {
    stream.spec.subjects.iter().filter_map(|text| Filter::parse(text).ok())
}

impl Inner {
    /// Whether a group can have a quorum again: not if it was lost with its nodes.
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
                    self.moves.insert(shard, ShardOnItsWay { stream, shard, moving });
                }
                None => drop(self.moves.remove(&shard)),
            }
        }
    }

    fn unindex_shards(&mut self, stream: &StreamView) {
        for place in &stream.shards {
            // It may have been set aside, under another stream.
            if self.owners.get(&place.shard).is_some_and(|(id, _)| *id == stream.id) {
                self.owners.remove(&place.shard);
                self.moves.remove(&place.shard);
            }
        }
    }

    fn unindex(&mut self, stream: &StreamView) {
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
        self.unsettled.remove(&id);
        self.updating.remove(&id);
        self.copies.remove(&id);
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
        self.names.insert(stream.key(), stream.id);
        let subjects = self.subjects.entry(stream.spec.namespace.clone()).or_default();
        filters(stream).for_each(|filter| subjects.insert(&filter, stream.id));
    }
}

/// The view. Written by the meta group's apply, read everywhere.
#[derive(Debug)]
pub struct View {
    inner: RwLock<Inner>,
    /// Streams changed since the reconciler last took them. Never more than there are streams.
    touched: Mutex<BTreeSet<StreamId>>,
    /// Raised by every change.
    revision: watch::Sender<Revision>,
    /// Raised when nodes come or go, or change their client addresses.
    addresses: watch::Sender<u64>,
    /// The highest feature level that another node has seen in force.
    level_elsewhere: std::sync::atomic::AtomicU32,
}

impl Default for View {
    fn default() -> Self {
        Self {
            inner: RwLock::default(),
            touched: Mutex::default(),
            revision: watch::Sender::new(Revision::new(0)),
            addresses: watch::Sender::new(0),
            level_elsewhere: 0.into(),
        }
    }
}

impl View {
    /// Wakes on every change.
    pub fn watch(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Wakes when nodes come or go, or change their client addresses. That is rare, so any number of sessions can wait
    /// for it.
    pub fn watch_addresses(&self) -> watch::Receiver<u64> {
        self.addresses.subscribe()
    }

    /// The cluster's own record, once it exists.
    pub fn cluster(&self) -> Option<pb::ClusterRecord> {
        self.inner.read().cluster.clone()
    }

    /// Every node.
    pub fn nodes(&self) -> Vec<pb::NodeRecord> {
        self.inner.read().nodes.values().cloned().collect()
    }

    /// Every group.
    pub fn groups(&self) -> Vec<GroupPlace> {
        self.inner.read().groups.values().cloned().collect()
    }

    /// One group.
    pub fn group(&self, group: GroupId) -> Option<GroupPlace> {
        self.inner.read().groups.get(&group).cloned()
    }

    /// A group as the catalog has it.
    pub fn group_record(&self, group: GroupId) -> Option<Arc<pb::GroupRecord>> {
        self.inner.read().group_records.get(&group).cloned()
    }

    /// Every group as the catalog has it.
    pub fn group_records(&self) -> Vec<Arc<pb::GroupRecord>> {
        self.inner.read().group_records.values().cloned().collect()
    }

    /// A node.
    pub fn node(&self, node: NodeId) -> Option<pb::NodeRecord> {
        self.inner.read().nodes.get(&node).cloned()
    }

    /// A node's address for clients; `None`: not known.
    pub fn client_address(&self, node: NodeId) -> Option<String> {
        let inner = self.inner.read();
        let record = inner.nodes.get(&node)?;
        Some(record.client_address.clone()).filter(|address| !address.is_empty())
    }

    /// The node that hosts a replica of the meta group.
    pub fn meta_node(&self, replica: ReplicaId) -> Option<NodeId> {
        let inner = self.inner.read();
        let mut nodes = inner.nodes.iter();
        nodes
            .find(|(_, node)| node.meta_replica_id == replica.get())
            .map(|(id, _)| *id)
    }

    /// The group that owns a shard; `None`: the shard belongs to no stream.
    pub fn owner_of(&self, shard: ShardId) -> Option<GroupId> {
        self.inner.read().owners.get(&shard).map(|(_, group)| *group)
    }

    /// Whether a shard belongs to a stream that is not removed.
    pub fn is_in_use(&self, shard: ShardId) -> bool {
        let inner = self.inner.read();
        let stream = inner
            .owners
            .get(&shard)
            .and_then(|(stream, _)| inner.streams.get(stream));
        stream.is_some_and(|stream| stream.state != v1::StreamState::Removed)
    }

    /// The revision of the settings that a shard should have; `None`: no stream names it.
    pub fn revision_of(&self, shard: ShardId) -> Option<Revision> {
        let inner = self.inner.read();
        let (stream, _) = inner.owners.get(&shard)?;
        inner.streams.get(stream).map(|stream| stream.revision)
    }

    /// The shards that are being moved from or to a group. Ascending.
    pub fn moves_of(&self, group: GroupId) -> Vec<ShardOnItsWay> {
        let touches = |on: &&ShardOnItsWay| [on.moving.from_group, on.moving.to_group].contains(&group.get());
        self.inner.read().moves.values().filter(touches).cloned().collect()
    }

    /// All shards that are being moved. Ascending.
    pub fn moves(&self) -> Vec<ShardOnItsWay> {
        self.inner.read().moves.values().cloned().collect()
    }

    /// The cluster as the planner needs it; every node counts as live. `None`: there is no cluster yet.
    pub fn shape(&self) -> Option<ClusterShape> {
        let inner = self.inner.read();
        Some(ClusterShape::of(
            inner.cluster.as_ref()?,
            inner.nodes.values(),
            inner.group_records.values().map(|group| &**group),
            inner.stream_records.values().map(|stream| &**stream),
        ))
    }

    /// A stream that is not removed, by name.
    pub fn stream(&self, namespace: &str, name: &str) -> Option<Arc<StreamView>> {
        let inner = self.inner.read();
        let id = inner.names.get(&(namespace.to_owned(), name.to_owned()))?;
        inner.streams.get(id).cloned()
    }

    /// A stream by id, removed or not.
    pub fn stream_by_id(&self, id: StreamId) -> Option<Arc<StreamView>> {
        self.inner.read().streams.get(&id).cloned()
    }

    /// The stream that has a subject; there is at most one in a namespace.
    pub fn stream_by_subject(&self, namespace: &str, subject: &str) -> Option<Arc<StreamView>> {
        let inner = self.inner.read();
        let owner = inner.subjects.get(namespace)?.owner_of(subject)?;
        inner.streams.get(&owner).cloned()
    }

    /// Streams of a namespace in order of name, beginning after `after`.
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

    /// Streams that are not removed, in order of namespace and name, starting with this one: as many as needed until
    /// those after the first have more than `shards` shards.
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

    /// How many streams are not removed.
    pub fn live_streams(&self) -> usize {
        self.inner.read().names.len()
    }

    /// Every stream, removed ones too.
    pub fn all_streams(&self) -> Vec<Arc<StreamView>> {
        self.inner.read().streams.values().cloned().collect()
    }

    /// Streams that are being created, and removed ones.
    pub fn unsettled(&self) -> Vec<Arc<StreamView>> {
        let inner = self.inner.read();
        let ids = inner.unsettled.iter();
        ids.filter_map(|id| inner.streams.get(id).cloned()).collect()
    }

    /// Whether some shard has yet to apply that its stream was removed, was restored, or lost subjects.
    pub fn is_updating(&self, stream: StreamId) -> bool {
        self.inner.read().updating.contains(&stream)
    }

    /// The shards of a stream that still remove what its settings keep by now, as far as this view knows.
    pub fn shards_behind(&self, stream: StreamId) -> Vec<u32> {
        let inner = self.inner.read();
        let record = inner.stream_records.get(&stream);
        let behind = record.into_iter().flat_map(|record| shards_behind(record));
        // A shard that was lost with its nodes never applies anything.
        let behind = behind.filter(|place| inner.can_apply(GroupId::new(place.group_id)));
        behind.map(|place| place.index).collect()
    }

    /// The shards of a removed stream that may still take messages: they have not applied the removal, and their group was not
    /// lost with its nodes.
    pub fn shards_still_open(&self, stream: StreamId) -> Vec<u32> {
        let inner = self.inner.read();
        let Some(record) = inner.stream_records.get(&stream) else {
            return Vec::new();
        };
        let late = late_shards(record).filter(|place| inner.can_apply(GroupId::new(place.group_id)));
        late.map(|place| place.index).collect()
    }

    /// What a stream must wait for before it can become active; `None`: nothing that the catalog knows.
    pub fn activation_waits_for(&self, stream: StreamId) -> Option<String> {
        let inner = self.inner.read();
        let updating = inner.updating.iter().filter_map(|id| inner.stream_records.get(id));
        activation_waits_for(inner.stream_records.get(&stream)?, updating, |group| {
            inner.can_apply(group)
        })
    }

    /// Streams changed since the last call. For the reconciler alone.
    pub(super) fn take_touched(&self) -> BTreeSet<StreamId> {
        std::mem::take(&mut *self.touched.lock())
    }

    /// Those of these shards that belong to no stream.
    pub fn unknown_of(&self, shards: impl IntoIterator<Item = ShardId>) -> Vec<ShardId> {
        let inner = self.inner.read();
        let unknown = |shard: &ShardId| !inner.owners.contains_key(shard);
        shards.into_iter().filter(unknown).collect()
    }
}

impl MetaObserver for View {
    fn changed(&self, changes: &[MetaChange]) {
        let mut moved = false;
        {
            let mut inner = self.inner.write();
            for change in changes {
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
                        inner.group_records.insert(place.group, record.clone());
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
                            // Only validated records are proposed, so one that does not compile is damaged.
                            tracing::error!(stream = %record.stream_id, error = %e, "a stream record cannot be used");
                        }
                        Ok(mut stream) => {
                            // A stream that was removed and restored is readable again.
                            if let Some(known) = inner.streams.get(&stream.id) {
                                let shards = |stream: &StreamView| stream.shards.first().map(|place| place.shard);
                                match shards(known) == shards(&stream) {
                                    true if !known.removal.is_cancelled() => stream.removal = known.removal.clone(),
                                    true => {}
                                    // Its former shards were set aside.
                                    false => known.removal.cancel(),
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
                                v1::StreamState::Active => inner.unsettled.remove(&stream.id),
                                v1::StreamState::Creating | v1::StreamState::Removed | v1::StreamState::Unspecified => {
                                    inner.unsettled.insert(stream.id)
                                }
                            };
                            match is_updating(record) {
                                true => inner.updating.insert(stream.id),
                                false => inner.updating.remove(&stream.id),
                            };
                            match stream.copy.is_some() || !stream.spec.sources.is_empty() {
                                true => inner.copies.insert(stream.id),
                                false => inner.copies.remove(&stream.id),
                            };
                            self.touched.lock().insert(stream.id);
                            inner.stream_records.insert(stream.id, record.clone());
                            if let Some(old) = inner.streams.insert(stream.id, stream.clone()) {
                                inner.unindex(&old);
                                // A mirror that is created again has the same id, and other shards.
                                inner.unindex_shards(&old);
                            }
                            inner.index_shards(record);
                            inner.index(&stream);
                        }
                    },
                    MetaChange::StreamForgotten(id) => inner.forget(*id),
                    MetaChange::Streams(ids) => {
                        let known = inner.streams.keys().copied();
                        let gone: Vec<StreamId> = known.filter(|id| !ids.contains(id)).collect();
                        gone.into_iter().for_each(|id| inner.forget(id));
                    }
                }
            }
        }
        self.revision.send_modify(|r| *r = Revision::new(r.get() + 1));
        if moved {
            self.addresses.send_modify(|times| *times += 1);
        }
    }
}
