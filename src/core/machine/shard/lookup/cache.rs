//! Caches the location of each subject's last message, for streams that keep one message per subject.
//!
//! A hit lets a publish replace that message without a disk read. A miss falls back to the subject index, and the
//! outcome of a log entry is the same either way.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use foldhash::fast::RandomState;

use crate::model::Sequence;
use crate::model::limits::SHORT_SUBJECT_BYTES_MAX;

/// Maximum number of subjects in a shard's `recent` map. When that map is full, it replaces the `earlier` map, whose
/// subjects are evicted.
const SUBJECTS_MAX: usize = 1 << 18;
/// Maximum number of cached subjects in the whole process, at about 100 bytes each.
const PROCESS_SUBJECTS_MAX: usize = 1 << 19;
/// Number of subjects that a shard's `recent` map may still hold once the process-wide limit is reached.
const SUBJECTS_MIN: usize = 64;
/// Maximum number of deleted sequences to track. Beyond this, the whole cache is cleared.
const DELETED_MAX: usize = 1 << 14;

static PROCESS_SUBJECTS: AtomicUsize = AtomicUsize::new(0);

/// The location of a subject's last message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MessageLocation {
    pub sequence: Sequence,
    pub size: u32,
    /// Number of messages in the message's batch, including any that were deleted later.
    pub stored: u32,
    /// The first sequence of the message's batch.
    pub batch: Sequence,
    /// The starting sequence of the subject index entry that lists this message last.
    pub posting: Sequence,
}

impl MessageLocation {
    /// Returns the exclusive end of the message's batch.
    pub fn batch_end(&self) -> Sequence {
        self.batch.plus(u64::from(self.stored))
    }
}

#[derive(Debug, Default)]
pub(crate) struct LastMessageCache {
    recent: HashMap<Box<str>, MessageLocation, RandomState>,
    earlier: HashMap<Box<str>, MessageLocation, RandomState>,
    /// Sequences of deleted messages. Cached locations with these sequences are invalid.
    deleted: HashSet<Sequence>,
}

impl LastMessageCache {
    /// Removes and returns the cached last message of `subject`. The message may have been trimmed since.
    pub fn take(&mut self, subject: &str) -> Option<MessageLocation> {
        let (recent, earlier) = (&mut self.recent, &mut self.earlier);
        let last = recent.remove(subject).or_else(|| earlier.remove(subject))?;
        PROCESS_SUBJECTS.fetch_sub(1, Ordering::Relaxed);
        self.unless_deleted(last)
    }

    /// Caches the last message of `subject`, and returns the previously cached message as [`take`](Self::take) does.
    pub fn replace(&mut self, subject: &str, last: MessageLocation) -> Option<MessageLocation> {
        if let Some(known) = self.recent.get_mut(subject) {
            let before = std::mem::replace(known, last);
            return self.unless_deleted(before);
        }
        let before = self.take(subject);
        self.put(subject, last);
        before
    }

    fn unless_deleted(&mut self, last: MessageLocation) -> Option<MessageLocation> {
        (self.deleted.is_empty() || !self.deleted.remove(&last.sequence)).then_some(last)
    }

    /// Returns the sequence of the cached last message of `subject`.
    pub fn get(&self, subject: &str) -> Option<Sequence> {
        let last = self.recent.get(subject).or_else(|| self.earlier.get(subject))?;
        (!self.deleted.contains(&last.sequence)).then_some(last.sequence)
    }

    fn put(&mut self, subject: &str, last: MessageLocation) {
        // The limits count subjects, so long subjects would multiply the memory use.
        if subject.len() > SHORT_SUBJECT_BYTES_MAX {
            return;
        }
        let is_full =
            PROCESS_SUBJECTS.load(Ordering::Relaxed) >= PROCESS_SUBJECTS_MAX && self.recent.len() >= SUBJECTS_MIN;
        if is_full || self.recent.len() >= SUBJECTS_MAX {
            let recent = std::mem::take(&mut self.recent);
            let before = std::mem::replace(&mut self.earlier, recent);
            PROCESS_SUBJECTS.fetch_sub(before.len(), Ordering::Relaxed);
        }
        if self.recent.insert(subject.into(), last).is_none() {
            PROCESS_SUBJECTS.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub fn subjects(&self) -> usize {
        self.recent.len() + self.earlier.len()
    }

    /// Records that a message was deleted.
    pub fn forget(&mut self, sequence: Sequence) {
        if self.recent.is_empty() && self.earlier.is_empty() {
            return;
        }
        if self.deleted.len() >= DELETED_MAX {
            return self.clear();
        }
        self.deleted.insert(sequence);
    }

    /// Records that a message was replaced by a later message of its subject.
    pub fn replaced(&mut self, sequence: Sequence) {
        if !self.deleted.is_empty() {
            self.deleted.remove(&sequence);
        }
    }

    pub fn clear(&mut self) {
        PROCESS_SUBJECTS.fetch_sub(self.subjects(), Ordering::Relaxed);
        (self.recent, self.earlier, self.deleted) = Default::default();
    }
}

impl Drop for LastMessageCache {
    fn drop(&mut self) {
        self.clear();
    }
}
