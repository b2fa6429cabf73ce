//! Measures a shard against its size limits, allowing for the *surplus* that it inherited as a mirror.
//!
//! A mirror receives new messages before the deletions that made space for them, so a forced promotion can leave a
//! shard above its limits. The shard cannot know which messages the origin had deleted, and its oldest messages may be
//! live. It therefore keeps the surplus until deletions use it up or all inherited messages are gone.

use crate::machine::shard::ShardMachine;

/// An amount by which a shard exceeds its size limits.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Surplus {
    pub messages: u64,
    pub bytes: u64,
}

impl ShardMachine {
    /// Returns how far the shard exceeds its configured limits.
    pub(crate) fn over_limits(&self) -> Surplus {
        if self.bounds.discard_new {
            return Surplus::default();
        }
        let over = |value: u64, max: Option<u64>| value.saturating_sub(max.unwrap_or(u64::MAX));
        Surplus {
            messages: over(self.messages, self.bounds.max_messages),
            bytes: over(self.bytes, self.bounds.max_bytes),
        }
    }

    /// Returns the part of the inherited surplus that the shard still holds.
    pub(crate) fn remaining_surplus(&self) -> Surplus {
        if self.floor >= self.epochs.newest_start() {
            return Surplus::default();
        }
        let over = self.over_limits();
        Surplus {
            messages: over.messages.min(self.surplus.messages),
            bytes: over.bytes.min(self.surplus.bytes),
        }
    }

    /// Returns the number of messages and bytes that must be trimmed.
    pub(super) fn excess(&self) -> (u64, u64) {
        let (over, allowed) = (self.over_limits(), self.remaining_surplus());
        (over.messages - allowed.messages, over.bytes - allowed.bytes)
    }
}
