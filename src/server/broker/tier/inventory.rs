//! Lists the objects that a shard's outlines name, with their deleted messages. Every function blocks on the disk.

use std::ops::Range;

use super::shard_record;
use crate::error::ReadError;
use crate::export::exported_state;
use crate::machine::port::ShardView as _;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::raft::Positions;
use crate::read::reader::{damaged, storage};
use crate::storage::StateDb;
use crate::wire::internal as pb;
use crate::wire::outline::description::DeletedRuns;
use crate::wire::outline::{self, OUTLINE_OVERHEAD_BYTES, SegmentName};

/// Number of deleted messages that one read returns.
const PAGE_RECORDS: usize = 100_000;

/// An object that has retained messages.
#[derive(Debug, Clone)]
pub(super) struct Object {
    pub name: SegmentName,
    /// The sequences whose outlines name it. Trims and recalls make them fewer than those in its name.
    pub adopted: Range<u64>,
    pub first_retained: u64,
    /// The number of the sequences in its name that are deleted.
    pub deleted: u64,
    pub totals: pb::ObjectTotals,
}

/// Reads one shard, which has at least reached `at`.
pub(super) struct Inventory<'a> {
    pub state: &'a StateDb,
    pub shard: ShardId,
    pub at: Positions,
}

impl Inventory<'_> {
    /// Returns the needed objects in order. Any error is fatal, because an object that is not listed is deleted.
    pub fn objects(&self) -> Result<Vec<Object>, ReadError> {
        let mut objects = Vec::new();
        let mut next = self.at.offloaded.first;
        while next < self.at.offloaded.end {
            let Some((record, first)) = self.outline_at(next)? else {
                next = self.state.batch_floor(self.shard).get();
                continue;
            };
            let start = std::mem::replace(&mut next, record.end().get());
            // The outline of an accepted loss has no object.
            if first.object.is_empty() {
                continue;
            }
            let name = SegmentName::parse(&first.object).ok_or_else(|| damaged("an outline has an invalid name"))?;
            next = self.end_of(&first.object, next..name.sequences.end.min(self.at.offloaded.end))?;
            let totals = first.totals.unwrap_or_else(|| estimate(&record, &first, &name));
            objects.extend(self.count(name, start..next, totals)?);
        }
        Ok(objects)
    }

    /// Returns the outline that has a sequence, or `None` if it has been trimmed.
    pub fn outline_at(&self, sequence: u64) -> Result<Option<(StoredBatch, pb::Outline)>, ReadError> {
        let sequence = Sequence::new(sequence);
        let record = self.state.batch_at_or_before(self.shard, sequence).map_err(damaged)?;
        if sequence < self.state.batch_floor(self.shard) {
            return Ok(None);
        }
        let record = record.filter(|record| sequence < record.end());
        let record = record.ok_or(ReadError::ReplicaUnavailable)?;
        // A recall may have replaced it.
        let outline = outline::parse(&record).map_err(|_| ReadError::ReplicaUnavailable)?;
        Ok(Some((record, outline)))
    }

    /// Returns the sequence in `rest` up to which the outlines name `object`.
    fn end_of(&self, object: &str, mut rest: Range<u64>) -> Result<u64, ReadError> {
        if rest.is_empty() {
            return Ok(rest.start);
        }
        if self
            .outline_at(rest.end - 1)?
            .is_none_or(|(_, last)| last.object == object)
        {
            return Ok(rest.end);
        }
        while !rest.is_empty()
            && let Some((record, outline)) = self.outline_at(rest.start)?
            && (outline.object == object || outline.object.is_empty())
        {
            rest.start = record.end().get();
        }
        Ok(rest.start)
    }

    /// Counts an object's deleted messages. Returns `None` if it has no retained one.
    fn count(
        &self,
        name: SegmentName,
        adopted: Range<u64>,
        totals: pb::ObjectTotals,
    ) -> Result<Option<Object>, ReadError> {
        let floor = self.at.floor.get();
        let mut deleted = floor.min(name.sequences.end).saturating_sub(name.sequences.start);
        let mut first_retained = adopted.start.max(floor);
        self.each_hole(name.sequences.clone(), |sequence| {
            deleted += 1;
            first_retained += u64::from(sequence == first_retained);
            true
        })?;
        Ok((first_retained < adopted.end).then_some(Object {
            name,
            adopted,
            first_retained,
            deleted,
            totals,
        }))
    }

    /// Returns the state that a recovery needs besides the segments.
    pub fn swept_state(&self) -> Result<pb::SweptState, ReadError> {
        let mut state = pb::SweptState {
            floor: self.at.floor.get(),
            tail: self.at.tail.get(),
            first: self.at.offloaded.first,
            end: self.at.offloaded.end,
            exported: Some(exported_state(&shard_record(self.state, self.shard)?)),
            first_time_us: self.at.first_time.map(|time| time.get()),
            ..pb::SweptState::default()
        };
        // Local messages can be in the store too, in objects that were recalled or never adopted.
        let mut runs = DeletedRuns::default();
        self.each_hole(0..state.tail, |sequence| runs.push(sequence))?;
        runs.store_in(&mut state);
        // A concurrent trim may have hidden some holes.
        state.floor = state.floor.max(self.state.batch_floor(self.shard).get());
        Ok(state)
    }

    /// Calls `each` with the deleted sequences from the floor on, in the batches that start within `bases`, until it returns
    /// `false`.
    fn each_hole(&self, bases: Range<u64>, mut each: impl FnMut(u64) -> bool) -> Result<(), ReadError> {
        let mut bases = Sequence::new(bases.start)..Sequence::new(bases.end);
        while self.at.messages < self.at.tail.since(self.at.floor) && !bases.is_empty() {
            let page = self.state.deletions_in(self.shard, bases.clone(), PAGE_RECORDS);
            let page = page.map_err(storage)?;
            bases.start = page.last().map_or(bases.end, |(base, _)| base.plus(1));
            for (base, offsets) in page {
                let sequences = offsets.into_iter().map(|offset| base.plus(offset.into()));
                let mut sequences = sequences.filter(|sequence| *sequence >= self.at.floor);
                if !sequences.all(|sequence| each(sequence.get())) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Estimates the totals of an object that was stored without them, from its first frame.
fn estimate(record: &StoredBatch, first: &pb::Outline, name: &SegmentName) -> pb::ObjectTotals {
    let frames = (name.sequences.end - name.sequences.start).div_ceil(record.stored_count().max(1));
    pb::ObjectTotals {
        bytes: frames.saturating_mul(first.message_bytes),
        outline_bytes: frames.saturating_mul((first.skeletons.len() + OUTLINE_OVERHEAD_BYTES) as u64),
        ..pb::ObjectTotals::default()
    }
}
