//! Maps the positions of records in a stored batch to sequences.

use crate::model::{Sequence, StoredBatch};

impl StoredBatch {
    /// Returns the sequence of the record at `position`, or `None` if it is out of range or was rejected as a
    /// duplicate.
    pub fn sequence_of(&self, position: u32) -> Option<Sequence> {
        if position >= self.record_count {
            return None;
        }
        match self.rejected.binary_search(&position) {
            Ok(_) => None,
            Err(rejected_before) => Some(self.base.plus(u64::from(position) - rejected_before as u64)),
        }
    }

    /// Returns the position of the record with this sequence, or `None` if it is not in this batch.
    pub fn position_of(&self, sequence: Sequence) -> Option<u32> {
        if sequence < self.base || sequence >= self.end() {
            return None;
        }
        // Each rejected record at or before the position shifts it by one.
        let mut position = sequence.since(self.base) as u32;
        for &rejected in &self.rejected {
            if rejected > position {
                break;
            }
            position += 1;
        }
        Some(position)
    }
}
