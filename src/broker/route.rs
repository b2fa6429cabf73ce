//! Where a group is led and replicated: from the local replica if there is one, otherwise from the answers of other
//! nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::error::{Reach, ReadError};
use crate::base::RetryClass;
use crate::control::view::View;
use crate::machine::placement::voters_of;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::raft::transport::{PeerMethod, Peers};
use crate::raft::{BarrierError, Group, Groups};
use crate::wire::internal as pb;

/// A replica without a leader for this long may itself be partitioned: other nodes are asked.
const LONELY: Duration = Duration::from_secs(1);
/// A leader without answers from a quorum for this long has none.
const SILENT: Duration = Duration::from_secs(1);
/// The same time if too few nodes for a quorum are connected.
const SILENT_AND_APART: Duration = Duration::from_millis(300);
/// How long a read searches for a node that serves it.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(6);
/// How long one node may take of that before the next one is tried.
const ONE_NODE: Duration = Duration::from_secs(3);
/// The pause between two attempts of a read.
pub(super) const READ_PAUSE: Duration = Duration::from_millis(50);

/// Where the leader of a group is.
pub(super) enum Route {
    /// The local replica leads, or is the only possible one.
    Here(Group),
    /// This node leads, or probably knows the leader.
    There(NodeId),
    /// No node knows the leader at present.
    Nowhere,
}

/// Which nodes may answer a call about a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ask {
    Leader,
    AnyReplica,
}

/// The answer of a node.
pub(super) enum Reply<T> {
    Answer(T),
    Elsewhere(pb::RelayElsewhere),
    /// Not an answer of this protocol.
    Nonsense,
}

/// Finds leaders and replicas.
pub(super) struct Router {
    pub groups: Arc<Groups>,
    pub view: Arc<View>,
    pub peers: Option<Peers>,
    /// Leaders of groups without a local replica, as last reported. At most one for each group.
    hints: Mutex<HashMap<GroupId, NodeId>>,
    turn: AtomicUsize,
}

/// How often a leader that waits for its disk looks whether it may go on.
pub(super) const DISK_LOOK: Duration = Duration::from_millis(5);

impl Router {
    /// Whether the group's messages go to a leader here that must not take more before its disk has caught up.
    pub fn waits_for_disk(&self, group: GroupId) -> bool {
        self.groups.is(group, Group::waits_for_disk) && matches!(self.route(group), Route::Here(_))
    }

    pub fn new(groups: Arc<Groups>, view: Arc<View>, peers: Option<Peers>) -> Self {
        Self {
            groups,
            view,
            peers,
            hints: Mutex::default(),
            turn: AtomicUsize::new(0),
        }
    }

    /// The node of a replica.
    pub fn node_of(&self, group: GroupId, replica: ReplicaId) -> Option<NodeId> {
        let place = self.view.group(group)?;
        let found = place.replicas.iter().find(|(r, _)| *r == replica);
        found
            .map(|(_, node)| *node)
            .or_else(|| self.peers.as_ref()?.map().node_of(replica))
    }

    /// The nodes of a group's replicas, without this one.
    pub fn others(&self, group: GroupId) -> Vec<NodeId> {
        // Without peers every replica is here.
        let Some(own) = self.peers.as_ref().map(Peers::node) else {
            return Vec::new();
        };
        let place = self.view.group(group);
        let nodes = place.iter().flat_map(|p| &p.replicas).map(|(_, node)| *node);
        nodes.filter(|node| *node != own).collect()
    }

    /// Where to send a proposal.
    pub fn route(&self, group: GroupId) -> Route {
        let local = self.groups.serving(group);
        let Some(peers) = &self.peers else {
            return local.map_or(Route::Nowhere, Route::Here);
        };
        if let Some(local) = local {
            if local.leads() {
                return Route::Here(local);
            }
            let known = *local.watch_leader().borrow();
            match known.leader.and_then(|leader| self.node_of(group, leader)) {
                Some(node) if node != peers.node() => return Route::There(node),
                Some(_) => return Route::Nowhere,
                None if known.since.elapsed().is_ok_and(|lonely| lonely < LONELY) => return Route::Nowhere,
                None => {}
            }
        }
        if let Some(node) = self.hints.lock().get(&group) {
            return Route::There(*node);
        }
        let others = self.others(group);
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        match others.get(turn % others.len().max(1)) {
            Some(node) => Route::There(*node),
            None => Route::Nowhere,
        }
    }

