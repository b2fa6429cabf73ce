//! [`ShardSnapshot`], from which a backup reads a shard as of one log entry.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};

use super::StateDb;
use super::floors::FloorPin;
use crate::error::{Area, StorageError};
use crate::format::record::{corrupt, take_u64, unframe};
use crate::format::{envelope, offsets};
use crate::keys::{self, Key, KeyRange};
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::payload::PayloadReader;
use crate::shared::read_error;
use crate::wire::outline;

/// The approximate size of a batch's metadata and of a deleted offset. They dominate in a batch of deleted messages.
const BATCH_OVERHEAD_BYTES: usize = 32;
const OFFSET_BYTES: usize = 3;

/// The reads of a backup from a shard that does not change.
pub trait StoredShard {
    /// Returns the shard's record, or `None` if the node does not have the shard.
    fn record(&self) -> Result<Option<Bytes>, StorageError>;

    /// Returns the lowest consumer ID above `after`.
    fn consumer_after(&self, after: u64) -> Result<Option<u64>, StorageError>;

    /// Like [`StateDb::consumer`].
    fn consumer(&self, id: u64) -> Result<Vec<(u64, Bytes)>, StorageError>;

    /// Like [`StateDb::id_blocks`].
    fn id_blocks(&self) -> Result<Vec<(Sequence, Bytes)>, StorageError>;

    /// Like [`StateDb::id_blocks_from`].
    fn id_blocks_from(&self, from: Sequence, each: &mut dyn FnMut(Sequence, &[u8]) -> bool)
    -> Result<(), StorageError>;

    /// Like [`StateDb::deletions`], but also stops after `batches_max` batches.
    fn deletions(
        &self,
        from: Sequence,
        batches_max: usize,
        records_max: usize,
    ) -> Result<Vec<(Sequence, Vec<u32>)>, StorageError>;

    /// Reads batches with the offsets of their deleted records, starting with the batch that contains `from`. Returns up
    /// to `bytes_max` bytes, but at least one batch if there is any.
    fn batches(&self, from: Sequence, bytes_max: usize) -> Result<Vec<(StoredBatch, Vec<u32>)>, StorageError>;
}

/// An immutable view of a shard. The node reclaims no space of deleted messages while such a view exists.
pub struct ShardSnapshot<'a> {
    db: &'a StateDb,
    shard: ShardId,
    snapshot: rocksdb::Snapshot<'a>,
    payload: PayloadReader<'a>,
    _pin: FloorPin<'a>,
}

impl StateDb {
    /// Pins the current state of a shard.
    pub fn shard_snapshot(&self, shard: ShardId) -> ShardSnapshot<'_> {
        // Both guards must exist before the RocksDB snapshot does.
        let (pin, payload) = (self.0.floors.pin(), self.0.payload.reader(Area::State));
        ShardSnapshot {
            db: self,
            shard,
            snapshot: self.0.db.snapshot(),
            payload,
            _pin: pin,
        }
    }

    /// Returns the number of writes that have trimmed, replaced or dropped batches.
    pub fn deleting_writes(&self) -> u64 {
        self.0.garbage.deletions.load(Ordering::Acquire)
    }

    /// Returns whether trimmed data is waiting for a flush, or for the release of a snapshot.
    pub fn has_pending_trims(&self) -> bool {
        self.0.floors.has_pending()
    }
}

