//! Readers that have read more of a stream in another cluster than the copy here has. They wait until it has that, too. But another
//! cluster may go on with the stream from before there: then its messages would be missed.

use super::{ShardReader, Source};
use crate::broker::error::ReadError;
use crate::model::Sequence;

impl ShardReader {
    /// The message before the position was read in the epoch with this mark, and is not here. `None`: it is here.
    pub fn ahead(mut self, mark: Option<u64>) -> Self {
        self.read_in = mark;
        self
    }

    /// Checks that what this reader has read is still what comes before its position. `tail`: of the shard, a moment ago.
    pub(super) async fn check_history(&mut self, tail: Sequence) -> Result<(), ReadError> {
        let Some(mark) = self.read_in else { return Ok(()) };
        // They are those of everything below the tail, at least.
        let epochs = match &self.source {
            Source::Here { shared, .. } => shared.epochs().0,
            Source::There(remote) => remote.fetch(tail.min(self.next), 1).await?.epochs.0,
        };
        if !epochs.continues(self.next, mark) {
            return Err(ReadError::BadCursor(format!(
                "it stands at {}, behind messages that this copy of the stream does not have: another cluster has gone on from before \
                 them. Start from a time before the promotion",
                self.next
            )));
        }
        if self.next <= tail {
            self.read_in = None;
        }
        Ok(())
    }
}
