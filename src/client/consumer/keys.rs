//! Keeps tasks that share a keyed consumer from processing the same key concurrently.

use std::collections::HashMap;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// Identifies the messages that must be processed in order: a shard index and the server's ordering key within that
/// shard.
pub(super) type Key = (u32, u32);

/// The task that received a message, or the thread if it was received outside a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

impl Owner {
    pub fn current() -> Self {
        tokio::task::try_id().map_or_else(|| Self::Thread(std::thread::current().id()), Self::Task)
    }
}

struct KeyUse {
    owner: Owner,
    /// The number of messages with this key that the application has received and not yet dropped.
    messages: usize,
    /// When the ack wait of the key's latest message started. Once the ack wait expires, the server may deliver the key
    /// to another client, so the key stops blocking tasks in this client too.
    since: Instant,
}

/// The keys of the messages that the application is processing.
#[derive(Default)]
pub(super) struct KeysInUse {
    keys: HashMap<Key, KeyUse>,
    /// If set, a key's next message is withheld from every task while an earlier message with that key is being
    /// processed. Otherwise it is withheld only from tasks other than the one that is processing the key.
    pub one_per_key: bool,
    pub ack_wait: Duration,
}

impl KeysInUse {
    pub fn is_available(&self, key: Key, owner: Owner) -> bool {
        let is_usable =
            |used: &KeyUse| (used.owner == owner && !self.one_per_key) || used.since.elapsed() >= self.ack_wait;
        self.keys.get(&key).is_none_or(is_usable)
    }

    pub fn acquire(&mut self, key: Key, owner: Owner) {
        let messages = self.keys.get(&key).map_or(0, |used| used.messages) + 1;
        let since = Instant::now();
        self.keys.insert(key, KeyUse { owner, messages, since });
    }

    /// Restarts the ack wait of a key whose message is in progress.
    pub fn extend(&mut self, key: Key) {
        if let Some(used) = self.keys.get_mut(&key) {
            used.since = Instant::now();
        }
    }

    pub fn release(&mut self, key: Key) {
        match self.keys.get_mut(&key) {
            Some(used) if used.messages > 1 => used.messages -= 1,
            Some(_) | None => drop(self.keys.remove(&key)),
        }
    }
}
