//! The applied state of all groups on a node: batches and their indexes, shard, producer and consumer records, the
//! catalog, and applied markers.
//!
//! This database has no WAL. A crash reverts it to its last flush, and each group's log is then replayed from the last
//! applied index, which is stored in the group's *applied marker*. Other terms used in this module:
//!
//! - The *base* of a batch is its first sequence.
//! - A *posting* is a subject index entry. It lists one subject's messages within one Raft log entry.
//! - The *holes* of a batch are the offsets of its deleted messages.
//! - A shard's *floor* is its first retained sequence. To *trim* a shard is to raise its floor.

pub(super) mod apply_view;
pub(super) mod batch;
mod cursor;
pub(super) mod floors;
mod flush;
pub(super) mod lookups;
pub(super) mod next_match;
pub(super) mod open;
pub(super) mod read;
pub(super) mod select;
pub(super) mod shard_snapshot;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rocksdb::{ColumnFamily, DB};

use super::datadir::lock::DirLock;
use super::engine;
use super::error::{Area, StorageError};
use super::format::record::{corrupt, take_u64, unframe};
use super::keys::{self, Key};
use super::payload::PayloadFiles;
use super::payload::reclaim::PayloadReclaim;
use super::shared::{Shared, read_error};
use super::space::SpaceMeter;
use crate::machine::port::ShardSink as _;
use crate::model::{GroupId, LogIndex, ShardId};
use batch::{Effect, StateBatch};
use floors::{FloorTable, FloorTracker};
use flush::FlushControl;

/// Bytes in payload files count towards the next flush at this fraction. They do not fill the write buffer, but the log
/// is purged only after a flush, and a restart verifies and replays everything that is not purged.
const PAYLOAD_BYTES_PER_DIRTY_BYTE: usize = 4;

/// Deleted data whose disk space has not been reclaimed yet. Shared between writers and the reclaim task.
#[derive(Default)]
pub(super) struct Garbage {
    /// Held exclusively while dropping a shard, deleting trimmed batches or rewriting a batch from a payload file, so
    /// that none of these undoes a concurrent write. All other writers hold it shared.
    pub gate: RwLock<()>,
    /// For each shard, the sequence below which trimmed batches have been physically deleted. Not persisted.
    pub removed: Mutex<HashMap<ShardId, u64>>,
    /// Dropped shards whose ranges have not been compacted yet.
    pub dropped: Mutex<BTreeSet<ShardId>>,
    /// The batches that were replaced with outlines, and have not been compacted yet.
    pub replaced: Mutex<HashMap<ShardId, std::ops::Range<crate::model::Sequence>>>,
    /// Number of writes that have trimmed, replaced or dropped batches.
    pub deletions: AtomicU64,
    /// Locked during a pass over the payload files.
    pub payload: Mutex<PayloadReclaim>,
}

impl Garbage {
    fn add_dropped(&self, shard: ShardId) {
        self.removed.lock().remove(&shard);
        self.replaced.lock().remove(&shard);
        self.dropped.lock().insert(shard);
    }
}

pub(super) struct StateInner {
    // Dropped in this order: the database before the lock on its directory.
    pub db: DB,
    pub shared: Arc<Shared>,
    pub floors: FloorTracker,
    pub flush: FlushControl,
    pub garbage: Garbage,
    pub payload: Arc<PayloadFiles>,
    written_bytes: metrics::Counter,
    /// Applied index of each group, including unflushed writes.
    applied: Mutex<BTreeMap<GroupId, LogIndex>>,
    /// Applied index of each group as of the last flush.
    durable_applied: RwLock<BTreeMap<GroupId, LogIndex>>,
    /// Number of writes started. A write is in progress while this differs from `writes_ended`.
    writes_started: AtomicUsize,
    writes_ended: AtomicUsize,
    /// Free space below which publishes are rejected.
    pub min_free_bytes: u64,
    pub meter: Arc<SpaceMeter>,
    /// Groups for which a snapshot is being received.
    pub receiving: Mutex<BTreeSet<GroupId>>,
    _lock: Arc<DirLock>,
}

