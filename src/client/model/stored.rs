//! A batch as stored in a shard: the producer's bytes, and where and when they were appended.

use bytes::Bytes;

use super::{Sequence, Term, TimeUs};

/// A batch at its place in a shard. The producer's records are never changed; those rejected are listed beside them, and
/// deleted ones may have been erased.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBatch {
    /// Sequence of the first stored record. Inclusive.
    pub base: Sequence,
    /// When the shard's leader appended it; never less than the batch before.
    pub append_time: TimeUs,
    /// Raft term of the entry that carried it.
    pub term: Term,
    /// Records in `batch`, stored or not.
    pub record_count: u32,
    /// Positions of records rejected at apply as duplicates: they have no sequence. Ascending.
    pub rejected: Vec<u32>,
    /// The encoded batch (`docs/reference/batch.md`).
    pub batch: Bytes,
    /// The number under which a producer sent it. `None`: none was given, or an older version stored the batch.
    pub producer: Option<ProducerNumber>,
}

/// In the place of a producer's epoch: the batch was gathered from a source, up to `sequence` there.
pub const OF_SOURCE: u64 = u64::MAX;
/// Likewise: its messages have waited in the shard. `producer` is the sequence of the first one there, `sequence` how many they are; 0: it
/// is repeated, and goes on waiting.
pub const OF_SCHEDULE: u64 = u64::MAX - 1;

/// A producer's number of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerNumber {
    pub producer: u64,
    pub epoch: u64,
    pub sequence: u64,
}

impl StoredBatch {
    /// How many records have a sequence.
    pub fn stored_count(&self) -> u64 {
        u64::from(self.record_count) - self.rejected.len() as u64
    }

    /// The sequence after the last one of this batch.
    pub fn end(&self) -> Sequence {
        self.base.plus(self.stored_count())
    }
}
