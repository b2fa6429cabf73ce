//! Reads of applied state: the state machine's [`ShardView`], and the scans used to load shards and serve readers.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use rocksdb::ReadOptions;

use super::StateDb;
use crate::damage::BatchId;
use crate::error::{Area, StorageError};
use crate::format::envelope;
use crate::format::offsets;
use crate::format::record::{corrupt, take_u64, unframe};
use crate::keys::{self, Key, KeyRange};
use crate::machine::port::{MetaKind, Posting, ShardState, ShardView, TimerEntry, TimerKind, ViewError};
use crate::model::{GroupId, Sequence, ShardId, StoredBatch, TimeUs};
use crate::shared::read_error;
use crate::wire::outline;

/// Number of bytes that a `BatchScan` reads at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// Each record counts as at least this many bytes towards a read's byte limit. A batch of deleted messages is tiny on
/// disk, but the response still lists one offset per record.
const RECORD_BYTES_MIN: usize = 3;
/// An outline counts as at least this many bytes, which limits the downloads that follow one read.
const OUTLINE_BYTES_MIN: usize = 32 << 10;
/// Assumed size of a message, from which the disk readahead for a range of sequences is derived.
const MESSAGE_BYTES_ESTIMATE: u64 = 512;

/// Decodes a subject index entry. Returns `None` if all of its messages are before `floor`, the first retained
/// sequence. One index entry can span several batches, so its first sequence alone does not determine that.
pub(crate) fn decode_posting(key: &[u8], value: &[u8], floor: Sequence) -> Result<Option<Posting>, StorageError> {
    let Some(Key::Posting(_, _, base)) = Key::decode(key) else {
        return Err(corrupt(Area::State, key, "not a posting"));
    };
    let (list, location) = offsets::decode_located(unframe(Area::State, key, value)?, offsets::OFFSETS_MAX)
        .ok_or_else(|| corrupt(Area::State, key, "bad offsets"))?;
    Ok((offsets::end(base, &list) > floor).then_some(Posting {
        base,
        offsets: list,
        location,
    }))
}

impl StateDb {
    /// Returns how many times corruption has been detected in this store.
    pub fn damage_found(&self) -> u64 {
        self.0.shared.damage_found()
    }

    /// Returns when corruption was last detected.
    pub fn last_damage(&self) -> Option<std::time::Instant> {
        self.0.shared.last_damage()
    }

    /// Returns the first sequence of the shard's first retained batch, or 0 if retention has never removed a batch.
    pub fn batch_floor(&self, shard: ShardId) -> Sequence {
        self.0.floors.get(shard).batches
    }

    /// Returns the first sequence of the shard's first retained batch, as of the last flush.
    pub fn durable_floor(&self, shard: ShardId) -> Sequence {
        self.0
            .floors
            .durable()
            .get(&shard)
            .map_or(Sequence::new(0), |f| f.batches)
    }

