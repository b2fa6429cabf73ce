//! A batch as stored in a shard: the producer's bytes, and where and when they were appended.

use bytes::Bytes;

use super::{Sequence, Term, TimeUs};

/// A batch and its position in a shard.
///
/// The producer's records are stored unmodified, except that deleted records may have been erased. Rejected records are
/// listed separately.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBatch {
    /// The sequence of the batch's first stored message.
    pub base: Sequence,
    /// When the shard's leader appended the batch. Never earlier than the previous batch.
    pub append_time: TimeUs,
    /// The term of the Raft log entry that contained the batch.
    pub term: Term,
    /// Number of records in `batch`, including duplicates that were not stored.
    pub record_count: u32,
    /// Ascending positions of the records that were not stored because their message ID was a duplicate. These records
    /// get no sequence.
    pub rejected: Vec<u32>,
    /// The encoded batch (`docs/reference/batch.md`).
    pub batch: Bytes,
    /// The producer and its sequence for this batch. `None` if the batch had no producer, or if an older server version
    /// stored it.
    pub producer: Option<ProducerNumber>,
}

/// A reserved value of [`ProducerNumber::epoch`] that marks a batch as copied from a source stream.
/// [`ProducerNumber::sequence`] then holds the position reached in the source.
pub const OF_SOURCE: u64 = u64::MAX;
/// A reserved value of [`ProducerNumber::epoch`] that marks a batch as the delivery of scheduled messages that became
/// due.
///
/// [`ProducerNumber::producer`] then holds the sequence of the first scheduled message, and
/// [`ProducerNumber::sequence`] holds the number of scheduled messages. A count of 0 means a recurring schedule, whose
/// scheduled message is kept.
pub const OF_SCHEDULE: u64 = u64::MAX - 1;

/// Identifies a batch by its producer, producer epoch and producer sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerNumber {
    pub producer: u64,
    pub epoch: u64,
    pub sequence: u64,
}

impl StoredBatch {
    /// Returns the number of records that were stored, which excludes duplicates.
    pub fn stored_count(&self) -> u64 {
        u64::from(self.record_count) - self.rejected.len() as u64
    }

    /// Returns the sequence that follows this batch.
    pub fn end(&self) -> Sequence {
        self.base.plus(self.stored_count())
    }
}
