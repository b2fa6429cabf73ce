//! Results of applying catalog commands.

use std::sync::Arc;

use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::{GroupId, Revision};
use crate::wire::internal::v1 as pb;

/// The state reported for a removed stream that cannot be restored because its data is lost.
pub const LOST: &str = "lost: the nodes that had it were removed";

/// The result of a catalog command.
#[derive(Debug, Clone, PartialEq)]
pub enum MetaOutcome {
    /// The cluster is initialised. `existed` is true if it already was.
    ClusterInitialised {
        cluster: Arc<pb::ClusterRecord>,
        existed: bool,
    },
    /// The node is registered. `changed` is true if the command changed its record.
    NodeRegistered { node: Arc<pb::NodeRecord>, changed: bool },
    /// The stream was created and its shards were placed. Its state is "creating".
    StreamCreated(Arc<pb::StreamRecord>),
    /// A stream with the same name and spec already exists.
    StreamExisted(Arc<pb::StreamRecord>),
    /// The stream now accepts messages.
    StreamActivated(Arc<pb::StreamRecord>),
    /// The stream has the requested settings. Its revision was incremented if they changed.
    StreamUpdated(Arc<pb::StreamRecord>),
    /// The stream was removed. It can be restored until its grace period ends.
    StreamRemoved(Arc<pb::StreamRecord>),
    /// The removed stream was restored.
    StreamUndeleted(Arc<pb::StreamRecord>),
    /// The stream was removed permanently, and its shards may be deleted.
    StreamDoomed(Arc<pb::StreamRecord>),
    /// The stream is no longer in the catalog.
    StreamForgotten(Arc<pb::StreamRecord>),
    /// The node is in the requested state: drained, undrained, removed, or assigned a new catalog replica.
    NodeChanged(Arc<pb::NodeRecord>),
    /// The cluster version, settings or catalog voters have the requested values.
    ClusterChanged(Arc<pb::ClusterRecord>),
    /// The group's record was updated, or its membership change was planned, advanced or completed.
    GroupChanged(Arc<pb::GroupRecord>),
    /// A shard of the stream is being moved to another group.
    ShardMoving(Arc<pb::StreamRecord>),
    /// The shard move has completed. If the move was aborted, `to` is the shard's original group.
    ShardMoved {
        stream: Arc<pb::StreamRecord>,
        from: GroupId,
        to: GroupId,
    },
    /// The access rules, or the queue of audit events, are in the requested state.
    AccessChanged(Arc<pb::AccessChange>),
    /// The command was rejected and nothing was changed.
    Rejected(MetaRejection),
}

