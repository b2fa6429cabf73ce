//! Stores sourced batches at their original sequences. The sequences in between become deleted messages. The copies
//! in a successor keep only their append times.

use super::{Entry, ShardMachine};
use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::PublishRejection;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::store::GAP_MAX;
use crate::model::{Sequence, TimeUs};
use crate::wire::internal::v1 as pb;

pub(super) fn position(level: u32, item: &pb::PublishItem) -> Option<&pb::OriginalPosition> {
    if !FrozenRule::JetStreamRules.is_active(level) {
        return None;
    }
    item.instructions.as_ref()?.original.as_ref()
}

impl ShardMachine {
    /// Moves an empty shard to the sequence of a log entry's first batch. This must precede the entry, whose index
    /// entries store 32-bit offsets from its first sequence.
    pub(super) fn jump_to_original(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        publish: &pb::Publish,
    ) -> Result<(), ViewError> {
        if let Some(item) = publish.items.first()
            && let Some(original) = position(level, item)
            && self.store.messages() == 0
            && original.sequence > self.store.tail().get()
            && self.changed_since(item).is_none()
            && item
                .source
                .as_ref()
                .is_some_and(|stamp| self.sources.check(stamp).is_none())
        {
            self.store.jump_to(view, sink, Sequence::new(original.sequence))?;
        }
        Ok(())
    }

    /// Advances the tail to the batch's original sequence. If that needs another log entry, the rejection names the
    /// batch's own position in the source, and the sender repeats the batch.
    pub(super) fn fill_gap(
        &mut self,
        entry: &Entry<'_>,
        sink: &mut dyn ShardSink,
        item: &pb::PublishItem,
    ) -> Option<PublishRejection> {
        let (original, stamp) = (position(entry.level, item)?, item.source.as_ref()?);
        if original.sequence == 0 {
            return None;
        }
        let tail = self.store.tail();
        let Some(gap) = original.sequence.checked_sub(tail.get()) else {
            return Some(PublishRejection::BadBatch);
        };
        let count = gap.min(GAP_MAX.saturating_sub(tail.since(entry.base))) as u32;
        if count > 0 && self.store.messages() > 0 {
            self.store.append_gap(sink, count, entry.term);
        }
        (self.store.tail().get() < original.sequence).then_some(PublishRejection::SourceAt { next: stamp.from })
    }

    /// Returns the append time of a batch. Append times never decrease, and never exceed the shard's clock.
    pub(super) fn append_time(&self, level: u32, item: &pb::PublishItem) -> TimeUs {
        position(level, item).map_or(self.clock, |original| {
            TimeUs::new(original.time_us)
                .min(self.clock)
                .max(self.store.last_time())
        })
    }
}
