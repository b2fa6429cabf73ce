//! Group commit for `log/`. The committer is the only writer of that database.
//!
//! It takes the queued requests of all Raft groups, writes them as one batch, fsyncs once, records the write in the
//! witness file, and then completes the requests in order. There is no batching timer: the first request is written
//! immediately, and the next batch accumulates during the fsync. A failed write or fsync poisons the store.
//!
//! Large entry bodies are first written to a payload file. That file is fsynced before the WAL is written, so a record
//! never exists without its body.
//!
//! The committer normally runs on its own thread. On a fast disk, a single small append is committed inline by its
//! caller.
//!
//! An inline commit saves two context switches. A spinning committer thread would save them too, but would take CPU
//! time from clients. Callers encode and checksum their own entries, so that several groups do that work in parallel.
//!
//! A failed write or fsync is never retried, because Linux marks the affected pages clean and a second fsync would
//! falsely succeed. Only RocksDB's own flushes and compactions are retried, after they have run out of space.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DB, WriteBatch};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::bodies::{BodyWriter, EntryBytes};
use super::queue::{CommitBatch, Done, Op, Queue, Request};
use super::witness::{Witness, WriteMark};
use super::zero_fill::ZeroFill;
use super::{LogInner, LogState, LogStates};
use crate::engine;
use crate::error::StorageError;
use crate::format::record::frame;
use crate::keys::{self, Key};
use crate::metric_names as names;
use crate::model::{GroupId, LogIndex, ReplicaId};
use crate::options::StoreOptions;
use crate::payload::SyncedBody;
use crate::shared::Shared;

/// Size of a RocksDB write batch header: sequence (8) and count (4). RocksDB fills it in later.
pub(crate) const BATCH_HEAD_BYTES: usize = 12;
/// Maximum number of log entries to delete individually. Larger ranges use a range tombstone, which slows down reads.
const POINT_DELETES_MAX: u64 = 64;
/// Number of range tombstones after which the write buffer is flushed, so that they stop slowing down reads.
const RANGE_DELETES_MAX: usize = 4096;

/// Limits for writing and fsyncing a request on the caller's thread. The request must be small. The log must have been
/// idle, because otherwise further requests are likely and could share the fsync. Recent fsyncs must have been fast,
/// because the caller's thread also runs other tasks.
const INLINE_BYTES_MAX: usize = 16 << 10;
const INLINE_IDLE_MIN: Duration = Duration::from_micros(50);
const INLINE_SYNC_LIMIT: Duration = Duration::from_micros(500);

/// The index range that a group's log will have once all accepted requests are written.
#[derive(Debug, Clone, Copy, Default)]
struct Plan {
    /// Lowest index that may be on disk.
    low: u64,
    /// Next index to append. `None` if the log is empty and was never purged, so that it may start at any index.
    next: Option<u64>,
    purged: Option<u64>,
    quarantined: bool,
}

impl Plan {
    fn of(log: &LogState) -> Plan {
        let purged = log.purged.as_ref().map(|(i, _)| i.get());
        let last = log.last.map(LogIndex::get);
        Plan {
            low: purged.map(|p| p + 1).or(log.first.map(LogIndex::get)).unwrap_or(0),
            next: last.max(purged).map(|n| n + 1),
            purged,
            quarantined: log.quarantined,
        }
    }
}

/// The change that becomes visible to readers once a request is written.
enum Change {
    Appended {
        first: u64,
        last: u64,
        new_first: bool,
        bodies: Vec<(LogIndex, SyncedBody)>,
    },
    StoredInline(Vec<LogIndex>),
    Voted(Bytes),
    Truncated {
        next: Option<u64>,
    },
    Purged(LogIndex),
    Quarantined,
    Cleared(Option<ReplicaId>),
    Owned(ReplicaId),
    Synced,
    Rejected,
    /// A truncation was rejected, so the entries that it hid from readers become visible again.
    TruncationRejected,
}

struct Outcome {
    group: GroupId,
    change: Change,
    result: Result<(), StorageError>,
    done: Done,
}

/// Handles for the metrics that every commit updates.
struct CommitMetrics {
    wait: metrics::Histogram,
    sync: metrics::Histogram,
    bytes: metrics::Histogram,
    requests: metrics::Histogram,
    queue_bytes: metrics::Gauge,
}

