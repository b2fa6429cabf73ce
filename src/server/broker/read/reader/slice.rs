//! Slices a batch to the records that a reader requested.

use super::{Delivery, Prefetched, ShardReader, damaged};
use crate::error::ReadError;
use crate::model::batch::{BatchHeader, BatchView, Codec, HEADER_BYTES, KafkaBatch};
use crate::model::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use crate::model::schedule::waits;
use crate::model::{Sequence, StoredBatch};

/// Bytes that a frame needs to encode a record's position, which is below [`BATCH_RECORDS_MAX`].
const POSITION_BYTES: usize = 3;
const _: () = assert!(BATCH_RECORDS_MAX < 1 << (7 * POSITION_BYTES));

/// Returns the maximum size of a delivery from `batch`, excluding its records.
pub(super) fn overhead_bytes(batch: &StoredBatch) -> usize {
    if batch.batch.is_empty() {
        return 0;
    }
    HEADER_BYTES + POSITION_BYTES * batch.record_count as usize
}

impl ShardReader {
    /// Applies byte limits to the decompressed size of the messages.
    pub fn decoding(mut self) -> Self {
        self.decoding = true;
        self
    }

    /// Decompresses the batches whose codec is not in `codecs`.
    pub fn accepting(mut self, codecs: super::Codecs) -> Self {
        self.codecs = codecs;
        self
    }

    /// Returns whether the reader wants every record of a batch, whatever their contents.
    pub(super) fn wants_whole(&self, batch: &StoredBatch, holes: &[u32]) -> bool {
        let is_in_range = self.next <= batch.base && batch.end() <= self.until;
        // A record that the reader must not see may have been deleted, so its bytes must not leave the node.
        let is_complete = holes.is_empty() && batch.rejected.is_empty();
        let is_filtered = self.may_skip_scheduled() || self.filters.is_some() || !self.only.is_empty();
        is_in_range && is_complete && !is_filtered && !self.is_in_snapshot()
    }

    /// Returns the part of a batch to deliver and the sequence at which the reader continues, or `None` if the reader
    /// wants none of its records.
    pub(super) fn slice(
        &self,
        ahead: &Prefetched,
        holes: &[u32],
        messages: u64,
        bytes: u64,
    ) -> Result<Option<(Delivery, Sequence)>, ReadError> {
        let (batch, selected) = (&ahead.batch, ahead.offsets.as_deref());
        if selected.is_some_and(<[u32]>::is_empty) || holes.len() as u64 == batch.stored_count() {
            return Ok(None);
        }
        if crate::wire::outline::is_outline(&batch.batch) {
            return Err(ReadError::Storage("offloaded messages were not downloaded".into()));
        }
        let from = self.next;
        let end = batch.end().min(self.until);
        let wanted = end.since(from);
        let header = BatchHeader::peek(&batch.batch).map_err(damaged)?;
        let is_accepted = if header.is_kafka {
            KafkaBatch::of(&batch.batch).is_some_and(|kafka| self.accepts_unconverted(&kafka))
        } else {
            self.codecs.contains(header.codec)
        };
        let size = if self.decoding {
            header.body_bytes as usize
        } else {
            batch.batch.len()
        };
        let may_skip = self.may_skip_scheduled();
        let fits = wanted <= messages && (size as u64 <= bytes || header.is_kafka);
        let delivery = Delivery {
            base: batch.base,
            append_time: batch.append_time,
            term: batch.term,
            batch: batch.batch.clone(),
            absent: Vec::new(),
            offsets: Vec::new(),
            skip_below: None,
            messages: wanted,
        };
        if self.wants_whole(batch, holes) && fits && is_accepted {
            return Ok(Some((delivery, batch.end())));
        }
        let view = BatchView::trusted(batch.batch.clone()).map_err(damaged)?;
        let mut rejected = batch.rejected.iter().copied().peekable();
        let mut stored = 0;
        let mut chosen = Vec::new();
        let mut offsets = Vec::new();
        // The slice is uncompressed, so the records selected from a compressed batch could exceed the maximum batch
        // size.
        let mut budget = bytes.min((BATCH_BYTES_MAX - HEADER_BYTES) as u64);
        let mut next = end;
        for record in view.records() {
            let record = record.map_err(damaged)?;
            let offset = match selected {
                Some(offsets) => offsets[record.position as usize],
                None if rejected.next_if_eq(&record.position).is_some() => continue,
                None => stored,
            };
            stored += 1;
            let sequence = batch.base.plus(u64::from(offset));
            if sequence >= end {
                break;
            }
            if sequence < from
                || holes.binary_search(&offset).is_ok()
                || !self.is_in_ranges(sequence)
                || (may_skip && waits(record.headers))
                || self.filters.as_ref().is_some_and(|f| !f.matches(record.subject))
                || self.omits(sequence, &record)
            {
                continue;
            }
            let size = (record.raw.len() + POSITION_BYTES) as u64;
            if !chosen.is_empty() && (chosen.len() as u64 >= messages || size > budget) {
                next = sequence;
                break;
            }
            budget = budget.saturating_sub(size);
            chosen.push(record.position);
            offsets.push(offset);
        }
        if chosen.is_empty() {
            return Ok(None);
        }
        // Every record was selected, so send the producer's original bytes.
        if is_accepted && selected.is_none() && chosen.len() == view.len() as usize {
            return Ok(Some((delivery, batch.end())));
        }
        let messages = chosen.len() as u64;
        let cut = view
            .select(chosen, Codec::None)
            .map_err(damaged)?
            .ok_or_else(|| ReadError::Damaged("a sliced batch has no records".into()))?;
        Ok(Some((
            Delivery {
                batch: cut,
                offsets,
                messages,
                ..delivery
            },
            next,
        )))
    }
}
