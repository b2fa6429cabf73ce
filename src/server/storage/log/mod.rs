//! The Raft logs of all groups on a node: entries, votes and purge markers.

pub(super) mod bodies;
pub(super) mod committer;
pub(super) mod open;
pub(super) mod queue;
pub(super) mod scrub;
mod unapplied;
pub(super) mod wal_check;
pub(super) mod witness;
mod zero_fill;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DB, ReadOptions};

use super::datadir::lock::DirLock;
use super::error::{Area, StorageError};
use super::format::record::corrupt;
use super::keys::{self, Key};
use super::payload::PayloadFiles;
use super::shared::{Shared, read_error};
use crate::model::{GroupId, LogIndex, ReplicaId};
use bodies::{Bodies, EntryBytes, EntryRecord};
use committer::Committer;
use queue::{Done, Op, Queue};

/// The state of a group's log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogMeta {
    /// The last vote that `save_vote` made durable.
    pub vote: Option<Bytes>,
    /// The last value passed to `save_committed`. It may be stale, because it never triggers an fsync of its own.
    pub committed: Option<Bytes>,
    /// The index and encoded log ID of the last purged entry. All entries up to and including it have been removed.
    pub purged: Option<(LogIndex, Bytes)>,
    /// Index of the first entry in the log.
    pub first: Option<LogIndex>,
    /// Index of the last entry in the log. If the log has no entries, this is the index of the last purged entry.
    pub last: Option<LogIndex>,
    /// Whether the group is quarantined. A quarantined log is kept but never modified.
    pub quarantined: bool,
    /// The replica that owns the log. `None` if the log was created by a version that did not record the owner.
    pub owner: Option<ReplicaId>,
    /// The last replica that was removed from this node. No replica with this or a lower ID may run here again.
    pub retired: Option<ReplicaId>,
}

/// A group's log as readers see it.
#[derive(Debug, Clone, Default)]
pub(super) struct LogState {
    pub vote: Option<Bytes>,
    pub committed: Option<Bytes>,
    /// The last purged entry. `purge` updates this immediately, before the purge is written to disk.
    pub purged: Option<(LogIndex, Bytes)>,
    /// Index of the first entry ever written. Only meaningful until the first purge.
    pub first: Option<LogIndex>,
    /// Last entry written. Advanced by the committer.
    pub last: Option<LogIndex>,
    pub quarantined: bool,
    pub owner: Option<ReplicaId>,
    pub retired: Option<ReplicaId>,
    /// For each truncation that is queued but not yet written, the first index that it removes. Entries from that index
    /// on are hidden from readers.
    pub truncating: VecDeque<u64>,
    pub bodies: Bodies,
}

impl LogState {
    fn end_exclusive(&self) -> u64 {
        let end = self.last.map_or(0, |l| l.get() + 1);
        self.truncating.iter().fold(end, |end, &cut| end.min(cut))
    }

    /// Whether nothing was ever written to the log, or everything was removed.
    fn is_empty(&self) -> bool {
        self.vote.is_none() && self.purged.is_none() && self.first.is_none() && self.owner.is_none()
    }

    fn purged_index(&self) -> Option<LogIndex> {
        self.purged.as_ref().map(|(i, _)| *i)
    }

    fn meta(&self) -> LogMeta {
        let end = self.end_exclusive();
        let begin = match &self.purged {
            Some((i, _)) => Some(i.get() + 1),
            None => self.first.map(LogIndex::get),
        };
        let present = begin.filter(|b| *b < end);
        LogMeta {
            vote: self.vote.clone(),
            committed: self.committed.clone(),
            purged: self.purged.clone(),
            first: present.map(LogIndex::new),
            last: present.map(|_| LogIndex::new(end - 1)).or(self.purged_index()),
            quarantined: self.quarantined,
            owner: self.owner,
            retired: self.retired,
        }
    }
}

pub(super) type LogStates = Mutex<BTreeMap<GroupId, LogState>>;

pub(super) struct LogInner {
    // Dropped in this order: the database before the lock on its directory.
    pub db: Arc<DB>,
    /// Set if callers may write and fsync small appends on their own thread instead of queueing them.
    pub committer: OnceLock<Arc<Mutex<Committer>>>,
    pub queue: Arc<Queue>,
    pub groups: Arc<LogStates>,
    pub shared: Arc<Shared>,
    pub has_committer_thread: bool,
    pub fills_wal: Arc<AtomicBool>,
    pub payload: Arc<PayloadFiles>,
    /// The body size from which an entry is likely to go to a payload file.
    pub expected_from: Arc<AtomicUsize>,
    /// Bytes written to `log/` and `payload/` since the store was opened.
    pub written: Arc<AtomicU64>,
    pub _lock: Arc<DirLock>,
}

