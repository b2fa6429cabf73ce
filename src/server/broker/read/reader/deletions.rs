//! Looks up the deleted records of batches. A lookup costs more than reading a small batch, so it is skipped for shards
//! without deletions.

use std::ops::Range;
use std::sync::atomic::{Ordering, fence};

use super::{Prefetched, ShardReader, Source, damaged};
use crate::error::ReadError;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::raft::{Groups, ShardHandle};

/// A range of sequences that are all retained, if one is known.
pub(crate) struct Intact(Option<Range<Sequence>>);

impl Intact {
    /// Samples the local replica. The result applies only to batches that were read before this call.
    pub fn of(shared: &ShardHandle, groups: &Groups) -> Self {
        // An entry that is being applied may have erased records that the positions still count.
        if groups.directory().is_applying(shared.shard) {
            return Self(None);
        }
        // Order the positions after the check, which is a relaxed load.
        fence(Ordering::Acquire);
        let at = shared.positions();
        Self((!at.removed && at.messages == at.tail.since(at.floor)).then_some(at.floor..at.tail))
    }

    /// Returns the offsets of a batch's deleted records, or `None` if the batch has been trimmed since it was read.
    pub fn holes(&self, groups: &Groups, shard: ShardId, batch: &StoredBatch) -> Result<Option<Vec<u32>>, ReadError> {
        if self
            .0
            .as_ref()
            .is_some_and(|range| range.start <= batch.base && batch.end() <= range.end)
        {
            return Ok(Some(Vec::new()));
        }
        let look_up = || groups.state().deleted_in(shard, batch);
        groups.disk_reads().track(look_up).map_err(damaged)
    }
}

impl ShardReader {
    pub(super) fn intact(&self) -> Intact {
        match &self.source {
            Source::Local { shared, groups } => Intact::of(shared, groups),
            Source::Remote(_) => Intact(None),
        }
    }

    /// Like [`Intact::holes`], for a batch from any replica.
    pub(super) fn holes(&self, ahead: &Prefetched, intact: &Intact) -> Result<Option<Vec<u32>>, ReadError> {
        match (&self.source, &ahead.holes) {
            (_, Some(holes)) => Ok(Some(holes.clone())),
            (Source::Local { shared, groups }, None) => intact.holes(groups, shared.shard, &ahead.batch),
            (Source::Remote(_), None) => Ok(Some(Vec::new())),
        }
    }
}
