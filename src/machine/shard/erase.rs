//! Frees the space of deleted messages. Only the oldest batches are dropped, and one message may keep all that come after it. So a
//! batch in which few messages are left is written again, without the content of the others. From feature level 3 on,
//! a batch in which none is left shrinks to a stub of about 60 bytes.

use bytes::Bytes;

use super::ShardMachine;
use crate::machine::port::{ShardSink, ViewError};
use crate::model::batch::erased_batch;
use crate::model::{Sequence, StoredBatch};

/// A smaller one costs little more than its records in the engine.
const BATCH_BYTES_MIN: usize = 512;
/// The same for a batch whose messages are all deleted.
const STUBBED_BYTES_MIN: usize = 128;

/// Whether a batch is to be written again, now that `left` of its messages are left, and no longer `before`: first when three quarters
/// are gone, then after each further three quarters, and at the end. So everything that is written again costs less than the batch
/// did.
fn is_due(all: u64, before: u64, left: u64) -> bool {
    left == 0 || (all / before.max(1)).max(1).ilog(4) < (all / left).max(1).ilog(4)
}

impl ShardMachine {
    /// Whether a batch is worth writing again if it is not small. `all` messages were stored with it, `holes` are deleted; `new` of them
    /// now.
    pub(super) fn is_erased_now(&self, base: Sequence, all: u64, holes: &[u32], new: usize) -> bool {
        let left = all.saturating_sub(holes.len() as u64);
        // The batch at the floor is dropped soon.
        base > self.floor && is_due(all, left + new as u64, left)
    }

    /// Writes a batch again without the messages that are deleted, if it is large enough.
    pub(super) fn erase(
        &mut self,
        sink: &mut dyn ShardSink,
        batch: &StoredBatch,
        holes: &[u32],
        level: u32,
    ) -> Result<(), ViewError> {
        if level >= 3 && holes.len() as u64 == batch.stored_count() {
            if batch.batch.len() >= STUBBED_BYTES_MIN {
                let stub = erased_batch(batch.record_count).filter(|stub| stub.len() < batch.batch.len());
                self.shrink(sink, batch, stub);
            }
            return Ok(());
        }
        if batch.batch.len() < BATCH_BYTES_MIN {
            return Ok(());
        }
        let mut holes = holes.iter().copied().peekable();
        let mut rejected = batch.rejected.iter().copied().peekable();
        let mut offset = 0;
        let gone = (0..batch.record_count).filter(|position| {
            if rejected.next_if_eq(position).is_some() {
                return true;
            }
            offset += 1;
            holes.next_if_eq(&(offset - 1)).is_some()
        });
        let smaller = self.open(batch)?.erase(gone, batch.batch.len() / 2);
        let smaller = smaller.map_err(|error| self.damaged(batch, error))?;
        self.shrink(sink, batch, smaller);
        Ok(())
    }

    /// Replaces the records of a batch, if there is a smaller encoding.
    fn shrink(&mut self, sink: &mut dyn ShardSink, batch: &StoredBatch, smaller: Option<Bytes>) {
        let Some(smaller) = smaller else { return };
        let batch = StoredBatch {
            batch: smaller,
            ..batch.clone()
        };
        sink.replace_batch(self.shard, &batch);
        self.written.replaced.insert(batch.base, batch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_written_again_a_few_times() {
        let mut times = Vec::new();
        for left in (0..1_000).rev() {
            if is_due(1_000, left + 1, left) {
                times.push(left);
            }
        }
        assert_eq!(times, [250, 62, 15, 3, 0]);
        assert!(is_due(1_000, 1_000, 100) && !is_due(1_000, 1_000, 300) && is_due(1, 1, 0));
    }
}
