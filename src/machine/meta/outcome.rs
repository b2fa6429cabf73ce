//! The answers to changes of the catalog.

use std::sync::Arc;

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::model::{GroupId, Revision};
use crate::wire::internal::v1 as pb;

/// The state of a removed stream that cannot return.
pub const LOST: &str = "lost: the nodes that had it were removed";

/// The answer to a meta command.
#[derive(Debug, Clone, PartialEq)]
pub enum MetaOutcome {
    /// The cluster is initialised; `existed`: it was before.
    ClusterInitialised {
        cluster: Arc<pb::ClusterRecord>,
        existed: bool,
    },
    /// The node is registered as requested; `changed`: this changed its record.
    NodeRegistered { node: Arc<pb::NodeRecord>, changed: bool },
    /// A new stream, with its shards placed; its state is "creating".
    StreamCreated(Arc<pb::StreamRecord>),
    /// A stream with this name and exactly this spec existed.
    StreamExisted(Arc<pb::StreamRecord>),
    /// The stream accepts messages from now on.
    StreamActivated(Arc<pb::StreamRecord>),
    /// The stream's settings are as requested; its revision was raised if that was a change.
    StreamUpdated(Arc<pb::StreamRecord>),
    /// Removed, until its grace period ends.
    StreamRemoved(Arc<pb::StreamRecord>),
    /// The removed stream is restored.
    StreamUndeleted(Arc<pb::StreamRecord>),
    /// Removed for good: its shards may be dropped.
    StreamDoomed(Arc<pb::StreamRecord>),
    /// The stream is no longer in the catalog.
    StreamForgotten(Arc<pb::StreamRecord>),
    /// The node is in the requested state: drained, not drained, removed, or with another replica of the meta group.
    NodeChanged(Arc<pb::NodeRecord>),
    /// Version, settings or meta voters are as requested.
    ClusterChanged(Arc<pb::ClusterRecord>),
    /// The group's state is as reported, or its change is planned, one step further, or finished.
    GroupChanged(Arc<pb::GroupRecord>),
    /// A shard of the stream is being moved to another group.
    ShardMoving(Arc<pb::StreamRecord>),
    /// The shard has arrived; or, if its move was given up, it stays in its group.
    ShardMoved {
        stream: Arc<pb::StreamRecord>,
        from: GroupId,
        to: GroupId,
    },
    /// Nothing was changed.
    Refused(MetaRefusal),
}

