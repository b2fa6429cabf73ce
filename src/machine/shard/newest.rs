//! Where the last messages of subjects are, for streams that keep one of each: replacing one then needs no look at the disk. Only a cache:
//! what is not in it is looked up, and an entry has the same outcome either way.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use foldhash::fast::RandomState;

use crate::model::Sequence;

/// Subjects that one shard remembers: so many that were written last, and up to as many from before.
const SUBJECTS_MAX: usize = 1 << 18;
/// The same for all shards of the process, about 100 bytes each. A shard that comes later remembers few.
const ALL_MAX: usize = 1 << 19;
const FEW: usize = 64;
/// Removed messages that are kept in mind. After more, everything is looked up again.
const GONE_MAX: usize = 1 << 14;

static ALL: AtomicUsize = AtomicUsize::new(0);

/// The last message of a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Last {
    pub sequence: Sequence,
    pub size: u32,
    /// How many messages its batch was stored with.
    pub stored: u32,
    /// The base of its batch …
    pub batch: Sequence,
    /// … and of its posting, which names no later one.
    pub posting: Sequence,
}

impl Last {
    /// The end of its batch, exclusive.
    pub fn batch_end(&self) -> Sequence {
        self.batch.plus(u64::from(self.stored))
    }
}

#[derive(Debug, Default)]
pub(super) struct Newest {
    recent: HashMap<Box<str>, Last, RandomState>,
    earlier: HashMap<Box<str>, Last, RandomState>,
    /// What was removed without being replaced.
    gone: HashSet<Sequence>,
}

impl Newest {
    /// Takes out the last message of a subject, if it is known. It may be below the floor.
    pub fn take(&mut self, subject: &str) -> Option<Last> {
        let (recent, earlier) = (&mut self.recent, &mut self.earlier);
        let last = recent.remove(subject).or_else(|| earlier.remove(subject))?;
        ALL.fetch_sub(1, Ordering::Relaxed);
        self.unless_gone(last)
    }

    /// Remembers the last message of a subject, and takes out the one before it as [`take`](Self::take) does.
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

    /// The sequence of the last message of a subject, if it is known.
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

    /// Notes that a message was removed.
    pub fn forget(&mut self, sequence: Sequence) {
        if self.recent.is_empty() && self.earlier.is_empty() {
            return;
        }
        if self.gone.len() >= GONE_MAX {
            return self.clear();
        }
        self.gone.insert(sequence);
    }

    /// Notes that a message was replaced: its subject has a later one.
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
