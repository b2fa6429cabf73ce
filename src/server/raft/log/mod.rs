//! Implements openraft's log storage on top of [`LogDb`], with an in-memory cache of the newest entries (the *tail*).
//! The cache holds every entry that has not been fsynced. Up to a size limit it also holds unapplied and recently
//! applied entries, so that replication and apply do not read back data that was just written. The oldest entries are
//! evicted first, so the cache is always a contiguous range that ends at the last entry.

pub(super) mod lag_history;
mod laggards;
mod payload;
pub(super) mod purge;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use openraft::alias::{LogIdOf, VoteOf};
use openraft::impls::EmptyNode;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::codec;
use super::types::{Entry, LeaderId, LogId, Mainstem, Membership, StoredMembership, Vote};
use crate::model::{GroupId, LogIndex, ReplicaId};
use crate::storage::{LogDb, StorageError};
use lag_history::{LagHistory, LogLag};
use purge::{LogRetention, PeerProgress};

/// Maximum bytes per group of cached log entries that are both fsynced and applied.
const TAIL_KEEP_BYTES: usize = 2 << 20;
/// Maximum bytes per group of cached log entries that are fsynced but not yet applied. Entries beyond this limit are
/// evicted, and read back from disk when they are needed.
pub(super) const TAIL_BYTES_MAX: usize = 32 << 20;
/// Maximum size of one read for replication. A read always returns at least one entry. The limit also bounds the size
/// of a frame sent to a peer, and so the time that a vote or heartbeat waits behind that frame.
const READ_BYTES_MAX: usize = 1 << 20;

fn io_error(e: StorageError) -> io::Error {
    io::Error::other(e)
}

/// Returns the approximate size of a log entry, as counted against the cache and read limits.
fn weight(entry: &Entry) -> usize {
    64 + match &entry.payload {
        EntryPayload::Normal(p) => p.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

#[derive(Debug, Default)]
struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Last entry of the log, whether or not it is cached.
    last: Option<LogId>,
    /// Last purged entry.
    purged: Option<LogId>,
    /// Index of the first entry, if the log has never been purged. A gap after this index means that the log is
    /// damaged.
    begins: Option<u64>,
    /// Highest fsynced index. Advanced when a write completes, and lowered by truncation.
    synced: Option<u64>,
    /// Number of truncations, used to detect a truncation during a read.
    truncations: u64,
    /// Highest applied index.
    applied: Option<u64>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// The replica that owns the log, and whether its group has other members. Used only to decide whether an append
    /// may be written on the calling thread.
    owner: Option<u64>,
    has_other_members: bool,
    history: LagHistory,
}

impl Tail {
    fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|e| e.log_id.index)
    }

    fn trim(&mut self) {
        while self.bytes > TAIL_KEEP_BYTES {
            let Some(front) = self.entries.front() else { return };
            let index = Some(front.log_id.index);
            if index > self.synced || (index > self.applied && self.bytes <= TAIL_BYTES_MAX) {
                return;
            }
            self.bytes -= weight(front);
            self.entries.pop_front();
        }
    }
}

/// The Raft log of one group. Clones share the cache of recent entries.
#[derive(Clone)]
pub struct GroupLog {
    group: GroupId,
    db: LogDb,
    tail: Arc<Mutex<Tail>>,
    /// Notified when a write has completed.
    written: Arc<Notify>,
}

impl GroupLog {
    /// Opens the group's log. Fails if a record cannot be decoded.
    pub fn open(db: LogDb, group: GroupId) -> io::Result<Self> {
        let meta = db.meta(group).map_err(io_error)?;
        let purged = meta
            .purged
            .as_ref()
            .map(|(_, raw)| codec::decode_log_id(raw))
            .transpose()?;
        // If the whole log is purged, the last log ID is the purge marker, and there is no entry to read.
        let last = match meta.last.filter(|last| purged.is_none_or(|p| p.index < last.get())) {
            None => purged,
            Some(last) => {
                let entries = db.read(group, last, last.next(), usize::MAX).map_err(io_error)?;
                let (_, raw) = entries.into_iter().next().ok_or_else(|| {
                    io::Error::new(
                        io::ErrorKind::InvalidData,
                        format!("{group}: entry {last} is missing from the log"),
                    )
                })?;
                Some(codec::decode_entry(raw)?.log_id)
            }
        };
        let vote = meta.vote.as_deref().map(codec::decode_vote).transpose()?;
        // Clamp the commit index to the end of the durable log.
        let committed = meta
            .committed
            .as_deref()
            .map(codec::decode_log_id)
            .transpose()?
            .map(|c| if Some(c) > last { last } else { Some(c) })
            .unwrap_or_default();
        let tail = Tail {
            last,
            purged,
            begins: meta.first.map(LogIndex::get),
            synced: last.map(|id| id.index),
            vote,
            committed,
            ..Tail::default()
        };
        Ok(Self {
            group,
            db,
            tail: Arc::new(Mutex::new(tail)),
            written: Arc::default(),
        })
    }

