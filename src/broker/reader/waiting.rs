//! Hides scheduled messages from consumers. The messages are stored in the shard, but must not be delivered before they
//! are due.

use super::ShardReader;

impl ShardReader {
    /// Makes the reader skip scheduled messages.
    pub fn but_waiting(mut self) -> Self {
        self.but_waiting = true;
        self
    }

    /// Returns `true` if the reader skips scheduled messages and the shard may contain some.
    pub fn may_pass(&self) -> bool {
        self.but_waiting && self.positions.borrow().has_schedules
    }
}
