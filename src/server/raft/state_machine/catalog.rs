//! Notifies observers of changes to the catalog (the state of the metadata Raft group).

use std::collections::BTreeSet;
use std::sync::Arc;

use mainstem_protocol::wire::successor::predecessor_id;
use parking_lot::Mutex;

use crate::machine::meta::{AccessView, AuditQueue, StoredDirectory};
use crate::machine::{MetaMachine, MetaOutcome};
use crate::model::{GroupId, StreamId};
use crate::wire::internal as pb;

/// A change to the catalog.
#[derive(Debug, Clone, PartialEq)]
pub enum MetaChange {
    Cluster(Arc<pb::ClusterRecord>),
    Node(Arc<pb::NodeRecord>),
    Group(Arc<pb::GroupRecord>),
    GroupForgotten(GroupId),
    /// The complete set of existing groups.
    Groups(BTreeSet<GroupId>),
    Stream(Arc<pb::StreamRecord>),
    StreamForgotten(StreamId),
    /// The complete set of existing streams.
    Streams(BTreeSet<StreamId>),
    /// The complete access rules.
    Access(Arc<AccessView>),
    /// The complete queue of audit events.
    Audit(Arc<AuditQueue>),
    /// The complete directory of shared names.
    Directory(Arc<StoredDirectory>),
}

/// Receives every catalog change, in order, after it has been applied.
pub trait MetaObserver: Send + Sync + 'static {
    /// Called once at startup with the whole catalog, then with each change. Must return quickly and must not block.
    fn changed(&self, changes: &[MetaChange]);
}

/// Forwards changes from the local catalog replica to the observer.
///
/// A replica that replaces an earlier one on this node replays entries that the observer has already seen. Those
/// entries are skipped, so the node's view of the cluster never moves backwards.
pub struct CatalogPublisher {
    observer: Arc<dyn MetaObserver>,
    published: Mutex<Published>,
}

#[derive(Default)]
struct Published {
    /// Log index up to which the observer has seen the catalog.
    index: u64,
    /// Whether the local catalog replica is still replaying entries that the observer has seen.
    behind: bool,
}

impl CatalogPublisher {
    pub fn new(observer: Arc<dyn MetaObserver>) -> Self {
        Self {
            observer,
            published: Mutex::default(),
        }
    }

    /// Publishes the whole catalog as of log index `at`. Called when a replica starts or installs a snapshot.
    pub fn publish_all(&self, meta: &MetaMachine, at: u64) {
        let mut published = self.published.lock();
        published.behind = at < published.index;
        if !published.behind {
            published.index = at;
            self.observer.changed(&whole_catalog(meta));
        }
    }

    /// Publishes the changes of an applied entry.
    pub fn publish_changes(&self, meta: &MetaMachine, at: u64, changes: &[MetaChange]) {
        let mut published = self.published.lock();
        if at <= published.index {
            return;
        }
        published.index = at;
        if std::mem::take(&mut published.behind) {
            // This is the first entry that the observer has not seen. The replica may have skipped changes to get here,
            // so send the whole catalog.
            self.observer.changed(&whole_catalog(meta));
        } else {
            self.observer.changed(changes);
        }
    }
}

/// Returns the whole catalog as changes. The lists of groups and streams let an observer drop deleted records.
fn whole_catalog(meta: &MetaMachine) -> Vec<MetaChange> {
    let cluster = meta.cluster().cloned().map(MetaChange::Cluster);
    let streams = meta.streams().filter_map(|s| StreamId::parse(&s.stream_id));
    cluster
        .into_iter()
        .chain(meta.nodes().cloned().map(MetaChange::Node))
        .chain(meta.groups().cloned().map(MetaChange::Group))
        .chain(meta.streams().cloned().map(MetaChange::Stream))
        .chain([groups_of(meta), MetaChange::Streams(streams.collect())])
        .chain(snapshots_of(meta))
        .collect()
}

fn snapshots_of(meta: &MetaMachine) -> [MetaChange; 3] {
    [
        MetaChange::Access(meta.access().clone()),
        MetaChange::Audit(meta.audit().clone()),
        MetaChange::Directory(meta.directory().clone()),
    ]
}