/// The applied state of the node. Cheap to clone.
#[derive(Clone)]
pub struct StateDb(pub(super) Arc<StateInner>);

impl StateInner {
    pub fn index(&self) -> &ColumnFamily {
        self.db
            .cf_handle("default")
            .expect("state/ is opened with its default family")
    }

    pub fn batches(&self) -> &ColumnFamily {
        self.db
            .cf_handle(engine::BATCHES)
            .expect("state/ is opened with its batches family")
    }
}

impl StateDb {
    /// Creates an empty write batch.
    pub fn batch(&self) -> StateBatch {
        StateBatch::new(self.clone())
    }

    /// Writes a batch atomically. The data is readable on return and durable after the next flush. Blocks while the
    /// write buffers are full.
    pub fn write(&self, batch: StateBatch) -> Result<(), StorageError> {
        let inner = &*self.0;
        inner.shared.check()?;
        if batch.is_empty() {
            return Ok(());
        }
        let bytes = batch.bytes();
        // The entry's payload file must stay pinned until the pointers to it are written.
        let (writes, effects, source) = batch.into_parts();
        let drops_shard = effects.iter().any(|e| matches!(e, Effect::DropShard(_)));
        inner.writes_started.fetch_add(1, Ordering::Relaxed);
        let exclusive = drops_shard.then(|| inner.garbage.gate.write());
        let shared = (!drops_shard).then(|| inner.garbage.gate.read());
        let written = inner.db.write_opt(writes, &engine::unlogged());
        inner.writes_ended.fetch_add(1, Ordering::Relaxed);
        written.map_err(|e| inner.shared.poison("writing state/", e))?;
        self.take_effect(effects);
        drop((exclusive, shared));
        self.record_write(bytes, source.map_or(0, |body| body.bytes));
        Ok(())
    }

    /// Accounts for a write of `bytes` that applied `payload_bytes` from a payload file.
    pub(super) fn record_write(&self, bytes: usize, payload_bytes: usize) {
        self.0.written_bytes.increment(bytes as u64);
        self.0.shared.accepted_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.0
            .flush
            .add_dirty(bytes + payload_bytes / PAYLOAD_BYTES_PER_DIRTY_BYTE);
    }

    /// Returns the number of completed writes if a write is in progress, and `None` otherwise. If repeated calls return
    /// the same number, that write has not finished, which indicates a stalled disk.
    pub fn writes_before_pending(&self) -> Option<usize> {
        let ended = self.0.writes_ended.load(Ordering::Relaxed);
        (self.0.writes_started.load(Ordering::Relaxed) != ended).then_some(ended)
    }

