//! Exports a group's state as a stream of records. The export reads from a RocksDB snapshot, so entries can be applied
//! concurrently.
//!
//! Values keep their version and CRC header, and both sender and receiver verify the CRC, so corruption is never
//! propagated. The index is exported before the batches, each in key order. Records that retention has removed are
//! omitted. Pointers to payload files are resolved, so the export does not depend on where a replica keeps its batches.
//!
//! A marker takes the place of a corrupt batch, so that a lagging replica can restore the quorum before the batch is
//! repaired. A stored marker is not passed on, because a marker from a damaged table can stand for several batches.

use std::collections::BTreeMap;

use bytes::Bytes;
use rocksdb::{ColumnFamily, ReadOptions};

use super::pieces::{Chunk, Chunker, Digest, ExportRange, Family, Piece};
use super::stage::StageError;
use crate::damage::BatchId;
use crate::engine;
use crate::error::{Area, StorageError};
use crate::fault::{self, Fault};
use crate::format::envelope;
use crate::format::record::{Layout, MARKER, corrupt, take_u64, unframe, unframe_any};
use crate::keys::{self, Key, KeyRange};
use crate::model::{GroupId, LogIndex, Sequence, ShardId};
use crate::payload::PayloadReader;
use crate::shared::read_error;
use crate::state::StateDb;
use crate::state::floors::{FloorPin, FloorTable, Floors};

/// The totals of a completed snapshot export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Exported {
    pub records: u64,
    pub bytes: u64,
}

/// The shards in a snapshot, each with the position of its first retained batch and message ID block.
pub type ExportedShards = BTreeMap<ShardId, Floors>;

/// A consistent view of a Raft group's state. Data that retention removes is not physically deleted while a view
/// exists.
pub struct GroupView<'a> {
    db: &'a StateDb,
    group: GroupId,
    snapshot: rocksdb::Snapshot<'a>,
    applied: Option<(LogIndex, Bytes)>,
    shards: ExportedShards,
    payload: PayloadReader<'a>,
    marks_damage: std::cell::Cell<bool>,
    _pin: FloorPin<'a>,
}

/// A record found while scanning a view.
pub(crate) enum Visited<'r> {
    Record(Family, &'r [u8], &'r [u8]),
    /// An unreadable record.
    Damaged(Family, &'r [u8], StorageError),
}

/// Returns the key ranges of these shards in export order, starting at each shard's first retained batch.
fn ranges_of(group: GroupId, shards: &ExportedShards) -> Vec<(Family, KeyRange)> {
    let mut ranges = Vec::new();
    // Keys sort by tag and then by shard.
    for of_shard in keys::INDEX_OF_SHARD {
        ranges.extend(shards.keys().map(|shard| (Family::Index, of_shard(*shard))));
    }
    if group == GroupId::META {
        ranges.push((Family::Index, keys::all_meta()));
    }
    ranges.extend(shards.iter().map(|(shard, floors)| {
        let (_, to) = keys::batches_of(*shard);
        (Family::Batches, (envelope::key(*shard, floors.batches), to))
    }));
    ranges
}

impl<'a> GroupView<'a> {
    fn new(db: &'a StateDb, group: GroupId) -> Result<Self, StorageError> {
        let pin = db.0.floors.pin();
        let payload = db.0.payload.reader(Area::State);
        let mut view = Self {
            db,
            group,
            snapshot: db.0.db.snapshot(),
            applied: None,
            shards: ExportedShards::new(),
            payload,
            marks_damage: false.into(),
            _pin: pin,
        };
        if let Some(value) = view.get(&Key::Applied(group))? {
            let mut payload = &value[..];
            let index = take_u64(&mut payload)
                .ok_or_else(|| corrupt(Area::State, &Key::Applied(group).encode(), "too short"))?;
            view.applied = Some((LogIndex::new(index), Bytes::copy_from_slice(payload)));
        }
        view.shards = view.shards_of_group()?;
        Ok(view)
    }

    /// Returns the group's last applied log index and the Raft metadata stored with it, or `None` if the group has
    /// never applied an entry.
    pub fn applied(&self) -> Option<&(LogIndex, Bytes)> {
        self.applied.as_ref()
    }

    /// The group's shards in the view.
    pub fn shards(&self) -> &ExportedShards {
        &self.shards
    }

    /// Makes later exports send a marker in place of a corrupt batch, instead of failing.
    pub fn mark_damage(&self) {
        self.marks_damage.set(true);
    }