pub(crate) struct Committer {
    db: Arc<DB>,
    queue: Arc<Queue>,
    groups: Arc<LogStates>,
    shared: Arc<Shared>,
    written: Arc<AtomicU64>,
    witness: Witness,
    bodies: BodyWriter,
    fills_wal: Arc<AtomicBool>,
    zeros: ZeroFill,
    metrics: CommitMetrics,
    /// The last fsynced write.
    mark: WriteMark,
    batch_bytes_max: usize,
    plans: HashMap<GroupId, Plan>,
    key: Vec<u8>,
    range_deletes: usize,
    /// Moving average of the duration of a write and its fsync. Starts high, so the disk is assumed to be slow.
    average_sync: Duration,
    /// Completion time of the last write.
    ended_at: Instant,
}

impl Committer {
    pub fn new(log: &LogInner, witness: Witness, mark: WriteMark, opts: &StoreOptions) -> Committer {
        let plans = log.groups.lock().iter().map(|(g, log)| (*g, Plan::of(log))).collect();
        Committer {
            db: log.db.clone(),
            queue: log.queue.clone(),
            groups: log.groups.clone(),
            shared: log.shared.clone(),
            written: log.written.clone(),
            fills_wal: log.fills_wal.clone(),
            zeros: ZeroFill::default(),
            witness,
            mark,
            bodies: BodyWriter::new(log.payload.clone(), opts.payload_min_bytes, log.expected_from.clone()),
            metrics: CommitMetrics {
                wait: metrics::histogram!(names::COMMIT_WAIT_SECONDS),
                sync: metrics::histogram!(names::SYNC_SECONDS),
                bytes: metrics::histogram!(names::COMMIT_BYTES),
                requests: metrics::histogram!(names::COMMIT_REQUESTS),
                queue_bytes: metrics::gauge!(names::COMMIT_QUEUE_BYTES),
            },
            batch_bytes_max: opts.commit_batch_bytes_max,
            plans,
            key: Vec::new(),
            range_deletes: 0,
            average_sync: 2 * INLINE_SYNC_LIMIT,
            ended_at: Instant::now(),
        }
    }

    /// Runs the committer thread until the queue is closed and empty, or a fatal error stops the store.
    pub fn run(committer: &Mutex<Committer>, queue: &Queue) {
        loop {
            queue.wait();
            // Take the lock before dequeuing, so that a request that is committed on its caller's thread cannot
            // overtake these requests.
            let mut committer = committer.lock();
            let Some(taken) = queue.take(committer.batch_bytes_max) else {
                break;
            };
            if committer.commit(taken).is_err() {
                break;
            }
        }
        committer.lock().shut_down();
    }

    /// Commits the waiting requests, if any, as one write on the caller's thread.
    pub fn commit_waiting(&mut self) {
        let queue = self.queue.clone();
        if let Some(taken) = queue.take(self.batch_bytes_max)
            && self.commit(taken).is_err()
        {
            self.shut_down();
        }
    }

    fn shut_down(&mut self) {
        for request in self.queue.drain() {
            let error = self.shared.check().err().unwrap_or(StorageError::Closed);
            (request.done)(Err(error));
        }
        if self.shared.check().is_ok()
            && let Err(error) = self.witness.persist(self.mark)
        {
            tracing::warn!(%error, "could not sync the witness while closing");
        }
    }

    /// Commits a single request on the caller's thread, which saves two context switches.
    ///
    /// Returns the request if it must be queued instead, for example because other requests are waiting or the disk is
    /// not known to be fast.
    pub fn commit_inline(committer: &Mutex<Committer>, group: GroupId, op: Op, done: Done) -> Result<(), (Op, Done)> {
        if !matches!(op, Op::Append(_)) || op.bytes() > INLINE_BYTES_MAX {
            return Err((op, done));
        }
        let Some(mut committer) = committer.try_lock() else {
            return Err((op, done));
        };
        if committer.average_sync > INLINE_SYNC_LIMIT || committer.ended_at.elapsed() < INLINE_IDLE_MIN {
            return Err((op, done));
        }
        committer.queue.push_inline(group, op, done)?;
        let max = committer.batch_bytes_max;
        if let Some(taken) = committer.queue.take(max) {
            // Ignore a fatal error, because the committer thread detects a stopped store itself.
            let _ = committer.commit(taken);
        }
        Ok(())
    }

