//! Which nodes can be reached, from the view of the meta group's leader.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::control::Control;
use crate::control::placement::LIVE_FOR_US;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::wire::internal as pb;

const LIVE_FOR: Duration = Duration::from_micros(LIVE_FOR_US);

/// When each node last answered.
#[derive(Debug, Default)]
pub struct Liveness {
    inner: Mutex<Inner>,
    /// This node's replica of the meta group, as announced by the meta group's leader; 0: not announced yet.
    own_meta: AtomicU64,
    /// The voters of the meta group when that was last announced.
    meta_voters: Mutex<Vec<u64>>,
}

#[derive(Debug, Default)]
struct Inner {
    seen: HashMap<NodeId, Instant>,
    /// The replicas that have ended, as each node has reported.
    ended: HashMap<NodeId, Vec<u64>>,
    leads_since: Option<Instant>,
}

impl Liveness {
    pub(super) fn seen(&self, node: NodeId, ended: &[u64]) {
        let mut inner = self.inner.lock();
        inner.seen.insert(node, Instant::now());
        inner.ended.insert(node, ended.to_vec());
    }

    /// Ids are assigned in ascending order, so an outdated leader cannot set an older one again.
    pub(super) fn set_own_meta(&self, replica: u64, voters: &[u64]) {
        let former = self.own_meta.fetch_max(replica, Ordering::AcqRel);
        if replica >= former && !voters.is_empty() {
            *self.meta_voters.lock() = voters.to_vec();
        }
    }

    /// Whether a former replica of the meta group on this node has lost its vote. It never gets it back: the catalog has assigned another
    /// one.
    pub(in crate::control) fn has_no_vote(&self, former: ReplicaId) -> bool {
        let voters = self.meta_voters.lock();
        former < self.own_meta() && !voters.is_empty() && !voters.contains(&former.get())
    }

    pub(in crate::control) fn own_meta(&self) -> ReplicaId {
        ReplicaId::new(self.own_meta.load(Ordering::Acquire))
    }

    pub(super) fn lead(&self, since: Instant) {
        self.inner.lock().leads_since = Some(since);
    }

    pub(super) fn follow(&self) {
        *self.inner.lock() = Inner::default();
    }
}

impl Control {
    /// Nodes on which nothing may be placed now, from the view of this node, which leads the meta group. A node with a
    /// broken connection counts as unreachable at once, a silent one after a while. A new leader has only the
    /// connections to go by.
    pub(in crate::control) fn unreachable_nodes(&self) -> Vec<u64> {
        let Some(peers) = &self.peers else { return Vec::new() };
        let links = peers.links();
        let up = |node: NodeId| links.iter().any(|link| link.node == node && link.up);
        let inner = self.liveness.inner.lock();
        let new = inner.leads_since.is_none_or(|since| since.elapsed() < LIVE_FOR);
        let heard = |node: NodeId| inner.seen.get(&node).is_some_and(|at| at.elapsed() <= LIVE_FOR);
        self.view
            .nodes()
            .iter()
            .filter(|node| node.state() != pb::NodeState::Removed)
            .map(|node| NodeId::new(node.node_id))
            .filter(|node| *node != self.facts.node && !(up(*node) && (new || heard(*node))))
            .map(NodeId::get)
            .collect()
    }

    /// Whether the replica of a group that the catalog places here is unrecoverable. Shards that it has are left when they are forgotten.
    pub(in crate::control) fn is_unrecoverable_here(&self, group: GroupId) -> bool {
        let record = self.view.group_record(group).filter(|_| self.view.feature_level() >= 2);
        let own = |replica: &&pb::ReplicaRecord| replica.node_id == self.facts.node.get();
        let own = record.as_ref().and_then(|record| record.replicas.iter().find(own));
        own.is_some_and(|own| self.groups.is_unrecoverable(group, ReplicaId::new(own.replica_id)))
    }

    /// Replicas that have ended and may never run again, from the same view: their groups get no new shards if they are too many.
    pub(in crate::control) fn ended_replicas(&self) -> Vec<u64> {
        // Older nodes do not know this field, and would place the shards elsewhere.
        if self.view.feature_level() < 2 {
            return Vec::new();
        }
        let mut ended: BTreeSet<u64> = self.never_run().into_iter().map(ReplicaId::get).collect();
        ended.extend(self.liveness.inner.lock().ended.values().flatten());
        ended.into_iter().collect()
    }
}
