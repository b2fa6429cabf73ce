//! Checks a shard after each change. Only debug builds do so, because a deterministic panic would stop every replica.

use super::ShardMachine;
use crate::model::Sequence;

impl ShardMachine {
    pub(super) fn debug_check(&self) {
        let floor = self.floor();
        let tail = self.tail();
        debug_assert!(
            Sequence::FIRST <= floor && floor <= tail,
            "floor {floor} and tail {tail} are out of order"
        );
        debug_assert!(
            self.messages() <= tail.since(floor),
            "there are more messages than sequences"
        );
        debug_assert!(self.messages() > 0 || self.bytes() == 0, "an empty shard has a size");
        debug_assert!(
            self.epochs().stored().is_sorted_by_key(|epoch| epoch.start),
            "the epochs are out of order"
        );
        debug_assert!(self.epochs().newest_start() <= tail, "an epoch starts after the tail");
        debug_assert!(self.confirmations().confirmed <= tail, "a future message is confirmed");
        debug_assert!(
            self.confirmations().complete_tail <= tail,
            "the copy is complete beyond its tail"
        );
        debug_assert!(
            self.follows() || self.confirmations().complete_tail == tail,
            "a writer awaits replacements"
        );
    }
}
