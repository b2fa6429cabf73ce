//! Converts stored batches to and from their protocol form.

use super::internal as pb;
use crate::model::{ProducerNumber, Sequence, StoredBatch, Term, TimeUs};

impl From<ProducerNumber> for pb::ProducerStamp {
    fn from(number: ProducerNumber) -> Self {
        Self {
            producer_id: number.producer,
            epoch: number.epoch,
            sequence: number.sequence,
        }
    }
}

impl pb::ShardConfig {
    /// Returns whether the subject index may store the locations of messages, because later messages replace them.
    pub fn locates_messages(&self) -> bool {
        self.max_per_subject > 0 || self.allow_rollup || self.compact_after_us.is_some()
    }
}

impl pb::MirroredBatch {
    /// `deleted` has the offsets of the deleted messages.
    pub fn new(batch: StoredBatch, deleted: Vec<u32>) -> Self {
        Self {
            base: batch.base.get(),
            append_time_us: batch.append_time.get(),
            term: batch.term.get(),
            record_count: batch.record_count,
            rejected: batch.rejected,
            deleted,
            batch: batch.batch,
            producer: batch.producer.map(Into::into),
            // The receiving cluster derives the instructions from the headers.
            instructions: None,
        }
    }

    /// Returns whether the batch stands for a gap in a mirror, and so has lost the producers of the original batches.
    pub fn is_placeholder(&self) -> bool {
        self.term == 0 && self.producer.is_none() && self.deleted.len() == self.record_count as usize
    }

    pub fn to_stored(&self) -> StoredBatch {
        StoredBatch {
            base: Sequence::new(self.base),
            append_time: TimeUs::new(self.append_time_us),
            term: Term::new(self.term),
            record_count: self.record_count,
            rejected: self.rejected.clone(),
            batch: self.batch.clone(),
            producer: self.producer.map(|stamp| ProducerNumber {
                producer: stamp.producer_id,
                epoch: stamp.epoch,
                sequence: stamp.sequence,
            }),
        }
    }
}
