//! Errors that several parts of the gateway share.

use std::time::Duration;

use super::liveness::FeedError;
use crate::broker::error::{ReadError, StreamError};
use crate::control::AdminError;

/// A link is not connected. Holds the reason that the link's status reports.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct LinkDown(pub String);

/// A call to another cluster failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error("this cluster, {own}, has no link to {cluster:?}")]
    NoLink { own: String, cluster: String },
    #[error(transparent)]
    LinkDown(#[from] LinkDown),
    #[error("cluster {0:?} is not responding")]
    NotResponding(String),
    #[error("no response within {0:?}")]
    NoResponse(Duration),
    #[error("the request timed out")]
    TimedOut,
    /// The connection failed before the other cluster responded.
    #[error("{0}")]
    Transport(String),
    /// The other cluster responded with an error that has this message.
    #[error("{0}")]
    Status(String),
    #[error(transparent)]
    Feed(#[from] FeedError),
    #[error("no cluster writes the stream")]
    NoWriter,
    #[error("the response contains no stream")]
    MissingStream,
}

impl From<tonic::Status> for CallError {
    fn from(status: tonic::Status) -> Self {
        // Only a status that was created locally has a source.
        match std::error::Error::source(&status) {
            Some(cause) => Self::Transport(crate::base::error_chain(cause)),
            None => Self::Status(status.message().to_owned()),
        }
    }
}

/// A step of a planned promotion failed, or one of the checks that precede it.
#[derive(Debug, thiserror::Error)]
pub(super) enum PromotionError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Catalog(#[from] AdminError),
    #[error("a shard still accepts publishes")]
    NotSealed,
    #[error("the stream has no shards")]
    NoShards,
    #[error("the stream was removed")]
    StreamRemoved,
}
