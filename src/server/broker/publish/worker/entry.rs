//! Combines queued batches into a log entry, within the limits on size and work.

use prost::Message;
use tokio::time::Instant;

use super::{PendingBatch, Worker};
use crate::error::PublishError;
use crate::model::batch::BatchHeader;
use crate::model::limits::{ENTRY_ITEMS_MAX, ENTRY_WORK_MAX, IN_FLIGHT_WORK_MAX};
use crate::publish::ingest::work;
use crate::wire::internal as pb;

/// Batches are added to a log entry until it reaches this size. A single batch may be larger.
const ENTRY_BYTES: usize = 1 << 20;
/// Maximum total size of a log entry's batches after decompression. Applying the entry decompresses every batch.
const ENTRY_BODY_BYTES: usize = 16 << 20;
/// A batch with rollups counts as at least this many decompressed bytes, because applying it must look up the messages
/// that it replaces.
const ROLLUP_BODY_BYTES: usize = ENTRY_BODY_BYTES / 16;
/// Maximum number of entries per shard that are proposed or forwarded but not yet applied.
const ENTRIES_IN_FLIGHT: usize = 3;

impl Worker {
    /// Returns `true` if no further log entry may be sent until an in-flight entry completes.
    pub(super) fn is_pipeline_full(&self) -> bool {
        let batches = self.in_flight.iter().flat_map(|entry| &entry.batches);
        let work: u64 = batches.map(|waiting| u64::from(waiting.work)).sum();
        self.in_flight.len() >= ENTRIES_IN_FLIGHT || work >= u64::from(IN_FLIGHT_WORK_MAX)
    }

    /// Collects the batches for the next entry.
    pub(super) fn build_entry(&mut self, first: Option<PendingBatch>) -> Vec<PendingBatch> {
        let (mut bytes, mut body_bytes, mut entry_work) = (0, 0, 0u32);
        let stream = self.router.view.stream_of(self.shard);
        let mut batches = Vec::new();
        let resumed = self.clock.last_pause();
        let mut next = first.or_else(|| self.next());
        while let Some(mut waiting) = next {
            if waiting.is_abandoned() {
                drop(waiting);
            } else if resumed.is_some_and(|at| at > waiting.submitted)
                || waiting.deadline.is_some_and(|until| until <= std::time::Instant::now())
            {
                // The process was paused, or the deadline has passed. The client may have resent the batch to another
                // node, and its message IDs may have left the deduplication window.
                let (group, waited) = (self.group(), waiting.submitted.elapsed());
                self.complete(waiting, Err(PublishError::NoLeader { group, waited }));
            } else if self.is_blocked(&waiting) {
                self.reject_blocked(waiting);
            } else {
                bytes += waiting.item.encoded_len();
                body_bytes += body_of(&waiting.item);
                let item_work = stream.as_ref().map(|stream| work::of_item(&stream.spec, &waiting.item));
                waiting.work = item_work.unwrap_or(waiting.item.work);
                entry_work = entry_work.saturating_add(waiting.work);
                batches.push(self.begin_attempt(waiting));
            }
            let has_room = bytes < ENTRY_BYTES
                && body_bytes < ENTRY_BODY_BYTES
                && entry_work < ENTRY_WORK_MAX
                && batches.len() < ENTRY_ITEMS_MAX;
            next = if has_room { self.next() } else { None };
        }
        self.linger.sent(batches.len(), bytes, Instant::now());
        batches
    }
}

/// Returns the size that a batch counts towards `ENTRY_BODY_BYTES`.
fn body_of(item: &pb::PublishItem) -> usize {
    // An empty batch only consumes a producer sequence. All other batches have been validated.
    let body = BatchHeader::peek(&item.batch).map_or(0, |header| header.body_bytes as usize);
    let replaces = |asked: &pb::Instructions| !asked.replace_subject.is_empty() || !asked.replace_all.is_empty();
    if item.instructions.as_ref().is_some_and(replaces) {
        body.max(ROLLUP_BODY_BYTES)
    } else {
        body
    }
}

/// Returns the work that a batch adds to an entry that several shards share. The decompressed size is included, so that
/// such an entry also stays within `ENTRY_BODY_BYTES`.
pub(super) fn bundle_work(waiting: &PendingBatch) -> u64 {
    u64::from(waiting.work) + body_of(&waiting.item) as u64 * u64::from(ENTRY_WORK_MAX) / ENTRY_BODY_BYTES as u64
}
