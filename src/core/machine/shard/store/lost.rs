//! Deletes the messages of a batch that no replica can read. No batch is read, because its neighbours may be lost too.

use mainstem_protocol::feature::Feature;

use super::MessageStore;
use crate::machine::outcome::PurgeOutcome;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::model::batch::erased_batch;
use crate::model::{Sequence, StoredBatch, Term, TimeUs};
use crate::wire::internal::v1 as pb;

impl ShardMachine {
    /// Deletes a lost batch, even from a stream that denies deletions. The IDs of its messages leave the deduplication
    /// window, so the messages can be published again. Repeating the command has no effect.
    pub fn apply_drop_lost(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        lost: &pb::DropLostBatch,
    ) -> Result<PurgeOutcome, ViewError> {
        let gone = self.store.drop_lost(view, sink, lost)?;
        if Feature::WatchResync.is_active(level) && !gone.is_empty() {
            self.resync.get_or_insert_default().losses += 1;
        }
        self.dedup.purge_ids(sink, |ids, rewrite| ids.purge(&gone, rewrite));
        self.write(sink);
        Ok(PurgeOutcome {
            messages: gone.len() as u64,
            next: None,
        })
    }
}

impl MessageStore {
    /// Replaces the batch with a stub, and returns the sequences that were still retained.
    fn drop_lost(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        lost: &pb::DropLostBatch,
    ) -> Result<Vec<Sequence>, ViewError> {
        let base = Sequence::new(lost.base);
        let end = base.plus(lost.count.into());
        let Some(batch) = erased_batch(lost.count) else {
            return Ok(Vec::new());
        };
        if end <= self.floor || end > self.tail {
            return Ok(Vec::new());
        }
        let holes = self.holes(view, base)?;
        let gone: Vec<Sequence> = (0..lost.count)
            .filter(|offset| holes.binary_search(offset).is_err())
            .map(|offset| base.plus(offset.into()))
            .filter(|sequence| *sequence >= self.floor)
            .collect();
        // The sizes were lost with the batch. `bytes` is therefore an estimate until the shard is next empty.
        self.release(gone.len() as u64, self.bytes / self.messages.max(1) * gone.len() as u64);
        self.last_messages.clear();
        let stub = StoredBatch {
            base,
            append_time: TimeUs::new(lost.append_time_us),
            term: Term::new(lost.term),
            record_count: lost.count,
            rejected: Vec::new(),
            batch,
            producer: None,
        };
        sink.replace_batch(self.shard, &stub);
        self.put_holes(sink, base, (0..lost.count).collect());
        if base <= self.floor {
            // The next expiry command finds the first retained message.
            sink.drop_batches(self.shard, base, end);
            self.forget_head();
            (self.floor, self.first_time) = (end, None);
        }
        self.drop_if_empty(sink);
        Ok(gone)
    }

    /// Subtracts deleted messages from the counts. The size saturates, because it is inexact after a lost batch.
    pub(super) fn release(&mut self, messages: u64, bytes: u64) {
        self.messages -= messages;
        self.bytes = if self.messages == 0 {
            0
        } else {
            self.bytes.saturating_sub(bytes)
        };
    }
}