/// Why a command was refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetaRefusal {
    /// There is no cluster yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// The command is for another cluster.
    #[error("this is cluster {cluster_id} already")]
    OtherCluster { cluster_id: String },
    /// A node of that name is registered under another id.
    #[error(
        "node #{node_id} is called {name:?} already: give this one another name with --name; or, if that one is gone for good \
         (this may be its machine with an emptied disk), take it out with `mainstem node remove {name} --force`, and this one \
         is let in"
    )]
    NodeNameTaken { name: String, node_id: u64 },
    /// A newer start of the same node is registered: this one runs on an old disk, or a copy.
    #[error("node #{node_id} was started with incarnation {known} before: this one is older")]
    StaleIncarnation { node_id: u64, known: u64 },
    /// The node id belongs to another store: this disk was emptied, or is a copy.
    #[error(
        "node #{node_id} is known with store {known}, this is store {found}: an emptied or copied disk; give it a data \
         directory of its own, and remove the old node"
    )]
    OtherStore { node_id: u64, known: String, found: String },
    /// The store has joined as another node: this is the copy of a disk.
    #[error(
        "store {store_id} has joined as node #{node_id}: this disk is a copy of that one; empty its data directory"
    )]
    StoreTaken { store_id: String, node_id: u64 },
    /// The node was removed, and node ids are not reused.
    #[error(
        "node {name:?} (#{node_id}) was removed from the cluster; it can only come back with an empty data directory"
    )]
    NodeRemoved { name: String, node_id: u64 },
    /// The cluster uses features that the node does not support.
    #[error("node {name:?} knows cluster version {knows}, the cluster is at {now}: install a newer version")]
    NodeTooOld { name: String, knows: u32, now: u32 },
    /// No such node.
    #[error("there is no node #{node_id}")]
    NodeNotFound { node_id: u64 },
    /// The node's own data breaks a rule.
    #[error("the node cannot join: {why}")]
    BadNode { why: String },
    /// The node must be empty first.
    #[error("node {name:?} still holds {groups} replicas; drain it first, or remove it by force")]
    NodeHoldsReplicas { name: String, groups: u32 },
    /// Too few voters would be left.
    #[error("{what} would have {live} live voters of the {needed} it needs")]
    WouldBreakQuorum { what: String, live: u32, needed: u32 },
    /// The cluster version never goes down.
    #[error("cluster version {asked} is below the {now} in force; it never goes down")]
    VersionDown { asked: u32, now: u32 },
    /// Some nodes do not support the version.
    #[error("cluster version {asked} is not known to {nodes}; install a newer version there first")]
    VersionNotKnown { asked: u32, nodes: String },
    /// A setting is out of its range.
    #[error("{why}")]
    BadSettings { why: String },
    /// No such group.
    #[error("there is no group {group_id}")]
    GroupNotFound { group_id: u64 },
    /// The command was planned from, or reports, a state other than the current one.
    #[error("{what} is at epoch {actual}")]
    StaleEpoch { what: String, actual: u64 },
    /// Something else must finish first.
    #[error("{what}")]
    InFlight { what: String },
    /// The change makes no sense.
    #[error("{why}")]
    BadChange { why: String },
    /// The maximum number exists already.
    #[error("there are {max} {what} already, which is the most there may be")]
    TooMany { what: &'static str, max: u64 },
    /// A node would exceed its limit of dedicated Raft groups.
    #[error(
        "a node would hold more than {max} dedicated Raft groups (`dedicated_groups_per_node_max`). Each shard needs one if its \
         stream is dedicated, or if its replicas or placement are changed. Use fewer shards, add nodes, or remove such \
         streams; a removed stream counts until its grace period ends"
    )]
    TooManyGroups { max: u32 },
    /// A stream with that name exists, with another spec.
    #[error("stream {name:?} exists and differs in {difference}")]
    Differs { name: String, difference: String },
    /// A subject would belong to two streams.
    #[error("subject filter {ours:?} overlaps {theirs:?} of stream {stream:?}")]
    SubjectsOverlap {
        ours: String,
        theirs: String,
        stream: String,
    },
    /// The stream wants more replicas than there are nodes to hold them.
    #[error(
        "{wanted} replicas need {wanted} nodes: the cluster has {nodes}, {live} of them live, {usable} of those active \
         and allowed by the placement; add nodes, undrain one that is being drained, or ask for fewer replicas"
    )]
    NotEnoughNodes {
        wanted: u32,
        nodes: u32,
        live: u32,
        usable: u32,
    },
    /// No such stream.
    #[error("there is no stream {name:?}")]
    NotFound { name: String },
    /// The stream has changed since the caller read it.
    #[error("stream {name:?} has revision {actual}")]
    RevisionMismatch { name: String, actual: Revision },
    /// A field that is fixed when a stream is created.
    #[error("stream {name:?} cannot change {fields}: fixed when a stream is created")]
    Fixed { name: String, fields: String },
    /// Another stream has the name of the one to be restored, mirrored or set aside.
    #[error("another stream of this cluster is called {name:?}")]
    NameTaken { name: String },
    /// Its grace period has ended.
    #[error("stream {name:?} cannot come back: its grace period has ended")]
    GraceEnded { name: String },
    /// Its grace period has not ended.
    #[error("stream {name:?} can still come back until {removed_until_us}")]
    GraceNotEnded { name: String, removed_until_us: u64 },
    /// The stream is removed, or is not, contrary to what the command needs.
    #[error("stream {name:?} is {state}")]
    WrongState { name: String, state: &'static str },
    /// The proposer should have refused this spec.
    #[error("the spec is not valid: {why}")]
    BadSpec { why: String },
    /// The request id was used for another request before.
    #[error("request id {request_id:?} was used for another request")]
    RequestIdReused { request_id: String },
    /// Too many answers are remembered.
    #[error("the answers to recent request ids fill their memory; try again later")]
    RequestsFull,
}

