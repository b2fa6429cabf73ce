//! Ends a read at the tail that the shard had when the read began.
//!
//! A message that is replaced during the read is gone, and its replacement is beyond that tail. If the reader may have
//! skipped such a message, it continues to the current tail, so that no subject is missing from the result.

use super::{Consistency, ShardReader, Source};
use crate::control::view::StreamView;
use crate::model::Sequence;

pub(super) struct End {
    /// The first sequence that is not delivered.
    tail: Sequence,
    /// The shard's first retained sequence and `last_deletion` when `tail` was sampled.
    deletions: (Sequence, u64),
    /// Whether a publish to the stream can replace an earlier message.
    replaces: bool,
}

impl ShardReader {
    /// Makes the reader stop at the shard's current tail.
    pub fn stop_at_tail(&mut self, stream: &StreamView) {
        self.set_end(stream.spec.replaces_messages());
    }

    /// Returns `true` if the reader is at the shard's tail, or at the tail at which it stops.
    pub fn is_caught_up(&self) -> bool {
        self.next >= self.positions().tail.min(self.end())
    }

    pub(super) fn end(&self) -> Sequence {
        self.end.as_ref().map_or(Sequence::new(u64::MAX), |end| end.tail)
    }

    fn set_end(&mut self, replaces: bool) {
        let at = self.positions();
        self.until = at.tail;
        self.end = Some(End {
            tail: at.tail,
            deletions: (at.floor, at.last_deletion),
            replaces,
        });
    }

    /// Moves the end to the current tail if a skipped message may have been replaced during the read.
    pub(super) async fn include_replacements(&mut self) {
        let Some(End {
            deletions, replaces, ..
        }) = self.end
        else {
            return;
        };
        // A watch's snapshot omits a value that has a successor, even if the value is still retained.
        if self.watch.is_some() || (replaces && self.deletions().await != Some(deletions)) {
            self.set_end(replaces);
        }
    }

    /// Moves the end to the known tail, which covers the replacements of all messages that were skipped so far.
    pub(super) fn follow_replacements(&mut self) {
        if let Some(End { replaces, .. }) = self.end
            && (replaces || self.watch.is_some())
        {
            self.set_end(replaces);
        }
    }

    /// Returns the current value for [`End::deletions`], or `None` if it is unknown.
    async fn deletions(&mut self) -> Option<(Sequence, u64)> {
        if let Source::Remote(remote) = &self.source {
            match self.consistency {
                Consistency::Linearizable => remote.barrier().await.ok()?,
                Consistency::Local => remote.refresh().await.ok()?,
            }
        }
        let at = self.positions();
        Some((at.floor, at.last_deletion))
    }
}
