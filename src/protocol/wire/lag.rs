//! Lags that exclude unused sequences.

use super::v1::{ConsumerShard, MirrorShard};

impl ConsumerShard {
    /// Returns the number of messages, retained or deleted, between the consumer's position and the end of the shard.
    pub fn behind(&self) -> u64 {
        self.tail.saturating_sub(self.next + self.unused)
    }
}

impl MirrorShard {
    /// Returns the lag in messages at the last contact with the origin, or `None` if there has been no contact.
    pub fn behind(&self) -> Option<u64> {
        Some(self.origin_tail?.saturating_sub(self.tail + self.unused))
    }
}
