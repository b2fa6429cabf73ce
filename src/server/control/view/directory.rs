//! Finds the linked cluster that has a stream name or a subject, and lists this cluster's streams for the others.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

use super::View;
use crate::machine::meta::{IndexedListing, Listing, StoredDirectory, accepts_publishes};
use crate::model::StreamId;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::raft::MetaChange;
use crate::wire::internal::{CopyRole, DirectoryEntry};
use crate::wire::{internal as pb, v1};

/// A stream that a linked cluster writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteStream {
    pub cluster: Arc<str>,
    pub name: Arc<str>,
    /// Both clusters share names.
    pub shared: bool,
}

/// A stream in the directory.
#[derive(Debug, Clone)]
pub struct ListedStream {
    pub cluster: Arc<str>,
    pub entry: Arc<DirectoryEntry>,
    /// Both clusters share names.
    pub shared: bool,
}

impl ListedStream {
    /// Selects the stream that a name or subject refers to, or returns `None` if that is ambiguous. Clusters that share
    /// names take precedence. Among the copies of one stream, the latest writer is selected.
    pub fn select(found: &[Self]) -> Option<&Self> {
        let best = found
            .iter()
            .max_by_key(|stream| (stream.shared, stream.entry.epoch, !stream.entry.failing_over))?;
        let id = &best.entry.stream_id;
        let is_copy = |other: &Self| other.cluster == best.cluster || (!id.is_empty() && other.entry.stream_id == *id);
        let is_unique = found.iter().all(|other| other.shared != best.shared || is_copy(other));
        is_unique.then_some(best)
    }

    pub fn to_remote(&self) -> RemoteStream {
        RemoteStream {
            cluster: self.cluster.clone(),
            name: self.entry.name.as_str().into(),
            shared: self.shared,
        }
    }
}

#[derive(Debug, Default)]
struct Linked {
    /// The listing that this node last received.
    received: Listing,
    /// The stored listing if the link shares names, and otherwise the received one.
    index: IndexedListing,
    shared: bool,
}

#[derive(Debug, Default)]
struct State {
    own: Listing,
    own_by_id: HashMap<StreamId, Arc<DirectoryEntry>>,
    /// The clusters with which this cluster has chosen to share names.
    sharing: Vec<String>,
    stored: Arc<StoredDirectory>,
    linked: BTreeMap<Arc<str>, Linked>,
}

fn is_restoring(record: &pb::StreamRecord) -> bool {
    record.copy.as_ref().is_some_and(|copy| copy.restoring)
}

/// Returns the entry of a stream whose name belongs to this cluster. During a planned failover, it belongs to both
/// clusters, so that a third cluster never considers it free.
fn entry_of(record: &pb::StreamRecord) -> Option<DirectoryEntry> {
    let (spec, copy) = (record.spec.as_ref()?, record.copy.as_ref());
    let failing_over = copy.is_some_and(|copy| {
        copy.role() == CopyRole::HandingOver || (copy.role() == CopyRole::Mirror && copy.hand_over != 0)
    });
    let is_own = accepts_publishes(copy) || failing_over || is_restoring(record);
    if !is_own || record.state() == v1::StreamState::Removed || spec.namespace == SYSTEM_NAMESPACE {
        return None;
    }
    let entry = DirectoryEntry {
        namespace: spec.namespace.clone(),
        name: spec.name.clone(),
        stream_id: record.stream_id.clone(),
        subjects: spec.subjects.clone(),
        epoch: copy
            .and_then(|copy| copy.epoch.as_ref())
            .map_or(0, |epoch| epoch.number),
        failing_over,
        shared_with: record.shared_with.clone(),
        digest: 0,
        settings_revision: None,
    };
    Some(entry.with_digest())
}

impl State {
    fn forget(&mut self, id: StreamId) {
        if let Some(entry) = self.own_by_id.remove(&id) {
            self.own.remove(&entry);
        }
    }

    fn set_stream(&mut self, record: &pb::StreamRecord) {
        let Some(id) = StreamId::parse(&record.stream_id) else {
            return;
        };
        self.forget(id);
        if record.state() == v1::StreamState::Active
            && !is_restoring(record)
            && let Some(entry) = entry_of(record).map(Arc::new)
        {
            self.own.insert(entry.clone());
            self.own_by_id.insert(id, entry);
        }
    }

    fn set_links(&mut self, record: &pb::ClusterRecord) {
        self.sharing = record.sharing_names();
        self.linked
            .retain(|name, _| record.remotes.iter().any(|remote| remote.name == **name));
        for remote in &record.remotes {
            self.linked.entry(remote.name.as_str().into()).or_default();
        }
    }

    fn update_indexes(&mut self) {
        for (cluster, linked) in &mut self.linked {
            let is_chosen = self.sharing.iter().any(|name| **name == **cluster);
            let stored = self.stored.clusters.get(&**cluster);
            let stored = stored.filter(|stored| stored.link.shared && is_chosen);
            linked.shared = stored.is_some();
            let listing = stored.map_or(&linked.received, |stored| &stored.listing);
            if listing.digest() != linked.index.listing().digest() {
                linked.index.set(listing.clone());
            }
        }
    }
}

