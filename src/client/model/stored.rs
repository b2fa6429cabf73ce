//! A batch as stored in a shard: the producer's bytes, and where and when they were appended.

use bytes::Bytes;

use super::{Sequence, Term, TimeUs};

/// A batch and its position in a shard.
///
/// The producer's records are stored unmodified, except that deleted records may have been erased. Rejected records are
/// listed separately.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBatch {
    /// Sequence of the first stored record.
    pub base: Sequence,
    /// When the shard's leader appended the batch. Never earlier than the previous batch.
    pub append_time: TimeUs,
    /// Raft term of the entry that carried it.
    pub term: Term,
    /// Number of records in `batch`, including rejected ones.
    pub record_count: u32,
    /// Ascending positions of the records that were rejected as duplicates on apply. They have no sequence.
    pub rejected: Vec<u32>,
    /// The encoded batch (`docs/reference/batch.md`).
    pub batch: Bytes,
    /// The producer and its sequence for this batch. `None` if it had no producer or an older version stored it.
    pub producer: Option<ProducerNumber>,
}

/// A reserved producer epoch for a batch that was copied from a source. `sequence` is the position reached in the
/// source.
pub const OF_SOURCE: u64 = u64::MAX;
/// A reserved producer epoch for a batch that delivers scheduled messages.
///
/// `producer` is the sequence of the first scheduled message and `sequence` is their count. A count of 0 means a
/// recurring schedule, which stays in place.
pub const OF_SCHEDULE: u64 = u64::MAX - 1;

/// Identifies a batch by its producer, producer epoch and producer sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerNumber {
    pub producer: u64,
    pub epoch: u64,
    pub sequence: u64,
}

impl StoredBatch {
    /// Returns the number of records that have a sequence.
    pub fn stored_count(&self) -> u64 {
        u64::from(self.record_count) - self.rejected.len() as u64
    }

    /// Returns the sequence that follows this batch.
    pub fn end(&self) -> Sequence {
        self.base.plus(self.stored_count())
    }
}