    /// Reads batches starting with the one that contains `from`, or the first one after it. Returns up to `bytes_max`
    /// bytes, but at least one batch if any exists. Stops before a corrupt batch.
    pub fn read_batches(
        &self,
        shard: ShardId,
        from: Sequence,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, StorageError> {
        self.read_batches_in(shard, from..Sequence::new(u64::MAX), bytes_max)
    }

    /// Like [`read_batches`](Self::read_batches), but stops after the batch that reaches the end of `range`.
    pub fn read_batches_in(
        &self,
        shard: ShardId,
        range: Range<Sequence>,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, StorageError> {
        let from = range.start;
        let expected = range
            .end
            .get()
            .saturating_sub(from.get())
            .saturating_mul(MESSAGE_BYTES_ESTIMATE);
        let mut cursor = self.batch_cursor(shard, expected.min(bytes_max as u64) as usize);
        let (mut out, mut bytes) = (Vec::new(), 0);
        let mut read = || {
            cursor.iter.seek_for_prev(envelope::key(shard, from));
            if !cursor.iter.valid() && cursor.iter.status().is_ok() {
                cursor.iter.seek(envelope::key(shard, from));
            }
            while let Some((head, body)) = cursor.head()? {
                if head.end() > from {
                    let bytes_min = body.outline().map_or(0, |_| OUTLINE_BYTES_MIN);
                    bytes += body
                        .bytes()
                        .max(bytes_min)
                        .max(head.record_count as usize * RECORD_BYTES_MIN);
                    if !out.is_empty() && bytes > bytes_max {
                        break;
                    }
                    let is_last = head.end() >= range.end;
                    out.push(cursor.payload.complete(head, &body)?);
                    if is_last {
                        break;
                    }
                }
                cursor.iter.next();
            }
            Ok(())
        };
        match read().map_err(|error| self.contain(shard, out.last().map_or(from, StoredBatch::end), error).1) {
            Err(error) if out.is_empty() => Err(error),
            // Return the intact batches. The next read starts at the corrupt batch and gets the error.
            Ok(()) | Err(_) => Ok(out),
        }
    }

    /// Returns the offsets of the deleted records in the batch that starts at sequence `base`. Returns `None` if
    /// retention has removed the batch, because its list of deletions may then be gone too.
    pub fn deleted_offsets(&self, shard: ShardId, base: Sequence) -> Result<Option<Vec<u32>>, ViewError> {
        let offsets = self.holes(shard, base)?;
        // Check the first retained batch last. The offsets are deleted only after retention has removed their batch, so
        // this order detects a concurrent removal.
        Ok((base >= self.batch_floor(shard)).then_some(offsets))
    }

    /// Like [`deleted_offsets`](Self::deleted_offsets), but also accepts an outline.
    pub fn deleted_in(&self, shard: ShardId, record: &StoredBatch) -> Result<Option<Vec<u32>>, ViewError> {
        if !outline::is_outline(&record.batch) {
            return self.deleted_offsets(shard, record.base);
        }
        let holes = self.deletions_in(shard, record.base..record.end(), usize::MAX);
        let holes = holes.map_err(|error| ViewError(error.to_string()))?;
        Ok((record.base >= self.batch_floor(shard)).then(|| outline::join_holes(record, holes)))
    }

    /// Lists the deleted records of each batch that starts at or after sequence `from`, in order. Stops after reaching
    /// `records_max` records.
    pub fn deletions(
        &self,
        shard: ShardId,
        from: Sequence,
        records_max: usize,
    ) -> Result<Vec<(Sequence, Vec<u32>)>, StorageError> {
        self.deletions_in(shard, from..Sequence::new(u64::MAX), records_max)
    }

    /// Like [`deletions`](Self::deletions), for the batches that start within `bases`.
    pub fn deletions_in(
        &self,
        shard: ShardId,
        bases: Range<Sequence>,
        records_max: usize,
    ) -> Result<Vec<(Sequence, Vec<u32>)>, StorageError> {
        let to = Key::Holes(shard, bases.end).encode();
        let from = bases.start.max(self.batch_floor(shard));
        let (mut out, mut records) = (Vec::new(), 0);
        self.scan((Key::Holes(shard, from).encode(), to), |key, payload| {
            let list = offsets::decode(payload, offsets::OFFSETS_MAX);
            let (Some(Key::Holes(_, base)), Some(list)) = (Key::decode(key), list) else {
                return Err(corrupt(Area::State, key, "bad offsets"));
            };
            records += list.len();
            out.push((base, list));
            Ok(records < records_max)
        })?;
        Ok(out)
    }

    /// Iterates over all batches, starting with the one that contains `from`. Reads in chunks, and holds no RocksDB
    /// iterator between them.
    pub fn batches(&self, shard: ShardId, from: Sequence) -> BatchScan {
        BatchScan {
            db: self.clone(),
            shard,
            next: from,
            buffer: VecDeque::new(),
            ended: false,
        }
    }

    /// Finds the first batch appended at or after `time`. Uses binary search, because append times never decrease
    /// within a shard. Returns only the batch's header. Damage is an error only if it could hide the result.
    pub fn first_batch_at_time(&self, shard: ShardId, time: TimeUs) -> Result<Option<StoredBatch>, StorageError> {
        let mut cursor = self.batch_cursor(shard, 0);
        let with_outline = |(head, body): (StoredBatch, envelope::Body<'_>)| StoredBatch {
            batch: body.outline().map(Bytes::copy_from_slice).unwrap_or_default(),
            ..head
        };
        // Invariant: the result is `found`, unless a batch with a base in `low..high` qualifies.
        let (mut low, mut high, mut found) = (self.batch_floor(shard).get(), u64::MAX, Ok(None));
        while low < high {
            let middle = Sequence::new(low + (high - low) / 2);
            cursor.iter.seek(envelope::key(shard, middle));
            let (head, damage) = match cursor.head() {
                Ok(head) => (head.map(with_outline), None),
                // The next readable header bounds the time of the unreadable batch.
                Err(error) => (self.nearest_header(BatchId { shard, base: middle }), Some(error)),
            };
            match head {
                Some(head) if head.append_time < time => low = head.base.get() + 1,
                head => (high, found) = (middle.get(), damage.map_or(Ok(head), Err)),
            }
        }
        if let Ok(Some(record)) = &found
            && outline::is_outline(&record.batch)
        {
            let invalid = |error: outline::FormatError| {
                corrupt(Area::State, &envelope::key(shard, record.base), error.to_string())
            };
            let batches = outline::skeletons(record).map_err(invalid)?;
            let first = batches.iter().find(|batch| batch.append_time >= time);
            return Ok(first.map(|first| StoredBatch {
                batch: Bytes::new(),
                ..first.clone()
            }));
        }
        found.map_err(|error| {
            let before = BatchId {
                shard,
                base: Sequence::new(high.saturating_sub(1)),
            };
            self.contain(shard, self.batch_end(before).unwrap_or(before.base), error)
                .1
        })
    }

    /// Calls `each` with the key and payload of every index record in a range, until it returns `false`.
    pub(crate) fn scan(
        &self,
        (from, to): KeyRange,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<bool, StorageError>,
    ) -> Result<(), StorageError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(to);
        let mut iter = self.0.db.raw_iterator_opt(options);
        iter.seek(from);
        let result = (|| {
            while let Some((key, value)) = iter.item() {
                if !each(key, unframe(Area::State, key, value)?)? {
                    return Ok(());
                }
                iter.next();
            }
            iter.status()
                .map_err(|e| read_error(Area::State, "scanning records", &e))
        })();
        self.0.shared.track_damage(result)
    }

    /// Returns every shard with its group and its record.
    pub fn shards(&self) -> Result<Vec<(ShardId, GroupId, Bytes)>, StorageError> {
        let mut out = Vec::new();
        self.scan(keys::all_shards(), |key, mut payload| {
            match (Key::decode(key), take_u64(&mut payload)) {
                (Some(Key::Shard(shard)), Some(group)) => {
                    out.push((shard, GroupId::new(group), Bytes::copy_from_slice(payload)));
                    Ok(true)
                }
                _ => Err(corrupt(Area::State, key, "too short")),
            }
        })?;
        Ok(out)
    }

    /// Returns the group that owns a shard on this node.
    pub fn owner_of(&self, shard: ShardId) -> Result<Option<GroupId>, StorageError> {
        Ok(self.shard_record(shard)?.map(|(group, _)| group))
    }

    /// Returns a shard's group and record.
    pub fn shard_record(&self, shard: ShardId) -> Result<Option<(GroupId, Bytes)>, StorageError> {
        let key = Key::Shard(shard).encode();
        let Some(value) = self.get(&key)? else { return Ok(None) };
        let mut record: &[u8] = &value;
        let group = take_u64(&mut record).ok_or_else(|| corrupt(Area::State, &key, "too short"))?;
        Ok(Some((GroupId::new(group), Bytes::copy_from_slice(record))))
    }

    /// Returns a shard's separate producer records by producer ID. The shard's record may embed newer ones.
    pub fn producers(&self, shard: ShardId) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let mut out = Vec::new();
        self.scan(keys::producers_of(shard), |key, payload| {
            if let Some(Key::Producer(_, producer)) = Key::decode(key) {
                out.push((producer, Bytes::copy_from_slice(payload)));
            }
            Ok(true)
        })?;
        Ok(out)
    }

