//! Deletes the messages of a batch that no replica can read. No batch is read, because its neighbours may be lost too.

use super::MessageStore;
use crate::machine::migrate::FrozenRule;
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
        Ok(self.record_loss(sink, level, &gone))
    }

    /// Like [`apply_drop_lost`](Self::apply_drop_lost), for a frame that the tier has lost.
    pub fn apply_drop_frame(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        lost: &pb::DropLostBatch,
    ) -> Result<PurgeOutcome, ViewError> {
        let sequences = lost.base..lost.base + u64::from(lost.count);
        let retained = self.store.select(view, vec![sequences.clone()], |_, _| true)?;
        self.store.delete_ranges(view, sink, vec![sequences])?;
        let gone = Vec::from_iter(retained.iter().map(|message| Sequence::new(message.start)));
        Ok(self.record_loss(sink, level, &gone))
    }

    fn record_loss(&mut self, sink: &mut dyn ShardSink, level: u32, gone: &[Sequence]) -> PurgeOutcome {
        if FrozenRule::WatchResync.is_active(level) && !gone.is_empty() {
            self.resync.get_or_insert_default().losses += 1;
        }
        self.dedup.purge_ids(sink, |ids, rewrite| ids.purge(gone, rewrite));
        self.write(sink);
        PurgeOutcome {
            messages: gone.len() as u64,
            next: None,
        }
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
        let Some(mut batch) = erased_batch(lost.count) else {
            return Ok(Vec::new());
        };
        if end <= self.floor || end > self.tail {
            return Ok(Vec::new());
        }
        let (first, mut holes) = (base.max(self.floor), (base, self.holes(view, base)?));
        if self.offloaded.contains(base) {
            batch = crate::wire::outline::MAGIC.into();
            // A lost outline is split wherever a batch has holes, but only above the floor.
            holes = view.holes_at_or_before(self.shard, first)?.unwrap_or(holes);
        }
        let is_hole =
            |at: &Sequence| u32::try_from(at.since(holes.0)).is_ok_and(|offset| holes.1.binary_search(&offset).is_ok());
        let gone: Vec<Sequence> = (first.get()..end.get())
            .map(Sequence::new)
            .filter(|at| !is_hole(at))
            .collect();
        // The sizes were lost with the batch. `bytes` is therefore an estimate until the shard is next empty.
        self.release(
            base,
            gone.len() as u64,
            self.bytes / self.messages.max(1) * gone.len() as u64,
        );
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
            self.drop_records(sink, base, end);
            self.forget_head();
            (self.floor, self.first_time) = (end, None);
        }
        self.drop_if_empty(sink);
        Ok(gone)
    }

    /// Subtracts deleted messages of the batch at `base` from the counts. The sizes saturate, because they are inexact
    /// after a lost batch.
    pub(super) fn release(&mut self, base: Sequence, messages: u64, bytes: u64) {
        if self.offloaded.contains(base) {
            self.offloaded.bytes = self.offloaded.bytes.saturating_sub(bytes);
        }
        self.messages -= messages;
        self.bytes = if self.messages == 0 {
            0
        } else {
            self.bytes.saturating_sub(bytes)
        };
    }
}