    fn take_effect(&self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Applied(group, index) => {
                    self.0.applied.lock().insert(group, index);
                }
                Effect::DropApplied(group) => {
                    self.0.applied.lock().remove(&group);
                }
                Effect::Floors(shard, floors) => {
                    self.0.floors.set(shard, floors);
                }
                Effect::Replaced(shard, sequences) => {
                    self.0.shared.previous_versions.lock().forget_outlines(shard);
                    let mut replaced = self.0.garbage.replaced.lock();
                    let all = replaced.entry(shard).or_insert(sequences.clone());
                    *all = all.start.min(sequences.start)..all.end.max(sequences.end);
                }
                Effect::DeletedBatches => {
                    self.0.garbage.deletions.fetch_add(1, Ordering::Release);
                }
                Effect::DropShard(shard) => {
                    self.0.floors.remove(shard);
                    self.0.garbage.add_dropped(shard);
                }
            }
        }
    }

    pub fn data_dir(&self) -> &std::path::Path {
        &self.0.payload.data_dir
    }

    /// Returns a group's last applied log index and the Raft metadata stored with it. These may not be durable yet.
    pub fn applied(&self, group: GroupId) -> Result<Option<(LogIndex, Bytes)>, StorageError> {
        let key = Key::Applied(group).encode();
        let Some(value) = self.get(&key)? else {
            return Ok(None);
        };
        let mut payload = &value[..];
        let index = take_u64(&mut payload).ok_or_else(|| corrupt(Area::State, &key, "too short"))?;
        Ok(Some((LogIndex::new(index), Bytes::copy_from_slice(payload))))
    }

    /// Returns the group's last flushed applied index. The group's log may be purged up to this index.
    pub fn durable_applied(&self, group: GroupId) -> Option<LogIndex> {
        self.0.durable_applied.read().get(&group).copied()
    }

    /// Returns a group's applied index, which may not be durable yet.
    pub fn applied_index(&self, group: GroupId) -> Option<LogIndex> {
        self.0.applied.lock().get(&group).copied()
    }

    pub(crate) fn payload_files(&self) -> &PayloadFiles {
        &self.0.payload
    }

    /// Returns the applied index of every group that has one, ordered by group.
    pub fn applied_groups(&self) -> Vec<(GroupId, LogIndex)> {
        self.0.applied.lock().iter().map(|(g, i)| (*g, *i)).collect()
    }

    /// Drops a shard if it belongs to `group` and `should_drop` returns true for its record. The change is durable
    /// after the next flush.
    ///
    /// The caller must hold the shard's lock, because another group's replica may be about to take over the shard.
    pub fn drop_shard_of(
        &self,
        group: GroupId,
        shard: ShardId,
        should_drop: impl FnOnce(&[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let found = self.shard_record(shard)?;
        let mut batch = self.batch();
        if found.is_some_and(|(owner, record)| owner == group && should_drop(&record)) {
            batch.drop_shard(shard);
        }
        self.write(batch)
    }

    /// Deletes a group's applied index and, for the catalog group, the catalog records. Does not delete shards.
    ///
    /// Blocks until this and all earlier writes are durable. In the meantime, the caller must ensure that the group's
    /// state is not read and that no log entry is applied to it.
    pub fn drop_group(&self, group: GroupId) -> Result<(), StorageError> {
        let mut batch = self.batch();
        if group == GroupId::META {
            batch.drop_all_meta();
        }
        batch.drop_applied(group);
        self.write(batch)?;
        self.flush()
    }

    /// Reads and verifies one index record.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let inner = &*self.0;
        let found = inner
            .db
            .get_pinned(key)
            .map_err(|e| read_error(Area::State, "reading a record", &e))
            .and_then(|value| match value {
                None => Ok(None),
                Some(value) => unframe(Area::State, key, &value).map(|p| Some(p.to_vec())),
            });
        inner.shared.track_damage(found)
    }

    /// Loads each group's applied index and the start of each shard's retained data into memory. Called once at open.
    pub(super) fn load(&self) -> Result<(), StorageError> {
        let inner = &*self.0;
        let mut applied = BTreeMap::new();
        self.scan(keys::all_applied(), |key, mut payload| {
            if let (Some(Key::Applied(group)), Some(index)) = (Key::decode(key), take_u64(&mut payload)) {
                applied.insert(group, LogIndex::new(index));
            }
            Ok(true)
        })?;
        let mut floors = FloorTable::new();
        self.scan(keys::all_batch_floors(), |key, mut payload| {
            if let (Some(Key::BatchFloor(shard)), Some(at)) = (Key::decode(key), take_u64(&mut payload)) {
                floors.entry(shard).or_default().batches = crate::model::Sequence::new(at);
            }
            Ok(true)
        })?;
        self.scan(keys::all_id_floors(), |key, mut payload| {
            if let (Some(Key::IdFloor(shard)), Some(at)) = (Key::decode(key), take_u64(&mut payload)) {
                floors.entry(shard).or_default().ids = crate::model::Sequence::new(at);
            }
            Ok(true)
        })?;
        *inner.durable_applied.write() = applied.clone();
        *inner.applied.lock() = applied;
        inner.floors.load(floors);
        let key = Key::Flush.encode();
        if let Some(value) = self.get(&key)? {
            inner.flush.set_generation(take_u64(&mut &value[..]).unwrap_or(0));
        }
        Ok(())
    }
}