    fn commit(&mut self, taken: CommitBatch) -> Result<(), ()> {
        let result = self.commit_inner(taken);
        self.ended_at = Instant::now();
        result
    }

    fn commit_inner(&mut self, mut taken: CommitBatch) -> Result<(), ()> {
        let started = Instant::now();
        if let Some(first) = taken.requests.first() {
            self.metrics.wait.record(started - first.queued_at);
        }
        self.metrics.queue_bytes.set(taken.queued_bytes as f64);
        let body_bytes = match self.write_bodies(&mut taken.requests) {
            Ok(bytes) => bytes,
            Err(error) => {
                for request in taken.requests {
                    (request.done)(Err(error.clone()));
                }
                return Err(());
            }
        };
        // Rewrites are checked against the log as it is on disk, so they must precede this commit's other changes.
        taken
            .requests
            .sort_by_key(|request| !matches!(request.op, Op::StoreInline(..)));
        let requests = taken.requests.len();
        let mut batch = engine::write_batch();
        // The store ID comes first so that `wal_check` can find it without parsing the batch. `put_log_data` writes
        // only to the WAL, never to a table.
        batch.put_log_data(self.witness.store_id().to_le_bytes());
        let mut outcomes = Vec::with_capacity(requests);
        for request in taken.requests {
            outcomes.push(self.plan(&mut batch, request));
        }
        for (group, hint) in &taken.committed {
            if !self.plans.get(group).is_some_and(|p| p.quarantined) {
                put(&mut batch, &Key::Committed(*group), hint);
            }
        }
        if batch.is_empty() {
            // There is nothing to write. A truncation hides entries from readers while it is queued, so it must still
            // be marked as complete even if it removed nothing.
            self.publish(&mut outcomes, BTreeMap::new());
            finish(outcomes);
            return Ok(());
        }
        // A failure in `state/` also stops the whole store, so the log must not be written after one.
        if let Err(error) = self.shared.check() {
            for outcome in outcomes {
                (outcome.done)(Err(error.clone()));
            }
            return Err(());
        }
        let mark = self.seal(&mut batch);
        let bytes = batch.size_in_bytes() + body_bytes;
        if let Err(what) = self.write(batch, mark) {
            let poison = self.shared.poison(what.0, what.1);
            for outcome in outcomes {
                // A failed write may still have reached the disk, so its outcome is unknown.
                let result = outcome.result.and(Err(StorageError::Poisoned(poison.clone())));
                (outcome.done)(result);
            }
            return Err(());
        }
        let took = started.elapsed();
        self.average_sync = (self.average_sync * 7 + took) / 8;
        self.metrics.sync.record(took);
        self.metrics.bytes.record(bytes as f64);
        self.metrics.requests.record(requests as f64);
        self.shared.accepted_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.written.fetch_add(bytes as u64, Ordering::Relaxed);
        self.publish(&mut outcomes, taken.committed);
        finish(outcomes);
        self.resolve_range_deletes();
        Ok(())
    }

    fn write_bodies(&mut self, requests: &mut [Request]) -> Result<usize, StorageError> {
        self.shared.check()?;
        let written = self.bodies.write(requests);
        written.map_err(|e| {
            self.shared
                .poison("writing and syncing the log's payload file", e)
                .into()
        })
    }

    /// Ends a group commit with a trailer (the "batch record") that holds the commit's number and a rolling digest of
    /// all commits so far. The trailer has a fixed length, so that `wal_check` can find it at the end of the write.
    fn seal(&mut self, batch: &mut WriteBatch) -> WriteMark {
        let mark = WriteMark {
            number: self.mark.number + 1,
            digest: next_digest(self.mark.digest, &batch.data()[BATCH_HEAD_BYTES..]),
        };
        let key = Key::BatchRecord.encode();
        batch.put(&key, encode_batch_record(&key, mark));
        mark
    }

