//! Hides scheduled messages from consumers. The messages are stored in the shard, but must not be delivered before they
//! are due.

use super::ShardReader;

impl ShardReader {
    /// Makes the reader skip scheduled messages.
    pub fn skip_scheduled(mut self) -> Self {
        self.skip_scheduled = true;
        self
    }

    /// Returns `true` if the reader skips scheduled messages and the shard may contain some.
    pub fn may_skip_scheduled(&self) -> bool {
        self.skip_scheduled && self.positions.borrow().has_schedules
    }
}