impl MetaRefusal {
    /// Whether a retry can help.
    pub fn retry(&self) -> RetryClass {
        self.reason().retry
    }

    /// The reason code for programs.
    pub fn reason(&self) -> Reason {
        match self {
            MetaRefusal::NotInitialised => reason::NOT_INITIALISED,
            MetaRefusal::OtherCluster { .. } => reason::OTHER_CLUSTER,
            MetaRefusal::NodeNameTaken { .. } => reason::NODE_NAME_TAKEN,
            MetaRefusal::StaleIncarnation { .. } => reason::STALE_INCARNATION,
            MetaRefusal::OtherStore { .. } => reason::OTHER_STORE,
            MetaRefusal::StoreTaken { .. } => reason::STORE_TAKEN,
            MetaRefusal::NodeRemoved { .. } => reason::NODE_REMOVED,
            MetaRefusal::NodeTooOld { .. } => reason::NODE_TOO_OLD,
            MetaRefusal::NodeNotFound { .. } => reason::NODE_NOT_FOUND,
            MetaRefusal::BadNode { .. } => reason::BAD_NODE,
            MetaRefusal::NodeHoldsReplicas { .. } => reason::NODE_HOLDS_REPLICAS,
            MetaRefusal::WouldBreakQuorum { .. } => reason::WOULD_BREAK_QUORUM,
            MetaRefusal::VersionDown { .. } => reason::VERSION_DOWN,
            MetaRefusal::VersionNotKnown { .. } => reason::VERSION_NOT_KNOWN,
            MetaRefusal::BadSettings { .. } => reason::BAD_SETTINGS,
            MetaRefusal::GroupNotFound { .. } => reason::GROUP_NOT_FOUND,
            MetaRefusal::StaleEpoch { .. } => reason::STALE_EPOCH,
            MetaRefusal::InFlight { .. } => reason::IN_FLIGHT,
            MetaRefusal::BadChange { .. } => reason::BAD_CHANGE,
            MetaRefusal::TooMany { .. } | MetaRefusal::TooManyGroups { .. } => reason::LIMIT_REACHED,
            MetaRefusal::Differs { .. } => reason::STREAM_DIFFERS,
            MetaRefusal::SubjectsOverlap { .. } => reason::SUBJECTS_OVERLAP,
            MetaRefusal::NotEnoughNodes { .. } => reason::NOT_ENOUGH_NODES,
            MetaRefusal::NotFound { .. } => reason::STREAM_NOT_FOUND,
            MetaRefusal::RevisionMismatch { .. } => reason::REVISION_MISMATCH,
            MetaRefusal::Fixed { .. } => reason::FIELD_FIXED,
            MetaRefusal::NameTaken { .. } => reason::NAME_TAKEN,
            MetaRefusal::GraceEnded { .. } => reason::GRACE_ENDED,
            MetaRefusal::GraceNotEnded { .. } => reason::GRACE_NOT_ENDED,
            MetaRefusal::WrongState { .. } => reason::WRONG_STATE,
            MetaRefusal::BadSpec { .. } => reason::BAD_SPEC,
            MetaRefusal::RequestIdReused { .. } => reason::REQUEST_ID_REUSED,
            MetaRefusal::RequestsFull => reason::REQUESTS_FULL,
        }
    }
}