    fn write(&mut self, batch: WriteBatch, mark: WriteMark) -> Result<(), (&'static str, String)> {
        if self.fills_wal.load(Ordering::Relaxed) {
            self.zeros.before_write(self.db.path(), batch.size_in_bytes());
        }
        let started = Instant::now();
        self.db
            .write_opt(batch, &engine::synced())
            .map_err(|e| ("writing and syncing the log", e.to_string()))?;
        self.bodies.record_sync(started.elapsed());
        self.mark = mark;
        // Update the `witness` file before completing any request. Otherwise, if the process were killed in between and
        // the tail of the log were then corrupted, acknowledged entries could be lost undetected.
        self.witness
            .record(mark)
            .map_err(|e| ("writing the witness", e.to_string()))
    }

    /// Adds a request to the batch. A rejected request leaves the batch unchanged.
    fn plan(&mut self, batch: &mut WriteBatch, request: Request) -> Outcome {
        let group = request.group;
        let mut plan = self.plans.get(&group).copied().unwrap_or_default();
        let rejected = match request.op {
            Op::Truncate(_) => Change::TruncationRejected,
            Op::Append(_)
            | Op::StoreInline(..)
            | Op::Vote(_)
            | Op::Purge(..)
            | Op::Quarantine
            | Op::Clear(_)
            | Op::SetOwner(_)
            | Op::Sync => Change::Rejected,
        };
        let planned = if plan.quarantined && !matches!(request.op, Op::Clear(_) | Op::StoreInline(..)) {
            Err(StorageError::Quarantined(group))
        } else {
            match request.op {
                Op::Append(entries) => self.plan_append(batch, group, &mut plan, entries),
                Op::StoreInline(file, entries) => Ok(self.plan_store_inline(batch, group, file, entries)),
                Op::Vote(vote) => {
                    put(batch, &Key::Vote(group), &vote);
                    Ok(Change::Voted(vote))
                }
                Op::Truncate(last) => Ok(self.plan_truncate(batch, group, &mut plan, last)),
                Op::Purge(upto, log_id) => Ok(self.plan_purge(batch, group, &mut plan, upto, &log_id)),
                Op::Quarantine => {
                    plan.quarantined = true;
                    put(batch, &Key::Quarantine(group), &[]);
                    Ok(Change::Quarantined)
                }
                Op::Clear(retired) => {
                    let next = plan.next.unwrap_or(plan.low);
                    self.remove(batch, group, plan.low, next);
                    let marks = [
                        Key::Vote,
                        Key::Committed,
                        Key::Purged,
                        Key::First,
                        Key::Quarantine,
                        Key::Owner,
                    ];
                    for mark in marks {
                        batch.delete(mark(group).encode());
                    }
                    if let Some(retired) = retired {
                        put(batch, &Key::Retired(group), &retired.get().to_le_bytes());
                    }
                    plan = Plan::default();
                    Ok(Change::Cleared(retired))
                }
                Op::SetOwner(replica) => {
                    put(batch, &Key::Owner(group), &replica.get().to_le_bytes());
                    Ok(Change::Owned(replica))
                }
                Op::Sync => Ok(Change::Synced),
            }
        };
        let (change, result) = match planned {
            Ok(change) => {
                self.plans.insert(group, plan);
                (change, Ok(()))
            }
            Err(error) => (rejected, Err(error)),
        };
        Outcome {
            group,
            change,
            result,
            done: request.done,
        }
    }

    fn plan_append(
        &mut self,
        batch: &mut WriteBatch,
        group: GroupId,
        plan: &mut Plan,
        entries: Vec<(LogIndex, EntryBytes)>,
    ) -> Result<Change, StorageError> {
        let first = entries.first().map_or(0, |(i, _)| i.get());
        let mut expected = plan.next.unwrap_or(first);
        for (index, _) in &entries {
            if index.get() != expected {
                return Err(StorageError::Gap {
                    group,
                    index: *index,
                    expected: LogIndex::new(expected),
                });
            }
            expected += 1;
        }
        let new_first = plan.next.is_none();
        if new_first {
            plan.low = first;
            put(batch, &Key::First(group), &first.to_le_bytes());
        }
        let mut bodies = Vec::new();
        for (index, entry) in entries {
            self.key.clear();
            Key::Entry(group, index).encode_into(&mut self.key);
            bodies.extend(entry.synced.clone().map(|body| (index, body)));
            batch.put(&self.key, entry.into_record(&self.key));
        }
        plan.next = Some(expected);
        Ok(Change::Appended {
            first,
            last: expected - 1,
            new_first,
            bodies,
        })
    }

