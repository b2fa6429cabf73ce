//! Collects the effects of one Raft log entry and the group's new applied index into one atomic write.

use bytes::Bytes;
use rocksdb::WriteBatch;

use super::StateDb;
use super::floors::Floors;
use crate::engine;
use crate::format::envelope;
use crate::format::offsets;
use crate::format::pointer::Pointer;
use crate::format::record::frame_into;
use crate::keys::{self, Key, KeyRange};
use crate::machine::port::{Location, MetaKind, ShardSink, TimerKind};
use crate::model::{GroupId, LogIndex, Sequence, ShardId, StoredBatch, TimeUs};
use crate::payload::SyncedBody;
use crate::payload::references::Reference;

/// A change to the in-memory state, applied in order once the batch has been written.
pub(crate) enum Effect {
    Applied(GroupId, LogIndex),
    Floors(ShardId, Floors),
    DropShard(ShardId),
    DropApplied(GroupId),
    /// These batches were replaced with outlines.
    Replaced(ShardId, std::ops::Range<Sequence>),
    /// Batches were trimmed, replaced or dropped.
    DeletedBatches,
}

/// A set of writes to `state/` that take effect atomically.
pub struct StateBatch {
    db: StateDb,
    writes: WriteBatch,
    effects: Vec<Effect>,
    /// The body of the log entry that is being applied, and its location in a payload file.
    source: Option<(Bytes, SyncedBody)>,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl StateBatch {
    pub(crate) fn new(db: StateDb) -> Self {
        StateBatch {
            db,
            writes: engine::write_batch(),
            effects: Vec::new(),
            source: None,
            key: Vec::with_capacity(128),
            value: Vec::with_capacity(512),
        }
    }

    pub(crate) fn into_parts(self) -> (WriteBatch, Vec<Effect>, Option<SyncedBody>) {
        (self.writes, self.effects, self.source.map(|(_, synced)| synced))
    }

    /// Declares that `body` is stored at `synced`. Large batches that are slices of `body` are then stored as pointers.
    pub fn set_source(&mut self, body: Bytes, synced: SyncedBody) {
        if body.len() == synced.bytes {
            self.source = Some((body, synced));
        }
    }

    fn pointer_to(&self, batch: &[u8]) -> Option<Pointer> {
        let (body, synced) = self.source.as_ref()?;
        let start = batch.as_ptr().addr().checked_sub(body.as_ptr().addr())?;
        let is_eligible = start + batch.len() <= body.len() && batch.len() >= self.db.0.payload.value_bytes_min;
        is_eligible.then(|| Pointer::to_batch(synced.file(), synced.offset + start as u64, batch))
    }

    /// Returns the size of the batch in bytes.
    pub fn bytes(&self) -> usize {
        self.writes.size_in_bytes()
    }

    /// Returns whether the batch contains no writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Sets the group's last applied log index. `marker` is opaque Raft metadata that is stored with it.
    pub fn set_applied(&mut self, group: GroupId, index: LogIndex, marker: &[u8]) {
        self.put(&Key::Applied(group), |out| {
            out.extend_from_slice(&index.get().to_le_bytes());
            out.extend_from_slice(marker);
        });
        self.effects.push(Effect::Applied(group, index));
    }

    /// Deletes the record of the group's last applied log index.
    pub(crate) fn drop_applied(&mut self, group: GroupId) {
        self.delete(&Key::Applied(group));
        self.effects.push(Effect::DropApplied(group));
    }

    fn put(&mut self, key: &Key<'_>, payload: impl FnOnce(&mut Vec<u8>)) {
        self.key.clear();
        key.encode_into(&mut self.key);
        frame_into(&mut self.value, &self.key, payload);
        self.writes.put(&self.key, &self.value);
    }

    /// Deletes all catalog records.
    pub(crate) fn drop_all_meta(&mut self) {
        self.delete_range(keys::all_meta());
    }

    /// Deletes all data of a shard, except for the batches in the key ranges `kept`. The ranges must be sorted.
    pub(crate) fn drop_shard_except(&mut self, shard: ShardId, kept: &[KeyRange]) {
        for of_shard in keys::INDEX_OF_SHARD {
            self.delete_range(of_shard(shard));
        }
        let (mut from, to) = keys::batches_of(shard);
        let mut drop = |from: &[u8], to: &[u8]| {
            if from < to {
                self.writes.delete_range_cf(self.db.0.batches(), from, to);
            }
        };
        let first = kept.partition_point(|(_, end)| *end <= from);
        for (begin, end) in kept[first..].iter().take_while(|(begin, _)| *begin < to) {
            drop(&from, begin);
            from.clone_from(end);
        }
        drop(&from, &to);
        self.effects.extend([Effect::DropShard(shard), Effect::DeletedBatches]);
    }

    /// Physically deletes a shard's batches that start before `base`.
    pub(crate) fn delete_batches_before(&mut self, shard: ShardId, base: Sequence) {
        let (from, to) = (keys::batches_of(shard).0, envelope::key(shard, base));
        self.writes.delete_range_cf(self.db.0.batches(), from, to);
    }

    fn delete(&mut self, key: &Key<'_>) {
        self.key.clear();
        key.encode_into(&mut self.key);
        self.writes.delete(&self.key);
    }

    fn delete_range(&mut self, (from, to): KeyRange) {
        // Use a point delete for a single key, because range tombstones slow down reads.
        match to.strip_prefix(&from[..]) {
            Some([0]) => self.writes.delete(from),
            _ => self.writes.delete_range(from, to),
        }
    }

    /// Returns the start of the shard's retained data, including changes made by this write batch.
    fn floors(&self, shard: ShardId) -> Floors {
        for effect in self.effects.iter().rev() {
            match effect {
                Effect::Floors(s, floors) if *s == shard => return *floors,
                Effect::DropShard(s) if *s == shard => return Floors::default(),
                Effect::Applied(..)
                | Effect::Floors(..)
                | Effect::DropShard(_)
                | Effect::DropApplied(_)
                | Effect::Replaced(..)
                | Effect::DeletedBatches => {}
            }
        }
        self.db.0.floors.get(shard)
    }
}

impl ShardSink for StateBatch {
    fn put_batch(&mut self, shard: ShardId, batch: &StoredBatch) {
        self.key.clear();
        Key::Batch(shard, batch.base).encode_into(&mut self.key);
        let pointer = self.pointer_to(&batch.batch);
        match &pointer {
            Some(pointer) => envelope::encode_external_into(&mut self.value, &self.key, batch, pointer),
            None => envelope::encode_into(&mut self.value, &self.key, batch),
        }
        self.writes.put_cf(self.db.0.batches(), &self.key, &self.value);
        if let Some(Pointer { file, offset, .. }) = pointer {
            let reference = Reference {
                file,
                offset,
                shard,
                base: batch.base,
                bytes: batch.batch.len() as u64,
            };
            self.put(&reference.key(), |out| reference.encode(out));
        }
    }