    /// Returns all consumer records of a shard, keyed by consumer ID and part.
    pub fn consumers(&self, shard: ShardId) -> Result<Vec<ConsumerPart>, StorageError> {
        let mut out = Vec::new();
        self.scan(keys::consumers_of(shard), |key, payload| {
            if let Some(Key::Consumer(_, consumer, part)) = Key::decode(key) {
                out.push(((consumer, part), Bytes::copy_from_slice(payload)));
            }
            Ok(true)
        })?;
        Ok(out)
    }

    /// Returns the records of one consumer, keyed by part.
    pub fn consumer(&self, shard: ShardId, consumer: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let mut out = Vec::new();
        self.consumer_from(shard, consumer, 0, |part, record| {
            out.push((part, Bytes::copy_from_slice(record)));
            true
        })?;
        Ok(out)
    }

    /// Calls `each` with a consumer's records from the part `first` on, until it returns `false`.
    pub fn consumer_from(
        &self,
        shard: ShardId,
        consumer: u64,
        first: u64,
        mut each: impl FnMut(u64, &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let (_, to) = keys::parts_of_consumer(shard, consumer);
        self.scan((Key::Consumer(shard, consumer, first).encode(), to), |key, payload| {
            let Some(Key::Consumer(_, _, part)) = Key::decode(key) else {
                return Ok(true);
            };
            Ok(each(part, payload))
        })
    }

    /// Returns a shard's retained blocks of message IDs, in order.
    pub fn id_blocks(&self, shard: ShardId) -> Result<Vec<(Sequence, Bytes)>, StorageError> {
        let floor = self.0.floors.get(shard).ids;
        let (_, to) = keys::ids_of(shard);
        let mut out = Vec::new();
        self.scan((Key::Ids(shard, floor).encode(), to), |key, payload| {
            if let Some(Key::Ids(_, at)) = Key::decode(key) {
                out.push((at, Bytes::copy_from_slice(payload)));
            }
            Ok(true)
        })?;
        Ok(out)
    }

    /// Calls `each` with the blocks of message IDs from the one that covers `from`, until it returns `false`.
    pub fn id_blocks_from(
        &self,
        shard: ShardId,
        from: Sequence,
        mut each: impl FnMut(Sequence, &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let floor = self.0.floors.get(shard).ids;
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(Key::Ids(shard, floor).encode());
        let mut iter = self.0.db.raw_iterator_opt(options);
        let start = Key::Ids(shard, from.max(floor)).encode();
        iter.seek_for_prev(&start);
        iter.status()
            .map_err(|e| read_error(Area::State, "reading message IDs", &e))?;
        let start = iter.key().map_or(start, <[u8]>::to_vec);
        self.scan((start, keys::ids_of(shard).1), |key, payload| {
            let Some(Key::Ids(_, at)) = Key::decode(key) else {
                return Err(corrupt(Area::State, key, "not a block of message IDs"));
            };
            Ok(each(at, payload))
        })
    }

    /// Returns the key and value of every catalog record of one kind.
    pub fn meta_records(&self, kind: MetaKind) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let mut out = Vec::new();
        self.scan(keys::meta_of(kind as u8), |key, payload| {
            if let Some(Key::Meta(_, name)) = Key::decode(key) {
                out.push((Bytes::copy_from_slice(name), Bytes::copy_from_slice(payload)));
            }
            Ok(true)
        })?;
        Ok(out)
    }

    /// Returns one catalog record.
    pub fn meta_record(&self, kind: MetaKind, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.get(&Key::Meta(kind as u8, key).encode())?.map(Bytes::from))
    }

