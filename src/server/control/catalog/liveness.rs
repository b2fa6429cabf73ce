//! Tracks which nodes and replicas are available, as observed by the catalog leader.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;

use crate::local::LocalNode;
use crate::machine::placement::voters_of;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::placement::LIVENESS_TIMEOUT_US;
use crate::raft::Group;
use crate::raft::transport::PeerMethod;
use crate::wire::internal as pb;

/// Timeout for a ping.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_millis(1_000);
const LIVENESS_TIMEOUT: Duration = Duration::from_micros(LIVENESS_TIMEOUT_US);

/// State learned from the catalog leader's pings and from the responses to them.
pub(crate) struct Liveness {
    local: Arc<LocalNode>,
    inner: Mutex<Inner>,
    /// The id that the catalog leader has announced for this node's catalog replica, or 0 before the first
    /// announcement.
    own_meta: AtomicU64,
    /// The catalog's voters, as last announced in a ping from the catalog leader.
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
    pub fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            inner: Mutex::default(),
            own_meta: AtomicU64::new(0),
            meta_voters: Mutex::default(),
        }
    }

    pub fn record_response(&self, node: NodeId, ended: &[u64]) {
        let mut inner = self.inner.lock();
        inner.seen.insert(node, Instant::now());
        inner.failed_replicas.insert(node, ended.to_vec());
    }

    /// Records the id that the catalog leader has announced for this node's catalog replica. Replica ids only increase,
    /// so a stale leader cannot restore an older id.
    pub fn set_own_meta(&self, replica: u64, voters: &[u64]) {
        let former = self.own_meta.fetch_max(replica, Ordering::AcqRel);
        if replica >= former && !voters.is_empty() {
            *self.meta_voters.lock() = voters.to_vec();
        }
    }

    /// Returns true if this node's previous catalog replica is no longer a voter. It never becomes a voter again,
    /// because the catalog has assigned a replacement replica.
    pub fn has_no_vote(&self, former: ReplicaId) -> bool {
        let voters = self.meta_voters.lock();
        former < self.own_meta() && !voters.is_empty() && !voters.contains(&former.get())
    }

    pub fn own_meta(&self) -> ReplicaId {
        ReplicaId::new(self.own_meta.load(Ordering::Acquire))
    }

    pub fn lead(&self, since: Instant) {
        self.inner.lock().leads_since = Some(since);
    }

    pub fn follow(&self) {
        *self.inner.lock() = Inner::default();
    }

    /// Pings every node that has not been removed, and returns the responses that arrive within `timeout`.
    pub async fn ping_nodes(&self, shards: &[pb::ShardPlacement], timeout: Duration) -> Vec<(NodeId, pb::NodePong)> {
        let Some(peers) = &self.local.peers else {
            return Vec::new();
        };
        let mut nodes = self.local.view.nodes();
        nodes.retain(|node| node.state() != pb::NodeState::Removed);
        let members = self
            .local
            .meta()
            .ok()
            .filter(Group::is_leader)
            .map(|meta| meta.members());
        let voters = members
            .filter(|members| members.committed)
            .map(|members| members.voters);
        let voters: Vec<u64> = voters.into_iter().flatten().map(ReplicaId::get).collect();
        let pings = nodes.into_iter().map(|node| {
            let ping = pb::NodePing {
                shards: shards.to_vec(),
                meta_replica_id: node.meta_replica_id,
                meta_voters: voters.clone(),
                ..pb::NodePing::default()
            };
            let node = NodeId::new(node.node_id);
            async move {
                let ping = ping.encode_to_vec().into();
                let answer = peers.call(node, PeerMethod::NodePing, ping, timeout).await.ok()?;
                Some((node, pb::NodePong::decode(answer).ok()?))
            }
        });
        join_all(pings).await.into_iter().flatten().collect()
    }

    /// Returns true if the group's leader reports that a majority of the voters is caught up, not counting `replica`.
    pub async fn has_majority_without(&self, group: GroupId, replica: ReplicaId) -> bool {
        let Some(record) = self.local.view.group_record(group) else {
            return false;
        };
        let voters: BTreeSet<u64> = voters_of(&record).map(|voter| voter.replica_id).collect();
        let pongs = self.ping_nodes(&[], PING_TIMEOUT).await;
        let groups = pongs.into_iter().flat_map(|(_, pong)| pong.groups);
        let led = groups.filter(|pong| pong.group_id == group.get() && pong.leads);
        // Ignore a leader that has voters which the catalog does not list. That can happen after a rescue has rolled
        // the catalog back.
        let is_listed = |id: &u64| record.replicas.iter().any(|known| known.replica_id == *id);
        let led = led.filter(|pong| pong.voters.iter().all(is_listed));
        let complete = led.map(|pong| {
            let others = pong.current.iter().filter(|id| **id != replica.get());
            others.filter(|id| voters.contains(id)).count()
        });
        complete.max().is_some_and(|complete| complete * 2 > voters.len())
    }

    /// Returns the nodes that must not receive new replicas. Call this only on the catalog leader.
    ///
    /// A node is unreachable as soon as its connection breaks, or after `LIVENESS_TIMEOUT` without a ping response. A
    /// new leader has no ping history yet and uses only the connection state.
    pub fn unreachable_nodes(&self) -> Vec<u64> {
        let Some(peers) = &self.local.peers else {
            return Vec::new();
        };
        let links = peers.links();
        let up = |node: NodeId| links.iter().any(|link| link.node == node && link.up);
        let inner = self.inner.lock();
        let new = inner.leads_since.is_none_or(|since| since.elapsed() < LIVENESS_TIMEOUT);
        let responded = |node: NodeId| inner.seen.get(&node).is_some_and(|at| at.elapsed() <= LIVENESS_TIMEOUT);
        self.local
            .view
            .nodes()
            .iter()
            .filter(|node| node.state() != pb::NodeState::Removed)
            .map(|node| NodeId::new(node.node_id))
            .filter(|node| *node != self.local.facts.node && !(up(*node) && (new || responded(*node))))
            .map(NodeId::get)
            .collect()
    }

    /// Pings the nodes now, and records their responses.
    pub async fn refresh(&self) {
        for (node, pong) in self.ping_nodes(&[], PING_TIMEOUT).await {
            self.record_response(node, &pong.damaged);
        }
    }

    /// Returns the replicas that have failed and may never run again. A Raft group with too many failed replicas
    /// receives no new shards. Call this only on the catalog leader.
    pub fn failed_replica_ids(&self) -> Vec<u64> {
        let mut ended: BTreeSet<u64> = self
            .local
            .permanently_failed_replicas()
            .into_iter()
            .map(ReplicaId::get)
            .collect();
        ended.extend(self.inner.lock().failed_replicas.values().flatten());
        ended.into_iter().collect()
    }
}
