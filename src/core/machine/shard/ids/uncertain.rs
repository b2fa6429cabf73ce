//! The IDs of messages that may or may not have taken effect in a copy.
//!
//! A mirror can receive a message as deleted, without its subject, and be promoted before it has all replacements. A
//! counter's total then includes that message only if its replacement has arrived. A retry can be neither stored nor
//! acknowledged, so it fails with an unknown outcome.

use std::ops::Range;

use super::{IdWindow, decode_runs, encode_runs};
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// Adds the sequences in `range` to those whose IDs are reported as uncertain.
pub fn report_uncertain(ids: &mut pb::KnownIds, range: Range<u64>) {
    if range.is_empty() {
        return;
    }
    let before = decode_runs(&ids.uncertain).map(|run| run.start..run.end.min(range.start));
    let after = decode_runs(&ids.uncertain).map(|run| run.start.max(range.end)..run.end);
    let all = before.chain([range.clone()]).chain(after);
    ids.uncertain = encode_runs(all.filter(|run| !run.is_empty()));
}

impl IdWindow {
    /// Returns whether the ID of the message at `sequence` is uncertain.
    pub fn is_uncertain(&self, sequence: Sequence) -> bool {
        let after = self.blocks.partition_point(|block| block.at <= sequence);
        let block = self.blocks.range(..after).next_back();
        block.is_some_and(|block| block.is_uncertain && block.last_sequence() >= Some(sequence))
    }

    /// Marks the blocks that have IDs in `range`, and passes each changed block to `rewrite`.
    pub fn mark_uncertain(&mut self, range: Range<u64>, mut rewrite: impl FnMut(Sequence, &[u8])) {
        let after = self.blocks.partition_point(|block| block.at.get() <= range.start);
        let later = self.blocks.range_mut(after.saturating_sub(1)..);
        for block in later.take_while(|block| block.at.get() < range.end) {
            if !block.is_uncertain && block.last_sequence() >= Some(Sequence::new(range.start)) {
                block.is_uncertain = true;
                rewrite(block.at, &block.encode());
            }
        }
    }
}