    /// Sets the log's owner and the known members of its group.
    pub fn set_owner(&self, replica: ReplicaId, members: &StoredMembership) {
        let mut tail = self.tail.lock();
        tail.owner = Some(replica.get());
        tail.has_other_members = members.nodes().any(|(id, _)| *id != replica.get());
    }

    /// Returns the ID of the last entry, or of the last purged entry if the log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.tail.lock().last
    }

    /// Returns whether every appended entry has been fsynced.
    pub fn is_synced(&self) -> bool {
        let tail = self.tail.lock();
        tail.synced.max(tail.purged.map(|id| id.index)) >= tail.last.map(|last| last.index)
    }

    /// Returns the size of the cached log entries. The size exceeds [`TAIL_BYTES_MAX`] only if no cached entry has been
    /// fsynced.
    pub(super) fn tail_bytes(&self) -> usize {
        self.tail.lock().bytes
    }

    /// Returns the ID of the last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.tail.lock().purged
    }

    /// Returns the highest index that may be purged given the progress of the other replicas, or `None` for no limit.
    pub(super) fn purge_limit(&self, others: PeerProgress, keep: LogRetention) -> Option<u64> {
        purge::limit(others, keep, &self.tail.lock().history, Instant::now())
    }

    /// Returns the age of the oldest unsynced entry.
    pub fn unsynced_for(&self) -> Duration {
        let tail = self.tail.lock();
        let synced = tail.synced.max(tail.purged.map(|id| id.index));
        if tail.last.map(|id| id.index) > synced {
            tail.history.lag(synced, Instant::now()).time
        } else {
            Duration::ZERO
        }
    }

    /// Returns the lag of a replica that has every entry up to `matched`.
    pub fn lag(&self, matched: Option<LogIndex>) -> LogLag {
        self.tail.lock().history.lag(matched.map(LogIndex::get), Instant::now())
    }

    /// Makes the log start right after the installed snapshot, and removes entries that conflict with the snapshot.
    ///
    /// Must be called before the replica starts, because the node may have crashed between installing the snapshot and
    /// purging the log.
    pub async fn align_with_snapshot(&mut self, snapshot: LogId) -> io::Result<()> {
        let (last, purged) = {
            let tail = self.tail.lock();
            (tail.last, tail.purged)
        };
        if purged >= Some(snapshot) {
            return Ok(());
        }
        let same = last.is_some_and(|l| l.index >= snapshot.index) && self.id_at(snapshot.index)? == snapshot;
        if !same && last > purged {
            self.truncate_after(purged).await?;
        }
        self.purge(snapshot).await
    }

    /// Returns whether the replica has voted but has no log entries.
    pub fn has_only_voted(&self) -> bool {
        let tail = self.tail.lock();
        tail.vote.is_some() && tail.last.is_none()
    }

    /// Writes the first entry of a new group, in the same form as openraft's `initialize`.
    pub async fn write_initial_entry(&mut self, replica: ReplicaId, members: &BTreeSet<ReplicaId>) -> io::Result<()> {
        let voters: BTreeSet<u64> = members.iter().map(|member| member.get()).collect();
        let nodes: BTreeMap<u64, EmptyNode> = voters.iter().map(|voter| (*voter, EmptyNode::new())).collect();
        let members = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
        let founder = LeaderId {
            term: 0,
            node_id: replica.get(),
        };
        let first = Entry {
            log_id: LogId::new(founder, 0),
            payload: EntryPayload::Membership(members),
        };
        let (flushed, written) = Mainstem::oneshot();
        self.append([first], IOFlushed::signal(flushed)).await?;
        written.await.map_err(io::Error::other)?
    }

    /// Returns whether the log starts at the group's first entry or right after the last purged entry, as every intact
    /// log does.
    pub fn has_intact_start(&self) -> bool {
        let tail = self.tail.lock();
        tail.purged.is_some() || tail.begins == Some(0)
    }

    /// Returns the log ID at `index`, which must not be below the last purged entry.
    pub fn id_at(&self, index: u64) -> io::Result<LogId> {
        if let Some(id) = self.tail.lock().purged.filter(|id| id.index == index) {
            return Ok(id);
        }
        let entry = self.read_range(index, index + 1, usize::MAX)?;
        entry.first().map(|e| e.log_id).ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("{}: there is no entry {index}", self.group),
            )
        })
    }

    /// Returns the last entry that this replica knows to be committed.
    pub fn committed(&self) -> Option<LogId> {
        self.tail.lock().committed
    }

    /// Makes the commit index durable, so that the replica reapplies every applied entry when it restarts.
    pub async fn sync_committed(&self) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        self.db.sync(self.group, Box::new(move |result| drop(tx.send(result))));
        let result = rx
            .await
            .map_err(|_| io::Error::other("the log's committer has stopped"))?;
        result.map_err(io_error)
    }

    /// Lowers the local commit index to just before `from`. The leader will send the commit index again.
    pub fn forget_committed(&self, from: u64) -> io::Result<()> {
        let before = match from.checked_sub(1) {
            Some(index) => Some(self.id_at(index)?),
            None => None,
        };
        self.tail.lock().committed = before;
        Ok(())
    }

    /// Records the last applied index, so that applied entries can be evicted from the cache.
    pub fn set_applied(&self, index: u64) {
        let mut tail = self.tail.lock();
        tail.applied = Some(index);
        tail.trim();
    }

    pub(super) fn read_range(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let mut out = Vec::new();
        let mut bytes = 0;
        let (from_disk, recent) = {
            let tail = self.tail.lock();
            let from = from.max(match tail.purged {
                Some(purged) => purged.index + 1,
                None => tail.begins.unwrap_or(0),
            });
            let to = to.min(tail.last.map_or(0, |l| l.index + 1));
            if from >= to {
                return Ok(out);
            }
            // Entries that are older than the cache are on disk, because they are evicted only after an fsync.
            let split = tail.first_index().unwrap_or(u64::MAX).clamp(from, to);
            let mut recent = Vec::new();
            if let Some(first) = tail.first_index() {
                let skip = usize::try_from(split.saturating_sub(first)).unwrap_or(usize::MAX);
                let mut budget = bytes_max;
                for entry in tail.entries.iter().skip(skip).take_while(|e| e.log_id.index < to) {
                    if !recent.is_empty() && weight(entry) > budget {
                        break;
                    }
                    budget = budget.saturating_sub(weight(entry));
                    recent.push(entry.clone());
                }
            }
            (from..split, recent)
        };
        let mut next = from_disk.start;
        while next < from_disk.end {
            let part = self
                .db
                .read(
                    self.group,
                    LogIndex::new(next),
                    LogIndex::new(from_disk.end),
                    bytes_max.saturating_sub(bytes).clamp(1, READ_BYTES_MAX),
                )
                .map_err(io_error)?;
            if part.is_empty() {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("{}: entry {next} is missing from the log", self.group),
                ));
            }
            for (index, raw) in part {
                if index.get() != next {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        format!("{}: expected entry {next}, found {index}", self.group),
                    ));
                }
                bytes += raw.len() + 64;
                out.push(codec::decode_entry(raw)?);
                next += 1;
            }
            if bytes >= bytes_max && next < from_disk.end {
                return Ok(out);
            }
        }
        for entry in recent {
            if !out.is_empty() && bytes + weight(&entry) > bytes_max {
                break;
            }
            bytes += weight(&entry);
            out.push(entry);
        }
        Ok(out)
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(n) => *n,
        Bound::Excluded(n) => n + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(n) => n + 1,
        Bound::Excluded(n) => *n,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<Mainstem> for GroupLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = bounds(&range);
        self.read_range(from, to, usize::MAX)
    }

    /// Reads in chunks, because a replica that is catching up applies long ranges.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let (from, to) = bounds(&range);
        let pieces = std::iter::successors(Some(self.read_range(from, to, TAIL_KEEP_BYTES)), move |before| {
            let next = before.as_ref().ok()?.last()?.log_id.index + 1;
            (next < to).then(|| self.read_range(next, to, TAIL_KEEP_BYTES))
        });
        let entries = pieces.map(|piece| piece.map(|entries| stream::iter(entries).map(Ok)));
        stream::iter(entries).try_flatten()
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<Mainstem>>, io::Error> {
        Ok(self.tail.lock().vote)
    }

    /// Returns no entries if the first requested entry has been purged, or if the log was truncated during the read.
    ///
    /// A leader never purges or truncates entries that it is replicating, but a deposed leader may still be reading
    /// them. An empty result is the only safe one. An error would stop the replica, and a partial result could skip the
    /// first entry or mix entries from before and after the truncation.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let truncations = self.tail.lock().truncations;
        let read = self.read_range(start, end, READ_BYTES_MAX);
        let tail = self.tail.lock();
        if tail.purged.is_some_and(|purged| purged.index >= start) || tail.truncations != truncations {
            Ok(Vec::new())
        } else {
            read
        }
    }
}