/// This node's directory. It has its own lock, so requests for local streams never wait for it.
#[derive(Debug, Default)]
pub struct Directory(RwLock<State>);

impl Directory {
    pub(super) fn changed(&self, changes: &[MetaChange]) {
        let mut state = self.0.write();
        for change in changes {
            match change {
                MetaChange::Cluster(record) => state.set_links(record),
                MetaChange::Directory(stored) => state.stored = stored.clone(),
                MetaChange::Stream(record) => state.set_stream(record),
                MetaChange::StreamForgotten(id) => state.forget(*id),
                MetaChange::Streams(ids) => {
                    let gone: Vec<_> = state.own_by_id.keys().copied().filter(|id| !ids.contains(id)).collect();
                    gone.into_iter().for_each(|id| state.forget(id));
                }
                MetaChange::Node(_)
                | MetaChange::Group(_)
                | MetaChange::GroupForgotten(_)
                | MetaChange::Groups(_)
                | MetaChange::Access(_)
                | MetaChange::Audit(_) => {}
            }
        }
        state.update_indexes();
    }

    /// Records the listing that this node has received from a linked cluster.
    pub fn set_received(&self, cluster: &str, listing: Listing) {
        let mut state = self.0.write();
        if let Some(linked) = state.linked.get_mut(cluster) {
            linked.received = listing;
        }
        state.update_indexes();
    }

    /// Returns the streams that this cluster lists for other clusters.
    pub fn own(&self) -> Listing {
        self.0.read().own.clone()
    }

    pub fn stored(&self) -> Arc<StoredDirectory> {
        self.0.read().stored.clone()
    }

    /// Returns the clusters with which this cluster has chosen to share names, whatever they have chosen.
    pub fn offered_to(&self) -> Vec<String> {
        self.0.read().sharing.clone()
    }

    pub fn is_offered_to(&self, cluster: &str) -> bool {
        self.0.read().sharing.iter().any(|name| name == cluster)
    }

    /// Returns true if both this cluster and `cluster` share names, as of their last contact.
    pub fn is_shared_with(&self, cluster: &str) -> bool {
        self.0.read().linked.get(cluster).is_some_and(|linked| linked.shared)
    }

    /// Runs a lookup in the listing of each linked cluster.
    pub fn search(&self, lookup: impl Fn(&IndexedListing) -> Option<&Arc<DirectoryEntry>>) -> Vec<ListedStream> {
        let state = self.0.read();
        let found = state.linked.iter().filter_map(|(cluster, linked)| {
            Some(ListedStream {
                entry: lookup(&linked.index)?.clone(),
                cluster: cluster.clone(),
                shared: linked.shared,
            })
        });
        found.collect()
    }

    pub fn by_name(&self, namespace: &str, name: &str) -> Vec<ListedStream> {
        self.search(|index| index.listing().get(namespace, name))
    }

    pub fn by_subject(&self, namespace: &str, subject: &str) -> Vec<ListedStream> {
        self.search(|index| index.by_subject(namespace, subject))
    }
}

impl View {
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Waits until the catalog lists a stream of a cluster that shares names. Returns false after the timeout.
    pub async fn await_listed(&self, cluster: &str, stream: &DirectoryEntry, timeout: Duration) -> bool {
        let is_listed = || {
            let found = self.directory.by_name(&stream.namespace, &stream.name);
            let mut shared = found.iter().filter(|other| other.shared);
            shared.any(|other| *other.cluster == *cluster && other.entry.stream_id == stream.stream_id)
        };
        let mut changes = self.watch();
        let listed = async { while !is_listed() && changes.changed().await.is_ok() {} };
        tokio::time::timeout(timeout, listed).await.is_ok()
    }

    /// Checks whether this cluster has or claims the name or a subject of a stream that a linked cluster declares.
    pub fn check_declaration(&self, wanted: &DirectoryEntry) -> pb::DeclareResponse {
        // Read the claims first, because a claim is released after its stream is created.
        let stored = self.directory.stored();
        let mut response = pb::DeclareResponse {
            shares: true,
            ..pb::DeclareResponse::default()
        };
        match self.conflicting_stream(wanted) {
            Some(record) if record.state() == v1::StreamState::Creating => response.pending = true,
            Some(record) => {
                response.conflict = entry_of(&record);
                response.restoring = is_restoring(&record);
            }
            None => response.pending = stored.claims.values().any(|claim| claim.conflicts_with(wanted)),
        }
        response
    }

    fn conflicting_stream(&self, wanted: &DirectoryEntry) -> Option<Arc<pb::StreamRecord>> {
        let inner = self.inner.read();
        let conflicting = |id: &StreamId| {
            let record = inner.stream_records.get(id)?;
            entry_of(record)?.conflicts_with(wanted).then(|| record.clone())
        };
        let named = inner.names.get(&(wanted.namespace.clone(), wanted.name.clone()));
        if let Some(record) = named.and_then(conflicting) {
            return Some(record);
        }
        let index = inner.subjects.get(&wanted.namespace)?;
        let first = wanted
            .filters()
            .find_map(|filter| index.find_overlap(&filter, named.copied()))?;
        // The index also contains mirrors, which do not count. If it returns one, scan the streams.
        conflicting(&first).or_else(|| inner.names.values().find_map(conflicting))
    }
}