    fn plan_store_inline(
        &self,
        batch: &mut WriteBatch,
        group: GroupId,
        file: u64,
        mut entries: Vec<(LogIndex, Bytes)>,
    ) -> Change {
        let groups = self.groups.lock();
        let file_of = |index| Some(groups.get(&group)?.bodies.get(index)?.file());
        entries.retain(|(index, _)| file_of(*index) == Some(file));
        drop(groups);
        for (index, entry) in &entries {
            put(batch, &Key::Entry(group, *index), entry);
        }
        Change::StoredInline(entries.into_iter().map(|(index, _)| index).collect())
    }

    fn plan_truncate(
        &mut self,
        batch: &mut WriteBatch,
        group: GroupId,
        plan: &mut Plan,
        last: Option<LogIndex>,
    ) -> Change {
        // Entries at or below the purge marker have already been removed.
        let from = last.map_or(0, |l| l.get() + 1).max(plan.low);
        if let Some(next) = plan.next
            && from < next
        {
            self.remove(batch, group, from, next);
            plan.next = match plan.purged {
                None if from == plan.low => None,
                _ => Some(from),
            };
        }
        Change::Truncated { next: plan.next }
    }

    fn plan_purge(
        &mut self,
        batch: &mut WriteBatch,
        group: GroupId,
        plan: &mut Plan,
        upto: LogIndex,
        log_id: &[u8],
    ) -> Change {
        let after = upto.get() + 1;
        if plan.purged.is_none_or(|p| p < upto.get()) {
            let mut marker = upto.get().to_le_bytes().to_vec();
            marker.extend_from_slice(log_id);
            put(batch, &Key::Purged(group), &marker);
            if let Some(next) = plan.next {
                self.remove(batch, group, plan.low, after.min(next));
            }
            plan.purged = Some(upto.get());
            plan.low = after;
            plan.next = Some(plan.next.unwrap_or(0).max(after));
        }
        Change::Purged(upto)
    }

    /// Removes entries in [from, to).
    fn remove(&mut self, batch: &mut WriteBatch, group: GroupId, from: u64, to: u64) {
        if from >= to {
            return;
        }
        if to - from <= POINT_DELETES_MAX {
            for index in from..to {
                batch.delete(Key::Entry(group, LogIndex::new(index)).encode());
            }
        } else {
            let (start, end) = keys::entries_of(group, LogIndex::new(from), Some(LogIndex::new(to)));
            batch.delete_range(start, end);
            self.range_deletes += 1;
        }
    }

    fn resolve_range_deletes(&mut self) {
        if self.range_deletes >= RANGE_DELETES_MAX {
            self.range_deletes = 0;
            self.shared.flush_log.store(true, Ordering::Relaxed);
        }
    }

    /// Makes the written entries visible to readers.
    fn publish(&self, outcomes: &mut [Outcome], committed: BTreeMap<GroupId, Bytes>) {
        let mut groups = self.groups.lock();
        for outcome in outcomes {
            if matches!(outcome.change, Change::Rejected) && !groups.contains_key(&outcome.group) {
                continue;
            }
            let log = groups.entry(outcome.group).or_default();
            match &mut outcome.change {
                Change::Appended {
                    first,
                    last,
                    new_first,
                    bodies,
                } => {
                    for (index, body) in bodies.drain(..) {
                        log.bodies.push(index, body);
                    }
                    if *new_first {
                        log.first = Some(LogIndex::new(*first));
                    }
                    log.last = Some(LogIndex::new(*last));
                }
                Change::StoredInline(indexes) => {
                    for index in indexes {
                        log.bodies.remove(*index, index.next());
                    }
                }
                Change::Voted(vote) => log.vote = Some(vote.clone()),
                Change::Truncated { next } => {
                    log.truncating.pop_front();
                    log.bodies
                        .remove(LogIndex::new(next.unwrap_or(0)), LogIndex::new(u64::MAX));
                    log.last = next.and_then(|n| n.checked_sub(1)).map(LogIndex::new);
                }
                Change::Purged(upto) => {
                    log.bodies.remove(LogIndex::new(0), upto.next());
                    let purged = log.purged.as_ref().map(|(i, _)| *i);
                    log.last = log.last.max(purged);
                }
                Change::Quarantined => log.quarantined = true,
                Change::Cleared(retired) => {
                    *log = LogState {
                        retired: retired.or(log.retired),
                        ..LogState::default()
                    }
                }
                Change::Owned(replica) => log.owner = Some(*replica),
                Change::TruncationRejected => {
                    log.truncating.pop_front();
                }
                Change::Synced | Change::Rejected => {}
            }
        }
        for (group, hint) in committed {
            groups.entry(group).or_default().committed = Some(hint);
        }
    }
}

