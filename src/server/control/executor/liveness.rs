//! Tracks which nodes and replicas are available, as observed by the catalog leader.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::control::Control;
use crate::control::placement::LIVENESS_TIMEOUT_US;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::wire::internal as pb;

const LIVENESS_TIMEOUT: Duration = Duration::from_micros(LIVENESS_TIMEOUT_US);

/// State learned from the catalog leader's pings and from the responses to them.
#[derive(Debug, Default)]
pub struct Liveness {
    inner: Mutex<Inner>,
    /// This node's catalog replica id as announced by the catalog leader, or 0 before the first announcement.
    own_meta: AtomicU64,
    /// The catalog's voters in the latest announcement.
    meta_voters: Mutex<Vec<u64>>,
}

#[derive(Debug, Default)]
struct Inner {
    seen: HashMap<NodeId, Instant>,
    /// The failed replicas that each node has reported.
    failed_replicas: HashMap<NodeId, Vec<u64>>,
    leads_since: Option<Instant>,
}

impl Liveness {
    pub(super) fn record_response(&self, node: NodeId, ended: &[u64]) {
        let mut inner = self.inner.lock();
        inner.seen.insert(node, Instant::now());
        inner.failed_replicas.insert(node, ended.to_vec());
    }

    /// Records the catalog leader's announcement. Replica ids only increase, so a stale leader cannot restore an older
    /// one.
    pub(super) fn set_own_meta(&self, replica: u64, voters: &[u64]) {
        let former = self.own_meta.fetch_max(replica, Ordering::AcqRel);
        if replica >= former && !voters.is_empty() {
            *self.meta_voters.lock() = voters.to_vec();
        }
    }

    /// Returns true if this node's previous catalog replica is no longer a voter. That is permanent, because the
    /// catalog has assigned a replacement.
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
    /// Returns the nodes that must not receive new replicas. Call this only on the catalog leader.
    ///
    /// A node is unreachable as soon as its connection breaks, or after `LIVENESS_TIMEOUT` without a ping response. A
    /// new leader has no ping history yet and uses only the connection state.
    pub(in crate::control) fn unreachable_nodes(&self) -> Vec<u64> {
        let Some(peers) = &self.peers else { return Vec::new() };
        let links = peers.links();
        let up = |node: NodeId| links.iter().any(|link| link.node == node && link.up);
        let inner = self.liveness.inner.lock();
        let new = inner.leads_since.is_none_or(|since| since.elapsed() < LIVENESS_TIMEOUT);
        let responded = |node: NodeId| inner.seen.get(&node).is_some_and(|at| at.elapsed() <= LIVENESS_TIMEOUT);
        self.view
            .nodes()
            .iter()
            .filter(|node| node.state() != pb::NodeState::Removed)
            .map(|node| NodeId::new(node.node_id))
            .filter(|node| *node != self.facts.node && !(up(*node) && (new || responded(*node))))
            .map(NodeId::get)
            .collect()
    }

    /// Returns true if the local replica of the group is unrecoverable. Its shards are left on disk when their stream
    /// is deleted.
    pub(in crate::control) fn is_unrecoverable_here(&self, group: GroupId) -> bool {
        let record = self.view.group_record(group).filter(|_| self.view.feature_level() >= 2);
        let own = |replica: &&pb::ReplicaRecord| replica.node_id == self.facts.node.get();
        let own = record.as_ref().and_then(|record| record.replicas.iter().find(own));
        own.is_some_and(|own| self.groups.is_unrecoverable(group, ReplicaId::new(own.replica_id)))
    }

    /// Returns the replicas that have failed and may never run again. A group with too many of them receives no new
    /// shards. Call this only on the catalog leader.
    pub(in crate::control) fn failed_replica_ids(&self) -> Vec<u64> {
        // Older nodes ignore this field and would compute a different placement.
        if self.view.feature_level() < 2 {
            return Vec::new();
        }
        let mut ended: BTreeSet<u64> = self
            .permanently_failed_replicas()
            .into_iter()
            .map(ReplicaId::get)
            .collect();
        ended.extend(self.liveness.inner.lock().failed_replicas.values().flatten());
        ended.into_iter().collect()
    }
}
