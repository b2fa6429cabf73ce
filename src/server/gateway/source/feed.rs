//! Reads a source shard in this cluster or in another one.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::error::SourceError;
use crate::broker::mirror::ChunkReader;
use crate::machine::Epochs;
use crate::mirror::frames::Frames;
use crate::wire::internal as pb;

/// Maximum time that a read of a local source waits for new messages.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Consecutive batches that were read from a source shard.
pub(super) struct Part {
    pub batches: Vec<pb::MirroredBatch>,
    pub epochs: Epochs,
    pub floor: u64,
    pub tail: u64,
}

impl Part {
    /// Keeps the first `count` batches, and returns the others, if there are any.
    pub(super) fn split_off(&mut self, count: usize) -> Option<Self> {
        (count < self.batches.len()).then(|| Self {
            batches: self.batches.split_off(count),
            epochs: self.epochs.clone(),
            ..*self
        })
    }
}

/// A reader of a local or remote source shard.
pub(super) enum Feed {
    /// A source in this cluster. The token is cancelled when the source stream is removed or quarantined.
    Local(Box<ChunkReader>, CancellationToken),
    Remote(Box<Frames>),
}

impl Feed {
    pub(super) async fn next(&mut self) -> Result<Part, SourceError> {
        match self {
            Feed::Local(parts, removal) => {
                let next = removal.run_until_cancelled(parts.next()).await;
                let part = next.ok_or(SourceError::Removed)??;
                if part.batches.is_empty() {
                    let changed = tokio::time::timeout(READ_TIMEOUT, parts.changed());
                    let _ = removal.run_until_cancelled(changed).await.ok_or(SourceError::Removed)?;
                }
                Ok(Part {
                    batches: part.batches,
                    epochs: part.epochs,
                    floor: part.at.floor.get(),
                    tail: part.at.tail.get(),
                })
            }
            Feed::Remote(feed) => {
                let frame = feed.next().await?;
                Ok(Part {
                    batches: frame.batches,
                    epochs: Epochs::of(frame.epochs),
                    floor: frame.floor,
                    tail: frame.tail,
                })
            }
        }
    }
}
