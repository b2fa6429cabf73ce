//! Caches the location of each subject's last message, for streams that keep one message per subject.
//!
//! A hit lets a publish replace that message without a disk read. A miss falls back to the subject index, and the
//! outcome of an entry is the same either way.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use foldhash::fast::RandomState;

use crate::model::Sequence;

/// Maximum number of subjects in each of a shard's two cache generations.
const SUBJECTS_MAX: usize = 1 << 18;
/// Maximum number of cached subjects in the whole process, at about 100 bytes each.
const ALL_MAX: usize = 1 << 19;
/// Size of a shard's cache generations once the process-wide limit is reached.
const FEW: usize = 64;
/// Maximum number of tracked deletions. Beyond this, the cache is cleared.
const GONE_MAX: usize = 1 << 14;

static ALL: AtomicUsize = AtomicUsize::new(0);

/// The location of a subject's last message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Last {
    pub sequence: Sequence,
    pub size: u32,
    /// Number of messages that its batch was stored with.
    pub stored: u32,
    /// The base of its batch.
    pub batch: Sequence,
    /// The base of its posting, in which it is the last message.
    pub posting: Sequence,
}

impl Last {
    /// Returns the exclusive end of the message's batch.
    pub fn batch_end(&self) -> Sequence {
        self.batch.plus(u64::from(self.stored))
    }
}

#[derive(Debug, Default)]
pub(super) struct Newest {
    recent: HashMap<Box<str>, Last, RandomState>,
    earlier: HashMap<Box<str>, Last, RandomState>,
    /// Sequences that were deleted without being replaced.
    gone: HashSet<Sequence>,
}

impl Newest {
    /// Removes and returns the cached last message of `subject`. The message may be below the floor.
    pub fn take(&mut self, subject: &str) -> Option<Last> {
        let (recent, earlier) = (&mut self.recent, &mut self.earlier);
        let last = recent.remove(subject).or_else(|| earlier.remove(subject))?;
        ALL.fetch_sub(1, Ordering::Relaxed);
        self.unless_gone(last)
    }

    /// Caches the last message of `subject`, and returns the previous one as [`take`](Self::take) does.
    pub fn replace(&mut self, subject: &str, last: Last) -> Option<Last> {
        if let Some(known) = self.recent.get_mut(subject) {
            let before = std::mem::replace(known, last);
            return self.unless_gone(before);
        }
        let before = self.take(subject);
        self.put(subject, last);
        before
    }

    fn unless_gone(&mut self, last: Last) -> Option<Last> {
        (self.gone.is_empty() || !self.gone.remove(&last.sequence)).then_some(last)
    }

    /// Returns the sequence of the cached last message of `subject`.
    pub fn get(&self, subject: &str) -> Option<Sequence> {
        let last = self.recent.get(subject).or_else(|| self.earlier.get(subject))?;
        (!self.gone.contains(&last.sequence)).then_some(last.sequence)
    }

    fn put(&mut self, subject: &str, last: Last) {
        let is_full = ALL.load(Ordering::Relaxed) >= ALL_MAX && self.recent.len() >= FEW;
        if is_full || self.recent.len() >= SUBJECTS_MAX {
            let recent = std::mem::take(&mut self.recent);
            let before = std::mem::replace(&mut self.earlier, recent);
            ALL.fetch_sub(before.len(), Ordering::Relaxed);
        }
        if self.recent.insert(subject.into(), last).is_none() {
            ALL.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records that a message was deleted.
    pub fn forget(&mut self, sequence: Sequence) {
        if self.recent.is_empty() && self.earlier.is_empty() {
            return;
        }
        if self.gone.len() >= GONE_MAX {
            return self.clear();
        }
        self.gone.insert(sequence);
    }

    /// Records that a message was replaced by a later message of its subject.
    pub fn replaced(&mut self, sequence: Sequence) {
        if !self.gone.is_empty() {
            self.gone.remove(&sequence);
        }
    }

    pub fn clear(&mut self) {
        ALL.fetch_sub(self.recent.len() + self.earlier.len(), Ordering::Relaxed);
        (self.recent, self.earlier, self.gone) = Default::default();
    }
}

impl Drop for Newest {
    fn drop(&mut self) {
        self.clear();
    }
}