    /// Calls `each` for every subject index entry whose subject starts with `subject_prefix`, until it returns `false`.
    /// Entries are ordered by subject and sequence, and list messages as offsets from that sequence.
    pub fn postings(
        &self,
        shard: ShardId,
        subject_prefix: &str,
        mut each: impl FnMut(&str, Sequence, Vec<u32>) -> bool,
    ) -> Result<(), StorageError> {
        let floor = self.batch_floor(shard);
        self.scan(keys::subjects_of(shard, subject_prefix.as_bytes()), |key, payload| {
            let Some(Key::Posting(_, subject, base)) = Key::decode(key) else {
                return Err(corrupt(Area::State, key, "not a posting"));
            };
            let subject =
                std::str::from_utf8(subject).map_err(|_| corrupt(Area::State, key, "subject is not valid UTF-8"))?;
            let list = offsets::decode(payload, offsets::OFFSETS_MAX)
                .ok_or_else(|| corrupt(Area::State, key, "bad offsets"))?;
            // A subject index entry covers all batches of a log entry, so it is live until retention has removed its
            // last message.
            Ok(offsets::end(base, &list) <= floor || each(subject, base, list))
        })
    }

    /// Returns the last subject index entry for exactly this subject that starts before the sequence `below`.
    fn posting_below(&self, shard: ShardId, subject: &str, below: Sequence) -> Result<Option<Posting>, StorageError> {
        let floor = self.batch_floor(shard);
        let Some(last) = below.get().checked_sub(1) else {
            return Ok(None);
        };
        let (from, to) = keys::postings_of_subject(shard, subject.as_bytes());
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        let mut iter = self.0.db.raw_iterator_opt(options);
        iter.seek_for_prev(Key::Posting(shard, subject.as_bytes(), Sequence::new(last)).encode());
        while let Some((key, value)) = iter.item() {
            if !matches!(Key::decode(key), Some(Key::Posting(_, found, _)) if found != subject.as_bytes()) {
                return decode_posting(key, value, floor);
            }
            iter.prev();
        }
        iter.status()
            .map(|()| None)
            .map_err(|e| read_error(Area::State, "reading postings", &e))
    }

