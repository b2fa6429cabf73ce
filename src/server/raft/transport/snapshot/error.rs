//! Errors of snapshot transfers.

use std::io;
use std::time::Duration;

use tokio::task::JoinError;

use super::send::ROUNDS_MAX;
use crate::model::{GroupId, NodeId, ShardId};
use crate::storage::StageError;
use crate::transport::error::{ConnectError, GrpcError, ReplicaError, SessionError};
use crate::transport::handshake::HandshakeError;
use crate::types::LogId;

/// Error returned when a snapshot cannot be sent. openraft retries the transfer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("the snapshot has no view of the state")]
    NoView,
    #[error("the snapshot is empty")]
    Empty,
    #[error("the state is not at {0} yet")]
    StateMismatch(LogId),
    #[error("{0} is moving to another group; the snapshot will be retried after the move")]
    ShardMoving(ShardId),
    #[error("the replicas have yet to agree on how to handle a lost batch; the snapshot will be retried")]
    Unresolved,
    #[error("the sender ran low on disk space; the snapshot will be retried")]
    DiskFull,
    /// The thread that reads the snapshot has stopped. Replaced by [`View`](Self::View) once that thread has returned
    /// its error.
    #[error("the view of the state was released")]
    ViewClosed,
    #[error(transparent)]
    View(io::Error),
    #[error("the address of node {0} is unknown")]
    UnknownAddress(NodeId),
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Grpc(#[from] GrpcError),
    #[error("the connection closed")]
    Closed,
    #[error("the receiver accepted no data for {0:?}")]
    Stalled(Duration),
    #[error("{step} took longer than {timeout:?}")]
    TimedOut { step: &'static str, timeout: Duration },
    /// The receiver aborted the transfer with this error message.
    #[error("the receiver failed: {0}")]
    Remote(String),
    /// The receiver violated the transfer protocol.
    #[error("{0}")]
    Protocol(&'static str),
    #[error("data was damaged in transit in {} consecutive rounds", ROUNDS_MAX)]
    Damaged,
}

/// Error returned when a snapshot cannot be received. The message is sent to the sender.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    #[error("the handshake timed out")]
    HandshakeTimeout,
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error("too many snapshots are being received; try again later")]
    TooManyTransfers,
    #[error("a snapshot of {0} is already being received")]
    AlreadyReceiving(GroupId),
    #[error(transparent)]
    NoSpace(#[from] NoSpace),
    #[error("the sender is no longer the leader")]
    SenderDeposed,
    #[error(transparent)]
    Grpc(#[from] GrpcError),
    #[error("the connection closed")]
    Closed,
    #[error("received nothing for {0:?}")]
    Stalled(Duration),
    /// The sender violated the transfer protocol.
    #[error("{0}")]
    Protocol(&'static str),
    #[error("received damaged data in {} consecutive rounds", ROUNDS_MAX)]
    Damaged,
    #[error(transparent)]
    Stage(#[from] StageError),
    #[error(transparent)]
    Panicked(#[from] JoinError),
}

/// Error returned when an inbound snapshot does not fit on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoSpace {
    #[error("not enough disk space: the snapshot needs {needed} bytes, but only {available} are available")]
    Insufficient { needed: u64, available: u64 },
    /// The group's snapshot was recently rejected because it did not fit on disk, and it is too early to compute the required
    /// space again.
    #[error("not enough disk space: the snapshot needs {needed} bytes")]
    RecentlyRejected { needed: u64 },
}
