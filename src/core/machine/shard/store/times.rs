//! Indexes the timestamps of a shard's messages, which need not ascend. A timestamp is the event time, or else the append time.
//!
//! Each entry covers about [`RANGE_BYTES`] of consecutive messages, and its name has their highest timestamp. The entries
//! are postings whose names start with [`TIME_INDEX_PREFIX`], so storage copies and reclaims them like the subject index.

use super::MessageStore;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::batch::BatchView;
use crate::model::{Sequence, StoredBatch, TimeUs};
use crate::wire::internal::v1 as pb;

/// Starts with [`KEY_INDEX_MARK`](crate::machine::port::KEY_INDEX_MARK). No key has the second character.
pub const TIME_INDEX_PREFIX: &str = "\u{1}\u{1}";
const RANGE_BYTES: u64 = 2 << 20;

/// Returns the highest timestamp of the index entry with this name.
pub fn indexed_time(name: &str) -> Option<TimeUs> {
    let digits = name.strip_prefix(TIME_INDEX_PREFIX)?;
    u64::from_str_radix(digits, 16).ok().map(TimeUs::new)
}

impl MessageStore {
    /// Adds a batch that is being appended. `view` has its records.
    pub fn index_times(&mut self, sink: &mut dyn ShardSink, batch: &StoredBatch, view: &BatchView) {
        if !FrozenRule::TimeIndex.is_active(self.level()) {
            return;
        }
        let (event_time, uses_append_time) = view.highest_event_time();
        let highest = event_time.max(uses_append_time.then_some(batch.append_time));
        let (base, end) = (batch.base.get(), batch.end().get());
        let empty = |from| pb::TimeIndex {
            from,
            open_from: base,
            ..pb::TimeIndex::default()
        };
        // Until then, the append times of the batches are index enough.
        let Some(mut index) = self.time_index.or(event_time.map(|_| empty(base))) else {
            return;
        };
        if index.open_bytes >= RANGE_BYTES || end - index.open_from > u64::from(u32::MAX) {
            let name = format!("{TIME_INDEX_PREFIX}{:016x}", index.open_max_us);
            let last = (index.open_upto - index.open_from - 1) as u32;
            sink.put_posting(self.shard, &name, Sequence::new(index.open_from), &[last]);
            index = empty(index.from);
        }
        index.open_upto = end;
        index.open_bytes += view.message_bytes();
        index.open_max_us = index.open_max_us.max(highest.map_or(0, TimeUs::get));
        self.time_index = Some(index);
    }
}