    /// Uses a point lookup, because an iterator would open every file.
    pub(super) fn retained_batch(&self, shard: ShardId, base: Sequence) -> Result<Option<StoredBatch>, StorageError> {
        // Keeps the batch's payload file if the batch is trimmed after the check.
        let _payload = self.0.payload.reader(Area::State);
        if base < self.batch_floor(shard) {
            return Ok(None);
        }
        self.stored_batch(BatchId { shard, base })
    }

    pub(crate) fn view<T>(&self, result: Result<T, StorageError>) -> Result<T, ViewError> {
        self.0.shared.track_damage(result).map_err(|e| ViewError(e.to_string()))
    }
}

impl ShardView for StateDb {
    fn batch_at_or_before(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        let mut cursor = self.batch_cursor(shard, 0);
        cursor.iter.seek_for_prev(envelope::key(shard, sequence));
        self.view(cursor.batch().map_err(|error| self.contain(shard, sequence, error).1))
    }

    fn batch(&self, shard: ShardId, base: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        self.view(
            self.retained_batch(shard, base)
                .map_err(|error| self.contain(shard, base, error).1),
        )
    }

    fn batch_at_or_after(&self, shard: ShardId, sequence: Sequence) -> Result<Option<StoredBatch>, ViewError> {
        let mut cursor = self.batch_cursor(shard, 0);
        cursor.iter.seek(envelope::key(shard, sequence));
        self.view(cursor.batch().map_err(|error| self.contain(shard, sequence, error).1))
    }

    fn holes(&self, shard: ShardId, base: Sequence) -> Result<Vec<u32>, ViewError> {
        if base < self.batch_floor(shard) {
            return Ok(Vec::new());
        }
        let key = Key::Holes(shard, base).encode();
        let list = self.get(&key).and_then(|value| match value {
            None => Ok(Vec::new()),
            Some(value) => {
                offsets::decode(&value, offsets::OFFSETS_MAX).ok_or_else(|| corrupt(Area::State, &key, "bad offsets"))
            }
        });
        self.view(list)
    }

