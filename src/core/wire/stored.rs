//! Converts stored batches to and from their protocol form.

use super::internal as pb;
use crate::model::batch::{BatchError, BatchView, KafkaBatch, erased_batch};
use crate::model::limits::BATCH_BYTES_MAX;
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

    /// Lists the messages below the sequence `floor` as deleted.
    pub fn delete_below(&mut self, floor: u64) {
        let stored = self.record_count - self.rejected.len() as u32;
        let trimmed = floor.saturating_sub(self.base).min(stored.into()) as u32;
        let listed = self.deleted.partition_point(|offset| *offset < trimmed);
        self.deleted.splice(..listed, 0..trimmed);
    }

    /// Replaces the deleted and the rejected messages with placeholders, so that their contents are not copied to another
    /// place. A rejected message can be a duplicate of one that is deleted later.
    pub fn erase_deleted(&mut self) -> Result<(), BatchError> {
        if self.deleted.is_empty() && self.rejected.is_empty() {
            return Ok(());
        }
        let erased = if self.deleted.len() + self.rejected.len() == self.record_count as usize {
            erased_batch(self.record_count)
        } else {
            let view = BatchView::trusted(self.batch.clone())?;
            let stored = self.to_stored();
            let is_deleted = |sequence: Sequence| {
                self.deleted
                    .binary_search(&(sequence.since(stored.base) as u32))
                    .is_ok()
            };
            let gone = (0..self.record_count).filter(|position| stored.sequence_of(*position).is_none_or(is_deleted));
            view.erase_as(gone, usize::MAX, view.codec())?
        };
        // A producer can have compressed a batch better than the server does.
        if let Some(erased) = erased.filter(|erased| erased.len() <= BATCH_BYTES_MAX) {
            self.batch = erased;
        }
        Ok(())
    }

    /// Converts a [`KafkaBatch`]. Backups, the tier and clusters below version 7 have only native batches.
    pub fn make_native(&mut self) -> Result<(), BatchError> {
        if let Some(kafka) = KafkaBatch::of(&self.batch) {
            self.batch = kafka.to_compact_native()?;
        }
        Ok(())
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