    /// Passes the position, size and digest of each snapshot chunk to `sink`. Stops and returns `false` if `sink`
    /// returns `false`.
    pub fn pieces(&self, mut sink: impl FnMut(Piece) -> bool) -> Result<bool, StorageError> {
        self.cut(&[ExportRange::everything()], |cut| {
            sink(Piece {
                bytes: cut.data.len() as u64,
                digest: Digest::of(&cut.data),
                from: cut.from,
            })
        })
    }

    /// Passes the data in the given key ranges to `sink`, one chunk at a time. The ranges must be sorted and merged.
    /// Stops and returns `Ok(None)` if `sink` returns `false`.
    pub fn export(
        &self,
        ranges: &[ExportRange],
        mut sink: impl FnMut(Bytes) -> bool,
    ) -> Result<Option<Exported>, StorageError> {
        let mut done = Exported::default();
        let all = self.cut(ranges, |cut| {
            done.records += cut.records;
            done.bytes += cut.data.len() as u64;
            sink(cut.data)
        })?;
        Ok(all.then_some(done))
    }

    fn cut(&self, ranges: &[ExportRange], mut sink: impl FnMut(Chunk) -> bool) -> Result<bool, StorageError> {
        let mut cutter = Chunker::default();
        for range in ranges {
            let mut last = Family::Index;
            let mut failed = None;
            let keep_going = self.walk(&self.shards, range, |record| match record {
                Visited::Record(family, key, value) => {
                    // A snapshot chunk never spans column families.
                    let before = (family != last).then(|| cutter.take()).flatten();
                    last = family;
                    let cuts = cutter.push(family, key, value);
                    before.into_iter().chain(cuts.into_iter().flatten()).all(&mut sink)
                }
                Visited::Damaged(_, _, error) => {
                    failed = Some(error);
                    false
                }
            })?;
            if let Some(error) = failed {
                return Err(error);
            }
            if !keep_going || !cutter.take().is_none_or(&mut sink) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Visits the records of `shards` within a range, until `visit` returns `false`.
    pub(crate) fn walk(
        &self,
        shards: &ExportedShards,
        range: &ExportRange,
        mut visit: impl FnMut(Visited<'_>) -> bool,
    ) -> Result<bool, StorageError> {
        let inner = &*self.db.0;
        let mut resolved = Vec::new();
        let floors: FloorTable = shards.iter().map(|(shard, floors)| (*shard, *floors)).collect();
        let mut ranges = std::collections::VecDeque::from(ranges_of(self.group, shards));
        while let Some((family, (mut from, mut to))) = ranges.pop_front() {
            if family < range.from.family || (family == range.from.family && to[..] <= range.from.key[..]) {
                continue;
            }
            if family == range.from.family && from[..] < range.from.key[..] {
                from = range.from.key.to_vec();
            }
            if let Some(end) = &range.to {
                if family > end.family || (family == end.family && from[..] >= end.key[..]) {
                    break;
                }
                if family == end.family && to[..] > end.key[..] {
                    to = end.key.to_vec();
                }
            }
            let handle: &ColumnFamily = match family {
                Family::Index => inner.index(),
                Family::Batches => inner.batches(),
            };
            let mut options = ReadOptions::default();
            options.set_snapshot(&self.snapshot);
            options.set_iterate_upper_bound(to.clone());
            options.set_readahead_size(256 << 10);
            options.fill_cache(false);
            let mut iter = inner.db.raw_iterator_cf_opt(handle, options);
            iter.seek(&from);
            let mut previous = None;
            while let Some((key, value)) = iter.item() {
                if family == Family::Batches
                    && let Some(Key::Batch(shard, base)) = Key::decode(key)
                {
                    previous = Some(BatchId { shard, base });
                }
                // Verify even the records that retention has removed, so that corruption in them is detected.
                let keep_going = match unframe_any(Area::State, key, value) {
                    Ok((Layout::External, _)) if self.is_trimmed(key) => true,
                    Ok((Layout::External, _)) => match self.payload.batch(key, value) {
                        Ok(batch) => {
                            envelope::encode_into(&mut resolved, key, &batch);
                            visit(Visited::Record(family, key, &resolved))
                        }
                        Err(error) => visit(self.unreadable(family, key, value, error)),
                    },
                    Err(error) => visit(self.unreadable(family, key, value, error)),
                    Ok(_) if engine::is_stale(&floors, key, value) => true,
                    Ok(_) => visit(Visited::Record(family, key, value)),
                };
                if !keep_going {
                    return Ok(false);
                }
                iter.next();
            }
            if let Err(error) = iter.status() {
                let next = previous.and_then(|batch| Some(envelope::key(batch.shard, self.db.batch_end(batch)?)));
                let error = read_error(Area::State, "reading a group", &error);
                let Some(Key::Batch(shard, base)) = Key::decode(next.as_ref().unwrap_or(&from)) else {
                    return Err(error);
                };
                let (batch, error) = self.db.contain(shard, base, error);
                let after = |batch: BatchId| envelope::key(batch.shard, batch.base.plus(1));
                let unvisited = (previous.map_or(from, after), to);
                let batch = batch
                    .filter(|batch| self.marks_damage.get() && self.starts_with_corrupt_blob(&unvisited, batch.key()));
                let batch = batch.ok_or(error)?;
                if !visit(Visited::Record(family, &batch.key(), MARKER)) {
                    return Ok(false);
                }
                if after(batch) < unvisited.1 {
                    ranges.push_front((family, (after(batch), unvisited.1)));
                }
            }
        }
        Ok(true)
    }

    /// Lists an unreadable record for repair if it is a batch, and returns what takes its place.
    fn unreadable<'r>(&self, family: Family, key: &'r [u8], value: &[u8], error: StorageError) -> Visited<'r> {
        let Some(Key::Batch(shard, base)) = Key::decode(key) else {
            return Visited::Damaged(family, key, error);
        };
        // A stored marker can stand for several batches, but the receiver checks only its copy of the first.
        let is_marked = self.marks_damage.get() && error.fault() == Fault::Damage && !value.starts_with(MARKER);
        let (_, error) = self.db.contain(shard, base, error);
        if is_marked {
            Visited::Record(family, key, MARKER)
        } else {
            Visited::Damaged(family, key, error)
        }
    }

    /// Returns whether `key` is the first batch of a range in this view, and is corrupt. An iterator does not reveal the key
    /// at which it has failed, so the caller takes it from the current state, which may have changed.
    fn starts_with_corrupt_blob(&self, (from, to): &KeyRange, key: Vec<u8>) -> bool {
        let (inner, mut options) = (&*self.db.0, ReadOptions::default());
        options.set_snapshot(&self.snapshot);
        let found = inner.db.get_pinned_cf_opt(inner.batches(), &key, &options).map(drop);
        let is_corrupt =
            (from..to).contains(&&key) && found.is_err_and(|error| fault::of_engine(&error) == Fault::Damage);
        options.set_iterate_upper_bound(key);
        let mut earlier = inner.db.raw_iterator_cf_opt(inner.batches(), options);
        earlier.seek(from);
        is_corrupt && !earlier.valid() && earlier.status().is_ok()
    }

    /// Returns whether a key belongs to a batch that this replica has trimmed, whose payload file may no longer exist.
    fn is_trimmed(&self, key: &[u8]) -> bool {
        let Some(Key::Batch(shard, base)) = Key::decode(key) else {
            return false;
        };
        self.shards.get(&shard).is_some_and(|floors| base < floors.batches)
    }

    fn get(&self, key: &Key<'_>) -> Result<Option<Vec<u8>>, StorageError> {
        let key = key.encode();
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        match self.db.0.db.get_pinned_opt(&key, &options) {
            Ok(None) => Ok(None),
            Ok(Some(value)) => unframe(Area::State, &key, &value).map(|p| Some(p.to_vec())),
            Err(e) => Err(read_error(Area::State, "reading a group", &e)),
        }
    }

    fn shards_of_group(&self) -> Result<ExportedShards, StorageError> {
        let mut shards = ExportedShards::new();
        self.each_record(|shard, _| {
            shards.insert(shard, self.floors_of(shard)?);
            Ok(())
        })?;
        Ok(shards)
    }

    /// Calls `find` with the stored record of each of the group's shards. Returns the shards for which it returned
    /// `Some`, each with that value.
    pub fn find_shards<T>(&self, find: impl Fn(&[u8]) -> Option<T>) -> Result<Vec<(ShardId, T)>, StorageError> {
        let mut found = Vec::new();
        self.each_record(|shard, record| {
            found.extend(find(record).map(|it| (shard, it)));
            Ok(())
        })?;
        Ok(found)
    }

    /// Visits each shard of the group with its record.
    fn each_record(
        &self,
        mut visit: impl FnMut(ShardId, &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let (from, to) = keys::all_shards();
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options.set_iterate_upper_bound(to);
        let mut iter = self.db.0.db.raw_iterator_opt(options);
        iter.seek(from);
        while let Some((key, value)) = iter.item() {
            let mut payload = unframe(Area::State, key, value)?;
            match (Key::decode(key), take_u64(&mut payload)) {
                (Some(Key::Shard(shard)), Some(owner)) if owner == self.group.get() => visit(shard, payload)?,
                (Some(Key::Shard(_)), Some(_)) => {}
                _ => return Err(corrupt(Area::State, key, "too short")),
            }
            iter.next();
        }
        iter.status().map_err(|e| read_error(Area::State, "listing shards", &e))
    }

    fn floors_of(&self, shard: ShardId) -> Result<Floors, StorageError> {
        let number = |value: Option<Vec<u8>>| value.and_then(|v| take_u64(&mut &v[..])).map(Sequence::new);
        Ok(Floors {
            batches: number(self.get(&Key::BatchFloor(shard))?).unwrap_or_default(),
            ids: number(self.get(&Key::IdFloor(shard))?).unwrap_or_default(),
        })
    }
}

/// Verifies that a received record is intact and belongs to this group and these shards.
pub(crate) fn check(
    group: GroupId,
    family: Family,
    key: &[u8],
    value: &[u8],
    shards: &ExportedShards,
) -> Result<(), StageError> {
    let rejected = |what: String| Err(StageError::Rejected(what));
    let mut payload = match (family, value) {
        (Family::Batches, MARKER) => value,
        _ => unframe(Area::State, key, value).map_err(|e| StageError::Rejected(e.to_string()))?,
    };
    let Some(key) = Key::decode(key) else {
        return rejected("unknown key type".into());
    };
    if matches!(key, Key::Meta(..)) && group == GroupId::META && family == Family::Index {
        return Ok(());
    }
    let Some(shard) = key.shard() else {
        return rejected(format!("unexpected {} record", key.kind()));
    };
    if matches!(key, Key::Shard(_)) && take_u64(&mut payload) != Some(group.get()) {
        return rejected(format!("{shard} belongs to another group"));
    }
    if let Key::BatchFloor(_) | Key::IdFloor(_) = key {
        let of_batches = matches!(key, Key::BatchFloor(_));
        let announced = shards.get(&shard).map(|f| if of_batches { f.batches } else { f.ids });
        if take_u64(&mut payload).map(Sequence::new) != announced {
            return rejected(format!("a floor of {shard} differs from the announced value"));
        }
    }
    let right_family = (family == Family::Batches) == matches!(key, Key::Batch(..));
    if !right_family || !shards.contains_key(&shard) {
        return rejected(format!("unexpected {} record for {shard}", key.kind()));
    }
    Ok(())
}

impl StateDb {
    /// Accepts the marker for a batch that the sender cannot read, unless that could destroy the last good copy: either
    /// the local one, or that of the replica which a new one replaces.
    pub(crate) fn check_marker(&self, group: GroupId, key: &[u8]) -> Result<(), StageError> {
        if let Some(Key::Batch(shard, base)) = Key::decode(key)
            && self.applied_index(group).is_some()
            && self
                .stored_batch(BatchId { shard, base })
                .map_or_else(|error| error.fault() == Fault::Damage, |own| own.is_none())
        {
            return Ok(());
        }
        Err(StageError::Rejected(
            "a batch must first be repaired on the sender; run `mainstem cluster verify`".into(),
        ))
    }

    /// Runs `work` on a consistent view of a group. Blocks, so do not call it from an async task.
    pub fn view_group<T>(
        &self,
        group: GroupId,
        work: impl FnOnce(&GroupView<'_>) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let result = GroupView::new(self, group).and_then(|view| work(&view));
        self.0.shared.track_damage(result)
    }

    /// Exports a group's entire state in chunks of about 512 KiB. Stops and returns `Ok(None)` if `sink` returns
    /// `false`. Blocks, so do not call it from an async task.
    pub fn export_group(
        &self,
        group: GroupId,
        sink: impl FnMut(Bytes) -> bool,
    ) -> Result<Option<Exported>, StorageError> {
        self.view_group(group, |view| view.export(&[ExportRange::everything()], sink))
    }
}
