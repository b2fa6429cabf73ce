//! Reclaims the space of deleted messages.
//!
//! Only the oldest batches are ever dropped, so a single retained message keeps all later batches on disk. A batch with
//! few remaining messages is therefore rewritten without the content of the deleted ones. From feature level 3, a batch
//! with no remaining messages shrinks to a small stub.
//!
//! The result is an ordinary batch, so readers and mirrors need no special handling. Surviving records keep their bytes
//! and checksums, and each deleted record shrinks to 11 bytes. Every replica rewrites the batch in the same log entry
//! and without a compression library, so their bytes are identical.
//!
//! Batches in the middle of a shard are never dropped, because trims and reads rely on every sequence above the floor
//! having a batch. Stubs are not merged either, although each costs about 150 bytes. Mirrors and readers identify
//! deletions by the original batch's first sequence, so merging would need a protocol change.

use bytes::Bytes;

use super::MessageStore;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{ShardSink, ViewError};
use crate::model::batch::erased_batch;
use crate::model::{Sequence, StoredBatch};

/// Minimum size of a batch that is worth rewriting without its deleted messages. A smaller batch costs little more than
/// the storage engine's overhead.
const BATCH_BYTES_MIN: usize = 512;
/// Minimum size of a fully deleted batch that is worth replacing with a small placeholder.
const STUBBED_BYTES_MIN: usize = 128;

/// Returns whether a batch of `all` messages should be rewritten now that `left` remain instead of `before`.
///
/// A batch is rewritten each time its number of remaining messages falls to a quarter, and again when none remain. All
/// rewrites together therefore cost less than the original write.
fn is_due(all: u64, before: u64, left: u64) -> bool {
    left == 0 || (all / before.max(1)).max(1).ilog(4) < (all / left).max(1).ilog(4)
}

impl MessageStore {
    /// Returns whether the batch at sequence `base` should be rewritten without its deleted messages. The batch
    /// originally had `all` messages. `holes` lists the deleted messages, and `new` is the number that were just
    /// deleted.
    pub(super) fn should_erase(&self, base: Sequence, all: u64, holes: &[u32], new: usize) -> bool {
        let left = all.saturating_sub(holes.len() as u64);
        // The oldest retained batch is not rewritten, because it will be dropped soon anyway.
        base > self.floor && !self.offloaded.contains(base) && is_due(all, left + new as u64, left)
    }

    /// Rewrites a batch without its deleted messages, unless the batch is too small to be worth it.
    pub(super) fn erase(
        &mut self,
        sink: &mut dyn ShardSink,
        batch: &StoredBatch,
        holes: &[u32],
        level: u32,
    ) -> Result<(), ViewError> {
        if FrozenRule::BatchStubs.is_active(level) && holes.len() as u64 == batch.stored_count() {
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

    /// Replaces a stored batch with its `smaller` encoding, if there is one.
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
    fn batch_is_rewritten_each_time_it_quarters() {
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
