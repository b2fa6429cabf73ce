//! The batches that a reader has read ahead, and their delivery in bulk.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Delivery, Prefetched, ShardReader, Source};
use crate::model::Sequence;
use crate::model::batch::BatchHeader;

/// Consecutive batches and their total size.
#[derive(Default)]
pub(super) struct ReadAhead {
    batches: VecDeque<Prefetched>,
    bytes: usize,
}

impl<T: Into<Prefetched>> From<Vec<T>> for ReadAhead {
    fn from(batches: Vec<T>) -> Self {
        let batches: VecDeque<Prefetched> = batches.into_iter().map(Into::into).collect();
        let bytes = batches.iter().map(|ahead| ahead.batch.batch.len()).sum();
        Self { batches, bytes }
    }
}

impl ReadAhead {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub fn front(&self) -> Option<&Prefetched> {
        self.batches.front()
    }

    pub fn back(&self) -> Option<&Prefetched> {
        self.batches.back()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Prefetched> {
        self.batches.iter()
    }

    pub fn push_front(&mut self, first: Prefetched) {
        self.bytes += first.batch.batch.len();
        self.batches.push_front(first);
    }

    /// Replaces the encoding of the first batch.
    pub fn replace_front(&mut self, encoded: Bytes) {
        if let Some(first) = self.batches.front_mut() {
            self.bytes = self.bytes - first.batch.batch.len() + encoded.len();
            first.batch.batch = encoded;
        }
    }

    pub fn pop_front(&mut self) -> Option<Prefetched> {
        let first = self.batches.pop_front()?;
        self.bytes -= first.batch.batch.len();
        if self.batches.is_empty() {
            self.clear();
        }
        Some(first)
    }

    /// Also frees the queue's capacity, which can be megabytes if the batches were small.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

impl ShardReader {
    /// Continues a [`step`](Self::step) that returned a delivery with up to `batches` further batches from the
    /// read-ahead. Returns each delivery with the sequence that follows it. The limits are strict.
    ///
    /// The shard and its replica are checked once for all batches. Gaps and errors are left to the next step.
    pub fn take_prefetched(&mut self, batches: usize, mut messages: u64, mut bytes: u64) -> Vec<(Delivery, Sequence)> {
        let mut taken = Vec::new();
        if self.ahead.is_empty() {
            return taken;
        }
        let (at, start, intact) = (self.positions(), self.next, self.intact());
        if at.removed || start < at.floor || self.is_read_ahead_stale() {
            return taken;
        }
        // Only a step detects that the reader has missed an expired delete marker.
        let may_skip_deleted = (self.watch.is_none() && self.compacted.is_none()) || self.is_in_snapshot();
        for _ in 0..batches {
            let (Ok(()), Some(ahead)) = (self.convert_next(&[]), self.ahead.front()) else {
                break;
            };
            let batch = &ahead.batch;
            // Batches without a match count too, which bounds the work.
            let decoded = BatchHeader::peek(&batch.batch).map_or(0, |header| header.body_bytes as usize);
            let size = (decoded + super::slice::overhead_bytes(batch)).max(batch.batch.len()) as u64;
            if messages == 0 || size > bytes || batch.base > self.next || self.next >= at.tail.min(self.until) {
                break;
            }
            let holes = match self.holes(ahead, &intact) {
                // Another node reports no holes for a range that it omitted.
                Ok(Some(holes)) if may_skip_deleted || (holes.is_empty() && !batch.batch.is_empty()) => holes,
                Ok(_) | Err(_) => break,
            };
            let Ok(found) = self.slice(ahead, &holes, messages, bytes) else {
                break;
            };
            self.skipped_deleted |= !holes.is_empty();
            bytes -= size;
            if let Some((delivery, next)) = found {
                (self.next, self.misses) = (next, 0);
                self.depend_on(next);
                messages = messages.saturating_sub(delivery.messages);
                taken.push((delivery, next));
            } else {
                self.next = batch.end().min(self.until);
                self.misses += 1;
            }
            self.drop_passed();
        }
        if self.needs_other_replica() {
            // Other replicas may have data that this replica is missing.
            self.seek(start);
            taken.clear();
        }
        taken
    }

    /// Returns `true` if the read-ahead is from another node and may contain messages that have been deleted since.
    pub(super) fn is_read_ahead_stale(&self) -> bool {
        matches!(&self.source, Source::Remote(remote) if !remote.is_current(self.ahead_as_of))
    }
}
