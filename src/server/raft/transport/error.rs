//! Errors of peer sessions.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::handshake::HandshakeError;
use crate::base::error_chain;
use crate::model::{GroupId, ReplicaId};

/// Error returned when a connection to a peer cannot be established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("invalid address {address:?}: {error}")]
    InvalidAddress {
        address: String,
        error: tonic::transport::Error,
    },
    #[error("{}", error_chain(.0))]
    Transport(tonic::transport::Error),
    #[error(transparent)]
    Grpc(#[from] GrpcError),
    #[error("the handshake did not complete within {0:?}")]
    TimedOut(Duration),
    #[error("the connection closed during the handshake")]
    Closed,
    #[error(transparent)]
    Rejected(#[from] HandshakeError),
}

/// Error returned when a request to a peer cannot be sent or gets no valid response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("replica {0} is on another node, and this node has no peers")]
    NoPeers(ReplicaId),
    #[error("the node that hosts {0} is unknown")]
    UnknownReplica(ReplicaId),
    #[error("node {0} is not connected yet")]
    NotConnected(String),
    #[error("node {node} is down: {reason}")]
    Down { node: String, reason: Arc<str> },
    #[error("node {0} has left the cluster")]
    NodeLeft(String),
    #[error("this node is stopping")]
    Stopping,
    #[error("{0} calls to this peer are already in flight")]
    TooManyCalls(usize),
    #[error("an entry is withheld until its rejection is decided")]
    Withheld,
    /// The session has ended for the given reason.
    #[error("{0}")]
    Ended(String),
    /// The peer responded with this error message.
    #[error("{0}")]
    Remote(String),
    #[error("unknown response type, probably from a newer version")]
    UnknownResponse,
}

/// A violation of the peer protocol, which ends the session.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(super) enum ProtocolError {
    #[error("unexpected handshake in an established session")]
    UnexpectedHandshake,
    #[error("received a request instead of a response")]
    UnexpectedRequest,
    #[error("received a response instead of a request")]
    UnexpectedResponse,
    #[error("unknown request type, probably from a newer version")]
    UnknownRequest,
    #[error("more responses than requests")]
    TooManyResponses,
    #[error("more requests than the window allows")]
    WindowExceeded,
    #[error("too many calls in flight")]
    TooManyCalls,
    #[error("too many append streams, or a duplicate stream id")]
    InvalidStream,
    #[error("the peer is not reading responses")]
    NotReading,
}

/// Error returned when a local replica cannot serve a peer's request. The message is sent to the peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplicaError {
    #[error("this node hosts no replica of {0}")]
    NotHosted(GroupId),
    #[error("this node hosts replica {hosted} of {group}, not {requested}")]
    WrongReplica {
        group: GroupId,
        hosted: ReplicaId,
        requested: ReplicaId,
    },
    #[error("{group}: the replica is empty and needs a snapshot; it cannot start from entry {from}")]
    NeedsSnapshot { group: GroupId, from: u64 },
    #[error("the replica's disk is full; it stores no messages until space is freed")]
    DiskFull,
    #[error("the transfer request is missing a vote")]
    MissingVote,
    #[error(transparent)]
    Malformed(#[from] io::Error),
    /// openraft failed the request, usually because the replica has stopped.
    #[error(transparent)]
    Raft(Box<dyn Error + Send + Sync>),
}

impl ReplicaError {
    pub fn raft(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Raft(Box::new(error))
    }
}

/// The failure of a gRPC stream, displayed with its root cause.
#[derive(Debug, thiserror::Error)]
#[error("{}", describe(.0))]
pub(crate) struct GrpcError(Box<tonic::Status>);

impl From<tonic::Status> for GrpcError {
    fn from(status: tonic::Status) -> Self {
        Self(Box::new(status))
    }
}

fn describe(status: &tonic::Status) -> String {
    match status.source() {
        Some(source) => {
            let (text, chain) = (status.message(), error_chain(source));
            if chain.starts_with(text) {
                chain
            } else {
                format!("{text}: {chain}")
            }
        }
        None => format!("{:?}: {}", status.code(), status.message()),
    }
}
