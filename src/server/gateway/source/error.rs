//! Why reading a source was interrupted. The messages appear in the source's status.

use super::distributor::Skipped;
use crate::broker::error::{PublishError, ReadError, StreamError};
use crate::control::view::Paused;
use crate::error::CallError;
use crate::liveness::FeedError;
use crate::machine::PublishRejection;
use crate::model::BatchError;
use crate::model::transform::TransformError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    #[error(transparent)]
    Paused(#[from] Paused),
    #[error("a stream cannot be its own source")]
    OwnSource,
    /// Looking up a source stream in this cluster failed with this error message.
    #[error("{0}")]
    Lookup(String),
    #[error("the source stream was removed")]
    Removed,
    #[error("cannot distinguish the source's writer epochs")]
    AmbiguousEpochs,
    #[error("the mirror is ahead of its source; if the source was recreated or restored, recreate the mirror")]
    Diverged,
    #[error("a mirror needs a source with one shard")]
    SeveralShards,
    #[error("the source has new shards")]
    NewShards,
    #[error("the source is an unfinished successor")]
    Unfinished,
    #[error("the source has a successor, which receives its new messages; make the successor the source instead")]
    Retired,
    #[error(
        "the source has a successor, which receives its new messages; add the successor as a source, and keep this one \
         until its scheduled messages have been delivered"
    )]
    RetiredWithSchedules,
    #[error("waiting until the source's predecessor, which is also a source, has been copied")]
    AwaitsPredecessor,
    #[error("the stream has changed")]
    StreamChanged,
    #[error("this node's publish buffer is full")]
    BufferFull,
    #[error(
        "its message {} cannot be stored here: {}; the source keeps it until you edit this stream or delete the message",
        .0.sequence, .0.why
    )]
    Unstorable(Skipped),
    #[error("the node is stopping")]
    Stopping,
    #[error("the shard did not respond")]
    NoResponse,
    #[error("the shard returned an unexpected response")]
    UnexpectedResponse,
    #[error(transparent)]
    Rejected(#[from] PublishRejection),
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Feed(#[from] FeedError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error(transparent)]
    Transform(#[from] TransformError),
}

impl SourceError {
    /// Returns whether the destination has no room for the next message.
    pub(super) fn is_full(&self) -> bool {
        matches!(
            self,
            Self::Rejected(PublishRejection::StreamFull | PublishRejection::SubjectFull { .. })
        )
    }
}
