//! Measures a shard against its size limits, allowing for the *surplus* that it inherited as a mirror.
//!
//! A mirror receives new messages before the deletions that made space for them, so a forced promotion can leave a
//! shard above its limits. The shard cannot know which messages the origin had deleted, and its oldest messages may be
//! live. It therefore keeps the surplus until deletions use it up or all inherited messages are gone.

use super::MessageStore;
use crate::model::Sequence;

/// An amount by which a shard exceeds its size limits.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Surplus {
    pub messages: u64,
    pub bytes: u64,
}

/// The size limits that are enforced by deleting the oldest messages.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SizeLimits {
    pub max_messages: u64,
    pub max_bytes: u64,
    /// How far the shard may exceed the limits while it has inherited messages.
    pub surplus: Surplus,
    /// The first sequence of the current writer epoch. Earlier messages are inherited.
    pub epoch_start: Sequence,
}

impl SizeLimits {
    /// Returns how far the shard exceeds its configured limits.
    pub fn over_limits(&self, store: &MessageStore) -> Surplus {
        Surplus {
            messages: store.messages().saturating_sub(self.max_messages),
            bytes: store.bytes().saturating_sub(self.max_bytes),
        }
    }

    /// Returns the part of the inherited surplus that the shard still holds.
    pub fn remaining_surplus(&self, store: &MessageStore) -> Surplus {
        if store.floor() >= self.epoch_start {
            return Surplus::default();
        }
        let over = self.over_limits(store);
        Surplus {
            messages: over.messages.min(self.surplus.messages),
            bytes: over.bytes.min(self.surplus.bytes),
        }
    }

    /// Returns the number of messages and bytes that must be trimmed.
    pub(super) fn excess(&self, store: &MessageStore) -> (u64, u64) {
        let (over, allowed) = (self.over_limits(store), self.remaining_surplus(store));
        (over.messages - allowed.messages, over.bytes - allowed.bytes)
    }
}