impl StoredShard for ShardSnapshot<'_> {
    fn record(&self) -> Result<Option<Bytes>, StorageError> {
        let stored = self.get(&Key::Shard(self.shard))?;
        // The ID of the owning group precedes the record.
        Ok(stored.and_then(|value| value.get(size_of::<u64>()..).map(Bytes::copy_from_slice)))
    }

    fn consumer_after(&self, after: u64) -> Result<Option<u64>, StorageError> {
        let range = (
            keys::parts_of_consumer(self.shard, after).1,
            keys::consumers_of(self.shard).1,
        );
        let mut found = None;
        self.scan(range, |key, _| {
            if let Some(Key::Consumer(_, id, _)) = Key::decode(key) {
                found = Some(id);
            }
            Ok(found.is_none())
        })?;
        Ok(found)
    }

    fn consumer(&self, id: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let mut parts = Vec::new();
        self.scan(keys::parts_of_consumer(self.shard, id), |key, payload| {
            if let Some(Key::Consumer(_, _, part)) = Key::decode(key) {
                parts.push((part, Bytes::copy_from_slice(payload)));
            }
            Ok(true)
        })?;
        Ok(parts)
    }

    fn id_blocks(&self) -> Result<Vec<(Sequence, Bytes)>, StorageError> {
        let from = Key::Ids(self.shard, self.floor(&Key::IdFloor(self.shard))?).encode();
        let mut blocks = Vec::new();
        self.scan((from, keys::ids_of(self.shard).1), |key, payload| {
            if let Some(Key::Ids(_, at)) = Key::decode(key) {
                blocks.push((at, Bytes::copy_from_slice(payload)));
            }
            Ok(true)
        })?;
        Ok(blocks)
    }

    fn id_blocks_from(
        &self,
        from: Sequence,
        each: &mut dyn FnMut(Sequence, &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let floor = self.floor(&Key::IdFloor(self.shard))?;
        let mut options = self.options();
        options.set_iterate_lower_bound(Key::Ids(self.shard, floor).encode());
        let mut iter = self.db.0.db.raw_iterator_opt(options);
        let mut start = Key::Ids(self.shard, from.max(floor)).encode();
        iter.seek_for_prev(&start);
        self.db.0.shared.track_damage(Self::visit(iter, |key, _| {
            start = key.to_vec();
            Ok(false)
        }))?;
        self.scan((start, keys::ids_of(self.shard).1), |key, payload| {
            let Some(Key::Ids(_, at)) = Key::decode(key) else {
                return Err(corrupt(Area::State, key, "not a block of message IDs"));
            };
            Ok(each(at, payload))
        })
    }

    fn deletions(
        &self,
        from: Sequence,
        batches_max: usize,
        records_max: usize,
    ) -> Result<Vec<(Sequence, Vec<u32>)>, StorageError> {
        let from = Key::Holes(self.shard, from.max(self.floor(&Key::BatchFloor(self.shard))?)).encode();
        let (mut found, mut records) = (Vec::new(), 0);
        self.scan((from, keys::holes_of(self.shard).1), |key, payload| {
            if let Some(Key::Holes(_, base)) = Key::decode(key) {
                let holes = decode_holes(key, payload)?;
                records += holes.len();
                found.push((base, holes));
            }
            Ok(found.len() < batches_max && records < records_max)
        })?;
        Ok(found)
    }

    fn batches(&self, from: Sequence, bytes_max: usize) -> Result<Vec<(StoredBatch, Vec<u32>)>, StorageError> {
        let (inner, shard) = (&*self.db.0, self.shard);
        let mut options = self.options();
        options.set_iterate_lower_bound(envelope::key(shard, self.floor(&Key::BatchFloor(shard))?));
        options.set_iterate_upper_bound(keys::batches_of(shard).1);
        options.set_readahead_size(bytes_max);
        let mut iter = inner.db.raw_iterator_cf_opt(inner.batches(), options);
        iter.seek_for_prev(envelope::key(shard, from));
        if !iter.valid() && iter.status().is_ok() {
            iter.seek(envelope::key(shard, from));
        }
        let (mut found, mut bytes) = (Vec::new(), 0);
        let mut next = from;
        // The batches after `from` and before this one have no deleted records, and need no lookup.
        let first_deletion = self.deletions(from, 1, 1)?.pop().map(|(base, _)| base);
        let visited = Self::visit(iter, |key, value| {
            let (head, body) = envelope::decode(key, value)?;
            if head.end() <= from {
                return Ok(true);
            }
            let is_intact = head.base >= from && first_deletion.is_none_or(|first| head.base < first);
            let holes = if is_intact {
                None
            } else {
                self.get(&Key::Holes(shard, head.base))?
            };
            let mut holes = holes.map_or(Ok(Vec::new()), |holes| decode_holes(key, &holes))?;
            if body.outline().is_some() {
                holes = outline::join_holes(
                    &head,
                    self.deletions(head.base, outline::FRAME_BATCHES_MAX, head.record_count as usize)?,
                );
                bytes += outline::expanded_bytes(&self.payload.complete(head.clone(), &body)?);
            }
            bytes += BATCH_OVERHEAD_BYTES + body.bytes() + holes.len() * OFFSET_BYTES;
            if found.is_empty() || bytes <= bytes_max {
                let batch = self.payload.complete(head, &body)?;
                next = batch.end();
                found.push((batch, holes));
            }
            Ok(bytes < bytes_max)
        });
        if let Err(error) = visited {
            // The batch may have been replaced or deleted since. A live read records the damage if it is still there.
            self.db.read_batches(shard, next, 1)?;
            let (what, detail) = ("reading a shard snapshot", error.to_string());
            return Err(StorageError::Engine { what, detail });
        }
        Ok(found)
    }
}

impl ShardSnapshot<'_> {
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options
    }

    fn floor(&self, key: &Key<'_>) -> Result<Sequence, StorageError> {
        let stored = self.get(key)?.and_then(|value| take_u64(&mut &value[..]));
        Ok(Sequence::new(stored.unwrap_or(0)))
    }

    fn get(&self, key: &Key<'_>) -> Result<Option<Vec<u8>>, StorageError> {
        let key = key.encode();
        let found = match self.db.0.db.get_pinned_opt(&key, &self.options()) {
            Ok(None) => Ok(None),
            Ok(Some(value)) => unframe(Area::State, &key, &value).map(|payload| Some(payload.to_vec())),
            Err(e) => Err(read_error(Area::State, "reading a shard snapshot", &e)),
        };
        self.db.0.shared.track_damage(found)
    }

    /// Like [`StateDb::scan`].
    fn scan(
        &self,
        (from, to): KeyRange,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<bool, StorageError>,
    ) -> Result<(), StorageError> {
        let mut options = self.options();
        options.set_iterate_upper_bound(to);
        let mut iter = self.db.0.db.raw_iterator_opt(options);
        iter.seek(from);
        let visited = Self::visit(iter, |key, value| each(key, unframe(Area::State, key, value)?));
        self.db.0.shared.track_damage(visited)
    }

    /// Passes the remaining keys and values of an iterator to `each`, until it returns `false`.
    fn visit(
        mut iter: DBRawIterator<'_>,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<bool, StorageError>,
    ) -> Result<(), StorageError> {
        while let Some((key, value)) = iter.item() {
            if !each(key, value)? {
                return Ok(());
            }
            iter.next();
        }
        iter.status()
            .map_err(|e| read_error(Area::State, "reading a shard snapshot", &e))
    }
}

fn decode_holes(key: &[u8], payload: &[u8]) -> Result<Vec<u32>, StorageError> {
    offsets::decode(payload, offsets::OFFSETS_MAX).ok_or_else(|| corrupt(Area::State, key, "bad offsets"))
}
