//! A cache of the last message of each subject, for streams that keep one message per subject.
//!
//! In such a stream, storing a message deletes the subject's previous message in the same log entry. A cached message is
//! therefore the last one for as long as it is retained, and applying an entry needs no invalidation. This does not hold
//! in a mirror, which receives deletions after their replacements, nor across a change of the settings.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::get::{StoredMessage, is_retained};
use crate::control::view::StreamView;
use crate::model::{Revision, Sequence};
use crate::raft::{Positions, ShardHandle};
use crate::storage::StateDb;

/// Size of one generation. The cache has two.
const GENERATION_BYTES: usize = 8 << 20;
const VALUE_BYTES_MAX: usize = 16 << 10;
/// Approximate memory of a cached value besides its content, and of each of its headers.
const VALUE_OVERHEAD: usize = 384;
const HEADER_OVERHEAD: usize = 96;

struct Value {
    /// A new replica has a new handle, and does not use the values of its predecessor.
    replica: Weak<ShardHandle>,
    revision: Revision,
    /// The first sequence of the message's batch.
    base: Sequence,
    message: StoredMessage,
    /// The shard's number of removed messages before this message was last found to be retained.
    verified_at: AtomicU64,
}

impl Value {
    fn bytes(&self) -> usize {
        let (_, _, record) = &self.message;
        let id = record.message_id.as_ref().map_or(0, String::len);
        VALUE_OVERHEAD + record.bytes() + id + record.headers.len() * HEADER_OVERHEAD
    }
}

/// Values by a hash of shard and subject. When the young generation is full, it replaces the old one. A hit in the old
/// generation moves the value to the young one.
#[derive(Default)]
struct Generations {
    young: HashMap<u64, Arc<Value>>,
    young_bytes: usize,
    old: HashMap<u64, Arc<Value>>,
}

impl Generations {
    fn get(&mut self, key: u64) -> Option<Arc<Value>> {
        if let Some(value) = self.young.get(&key) {
            return Some(value.clone());
        }
        let value = self.old.remove(&key)?;
        self.insert(key, value.clone());
        Some(value)
    }

    fn insert(&mut self, key: u64, value: Arc<Value>) {
        if self.young_bytes >= GENERATION_BYTES {
            (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
        }
        self.young_bytes += value.bytes();
        self.young_bytes -= self.young.insert(key, value).map_or(0, |replaced| replaced.bytes());
    }
}

/// The node's cache.
#[derive(Clone, Default)]
pub(super) struct LastValues(Arc<Mutex<Generations>>);

impl LastValues {
    /// Returns the cache for one request, or `None` if the shard cannot use it. `at` must be sampled after the read
    /// barrier and before any lookup.
    pub fn of_shard(&self, stream: &StreamView, replica: &Arc<ShardHandle>, at: Positions) -> Option<ShardValues> {
        let is_writer = stream.written_elsewhere().is_none() && !stream.is_restoring();
        (stream.spec.max_per_subject == 1 && stream.revision == at.revision && is_writer).then(|| ShardValues {
            cache: self.clone(),
            replica: replica.clone(),
            first: at.floor.max(replica.epochs().0.newest_start()),
            at,
        })
    }
}

/// The cache as one request to one shard sees it.
pub(super) struct ShardValues {
    cache: LastValues,
    replica: Arc<ShardHandle>,
    at: Positions,
    /// Earlier messages are trimmed, or were mirrored from a previous writer.
    first: Sequence,
}

impl ShardValues {
    fn key(&self, subject: &str) -> u64 {
        xxh3_64_with_seed(subject.as_bytes(), self.replica.shard.get())
    }

    /// Returns a subject's last message if it is cached. If the shard has removed any message since the previous hit,
    /// this needs a read from `state`, and is a miss without it.
    pub fn get(&self, subject: &str, state: Option<&StateDb>) -> Option<StoredMessage> {
        let value = self.cache.0.lock().get(self.key(subject))?;
        let (sequence, _, record) = &value.message;
        let is_same = value.replica.as_ptr() == Arc::as_ptr(&self.replica) && record.subject == subject;
        if !is_same || value.revision != self.at.revision || *sequence < self.first {
            return None;
        }
        let removed = self.at.removed_messages();
        if value.verified_at.load(Ordering::Relaxed) != removed {
            if !is_retained(state?, self.replica.shard, value.base, *sequence) {
                return None;
            }
            value.verified_at.store(removed, Ordering::Relaxed);
        }
        Some(value.message.clone())
    }

    /// Caches the last message of its subject, which is in the batch at `base`.
    pub fn insert(&self, base: Sequence, message: &StoredMessage) {
        let (_, _, record) = message;
        if record.bytes() <= VALUE_BYTES_MAX {
            let value = Value {
                replica: Arc::downgrade(&self.replica),
                revision: self.at.revision,
                base,
                message: message.clone(),
                verified_at: AtomicU64::new(self.at.removed_messages()),
            };
            self.cache.0.lock().insert(self.key(&record.subject), Arc::new(value));
        }
    }
}
