//! Why mirroring a shard was interrupted. The messages appear in the mirror's status.

use crate::broker::error::{PublishError, ReadError, StreamError};
use crate::error::CallError;
use crate::liveness::FeedError;
use crate::machine::MirrorRejection;
use crate::raft::{BarrierError, ProposeError};

#[derive(Debug, thiserror::Error)]
pub(super) enum MirrorError {
    #[error("this node no longer leads the shard")]
    NotLeader,
    #[error("the node is stopping")]
    Stopping,
    #[error("the stream no longer mirrors cluster {0:?}")]
    OriginChanged(String),
    /// The mirror is paused until an operator confirms it, because a rescue may have rolled the catalog back.
    #[error("{0}")]
    Unconfirmed(String),
    #[error(
        "this copy has diverged: from sequence {from} it has messages that the copy in {origin:?} does not have; \
         `mainstem mirror rejoin` sets them aside in another stream"
    )]
    Diverged { from: u64, origin: String },
    #[error("this copy has no messages in common with the copy in {0:?}")]
    Unrelated(String),
    #[error("the data from the origin {0}")]
    Rejected(MirrorRejection),
    #[error(transparent)]
    DiskLow(PublishError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Feed(#[from] FeedError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Barrier(#[from] BarrierError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}