    fn holes_at_or_before(
        &self,
        shard: ShardId,
        sequence: Sequence,
    ) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        let (from, to) = keys::holes_of(shard);
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        let mut iter = self.0.db.raw_iterator_opt(options);
        iter.seek_for_prev(Key::Holes(shard, sequence).encode());
        let found = || {
            let Some((key, value)) = iter.item() else {
                return iter
                    .status()
                    .map(|()| None)
                    .map_err(|e| read_error(Area::State, "reading deleted offsets", &e));
            };
            let list = offsets::decode(unframe(Area::State, key, value)?, offsets::OFFSETS_MAX);
            match (Key::decode(key), list) {
                (Some(Key::Holes(_, base)), Some(list)) => Ok(Some((base, list))),
                _ => Err(corrupt(Area::State, key, "bad offsets")),
            }
        };
        self.view(found())
    }

    fn last_posting(&self, shard: ShardId, subject: &str) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        Ok(self.posting(shard, subject, None)?.map(Posting::into_offsets))
    }

    fn posting_before(
        &self,
        shard: ShardId,
        subject: &str,
        below: Sequence,
    ) -> Result<Option<(Sequence, Vec<u32>)>, ViewError> {
        Ok(self.posting(shard, subject, Some(below))?.map(Posting::into_offsets))
    }

    fn posting(&self, shard: ShardId, subject: &str, below: Option<Sequence>) -> Result<Option<Posting>, ViewError> {
        self.view(self.posting_below(shard, subject, below.unwrap_or(Sequence::new(u64::MAX))))
    }

    fn shard_summary(&self, shard: ShardId) -> Result<Option<(GroupId, Bytes)>, ViewError> {
        self.view(self.shard_record(shard))
    }

    fn subject_after(&self, shard: ShardId, prefix: &str, after: &str) -> Result<Option<String>, ViewError> {
        self.view(self.find_subject_after(shard, prefix, after))
    }

    fn due_from(
        &self,
        shard: ShardId,
        what: TimerKind,
        at: TimeUs,
        first: Sequence,
    ) -> Result<Option<TimerEntry>, ViewError> {
        let (_, to) = match what {
            TimerKind::Expiry => keys::due_of(shard),
            TimerKind::Delivery => keys::waiting_of(shard),
        };
        let mut found = None;
        let from = Key::awaited(what, shard, at, first).encode();
        let scanned = self.scan((from, to), |key, payload| {
            let Some(Key::Due(_, at, first) | Key::Waiting(_, at, first)) = Key::decode(key) else {
                return Err(corrupt(Area::State, key, "not a time"));
            };
            found = Some((at, first, Bytes::copy_from_slice(payload)));
            Ok(false)
        });
        // `scan` has already recorded any corruption.
        scanned.map_err(|e| ViewError(e.to_string()))?;
        Ok(found)
    }

    fn shard_state(&self, shard: ShardId) -> Result<Option<ShardState>, ViewError> {
        let state = self.shard_record(shard).and_then(|found| {
            let Some((group, record)) = found else { return Ok(None) };
            Ok(Some(ShardState {
                group,
                record,
                producers: self.producers(shard)?,
                id_blocks: self.id_blocks(shard)?,
                consumers: self.consumers(shard)?,
            }))
        });
        self.view(state)
    }
}

/// A consumer record, keyed by consumer ID and part.
type ConsumerPart = ((u64, u64), Bytes);

/// An iterator over the batches of a shard. Ends after the last one, or after an error.
pub struct BatchScan {
    db: StateDb,
    shard: ShardId,
    next: Sequence,
    buffer: VecDeque<StoredBatch>,
    ended: bool,
}

impl Iterator for BatchScan {
    type Item = Result<StoredBatch, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.buffer.is_empty() && !self.ended {
            match self.db.read_batches(self.shard, self.next, CHUNK_BYTES) {
                Ok(batches) => {
                    self.ended = batches.is_empty();
                    if let Some(last) = batches.last() {
                        self.next = last.end();
                    }
                    self.buffer = batches.into();
                }
                Err(error) => {
                    self.ended = true;
                    return Some(Err(error));
                }
            }
        }
        self.buffer.pop_front().map(Ok)
    }
}
