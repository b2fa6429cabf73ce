//! Locates the leader and replicas of a Raft group. Uses the local replica if there is one, and leader hints from other
//! nodes otherwise.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::error::{Reachability, ReadError};
use crate::base::Backoff;
use crate::base::RetryClass;
use crate::control::view::View;
use crate::machine::placement::voters_of;
use crate::model::{GroupId, NodeId, ReplicaId, ShardId};
use crate::raft::transport::{PeerMethod, Peers};
use crate::raft::{BarrierError, Group, Groups};
use crate::wire::internal as pb;

/// A local replica that has had no leader for this long may be partitioned, so other nodes are tried.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(1);
/// A leader is considered to have lost its quorum after this long without a response from a majority.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// The shorter timeout that applies if too few voters are connected to form a quorum.
const DISCONNECTED_QUORUM_TIMEOUT: Duration = Duration::from_millis(300);
/// Total time that a read spends looking for a node that can serve it.
pub const READ_TIMEOUT: Duration = Duration::from_secs(6);
/// The shorter time that applies if the group has no quorum.
const NO_QUORUM_READ_TIMEOUT: Duration = Duration::from_secs(4);
/// Time that a read waits for one node before it tries the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between two attempts of a read.
pub(super) const READ_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The first delay of a search for a leader. A leadership transfer takes a few milliseconds.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(2);

pub(super) fn leader_backoff() -> Backoff {
    Backoff::new(LEADER_RETRY_DELAY, READ_RETRY_DELAY)
}

/// The location of a group's leader.
pub(super) enum Route {
    /// The local replica is the leader, or the only replica.
    Local(Group),
    /// The given node is the leader, or is likely to know the leader.
    Remote(NodeId),
    /// No leader is known.
    NoLeader,
}

/// The replicas that may serve a peer request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Leader,
    AnyReplica,
}

/// A decoded response from a peer.
pub(super) enum Reply<T> {
    Served(T),
    Redirect(pb::RelayElsewhere),
    /// The response could not be decoded.
    Malformed,
}

/// Finds leaders and replicas.
pub(super) struct Router {
    pub groups: Arc<Groups>,
    pub view: Arc<View>,
    pub peers: Option<Peers>,
    /// Leader hints: the last reported leader of each group that has no local replica.
    hints: Mutex<HashMap<GroupId, NodeId>>,
    round_robin: AtomicUsize,
}

