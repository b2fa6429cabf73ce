//! openraft's log storage over `storage`'s log, with the recent tail of the log in memory.
//!
//! The tail holds every entry that is not yet synced and, within byte budgets, those that wait to be applied and the most
//! recent ones, so that replication, apply and tailing readers do not read back what was just written. Entries leave
//! the tail only at the front, so it is always one consecutive range ending at the last entry.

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
use tokio::sync::oneshot;

use super::codec;
use super::lag_history::{LagHistory, LogLag};
use super::purge::{self, LogKeep, Others};
use super::types::{Entry, LeaderId, LogId, Mainstem, Membership, StoredMembership, Vote};
use crate::model::{GroupId, LogIndex, ReplicaId};
use crate::storage::{LogDb, StorageError};

/// Applied and synced entries are kept in memory up to this many bytes per group.
const TAIL_KEEP_BYTES: usize = 2 << 20;
/// Synced entries that wait to be applied are kept up to this many bytes; the others are read back.
pub(super) const TAIL_BYTES_MAX: usize = 32 << 20;
/// One read for replication returns at most this many bytes, but always at least one entry. This is at most the size of
/// a frame to a peer: urgent messages wait for the frame that is being sent.
const READ_BYTES_MAX: usize = 1 << 20;

fn io_error(e: StorageError) -> io::Error {
    io::Error::other(e)
}

/// The size that counts for an entry.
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
    /// Last entry of the log, in the tail or not. Advanced by append, set back by truncate.
    last: Option<LogId>,
    /// Last purged entry, inclusive. Advanced by purge.
    purged: Option<LogId>,
    /// Index of the first entry ever appended to a log that was never purged. A missing entry above it is an error.
    begins: Option<u64>,
    /// Every entry at or below is synced. Advanced by the committer's callback, set back by truncate.
    synced: Option<u64>,
    /// The number of truncations.
    truncations: u64,
    /// Every entry at or below is applied. Advanced by the state machine.
    applied: Option<u64>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// The replica that owns the log, and whether its group has other members, according to the last membership known
    /// here. Only affects how an append is written.
    own: Option<u64>,
    others: bool,
    /// When how many bytes were appended.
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

/// The log of one group. Clones share the tail.
#[derive(Clone)]
pub struct GroupLog {
    group: GroupId,
    db: LogDb,
    tail: Arc<Mutex<Tail>>,
}