fn groups_of(meta: &MetaMachine) -> MetaChange {
    MetaChange::Groups(meta.groups().map(|g| GroupId::new(g.group_id)).collect())
}

/// Returns the catalog records that a command may have changed, given the command's outcome. Reporting an unchanged
/// record is harmless.
pub(crate) fn changes(meta: &MetaMachine, outcome: &MetaOutcome) -> Vec<MetaChange> {
    let mut out: Vec<MetaChange> = meta.cluster().cloned().map(MetaChange::Cluster).into_iter().collect();
    // Any command may have queued an audit event.
    out.extend(snapshots_of(meta));
    let stream = match outcome {
        MetaOutcome::AccessChanged(_) => return out,
        MetaOutcome::Rejected(_) | MetaOutcome::StreamExisted(_) => return Vec::new(),
        // These outcomes can affect any record. A new cluster version changes which shards a stream must wait for
        // before it becomes active. Removing a node can cause the loss of groups, and a rescue can cause the loss of
        // streams.
        MetaOutcome::ClusterInitialised { .. }
        | MetaOutcome::NodeRegistered { .. }
        | MetaOutcome::NodeChanged(_)
        | MetaOutcome::ClusterChanged(_) => return whole_catalog(meta),
        MetaOutcome::GroupChanged(group) => {
            let id = GroupId::new(group.group_id);
            out.push(group_change(meta, id));
            return out;
        }
        MetaOutcome::ShardMoved { stream, from, to } => {
            out.extend([*from, *to].map(|id| group_change(meta, id)));
            stream
        }
        MetaOutcome::ShardMoving(stream)
        | MetaOutcome::StreamCreated(stream)
        | MetaOutcome::StreamActivated(stream)
        | MetaOutcome::StreamUpdated(stream)
        | MetaOutcome::StreamRemoved(stream)
        | MetaOutcome::StreamUndeleted(stream)
        | MetaOutcome::StreamDoomed(stream)
        | MetaOutcome::StreamForgotten(stream) => stream,
    };
    for shard in &stream.shards {
        let moving = shard.moving.iter().flat_map(|m| [m.from_group, m.to_group]);
        for id in moving.chain([shard.group_id]) {
            out.push(group_change(meta, GroupId::new(id)));
        }
    }
    if matches!(outcome, MetaOutcome::StreamForgotten(_)) {
        // If a lost group held only this stream's shards, it has now been replaced by a new group. Report the newest
        // groups, which include those replacements.
        let newest = meta.groups().rev().take(stream.shards.len());
        out.extend(newest.cloned().map(MetaChange::Group));
        // The source and target groups of the stream's shard moves may have been removed too.
        out.push(groups_of(meta));
    }
    // Creating a mirror may have quarantined an existing stream, which keeps its shards. Report the quarantined stream
    // together with the new one, so that those shards never appear orphaned.
    if matches!(outcome, MetaOutcome::StreamCreated(_)) {
        let quarantined = stream.copy.as_ref().and_then(|copy| StreamId::parse(&copy.aside_id));
        out.extend(
            quarantined
                .and_then(|id| meta.stream(id))
                .cloned()
                .map(MetaChange::Stream),
        );
    }
    // An unfinished successor may have exchanged subjects with its predecessor.
    let predecessor = stream.spec.as_ref().and_then(predecessor_id).and_then(StreamId::parse);
    out.extend(
        predecessor
            .and_then(|id| meta.stream(id))
            .cloned()
            .map(MetaChange::Stream),
    );
    // A cached outcome of a retried request holds an old version of the stream, so look up the current one.
    if let Some(id) = StreamId::parse(&stream.stream_id) {
        out.push(match meta.stream(id) {
            Some(now) => MetaChange::Stream(now.clone()),
            None => MetaChange::StreamForgotten(id),
        });
    }
    out
}

fn group_change(meta: &MetaMachine, id: GroupId) -> MetaChange {
    match meta.group(id) {
        Some(group) => MetaChange::Group(group.clone()),
        None => MetaChange::GroupForgotten(id),
    }
}
