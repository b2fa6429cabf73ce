//! The placement planner's inputs: the latest reports from nodes and group leaders. They are local to the catalog
//! leader and are not replicated.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, ShardId, StreamId, TimeUs};

/// A node is live if it has responded within this many microseconds.
pub const LIVENESS_TIMEOUT_US: u64 = 3_000_000;

/// The latest reports from all nodes and group leaders. Times use the collecting node's monotonic clock, as does the
/// time that is passed to `plan`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Reports {
    /// When the collection of reports started. A node that has never responded is assumed to have been live until then.
    pub since: TimeUs,
    pub nodes: BTreeMap<NodeId, NodeReport>,
    /// Reports from group leaders. A group is absent if it has no leader or its leader is unreachable.
    pub groups: BTreeMap<GroupId, GroupReport>,
    pub meta: MetaReport,
    /// The time of each recent split, and the group's number of shards before it.
    pub splits: BTreeMap<GroupId, (TimeUs, u32)>,
}

/// The state that a node last reported to the catalog leader.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeReport {
    pub last_seen: TimeUs,
    /// Total size of the node's replicas, in bytes.
    pub bytes: u64,
    /// The bytes that the node can store before its disk space is low, if that is known.
    pub available_bytes: Option<u64>,
    /// The size of each group of which the node has the only voter.
    pub sole_copies: BTreeMap<GroupId, u64>,
    /// The node is shutting down and must not receive leadership.
    pub stopping: bool,
    /// Groups whose leadership this node recently transferred on request. The planner does not move that leadership
    /// back yet to balance the leaders.
    pub recently_transferred: BTreeSet<GroupId>,
    /// Replicas with damaged logs, which can never run again.
    pub damaged: BTreeSet<ReplicaId>,
    /// Groups whose snapshot does not fit on the node's disk.
    pub no_space_for: BTreeSet<GroupId>,
    /// The node is too low on disk space to accept new data.
    pub full: bool,
    /// Groups whose local replica has been under heavy load for some time.
    pub busy: BTreeSet<GroupId>,
    /// The shard that causes most of a busy group's load, if other shards are also active.
    pub dominant: BTreeMap<GroupId, (StreamId, ShardId)>,
    /// The index up to which each local replica has purged its log.
    pub purged: BTreeMap<GroupId, LogIndex>,
}

/// The state of a Raft group, as its leader last reported it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GroupReport {
    pub leader: ReplicaId,
    /// Replicas that are caught up or nearly so, including the leader.
    pub current: BTreeSet<ReplicaId>,
}

/// The catalog leader's report on its own group.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MetaReport {
    pub leader: Option<ReplicaId>,
    /// Voters in the committed membership.
    pub voters: BTreeSet<ReplicaId>,
    /// Replicas that are caught up or nearly so.
    pub current: BTreeSet<ReplicaId>,
}

impl Reports {
    /// Returns when the node last responded, or the start of collection if it never has.
    pub fn last_seen(&self, node: NodeId) -> TimeUs {
        let seen = self.nodes.get(&node).map_or(TimeUs::new(0), |report| report.last_seen);
        seen.max(self.since)
    }

    /// Returns true if the node has responded within `LIVENESS_TIMEOUT_US`.
    pub fn is_live(&self, node: NodeId, now: TimeUs) -> bool {
        let report = self.nodes.get(&node);
        report.is_some_and(|report| now.get().saturating_sub(report.last_seen.get()) <= LIVENESS_TIMEOUT_US)
    }

    /// Returns true if the node does not have enough free space for the group's data.
    pub fn is_out_of_space(&self, node: NodeId, group: GroupId) -> bool {
        let report = self.nodes.get(&node);
        report.is_some_and(|report| report.full || report.no_space_for.contains(&group))
    }

    /// Returns true if the node is too low on disk space to accept new data.
    pub fn is_full(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|report| report.full)
    }

    /// Returns true if the node has reported the replica as damaged.
    pub fn is_damaged(&self, node: NodeId, replica: ReplicaId) -> bool {
        let report = self.nodes.get(&node);
        report.is_some_and(|report| report.damaged.contains(&replica))
    }
}