impl RaftLogStorage<Mainstem> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Mainstem>, io::Error> {
        let tail = self.tail.lock();
        Ok(LogState {
            last_purged_log_id: tail.purged,
            last_log_id: tail.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (tx, rx) = oneshot::channel();
        self.db.save_vote(
            self.group,
            codec::encode_vote(vote),
            Box::new(move |res| {
                // The receiver is dropped only when the group shuts down.
                let _ = tx.send(res);
            }),
        );
        rx.await
            .map_err(|_| io::Error::other("the log's committer has stopped"))?
            .map_err(io_error)?;
        self.tail.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Mainstem>>) -> Result<(), io::Error> {
        if let Some(id) = committed {
            self.tail.lock().committed = Some(id);
            self.db.save_committed(self.group, codec::encode_log_id(&id));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<Mainstem>>, io::Error> {
        Ok(self.tail.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Mainstem>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let has_followers;
        {
            let now = Instant::now();
            let mut tail = self.tail.lock();
            for entry in entries {
                let index = entry.log_id.index;
                if let Some(last) = tail.last
                    && index != last.index + 1
                {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidInput,
                        format!(
                            "{}: appending entry {index} after entry {} would leave a gap",
                            self.group, last.index
                        ),
                    ));
                }
                records.push((LogIndex::new(index), codec::encode_entry(&entry)));
                tail.begins.get_or_insert(index);
                tail.last = Some(entry.log_id);
                tail.bytes += weight(&entry);
                tail.history.record(index, weight(&entry) as u64, now);
                if let EntryPayload::Membership(members) = &entry.payload {
                    tail.has_other_members = members.nodes().any(|(id, _)| Some(*id) != tail.owner);
                }
                tail.entries.push_back(entry);
            }
            tail.trim();
            let leads = tail.last.map(|last| last.leader_id.node_id) == tail.owner;
            has_followers = leads && tail.has_other_members;
        }
        let Some(upto) = records.last().map(|(index, _)| index.get()) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let (tail, written) = (self.tail.clone(), self.written.clone());
        let done = Box::new(move |res: Result<(), StorageError>| {
            if res.is_ok() {
                let mut tail = tail.lock();
                // A concurrent truncation may have removed these entries.
                let last = tail.last.map_or(0, |l| l.index);
                tail.synced = tail.synced.max(Some(upto.min(last)));
                tail.trim();
            }
            written.notify_waiters();
            callback.io_completed(res.map_err(io_error));
        });
        // A leader sends the entries to its followers next. Write in the background so that the local write and the
        // followers' writes overlap.
        if has_followers {
            self.db.append_queued(self.group, records, done);
        } else {
            self.db.append(self.group, records, done);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Mainstem>>) -> Result<(), io::Error> {
        {
            let mut tail = self.tail.lock();
            let keep = last.map(|l| l.index);
            tail.truncations += 1;
            while let Some(back) = tail.entries.back() {
                if Some(back.log_id.index) <= keep {
                    break;
                }
                let w = weight(back);
                tail.entries.pop_back();
                tail.bytes -= w;
            }
            tail.history.truncate(keep.unwrap_or(0));
            // Truncating beyond the last entry removes nothing.
            tail.last = last.min(tail.last).max(tail.purged);
            if tail.last.is_none() {
                tail.begins = None;
            }
            tail.synced = tail.synced.min(tail.last.map(|l| l.index));
        }
        let (tx, rx) = oneshot::channel();
        self.db.truncate_after(
            self.group,
            last.map(|l| LogIndex::new(l.index)),
            Box::new(move |res| {
                let _ = tx.send(res);
            }),
        );
        rx.await
            .map_err(|_| io::Error::other("the log's committer has stopped"))?
            .map_err(io_error)
    }

    async fn purge(&mut self, upto: LogIdOf<Mainstem>) -> Result<(), io::Error> {
        {
            let mut tail = self.tail.lock();
            if tail.purged >= Some(upto) {
                return Ok(());
            }
            tail.purged = Some(upto);
            // Compare indexes, not log IDs: an uncommitted entry can have a later term than the snapshot but a lower
            // index.
            if tail.last.is_none_or(|last| last.index <= upto.index) {
                tail.last = Some(upto);
            }
            while let Some(front) = tail.entries.front() {
                if front.log_id.index > upto.index {
                    break;
                }
                let w = weight(front);
                tail.entries.pop_front();
                tail.bytes -= w;
            }
        }
        let group = self.group;
        self.db.purge(
            group,
            LogIndex::new(upto.index),
            codec::encode_log_id(&upto),
            Box::new(move |res| {
                // Nothing waits for this write. A failed write stops the store, and with it the node.
                if let Err(e) = res {
                    tracing::error!(%group, error = %e, "failed to purge the log");
                }
            }),
        );
        Ok(())
    }
}
