//! The changes of the meta group's state, as they are passed to the observers that keep a view of it.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::machine::{MetaMachine, MetaOutcome};
use crate::model::{GroupId, StreamId};
use crate::wire::internal as pb;

/// A change of the meta group's state.
#[derive(Debug, Clone, PartialEq)]
pub enum MetaChange {
    Cluster(Arc<pb::ClusterRecord>),
    Node(Arc<pb::NodeRecord>),
    Group(Arc<pb::GroupRecord>),
    GroupForgotten(GroupId),
    /// Exactly these groups exist.
    Groups(BTreeSet<GroupId>),
    Stream(Arc<pb::StreamRecord>),
    StreamForgotten(StreamId),
    /// Exactly these streams exist.
    Streams(BTreeSet<StreamId>),
}

/// Receives every change of the meta group's state after it is applied, in order.
pub trait MetaObserver: Send + Sync + 'static {
    /// Called once at start with everything, then with each change. Must be quick and must not block.
    fn changed(&self, changes: &[MetaChange]);
}

/// Notifies the observer on behalf of whichever replica of the meta group runs here. A replica that starts over in the
/// place of another applies entries that the observer has already seen. These are not passed on: this node's view of
/// the cluster never goes back.
pub struct CatalogPublisher {
    observer: Arc<dyn MetaObserver>,
    published: Mutex<Published>,
}

#[derive(Default)]
struct Published {
    /// The index in the group's log up to which the observer has seen the catalog.
    upto: u64,
    /// The current replica has not reached that index yet.
    behind: bool,
}

impl CatalogPublisher {
    pub fn new(observer: Arc<dyn MetaObserver>) -> Self {
        Self {
            observer,
            published: Mutex::default(),
        }
    }

    /// Publishes a replica's whole catalog as of an entry, when the replica starts or has installed a snapshot.
    pub fn show(&self, meta: &MetaMachine, at: u64) {
        let mut published = self.published.lock();
        published.behind = at < published.upto;
        if !published.behind {
            published.upto = at;
            self.observer.changed(&whole_catalog(meta));
        }
    }

    /// Publishes the changes of an applied entry.
    pub fn changed(&self, meta: &MetaMachine, at: u64, changes: &[MetaChange]) {
        let mut published = self.published.lock();
        if at <= published.upto {
            return;
        }
        published.upto = at;
        match std::mem::take(&mut published.behind) {
            // The first entry that the observer has not seen: its view lacks whatever this replica skipped, so it gets
            // everything.
            true => self.observer.changed(&whole_catalog(meta)),
            false => self.observer.changed(changes),
        }
    }
}

/// The whole catalog as changes, including the lists of groups and streams, by which an observer drops what no longer exists.
fn whole_catalog(meta: &MetaMachine) -> Vec<MetaChange> {
    let cluster = meta.cluster().cloned().map(MetaChange::Cluster);
    let streams = meta.streams().filter_map(|s| StreamId::parse(&s.stream_id));
    cluster
        .into_iter()
        .chain(meta.nodes().cloned().map(MetaChange::Node))
        .chain(meta.groups().cloned().map(MetaChange::Group))
        .chain(meta.streams().cloned().map(MetaChange::Stream))
        .chain([groups_of(meta), MetaChange::Streams(streams.collect())])
        .collect()
}

fn groups_of(meta: &MetaMachine) -> MetaChange {
    MetaChange::Groups(meta.groups().map(|g| GroupId::new(g.group_id)).collect())
}

/// The changes made by a meta command, according to its outcome. Reporting too many does no harm.
pub(super) fn changes(meta: &MetaMachine, outcome: &MetaOutcome) -> Vec<MetaChange> {
    let mut out: Vec<MetaChange> = meta.cluster().cloned().map(MetaChange::Cluster).into_iter().collect();
    let stream = match outcome {
        MetaOutcome::Refused(_) | MetaOutcome::StreamExisted(_) => return Vec::new(),
        // With a new cluster version, streams wait for shards that they did not wait for before. Groups may have been lost with a
        // node, and streams with a rescue.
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
        // Lost groups without other shards were given successors, which are the newest groups.
        let newest = meta.groups().rev().take(stream.shards.len());
        out.extend(newest.cloned().map(MetaChange::Group));
        // Groups between which its shards were being moved may be gone, too.
        out.push(groups_of(meta));
    }
    // The stream that it has set aside has its former shards: they must not seem to be nobody's in between.
    let aside = stream.copy.as_ref().and_then(|copy| StreamId::parse(&copy.aside_id));
    let aside = aside.filter(|_| matches!(outcome, MetaOutcome::StreamCreated(_)));
    out.extend(aside.and_then(|id| meta.stream(id)).cloned().map(MetaChange::Stream));
    // A remembered answer contains the stream as it was then: use its current state.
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
