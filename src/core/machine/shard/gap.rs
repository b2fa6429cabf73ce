//! Leaves sequences unused after a recovery or a forced promotion, because the lost replicas or the former writer may have
//! assigned them.
//!
//! Writer epochs protect every position that has a token. The gap protects plain numbers, such as the position of a Kafka
//! client or the revision in a publish condition.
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

impl ShardMachine {
    /// Begins the current writer epoch with a gap.
    pub(super) fn skip_sequences(&mut self, view: &dyn ShardView, sink: &mut dyn ShardSink) -> Result<(), ViewError> {
        let least = self.config.skipped_min;
        let count = self.tail().get().clamp(least, least * SKIPPED_FACTOR_MAX);
        let end = self.tail().plus(count);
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