    /// The node that leads a group: from the local replica, or else as other nodes last reported.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let local = self.groups.serving(group);
        let leader = local.as_ref().and_then(|g| g.watch_leader().borrow().leader);
        let node = leader.and_then(|leader| self.node_of(group, leader));
        node.or_else(|| self.hints.lock().get(&group).copied())
    }

    /// The leader, as an answer to another node.
    pub fn elsewhere(&self, group: GroupId) -> pb::RelayElsewhere {
        let local = self.groups.serving(group);
        let leader = local.as_ref().and_then(|g| g.watch_leader().borrow().leader);
        let node = leader.and_then(|leader| self.node_of(group, leader));
        pb::RelayElsewhere {
            leader_node: node.map(NodeId::get),
            replica: local.is_some(),
        }
    }

    /// Records the leader that `node` has named for a group that it does not lead itself.
    pub fn learn_leader(&self, group: GroupId, node: NodeId, elsewhere: &pb::RelayElsewhere) {
        let leader = elsewhere.leader_node.map(NodeId::new).filter(|leader| *leader != node);
        match leader {
            Some(leader) => drop(self.hints.lock().insert(group, leader)),
            None => self.lost(group, node),
        }
    }

    /// Records that `node` answered as the leader.
    pub fn leads(&self, group: GroupId, node: NodeId) {
        self.hints.lock().insert(group, node);
    }

    /// Records that `node` does not answer: it is no longer tried first.
    pub fn lost(&self, group: GroupId, node: NodeId) {
        let mut hints = self.hints.lock();
        if hints.get(&group) == Some(&node) {
            hints.remove(&group);
        }
    }

    /// How much of a group can be reached. Nodes to which no call was ever made are not counted as lost.
    pub fn reach(&self, group: GroupId) -> Option<Reach> {
        self.peers.as_ref()?;
        let record = self.view.group_record(group)?;
        let replicas = voters_of(&record).count();
        Some(Reach {
            live: replicas - self.lost_voters(&record).len(),
            needed: replicas / 2 + 1,
            replicas,
        })
    }

    /// The nodes of a group's voters to which the connection is broken.
    fn lost_voters(&self, record: &pb::GroupRecord) -> Vec<NodeId> {
        let links = self.peers.as_ref().map(Peers::links).unwrap_or_default();
        let is_down = |node: &NodeId| links.iter().any(|link| link.node == *node && !link.up);
        let voters = voters_of(record).map(|voter| NodeId::new(voter.node_id));
        voters.filter(is_down).collect()
    }

    /// The name of a node, for messages.
    fn name(&self, node: NodeId) -> String {
        self.view.node(node).map_or_else(|| node.to_string(), |node| node.name)
    }

    /// Why a group's leader cannot confirm that it leads, as text.
    pub fn unconfirmed(&self, group: GroupId, error: &BarrierError) -> String {
        if !matches!(error, BarrierError::NoQuorum { .. }) {
            return error.to_string();
        }
        let record = self.view.group_record(group);
        let lost = record.map(|record| self.lost_voters(&record)).unwrap_or_default();
        let mut lost: Vec<String> = lost.into_iter().map(|node| self.name(node)).collect();
        lost.sort_unstable();
        let lost = match lost.is_empty() {
            true => String::new(),
            false => format!(" (not {})", lost.join(", ")),
        };
        match self.without_quorum(group) {
            Some(Reach { live, needed, replicas }) => {
                format!("{group} has no quorum: {live} of its {replicas} nodes are reached{lost}, {needed} are needed")
            }
            None => format!("too few nodes of {group} answer its leader{lost}"),
        }
    }

    /// Whether the connection to a node is broken.
    pub fn is_apart(&self, node: NodeId) -> bool {
        let links = self.peers.as_ref().map(Peers::links).unwrap_or_default();
        links.iter().any(|link| link.node == node && !link.up)
    }

    /// Whether the local replica has not heard from a leader for a while.
    pub fn is_silent(&self, group: GroupId) -> bool {
        let local = self.groups.serving(group).filter(|local| !local.leads());
        local.is_some_and(|local| {
            let silent = SILENT.max(local.heartbeat() * 4);
            local.freshness().heard.is_some_and(|ago| ago >= silent)
        })
    }

    /// The number of reachable nodes of a group without a quorum, as far as this node knows: from the answers to the
    /// leader if that is local, otherwise from the connections. The catalog is not decisive while members change: a
    /// leader that gets answers has a quorum.
    pub fn without_quorum(&self, group: GroupId) -> Option<Reach> {
        self.peers.as_ref()?;
        let Some(local) = self.groups.serving(group).filter(Group::leads) else {
            return self.reach(group).filter(|reach| !reach.is_quorum());
        };
        // Called for each entry: the common case needs only the local replica.
        let silence = local.quorum_silence().filter(|silence| *silence >= SILENT_AND_APART)?;
        let reach = self.reach(group)?;
        // There is always silence between two heartbeats.
        let silent = SILENT.max(local.heartbeat() * 4);
        if silence >= silent {
            let live = reach.live.min(local.answering(silent));
            return Some(Reach { live, ..reach });
        }
        (!reach.is_quorum()).then_some(reach)
    }

    /// The nodes to ask, best first. This node comes last: a reader that gets here could not read the local replica, or
    /// has found it damaged.
    fn candidates(&self, group: GroupId, ask: Ask) -> Vec<NodeId> {
        let own = self.peers.as_ref().map(Peers::node);
        let first = match self.route(group) {
            Route::Here(_) => own,
            Route::There(node) => Some(node),
            Route::Nowhere => None,
        };
        let mut all: Vec<NodeId> = first.into_iter().collect();
        if ask == Ask::AnyReplica {
            all.extend(self.others(group).into_iter().filter(|node| Some(*node) != first));
            all.retain(|node| Some(*node) != own);
            all.extend(own.filter(|_| self.groups.get(group).is_some()));
        }
        all
    }

    /// Calls one node after the other until one answers, within `timeout`. Only for calls that change nothing, because
    /// they may be executed twice.
    pub async fn ask<T>(
        &self,
        group: GroupId,
        ask: Ask,
        method: PeerMethod,
        payload: Bytes,
        timeout: Duration,
        parse: impl Fn(Bytes) -> Reply<T>,
    ) -> Result<T, ReadError> {
        self.ask_noting((group, ask), method, payload, timeout, parse, &mut false)
            .await
    }

    /// The same. Sets `is_lost` if an attempt that has failed may have been carried out.
    pub(super) async fn ask_noting<T>(
        &self,
        (group, ask): (GroupId, Ask),
        method: PeerMethod,
        payload: Bytes,
        timeout: Duration,
        parse: impl Fn(Bytes) -> Reply<T>,
        is_lost: &mut bool,
    ) -> Result<T, ReadError> {
        let Some(peers) = &self.peers else {
            return Err(ReadError::Unreachable("this node has no peers".into()));
        };
        let begun = Instant::now();
        let mut last = format!("nobody knows who leads {group}");
        loop {
            let candidates = self.candidates(group, ask);
            let mut damaged = 0;
            for node in &candidates {
                let node = *node;
                let left = timeout.saturating_sub(begun.elapsed());
                let left = if matches!(method, PeerMethod::Positions | PeerMethod::Consumer) {
                    left
                } else {
                    left.min(ONE_NODE)
                };
                match peers.call(node, method, payload.clone(), left).await.map(&parse) {
                    Ok(Reply::Answer(answer)) => {
                        if ask == Ask::Leader {
                            self.leads(group, node);
                        }
                        return Ok(answer);
                    }
                    Ok(Reply::Elsewhere(elsewhere)) => {
                        let what = match ask {
                            Ask::Leader => "lead",
                            Ask::AnyReplica => "hold",
                        };
                        last = format!("node {} does not {what} {group}", self.name(node));
                        self.learn_leader(group, node, &elsewhere);
                    }
                    Ok(Reply::Nonsense) => {
                        last = format!("node {} answers in a way this version does not know", self.name(node))
                    }
                    Err(e) => {
                        damaged += usize::from(e.refused && e.retry == RetryClass::CannotWork);
                        *is_lost |= e.refused || e.retry == RetryClass::MayHaveHappened;
                        last = e.message;
                        self.lost(group, node);
                    }
                }
            }
            if damaged > 0 && damaged == candidates.len() {
                return Err(ReadError::DamagedEverywhere(last));
            }
            if begun.elapsed() + READ_PAUSE >= timeout {
                return Err(ReadError::Unreachable(last));
            }
            tokio::time::sleep(READ_PAUSE).await;
        }
    }
}
