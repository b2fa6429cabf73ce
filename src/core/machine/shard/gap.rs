//! Leaves sequences unused after a recovery or a forced promotion, because the lost replicas or the former writer may have
//! assigned them.
//!
//! Writer epochs protect every position that has a token. The gap protects plain numbers, such as the position of a Kafka
//! client or the revision in a publish condition.
//!
//! A copy may have missed earlier recoveries or forced promotions, whose writers continued after their own gaps. It then
//! also skips one gap for each of those. It finds their number by comparing the catalog's `gap_count` with that of its last epoch.
//!
//! The gap is stored like deleted messages. An unbounded gap would need a new kind of record in the storage, feeds,
//! backups and the tier.

use super::ShardMachine;
use super::store::GAP_MAX;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::Term;

/// A gap is as long as the shard's history, within `skipped_min` and this multiple of it. Mirrors and backups copy every
/// unused sequence, so quiet shards get short gaps.
const SKIPPED_FACTOR_MAX: u64 = 10;
/// Maximum number of gaps that one epoch skips, which bounds the work of its log entry.
const GAPS_MAX: u32 = 8;

impl ShardMachine {
    /// Begins the current writer epoch with a gap.
    pub(super) fn skip_sequences(&mut self, view: &dyn ShardView, sink: &mut dyn ShardSink) -> Result<(), ViewError> {
        let least = self.config.skipped_min;
        let (epochs, tail) = (self.mirror.epochs(), self.tail());
        let mut next = tail.get();
        if self.config.gap_count > 0 {
            // A mirror's tail can be inside a gap, after which the former writer has continued.
            next = epochs.after_gaps(next);
        }
        for _ in 0..epochs.new_gaps().clamp(1, GAPS_MAX) {
            next += next.clamp(least, least * SKIPPED_FACTOR_MAX);
        }
        let count = next - tail.get();
        let end = tail.plus(count);
        if self.messages() == 0 {
            self.store.jump_to(view, sink, end)?;
        }
        while self.tail() < end {
            let part = end.since(self.tail()).min(GAP_MAX);
            self.store.append_gap(sink, part as u32, Term::new(0));
        }
        self.mirror.skip(count);
        for id in Vec::from_iter(self.consumers().map(|(id, _)| id)) {
            if let Some(state) = self.consumers.get_mut(id) {
                state.pass_gaps(self.mirror.epochs());
            }
            self.write_consumer(sink, id);
        }
        Ok(())
    }
}