/// The Raft logs of all groups on this node. Cheap to clone.
#[derive(Clone)]
pub struct LogDb(pub(super) Arc<LogInner>);

impl LogDb {
    /// Appends entries, which must follow the last entry without a gap. The entries become readable, and `done` is
    /// called, after the fsync. Requests of one group are written in order.
    pub fn append(&self, group: GroupId, entries: Vec<(LogIndex, impl Into<EntryBytes>)>, done: Done) {
        if entries.is_empty() {
            done(self.0.shared.check());
            return;
        }
        self.submit(group, self.prepare_append(group, entries), done);
    }

    /// Like [`append`](Self::append), but always queues the write for the committer thread, so the caller is never
    /// blocked on the disk.
    pub fn append_queued(&self, group: GroupId, entries: Vec<(LogIndex, impl Into<EntryBytes>)>, done: Done) {
        match self.0.shared.check() {
            Ok(()) if !entries.is_empty() => self.0.queue.push(group, self.prepare_append(group, entries), done),
            checked => done(checked),
        }
    }

    /// Saves a vote and calls `done` after the fsync.
    pub fn save_vote(&self, group: GroupId, vote: Bytes, done: Done) {
        self.submit(group, Op::Vote(vote), done);
    }

    /// Removes all entries after `last`, or all entries if `last` is `None`. They are hidden from readers immediately.
    pub fn truncate_after(&self, group: GroupId, last: Option<LogIndex>, done: Done) {
        {
            let mut groups = self.0.groups.lock();
            let log = groups.entry(group).or_default();
            log.truncating.push_back(last.map_or(0, |l| l.get() + 1));
        }
        self.submit(group, Op::Truncate(last), done);
    }

    /// Removes all entries up to and including `upto`. They are hidden from readers immediately, and `done` is called
    /// after the purge is fsynced. If `upto` is beyond the last entry, the next append must start right after `upto`.
    pub fn purge(&self, group: GroupId, upto: LogIndex, log_id: Bytes, done: Done) {
        {
            let mut groups = self.0.groups.lock();
            let log = groups.entry(group).or_default();
            if log.purged_index().is_none_or(|p| p < upto) {
                log.purged = Some((upto, log_id.clone()));
            }
        }
        self.submit(group, Op::Purge(upto, log_id), done);
    }

    /// Saves the committed log ID without an fsync of its own. It is included in the next write, and may be lost in a
    /// crash.
    pub fn save_committed(&self, group: GroupId, committed: Bytes) {
        self.0.queue.set_committed(group, committed);
    }

    /// Calls `done` once the group's earlier requests and its last saved committed log ID are fsynced.
    pub fn sync(&self, group: GroupId, done: Done) {
        self.submit(group, Op::Sync, done);
    }

    /// Quarantines a group. Once `done` is called, the group is no longer listed or writable. Its data is kept.
    pub fn quarantine(&self, group: GroupId, done: Done) {
        self.submit(group, Op::Quarantine, done);
    }

    /// Deletes a group's log, even if it is quarantined, and calls `done` after the fsync. Replicas with an ID up to
    /// `retired` may never run on this node again. The caller must ensure that the log is not accessed in the meantime.
    pub fn clear(&self, group: GroupId, retired: Option<ReplicaId>, done: Done) {
        self.submit(group, Op::Clear(retired), done);
    }

    /// Records the replica that owns a log, and calls `done` after the fsync. Must precede all other writes to the log.
    pub fn set_owner(&self, group: GroupId, replica: ReplicaId, done: Done) {
        self.submit(group, Op::SetOwner(replica), done);
    }

    fn submit(&self, group: GroupId, op: Op, done: Done) {
        if let Err(error) = self.0.shared.check() {
            done(Err(error));
            return;
        }
        let (op, done) = match self.0.committer.get() {
            Some(committer) => match Committer::commit_inline(committer, group, op, done) {
                Ok(()) => return,
                Err(back) => back,
            },
            None => (op, done),
        };
        self.0.queue.push(group, op, done);
    }

