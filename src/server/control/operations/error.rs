//! Errors returned by operator commands.

use crate::AdminError;
use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::model::GroupId;
use crate::raft::ChangeError;
use crate::raft::transport::CallError;

/// The failure of an operator command.
#[derive(Debug, Clone, thiserror::Error)]
pub enum OperationError {
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("there is no node {asked:?}; the nodes are: {known}")]
    NodeNotFound { asked: String, known: String },
    #[error("there is no group {group}; `mainstem cluster report` lists the groups")]
    GroupNotFound { group: GroupId },
    #[error("stream {stream:?} has {shards} shards, numbered from 0; there is no shard {index}")]
    NoSuchShard { stream: String, shards: usize, index: u32 },
    #[error("{group} has no replica on {node}; `mainstem shard ls` shows where its replicas are")]
    NoReplicaThere { group: GroupId, node: String },
    #[error("{group} already has a replica on {node}")]
    ReplicaThere { group: GroupId, node: String },
    #[error(
        "{group} holds {shards} shards of several streams, and all of them would move; allow moving the whole group, \
         or change the stream's placement instead"
    )]
    Shared { group: GroupId, shards: u32 },
    #[error("{group} has no leader: {have} of {voters} voters are responding, {need} are needed")]
    Leaderless {
        group: GroupId,
        have: u32,
        voters: u32,
        need: u32,
    },
    #[error("{message}")]
    TransferFailed { message: String, retry: RetryClass },
    #[error("the leader's node is not responding: {message}")]
    NodeUnresponsive { message: String, retry: RetryClass },
}

impl OperationError {
    /// Returns the stable identifier for `google.rpc.ErrorInfo`.
    pub fn reason(&self) -> Reason {
        match self {
            OperationError::Invalid(_) => reason::BAD_REQUEST,
            OperationError::Admin(e) => e.reason(),
            OperationError::NodeNotFound { .. } => reason::NODE_NOT_FOUND,
            OperationError::GroupNotFound { .. } => reason::GROUP_NOT_FOUND,
            OperationError::NoSuchShard { .. } => reason::NO_SUCH_SHARD,
            OperationError::NoReplicaThere { .. } => reason::NO_REPLICA_THERE,
            OperationError::ReplicaThere { .. } => reason::REPLICA_THERE,
            OperationError::Shared { .. } => reason::GROUP_SHARED,
            OperationError::Leaderless { .. } => reason::LEADERLESS,
            OperationError::TransferFailed { .. } => reason::HAND_OVER_FAILED,
            OperationError::NodeUnresponsive { .. } => reason::NODE_SILENT,
        }
    }

    /// Returns whether the command may have taken effect and whether a retry is safe.
    pub fn retry_class(&self) -> RetryClass {
        if let OperationError::Admin(e) = self {
            return e.retry_class();
        }
        if let OperationError::TransferFailed { retry, .. } | OperationError::NodeUnresponsive { retry, .. } = self {
            return *retry;
        }
        self.reason().retry
    }
}

impl From<ChangeError> for OperationError {
    fn from(e: ChangeError) -> Self {
        OperationError::TransferFailed {
            retry: e.retry_class(),
            message: e.to_string(),
        }
    }
}

impl From<CallError> for OperationError {
    fn from(e: CallError) -> Self {
        if e.rejected {
            OperationError::TransferFailed {
                message: e.message,
                retry: e.retry,
            }
        } else {
            OperationError::NodeUnresponsive {
                message: e.message,
                retry: e.retry,
            }
        }
    }
}