/// The reason why a catalog command was rejected.
///
/// The `&'static str` fields are sent between nodes, and the receiving node looks them up in a fixed list. Their values
/// must therefore not change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetaRejection {
    /// There is no cluster yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// The command is for another cluster.
    #[error("this cluster is already initialised with id {cluster_id}")]
    OtherCluster { cluster_id: String },
    /// A node of that name is registered under another ID.
    #[error(
        "node #{node_id} is already named {name:?}: choose another name with --name. If that node is permanently \
         lost (for example, it was this machine before its disk was wiped), remove it with `mainstem node remove \
         {name} --force` so that this node can join"
    )]
    NodeNameTaken { name: String, node_id: u64 },
    /// A newer incarnation of the node is registered, so this process runs on a stale or copied disk.
    #[error("node #{node_id} has already been started with incarnation {known}, which is newer than this one")]
    StaleIncarnation { node_id: u64, known: u64 },
    /// The node ID is registered with a different store (data directory), so this disk was wiped or copied.
    #[error(
        "node #{node_id} is registered with store {known}, but this is store {found}: the disk was wiped or copied. \
         Give this node its own data directory, and remove the old node"
    )]
    OtherStore { node_id: u64, known: String, found: String },
    /// The store (data directory) has already joined as another node, so this disk is a copy.
    #[error(
        "store {store_id} has already joined as node #{node_id}: this disk is a copy of that node's disk. Empty this \
         node's data directory"
    )]
    StoreTaken { store_id: String, node_id: u64 },
    /// The node was removed, and node IDs are not reused.
    #[error("node {name:?} (#{node_id}) was removed from the cluster; it can rejoin only with an empty data directory")]
    NodeRemoved { name: String, node_id: u64 },
    /// The cluster uses features that the node does not support.
    #[error(
        "node {name:?} supports cluster version {knows}, but the cluster is at version {now}: install a newer version"
    )]
    NodeTooOld { name: String, knows: u32, now: u32 },
    /// No such node.
    #[error("there is no node #{node_id}")]
    NodeNotFound { node_id: u64 },
    /// The node's registration is invalid.
    #[error("the node cannot join: {why}")]
    BadNode { why: String },
    /// The node must be drained first.
    #[error("node {name:?} still holds {groups} replicas; drain it first, or remove it by force")]
    NodeHoldsReplicas { name: String, groups: u32 },
    /// The change would leave a Raft group without a quorum.
    #[error("{what} would have {live} live voters, but needs {needed} for a quorum")]
    WouldBreakQuorum { what: String, live: u32, needed: u32 },
    /// The cluster version cannot be lowered.
    #[error("cluster version {asked} is below the current version {now}; the version cannot be lowered")]
    VersionDown { asked: u32, now: u32 },
    /// Some nodes do not support the version.
    #[error("cluster version {asked} is not supported by {nodes}; upgrade those nodes first")]
    VersionNotKnown { asked: u32, nodes: String },
    /// A setting is out of range.
    #[error("{why}")]
    BadSettings { why: String },
    /// No such group.
    #[error("there is no group {group_id}")]
    GroupNotFound { group_id: u64 },
    /// The command is based on an outdated version of a Raft group's membership or of a shard move.
    #[error("{what} is at epoch {actual}")]
    StaleEpoch { what: String, actual: u64 },
    /// Another operation must finish first.
    #[error("{what}")]
    InFlight { what: String },
    /// The change is invalid in the current state.
    #[error("{why}")]
    BadChange { why: String },
    /// The cluster has reached its limit on the number of nodes, streams, users, roles or quotas.
    #[error("the cluster already has {max} {what} and cannot have more")]
    TooMany { what: &'static str, max: u64 },
    /// A node would exceed its limit of dedicated Raft groups.
    #[error(
        "a node would hold more than {max} dedicated Raft groups (`dedicated_groups_per_node_max`). Each shard needs one if its \
         stream is dedicated, or if its replicas or placement are changed. Use fewer shards, add nodes, or remove such \
         streams; a removed stream counts until its grace period ends"
    )]
    TooManyGroups { max: u32 },
    /// A stream with the same name and a different spec exists.
    #[error("stream {name:?} exists and differs in {difference}")]
    Differs { name: String, difference: String },
    /// A subject would belong to two streams.
    #[error("subject filter {ours:?} overlaps {theirs:?} of stream {stream:?}")]
    SubjectsOverlap {
        ours: String,
        theirs: String,
        stream: String,
    },
    /// There are not enough eligible nodes for the stream's replicas.
    #[error(
        "{wanted} replicas need {wanted} nodes: the cluster has {nodes}, of which {live} are live and {usable} are \
         also active and allowed by the placement. Add nodes, undrain a node, or request fewer replicas"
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
    /// The update changes an immutable field.
    #[error("stream {name:?} cannot change {fields}: immutable after the stream is created")]
    Fixed { name: String, fields: String },
    /// The name is needed to restore, mirror or quarantine a stream, but another stream has it.
    #[error("another stream in this cluster is already named {name:?}")]
    NameTaken { name: String },
    /// The removed stream's grace period has ended.
    #[error("stream {name:?} cannot be restored: its grace period has ended")]
    GraceEnded { name: String },
    /// The removed stream's grace period has not ended.
    #[error("stream {name:?} can still be restored until {removed_until_us}")]
    GraceNotEnded { name: String, removed_until_us: u64 },
    /// The stream is not in the state that the command requires.
    #[error("stream {name:?} is {state}")]
    WrongState { name: String, state: &'static str },
    /// The stream spec is invalid. The node that proposed the command should have rejected it.
    #[error("the spec is not valid: {why}")]
    BadSpec { why: String },
    /// The request ID was used for another request before.
    #[error("request id {request_id:?} was used for another request")]
    RequestIdReused { request_id: String },
    /// The table of request IDs, which the catalog uses to deduplicate retries, is full.
    #[error("too many recent request ids are stored; try again later")]
    RequestsFull,
    /// The command needs a cluster version that is not active yet.
    #[error(
        "the command needs cluster version {needed}, but version {active} is active; see `mainstem cluster upgrade`"
    )]
    UpgradeNeeded { needed: u32, active: u32 },
    /// The name, roles or credentials of a user or role are invalid.
    #[error("{why}")]
    BadUser { why: String },
    /// A grant is invalid, or cannot be removed because it is part of another.
    #[error("{why}")]
    BadGrant { why: String },
    /// No such user.
    #[error("there is no user {name:?}")]
    UserNotFound { name: String },
    /// A user with the same name and different settings exists.
    #[error("user {name:?} exists and differs in {difference}")]
    UserDiffers { name: String, difference: String },
    /// No such role.
    #[error("there is no role {name:?}")]
    RoleNotFound { name: String },
    /// A role with the same name and different grants exists.
    #[error("role {name:?} exists with different grants")]
    RoleDiffers { name: String },
    /// The role cannot be deleted while users have it.
    #[error("role {name:?} is in use; first remove it from these users: {users}")]
    RoleInUse { name: String, users: String },
    /// The settings or keys of an issuer are invalid.
    #[error("{why}")]
    BadIssuer { why: String },
    /// No such issuer.
    #[error("there is no issuer {name:?}")]
    IssuerNotFound { name: String },
    /// An issuer with the same name has different settings, or a restored issuer was removed.
    #[error("{why}")]
    IssuerDiffers { why: String },
    /// The grant or role to remove is not there.
    #[error("{why}")]
    NotGranted { why: String },
    /// The credential to remove is not there.
    #[error("user {user:?} has no credential with ID {id:?}")]
    CredentialNotFound { user: String, id: String },
    /// The key ID or certificate name identifies another credential.
    #[error("{what} is already registered for user {user:?}")]
    CredentialTaken { what: String, user: String },
    /// Nobody could manage the closed cluster after the change.
    #[error("{why}")]
    LastAdministrator { why: String },
    /// The namespace has as many streams as its quota allows.
    #[error(
        "namespace {namespace:?} has reached its stream quota ({max}); remove a stream, or raise the quota with \
         `mainstem quota set`"
    )]
    StreamQuota { namespace: String, max: u32 },
    /// The queue of audit events is full.
    #[error(
        "the change cannot be audited, because {pending} events are waiting to be written to the audit stream; run \
         `mainstem cluster health` to see why that stream is unavailable"
    )]
    AuditBacklog { pending: u64 },
    /// The command would change the system namespace in a way that only the cluster may.
    #[error("namespace {SYSTEM_NAMESPACE:?} is protected: {why}")]
    Protected { why: String },
}