    fn replace_batch(&mut self, shard: ShardId, batch: &StoredBatch) {
        self.put_batch(shard, batch);
        self.effects.push(Effect::DeletedBatches);
    }

    fn replace_range(&mut self, shard: ShardId, sequences: std::ops::Range<Sequence>, outlines: &[StoredBatch]) {
        let (from, to) = (
            envelope::key(shard, sequences.start),
            envelope::key(shard, sequences.end),
        );
        self.writes.delete_range_cf(self.db.0.batches(), from, to);
        outlines.iter().for_each(|outline| self.put_batch(shard, outline));
        self.effects
            .extend([Effect::Replaced(shard, sequences), Effect::DeletedBatches]);
    }

    fn put_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, list: &[u32]) {
        self.put(&Key::Posting(shard, subject.as_bytes(), base), |out| {
            offsets::encode(out, list);
        });
    }

    fn put_located_posting(&mut self, shard: ShardId, subject: &str, base: Sequence, list: &[u32], last: Location) {
        self.put(&Key::Posting(shard, subject.as_bytes(), base), |out| {
            offsets::encode_located(out, list, last);
        });
    }

    fn drop_posting(&mut self, shard: ShardId, subject: &str, base: Sequence) {
        self.delete(&Key::Posting(shard, subject.as_bytes(), base));
    }

    fn put_holes(&mut self, shard: ShardId, base: Sequence, list: &[u32]) {
        self.put(&Key::Holes(shard, base), |out| offsets::encode(out, list));
    }

    fn put_ids(&mut self, shard: ShardId, at: Sequence, block: &[u8]) {
        self.put(&Key::Ids(shard, at), |out| out.extend_from_slice(block));
    }

    /// Only records where the retained message IDs now start. Older blocks of message IDs become invisible, and a later
    /// compaction removes them.
    fn drop_ids(&mut self, shard: ShardId, below: Sequence) {
        let mut floors = self.floors(shard);
        if floors.ids < below {
            floors.ids = below;
            self.put(&Key::IdFloor(shard), |out| {
                out.extend_from_slice(&below.get().to_le_bytes());
            });
            self.effects.push(Effect::Floors(shard, floors));
        }
    }

    fn put_producer(&mut self, shard: ShardId, producer: u64, record: &[u8]) {
        self.put(&Key::Producer(shard, producer), |out| out.extend_from_slice(record));
    }

    fn drop_producer(&mut self, shard: ShardId, producer: u64) {
        self.delete(&Key::Producer(shard, producer));
    }

    fn put_consumer(&mut self, shard: ShardId, consumer: u64, part: u64, record: Option<&[u8]>) {
        let key = Key::Consumer(shard, consumer, part);
        match record {
            Some(record) => self.put(&key, |out| out.extend_from_slice(record)),
            None => self.delete(&key),
        }
    }

    fn drop_consumer(&mut self, shard: ShardId, consumer: u64) {
        self.delete_range(keys::parts_of_consumer(shard, consumer));
    }

    fn put_due(&mut self, shard: ShardId, what: TimerKind, at: TimeUs, first: Sequence, record: Option<&[u8]>) {
        let key = Key::awaited(what, shard, at, first);
        match record {
            Some(record) => self.put(&key, |out| out.extend_from_slice(record)),
            None => self.delete(&key),
        }
    }

    fn put_shard(&mut self, shard: ShardId, group: GroupId, record: &[u8]) {
        self.put(&Key::Shard(shard), |out| {
            out.extend_from_slice(&group.get().to_le_bytes());
            out.extend_from_slice(record);
        });
    }

    /// Only records the new first retained batch. Older batches become invisible, and `Reclaim` deletes them after the
    /// next flush.
    fn drop_batches(&mut self, shard: ShardId, _from: Sequence, to: Sequence) {
        let mut floors = self.floors(shard);
        if floors.batches < to {
            floors.batches = to;
            self.put(&Key::BatchFloor(shard), |out| {
                out.extend_from_slice(&to.get().to_le_bytes());
            });
            self.effects
                .extend([Effect::Floors(shard, floors), Effect::DeletedBatches]);
        }
    }

    fn drop_shard(&mut self, shard: ShardId) {
        self.drop_shard_except(shard, &[]);
    }

    fn put_meta(&mut self, kind: MetaKind, key: &[u8], record: &[u8]) {
        self.put(&Key::Meta(kind as u8, key), |out| out.extend_from_slice(record));
    }

    fn drop_meta(&mut self, kind: MetaKind, key: &[u8]) {
        self.delete(&Key::Meta(kind as u8, key));
    }
}