impl GroupLog {
    /// Reads the log from the disk. Fails if a record cannot be decoded.
    pub fn open(db: LogDb, group: GroupId) -> io::Result<Self> {
        let meta = db.meta(group).map_err(io_error)?;
        let purged = meta
            .purged
            .as_ref()
            .map(|(_, raw)| codec::decode_log_id(raw))
            .transpose()?;
        // If everything is purged, the last entry is the purged one, which cannot be read.
        let last = match meta.last.filter(|last| purged.is_none_or(|p| p.index < last.get())) {
            None => purged,
            Some(last) => {
                let entries = db.read(group, last, last.next(), usize::MAX).map_err(io_error)?;
                let (_, raw) = entries.into_iter().next().ok_or_else(|| {
                    io::Error::new(io::ErrorKind::InvalidData, format!("{group}: entry {last} is gone"))
                })?;
                Some(codec::decode_entry(raw)?.log_id)
            }
        };
        let vote = meta.vote.as_deref().map(codec::decode_vote).transpose()?;
        // Commits beyond the durable log are no longer known.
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
        })
    }

    /// Sets the log's owner and the known members of its group.
    pub fn belongs_to(&self, replica: ReplicaId, members: &StoredMembership) {
        let mut tail = self.tail.lock();
        tail.own = Some(replica.get());
        tail.others = members.nodes().any(|(id, _)| *id != replica.get());
    }

    /// The last entry of the log, or the last purged one.
    pub fn last(&self) -> Option<LogId> {
        self.tail.lock().last
    }

    /// Whether everything that was appended is synced.
    pub fn is_synced(&self) -> bool {
        let tail = self.tail.lock();
        tail.synced.max(tail.purged.map(|id| id.index)) >= tail.last.map(|last| last.index)
    }

    /// The bytes in memory. More than [`TAIL_BYTES_MAX`] only if none of them is synced.
    pub(super) fn tail_bytes(&self) -> usize {
        self.tail.lock().bytes
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.tail.lock().purged
    }

    /// The index up to which the other replicas allow a purge; `None`: there is no limit.
    pub(super) fn limit_for(&self, others: Others, keep: LogKeep) -> Option<u64> {
        purge::limit(others, keep, &self.tail.lock().history, Instant::now())
    }

    /// How long the first unsynced entry has been in the log.
    pub fn unsynced_for(&self) -> Duration {
        let tail = self.tail.lock();
        let synced = tail.synced.max(tail.purged.map(|id| id.index));
        match tail.last.map(|id| id.index) > synced {
            true => tail.history.lag(synced, Instant::now()).time,
            false => Duration::ZERO,
        }
    }

    /// The lag of a replica that has everything up to `matched`.
    pub fn lag(&self, matched: Option<LogIndex>) -> LogLag {
        self.tail.lock().history.lag(matched.map(LogIndex::get), Instant::now())
    }

    /// Makes the log begin after the snapshot from which the state was installed. To be called before the replica
    /// starts, since a crash may have come between the installation and the purge. Entries that the snapshot's leader
    /// does not have are removed.
    pub async fn begin_behind(&mut self, snapshot: LogId) -> io::Result<()> {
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

    /// Whether the replica has voted, and has no entry.
    pub fn has_only_voted(&self) -> bool {
        let tail = self.tail.lock();
        tail.vote.is_some() && tail.last.is_none()
    }

    /// Writes the first entry of a new group, as openraft does when it founds one.
    pub async fn begin_with(&mut self, replica: ReplicaId, members: &BTreeSet<ReplicaId>) -> io::Result<()> {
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

    /// Whether the log reaches back to the group's first entry or to its purge marker, as every intact log does.
    pub fn reaches_back(&self) -> bool {
        let tail = self.tail.lock();
        tail.purged.is_some() || tail.begins == Some(0)
    }

    /// The id of the entry at an index that is not purged.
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

    /// The last committed entry, as far as it was recorded here.
    pub fn committed(&self) -> Option<LogId> {
        self.tail.lock().committed
    }

    /// Forgets that the entries from this one on are committed: the leader will announce it again.
    pub fn forget_committed(&self, from: u64) -> io::Result<()> {
        let before = match from.checked_sub(1) {
            Some(index) => Some(self.id_at(index)?),
            None => None,
        };
        self.tail.lock().committed = before;
        Ok(())
    }

    /// Called by the state machine after an apply; lets the tail drop entries that are unlikely to be read soon.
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
            // An index that the tail does not reach is on disk: it left the tail after its sync.
            let split = tail.first_index().unwrap_or(u64::MAX).clamp(from, to);
            let mut recent = Vec::new();
            if let Some(first) = tail.first_index() {
                let skip = usize::try_from(split.saturating_sub(first)).unwrap_or(usize::MAX);
                let mut room = bytes_max;
                for entry in tail.entries.iter().skip(skip).take_while(|e| e.log_id.index < to) {
                    if !recent.is_empty() && weight(entry) > room {
                        break;
                    }
                    room = room.saturating_sub(weight(entry));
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

    /// Reads in pieces: a replica that catches up applies long ranges.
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

    /// Returns nothing if the first entry has been purged, or if the end of the log was replaced in the meantime. A
    /// leader does neither with entries that it still sends, but a former leader may still be reading them. An error
    /// would end the replica. Later entries must not be sent without the first, nor entries of two terms as if they
    /// were from one log.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let truncations = self.tail.lock().truncations;
        let read = self.read_range(start, end, READ_BYTES_MAX);
        let tail = self.tail.lock();
        match tail.purged.is_some_and(|purged| purged.index >= start) || tail.truncations != truncations {
            true => Ok(Vec::new()),
            false => read,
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
                // The receiver only goes away when the group is shut down.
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
                            "{}: append of entry {index} behind entry {} would leave a hole",
                            self.group, last.index
                        ),
                    ));
                }
                records.push((LogIndex::new(index), codec::encode_entry(&entry)));
                tail.begins.get_or_insert(index);
                tail.last = Some(entry.log_id);
                tail.bytes += weight(&entry);
                tail.history.note(index, weight(&entry) as u64, now);
                if let EntryPayload::Membership(members) = &entry.payload {
                    tail.others = members.nodes().any(|(id, _)| Some(*id) != tail.own);
                }
                tail.entries.push_back(entry);
            }
            tail.trim();
            let leads = tail.last.map(|last| last.leader_id.node_id) == tail.own;
            has_followers = leads && tail.others;
        }
        let Some(upto) = records.last().map(|(index, _)| index.get()) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let tail = self.tail.clone();
        let done = Box::new(move |res: Result<(), StorageError>| {
            if res.is_ok() {
                let mut tail = tail.lock();
                // A truncation in the meantime may have removed the end again.
                let last = tail.last.map_or(0, |l| l.index);
                tail.synced = tail.synced.max(Some(upto.min(last)));
                tail.trim();
            }
            callback.io_completed(res.map_err(io_error));
        });
        // A leader with followers sends them the entries next, so they write while this node does.
        match has_followers {
            true => self.db.append_aside(self.group, records, done),
            false => self.db.append(self.group, records, done),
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
            // A truncation after the last entry removes nothing.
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
            // Compare by index: an uncommitted entry may be of a later term and yet lie before a snapshot.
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
                // A failed write has poisoned the store, which ends the node; nothing waits for this one.
                if let Err(e) = res {
                    tracing::error!(%group, error = %e, "purge of the log failed");
                }
            }),
        );
        Ok(())
    }
}