/// Interval at which a leader under disk backpressure checks whether it can continue.
pub(super) const DISK_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Router {
    /// Returns `true` if the group's leader is local and must not accept more entries until its disk has caught up.
    pub fn waits_for_disk(&self, group: GroupId) -> bool {
        self.groups.check(group, Group::is_disk_backlogged) && matches!(self.route(group), Route::Local(_))
    }

    pub fn new(groups: Arc<Groups>, view: Arc<View>, peers: Option<Peers>) -> Self {
        Self {
            groups,
            view,
            peers,
            hints: Mutex::default(),
            round_robin: AtomicUsize::new(0),
        }
    }

    /// Returns `true` if this node has no peers, in which case every replica is local and is the leader.
    pub fn is_standalone(&self) -> bool {
        self.peers.is_none()
    }

    /// Returns the node that hosts a replica.
    pub fn node_of(&self, group: GroupId, replica: ReplicaId) -> Option<NodeId> {
        let place = self.view.group(group)?;
        let found = place.replicas.iter().find(|(r, _)| *r == replica);
        found
            .map(|(_, node)| *node)
            .or_else(|| self.peers.as_ref()?.map().node_of(replica))
    }

    /// Returns the other nodes that host a replica of the group.
    pub fn other_nodes(&self, group: GroupId) -> Vec<NodeId> {
        // Without peers, every replica is local.
        let Some(own) = self.peers.as_ref().map(Peers::node) else {
            return Vec::new();
        };
        let place = self.view.group(group);
        let nodes = place.iter().flat_map(|p| &p.replicas).map(|(_, node)| *node);
        nodes.filter(|node| *node != own).collect()
    }

    /// Returns where to send a proposal for the group.
    pub fn route(&self, group: GroupId) -> Route {
        let local = self.groups.serving(group);
        let Some(peers) = &self.peers else {
            return local.map_or(Route::NoLeader, Route::Local);
        };
        if let Some(local) = local {
            if local.is_leader() {
                return Route::Local(local);
            }
            let known = *local.watch_leader().borrow();
            match known.leader.and_then(|leader| self.node_of(group, leader)) {
                Some(node) if node != peers.node() => return Route::Remote(node),
                Some(_) => return Route::NoLeader,
                None if known
                    .since
                    .elapsed()
                    .is_ok_and(|leaderless| leaderless < LEADERLESS_TIMEOUT) =>
                {
                    return Route::NoLeader;
                }
                None => {}
            }
        }
        if let Some(node) = self.hints.lock().get(&group) {
            return Route::Remote(*node);
        }
        let others = self.other_nodes(group);
        let turn = self.round_robin.fetch_add(1, Ordering::Relaxed);
        match others.get(turn % others.len().max(1)) {
            Some(node) => Route::Remote(*node),
            None => Route::NoLeader,
        }
    }

    /// Returns the group's leader according to the local replica, or else the last leader hint from another node.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let local = self.groups.serving(group);
        let leader = local.as_ref().and_then(|g| g.watch_leader().borrow().leader);
        let node = leader.and_then(|leader| self.node_of(group, leader));
        node.or_else(|| self.hints.lock().get(&group).copied())
    }

    /// Builds a redirect to the group's leader, for a response to another node.
    pub fn redirect(&self, group: GroupId) -> pb::RelayElsewhere {
        let local = self.groups.serving(group);
        let leader = local.as_ref().and_then(|g| g.watch_leader().borrow().leader);
        let node = leader.and_then(|leader| self.node_of(group, leader));
        pb::RelayElsewhere {
            leader_node: node.map(NodeId::get),
            replica: local.is_some(),
        }
    }

    /// Records the leader named in a redirect from `node`.
    pub fn learn_leader(&self, group: GroupId, node: NodeId, elsewhere: &pb::RelayElsewhere) {
        let leader = elsewhere.leader_node.map(NodeId::new).filter(|leader| *leader != node);
        match leader {
            Some(leader) => drop(self.hints.lock().insert(group, leader)),
            None => self.clear_leader_hint(group, node),
        }
    }

    /// Records that `node` responded as the leader.
    pub fn set_leader_hint(&self, group: GroupId, node: NodeId) {
        self.hints.lock().insert(group, node);
    }

    /// Forgets `node` as the group's likely leader, after it failed to respond as the leader.
    pub fn clear_leader_hint(&self, group: GroupId, node: NodeId) {
        let mut hints = self.hints.lock();
        if hints.get(&group) == Some(&node) {
            hints.remove(&group);
        }
    }

    /// Counts the reachable voters of a group. A node that has never been called counts as reachable.
    pub fn reachability(&self, group: GroupId) -> Option<Reachability> {
        self.peers.as_ref()?;
        let record = self.view.group_record(group)?;
        let replicas = voters_of(&record).count();
        let mut unreachable = Vec::from_iter(
            self.disconnected_voters(&record)
                .into_iter()
                .map(|node| self.view.node_name(node)),
        );
        unreachable.sort_unstable();
        Some(Reachability {
            live: replicas - unreachable.len(),
            needed: replicas / 2 + 1,
            replicas,
            unreachable,
        })
    }

    /// Returns the group's voters whose connection is down.
    fn disconnected_voters(&self, record: &pb::GroupRecord) -> Vec<NodeId> {
        let links = self.peers.as_ref().map(Peers::links).unwrap_or_default();
        let is_down = |node: &NodeId| links.iter().any(|link| link.node == *node && !link.up);
        let voters = voters_of(record).map(|voter| NodeId::new(voter.node_id));
        voters.filter(is_down).collect()
    }

    /// Describes why the group's leader could not confirm its leadership.
    pub fn describe_barrier_error(&self, group: GroupId, error: &BarrierError) -> String {
        if !matches!(error, BarrierError::NoQuorum { .. }) {
            return error.to_string();
        }
        match self.without_quorum(group) {
            Some(reach) => format!("{group} has no quorum: {reach}"),
            None => format!("too few nodes of {group} respond to its leader"),
        }
    }

    /// Returns the error for a request that no node has served. `last` describes the last attempt.
    pub fn unserved(&self, group: GroupId, last: String) -> ReadError {
        match self.without_quorum(group) {
            Some(reach) => ReadError::Barrier(format!("{group} has no quorum: {reach}")),
            None => ReadError::Unreachable(last),
        }
    }

    /// Returns whether a read that began at `started` should stop waiting, because the group has no quorum.
    pub fn is_hopeless(&self, group: GroupId, started: Instant) -> bool {
        started.elapsed() >= NO_QUORUM_READ_TIMEOUT && self.without_quorum(group).is_some()
    }

    /// Returns `true` if the connection to `node` is down.
    pub fn is_disconnected(&self, node: NodeId) -> bool {
        let links = self.peers.as_ref().map(Peers::links).unwrap_or_default();
        links.iter().any(|link| link.node == node && !link.up)
    }

    /// Returns `true` if the local replica is a follower that has had no recent contact with a leader.
    pub fn is_leader_silent(&self, group: GroupId) -> bool {
        let local = self.groups.serving(group).filter(|local| !local.is_leader());
        local.is_some_and(|local| {
            let silent = QUORUM_TIMEOUT.max(local.heartbeat_interval() * 4);
            local.freshness().last_contact.is_some_and(|ago| ago >= silent)
        })
    }

    /// If the group appears to have no quorum, returns how many of its voters are reachable.
    ///
    /// A local leader decides from the responses of its followers; any other node decides from its connections. The
    /// catalog's list of voters may be outdated during a membership change, so a leader that receives responses always
    /// counts as having a quorum.
    pub fn without_quorum(&self, group: GroupId) -> Option<Reachability> {
        self.peers.as_ref()?;
        let Some(local) = self.groups.serving(group).filter(Group::is_leader) else {
            return self.reachability(group).filter(|reach| !reach.has_quorum());
        };
        // Called for each entry, so the common case consults only the local replica.
        let silence = local
            .quorum_silence()
            .filter(|silence| *silence >= DISCONNECTED_QUORUM_TIMEOUT)?;
        let reach = self.reachability(group)?;
        // Allow for the normal gap between heartbeats.
        let silent = QUORUM_TIMEOUT.max(local.heartbeat_interval() * 4);
        if silence >= silent {
            let live = reach.live.min(local.responsive_voters(silent));
            return Some(Reachability { live, ..reach });
        }
        (!reach.has_quorum()).then_some(reach)
    }

    /// Returns the nodes to try, best first. For a read that any replica may serve, this node comes last, because the
    /// caller has already found the local replica unreadable or corrupt.
    fn candidates(&self, group: GroupId, target: Target) -> Vec<NodeId> {
        let own = self.peers.as_ref().map(Peers::node);
        let first = match self.route(group) {
            Route::Local(_) => own,
            Route::Remote(node) => Some(node),
            Route::NoLeader => None,
        };
        let mut all: Vec<NodeId> = first.into_iter().collect();
        if target == Target::AnyReplica {
            all.extend(self.other_nodes(group).into_iter().filter(|node| Some(*node) != first));
            all.retain(|node| Some(*node) != own);
            if self.groups.get(group).is_some() {
                all.extend(own);
            }
        }
        all
    }

    /// Tries one node after another until one serves the request or `timeout` expires. The request may be executed
    /// twice, so it must be idempotent. Stops retrying when the shard moves to another group.
    pub async fn call<T>(
        &self,
        (group, shard): (GroupId, ShardId),
        target: Target,
        method: PeerMethod,
        payload: Bytes,
        timeout: Duration,
        parse: impl Fn(Bytes) -> Reply<T>,
    ) -> Result<T, ReadError> {
        self.call_tracked((group, shard, target), method, payload, timeout, parse, &mut false)
            .await
    }

    /// Like [`call`](Self::call), but sets `may_have_run` if a failed attempt may have been executed.
    pub(super) async fn call_tracked<T>(
        &self,
        (group, shard, target): (GroupId, ShardId, Target),
        method: PeerMethod,
        payload: Bytes,
        timeout: Duration,
        parse: impl Fn(Bytes) -> Reply<T>,
        may_have_run: &mut bool,
    ) -> Result<T, ReadError> {
        let Some(peers) = &self.peers else {
            return Err(ReadError::Unreachable("this node has no peers".into()));
        };
        let (started, owner) = (Instant::now(), self.view.owner_of(shard));
        let mut last = format!("the leader of {group} is unknown");
        let mut backoff = leader_backoff();
        loop {
            let candidates = self.candidates(group, target);
            let mut damaged = 0;
            for node in &candidates {
                let node = *node;
                let left = timeout.saturating_sub(started.elapsed());
                let left = if matches!(method, PeerMethod::Positions | PeerMethod::Consumer) {
                    left
                } else {
                    left.min(ATTEMPT_TIMEOUT)
                };
                match peers.call(node, method, payload.clone(), left).await.map(&parse) {
                    Ok(Reply::Served(answer)) => {
                        if target == Target::Leader {
                            self.set_leader_hint(group, node);
                        }
                        return Ok(answer);
                    }
                    Ok(Reply::Redirect(elsewhere)) => {
                        let what = match target {
                            Target::Leader => "lead",
                            Target::AnyReplica => "hold",
                        };
                        last = format!("node {} does not {what} {group}", self.view.node_name(node));
                        self.learn_leader(group, node, &elsewhere);
                    }
                    Ok(Reply::Malformed) => {
                        last = format!(
                            "node {} sent a response that this version cannot decode",
                            self.view.node_name(node)
                        )
                    }
                    Err(e) => {
                        damaged += usize::from(e.rejected && e.retry == RetryClass::CannotWork);
                        *may_have_run |= e.rejected || e.retry == RetryClass::MayHaveHappened;
                        last = e.message;
                        self.clear_leader_hint(group, node);
                    }
                }
            }
            if damaged > 0 && damaged == candidates.len() {
                return Err(ReadError::DamagedEverywhere(last));
            }
            if self
                .view
                .owner_of(shard)
                .is_some_and(|now| Some(now) != owner && now != group)
            {
                return Err(ReadError::Unreachable(format!("{shard} has moved to another group")));
            }
            if started.elapsed() + READ_RETRY_DELAY >= timeout || self.is_hopeless(group, started) {
                return Err(self.unserved(group, last));
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}