/// Completes the requests in the order in which they were written.
fn finish(outcomes: Vec<Outcome>) {
    for outcome in outcomes {
        (outcome.done)(outcome.result);
    }
}

fn put(batch: &mut WriteBatch, key: &Key<'_>, payload: &[u8]) {
    let key = key.encode();
    let value = frame(&key, payload.len(), |out| out.extend_from_slice(payload));
    batch.put(&key, value);
}

/// Returns the rolling digest of all log writes, given the previous digest and the records of the next write.
pub(crate) fn next_digest(before: u64, records: &[u8]) -> u64 {
    xxh3_64_with_seed(records, before)
}

pub(crate) fn encode_batch_record(key: &[u8], mark: WriteMark) -> Vec<u8> {
    frame(key, 16, |out| {
        out.extend_from_slice(&mark.number.to_le_bytes());
        out.extend_from_slice(&mark.digest.to_le_bytes());
    })
}

pub(crate) fn decode_batch_record(mut payload: &[u8]) -> Option<WriteMark> {
    let number = crate::format::record::take_u64(&mut payload)?;
    let digest = crate::format::record::take_u64(&mut payload)?;
    payload.is_empty().then_some(WriteMark { number, digest })
}

#[cfg(test)]
mod tests {
    use super::super::wal_check::wal_files;
    use super::*;
    use crate::Store;
    use crate::background;

    /// RocksDB blocks even a flush with `wait = false` until the previous one is done.
    #[test]
    fn committer_never_starts_a_flush() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut opts = StoreOptions::new(dir.path());
        (opts.min_free_bytes, opts.threads) = (0, false);
        let store = Store::open(opts, None).expect("new");
        let log = store.log().0.clone();
        // A flush switches to another WAL file.
        let writes_to = || wal_files(log.db.path()).expect("listed").pop();
        let committer = store.committer.get().expect("it has no threads");
        let before = writes_to();
        committer.lock().range_deletes = RANGE_DELETES_MAX;
        let done = Box::new(|result: Result<(), StorageError>| result.expect("it is saved"));
        store.log().save_vote(GroupId::new(1), Bytes::new(), done);
        store.commit_waiting();
        assert_eq!(committer.lock().range_deletes, 0);
        assert_eq!(writes_to(), before);
        background::flush_log(&log.db, &log.shared);
        let now = writes_to();
        assert!(now > before);
        background::flush_log(&log.db, &log.shared);
        assert_eq!(writes_to(), now, "once");
    }

    #[test]
    fn no_op_truncation_hides_no_entries() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut opts = StoreOptions::new(dir.path());
        (opts.min_free_bytes, opts.threads) = (0, false);
        let store = Store::open(opts, None).expect("new");
        let (log, group, first) = (store.log(), GroupId::new(1), LogIndex::new(0));
        let done = || Box::new(|result: Result<(), StorageError>| result.expect("it is written"));
        log.truncate_after(group, None, done());
        store.commit_waiting();
        log.append(group, vec![(first, Bytes::from_static(b"e"))], done());
        store.commit_waiting();
        let read = log.read(group, first, first.next(), usize::MAX).expect("read");
        assert_eq!(read, [(first, Bytes::from_static(b"e"))]);
    }
}