    /// Reads entries in `[from, to_exclusive)`, up to `bytes_max` bytes but at least one entry. The result is empty
    /// only if `from` has not been written yet. A missing entry is an error.
    pub fn read(
        &self,
        group: GroupId,
        from: LogIndex,
        to_exclusive: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<(LogIndex, Bytes)>, StorageError> {
        let end = self.readable_end(group, from)?.min(to_exclusive.get());
        if from.get() >= end {
            return Ok(Vec::new());
        }
        match self.scan(group, from, LogIndex::new(end), bytes_max) {
            Ok(entries) => Ok(entries),
            Err(error) => {
                // The entries may have been purged or truncated during the read.
                let end_now = self.readable_end(group, from)?;
                if matches!(error, StorageError::Hole { .. }) && end_now < end {
                    return Ok(Vec::new());
                }
                self.0.shared.track_damage(Err(error))
            }
        }
    }

    fn readable_end(&self, group: GroupId, from: LogIndex) -> Result<u64, StorageError> {
        let groups = self.0.groups.lock();
        let Some(log) = groups.get(&group) else {
            return Ok(0);
        };
        match log.purged_index() {
            Some(purged) if from <= purged => Err(StorageError::Purged {
                group,
                index: from,
                purged,
            }),
            _ => Ok(log.end_exclusive()),
        }
    }

    fn scan(
        &self,
        group: GroupId,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<(LogIndex, Bytes)>, StorageError> {
        let (start, end) = keys::entries_of(group, from, Some(to));
        let reader = self.0.payload.reader(Area::Log);
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        // A cached block would hide damage on disk from the scrubber.
        options.fill_cache(false);
        options.set_readahead_size(256 << 10);
        let mut iter = self.0.db.raw_iterator_opt(options);
        iter.seek(&start);
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut expected = from;
        while let Some((key, value)) = iter.item() {
            let record = EntryRecord::decode(key, value)?;
            match Key::decode(key) {
                Some(Key::Entry(g, index)) if g == group && index == expected => {}
                Some(_) => return Err(StorageError::Hole { group, index: expected }),
                None => return Err(corrupt(Area::Log, key, "invalid key")),
            }
            if !entries.is_empty() && bytes + record.bytes() > bytes_max {
                return Ok(entries);
            }
            bytes += record.bytes();
            entries.push((expected, record.read(&reader)?));
            expected = expected.next();
            iter.next();
        }
        iter.status()
            .map_err(|e| read_error(Area::Log, "reading entries", &e))?;
        if expected < to {
            return Err(StorageError::Hole { group, index: expected });
        }
        Ok(entries)
    }

    /// Returns the state of a group's log, as visible to readers.
    pub fn meta(&self, group: GroupId) -> Result<LogMeta, StorageError> {
        self.0.shared.check()?;
        Ok(self.0.groups.lock().get(&group).map(LogState::meta).unwrap_or_default())
    }

    /// Returns the groups that have a log on this node, in ascending order. Excludes quarantined groups.
    pub fn groups(&self) -> Vec<GroupId> {
        let groups = self.0.groups.lock();
        groups
            .iter()
            .filter(|(_, log)| !log.quarantined && !log.is_empty())
            .map(|(g, _)| *g)
            .collect()
    }

    /// Returns the quarantined groups in ascending order.
    pub fn quarantined(&self) -> Vec<GroupId> {
        let groups = self.0.groups.lock();
        groups
            .iter()
            .filter(|(_, log)| log.quarantined)
            .map(|(g, _)| *g)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::super::{Store, StoreOptions};
    use super::*;

    /// Inline commits are enabled here, and must still not be used.
    #[test]
    fn queued_append_never_commits_inline() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut opts = StoreOptions::new(dir.path());
        opts.min_free_bytes = 0;
        opts.commit_on_caller = true;
        let store = Store::open(opts, None).expect("new");
        let (tx, written_by) = mpsc::channel();
        for index in 0..200 {
            let entries = vec![(LogIndex::new(index), Bytes::from_static(b"e"))];
            let tx = tx.clone();
            let done = Box::new(move |result: Result<(), StorageError>| {
                result.expect("it is written");
                tx.send(thread::current().id()).expect("waited for");
            });
            store.log().append_queued(GroupId::new(1), entries, done);
            assert_ne!(written_by.recv().expect("it is done"), thread::current().id());
            // Stay idle for long enough that an ordinary append would be committed inline.
            thread::sleep(std::time::Duration::from_micros(100));
        }
        let last = store.log().meta(GroupId::new(1)).expect("read").last;
        assert_eq!(last, Some(LogIndex::new(199)));
    }
}
