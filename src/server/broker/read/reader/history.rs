//! Verifies the position of a reader that resumes on a mirror from a cursor beyond the mirror's tail.
//!
//! The reader waits for the mirror to catch up. If another cluster was promoted at a sequence below the cursor, the
//! stream now has different messages there than the client has read. The reader would miss those messages, so it fails
//! instead.

use super::{ShardReader, Source};
use crate::error::ReadError;
use crate::model::Sequence;

impl ShardReader {
    /// Sets the epoch token from the cursor that the reader resumes from. To detect diverged histories, the reader
    /// checks the token once this replica has the last message that the client read.
    pub fn with_unverified_epoch(mut self, token: Option<u64>) -> Self {
        self.unverified_epoch = token;
        self
    }

    /// Checks that the messages already read are still part of this shard's history. `tail` is a recent tail of the
    /// shard.
    pub(super) async fn check_history(&mut self, tail: Sequence) -> Result<(), ReadError> {
        let Some(token) = self.unverified_epoch else {
            return Ok(());
        };
        // These writer epochs cover at least all sequences below the tail.
        let epochs = match &self.source {
            Source::Local { shared, .. } => shared.epochs().0,
            Source::Remote(remote) => remote.fetch(tail.min(self.next), 1).await?.epochs.0,
        };
        if !epochs.continues(self.next, token) {
            return Err(ReadError::BadCursor(format!(
                "its position {} is after messages that this copy of the stream does not have, because it was \
                 recovered or promoted at an earlier sequence. Start from a time before that",
                self.next
            )));
        }
        if self.next <= tail {
            self.unverified_epoch = None;
        }
        Ok(())
    }
}