impl MetaRejection {
    /// Returns the retry class, which tells the client whether a retry can succeed.
    pub fn retry(&self) -> RetryClass {
        self.reason().retry
    }

    /// Returns the machine-readable reason code.
    pub fn reason(&self) -> Reason {
        match self {
            MetaRejection::NotInitialised => reason::NOT_INITIALISED,
            MetaRejection::OtherCluster { .. } => reason::OTHER_CLUSTER,
            MetaRejection::NodeNameTaken { .. } => reason::NODE_NAME_TAKEN,
            MetaRejection::StaleIncarnation { .. } => reason::STALE_INCARNATION,
            MetaRejection::OtherStore { .. } => reason::OTHER_STORE,
            MetaRejection::StoreTaken { .. } => reason::STORE_TAKEN,
            MetaRejection::NodeRemoved { .. } => reason::NODE_REMOVED,
            MetaRejection::NodeTooOld { .. } => reason::NODE_TOO_OLD,
            MetaRejection::NodeNotFound { .. } => reason::NODE_NOT_FOUND,
            MetaRejection::BadNode { .. } => reason::BAD_NODE,
            MetaRejection::NodeHoldsReplicas { .. } => reason::NODE_HOLDS_REPLICAS,
            MetaRejection::WouldBreakQuorum { .. } => reason::WOULD_BREAK_QUORUM,
            MetaRejection::VersionDown { .. } => reason::VERSION_DOWN,
            MetaRejection::VersionNotKnown { .. } => reason::VERSION_NOT_KNOWN,
            MetaRejection::BadSettings { .. } => reason::BAD_SETTINGS,
            MetaRejection::GroupNotFound { .. } => reason::GROUP_NOT_FOUND,
            MetaRejection::StaleEpoch { .. } => reason::STALE_EPOCH,
            MetaRejection::InFlight { .. } => reason::IN_FLIGHT,
            MetaRejection::BadChange { .. } => reason::BAD_CHANGE,
            MetaRejection::TooMany { .. } | MetaRejection::TooManyGroups { .. } => reason::LIMIT_REACHED,
            MetaRejection::Differs { .. } => reason::STREAM_DIFFERS,
            MetaRejection::SubjectsOverlap { .. } => reason::SUBJECTS_OVERLAP,
            MetaRejection::NotEnoughNodes { .. } => reason::NOT_ENOUGH_NODES,
            MetaRejection::NotFound { .. } => reason::STREAM_NOT_FOUND,
            MetaRejection::RevisionMismatch { .. } => reason::REVISION_MISMATCH,
            MetaRejection::Fixed { .. } => reason::FIELD_FIXED,
            MetaRejection::NameTaken { .. } => reason::NAME_TAKEN,
            MetaRejection::GraceEnded { .. } => reason::GRACE_ENDED,
            MetaRejection::GraceNotEnded { .. } => reason::GRACE_NOT_ENDED,
            MetaRejection::WrongState { .. } => reason::WRONG_STATE,
            MetaRejection::BadSpec { .. } => reason::BAD_SPEC,
            MetaRejection::RequestIdReused { .. } => reason::REQUEST_ID_REUSED,
            MetaRejection::RequestsFull => reason::REQUESTS_FULL,
            MetaRejection::UpgradeNeeded { .. } => reason::UPGRADE_BLOCKED,
            MetaRejection::BadUser { .. } => reason::BAD_USER,
            MetaRejection::BadGrant { .. } => reason::BAD_GRANT,
            MetaRejection::UserNotFound { .. } => reason::USER_NOT_FOUND,
            MetaRejection::UserDiffers { .. } => reason::USER_DIFFERS,
            MetaRejection::RoleNotFound { .. } => reason::ROLE_NOT_FOUND,
            MetaRejection::RoleDiffers { .. } => reason::ROLE_DIFFERS,
            MetaRejection::RoleInUse { .. } => reason::ROLE_IN_USE,
            MetaRejection::BadIssuer { .. } => reason::BAD_ISSUER,
            MetaRejection::IssuerNotFound { .. } => reason::ISSUER_NOT_FOUND,
            MetaRejection::IssuerDiffers { .. } => reason::ISSUER_DIFFERS,
            MetaRejection::NotGranted { .. } => reason::NOT_GRANTED,
            MetaRejection::CredentialNotFound { .. } => reason::CREDENTIAL_NOT_FOUND,
            MetaRejection::CredentialTaken { .. } => reason::CREDENTIAL_TAKEN,
            MetaRejection::LastAdministrator { .. } => reason::LAST_ADMINISTRATOR,
            MetaRejection::StreamQuota { .. } => reason::QUOTA_EXCEEDED,
            MetaRejection::AuditBacklog { .. } => reason::AUDIT_BACKLOG,
            MetaRejection::Protected { .. } => reason::STREAM_PROTECTED,
        }
    }
}
