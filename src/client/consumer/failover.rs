//! Decides which earlier deliveries can still be acknowledged after a region failover.
//!
//! After a forced promotion, the new writer reuses the sequences of the messages that never reached it. An ack for such
//! a message would acknowledge a different message, so it must not be sent.

use std::collections::VecDeque;

use crate::wire::v1::{Ack, ConsumeFailover};

/// Number of failovers that are remembered. Deliveries from before them cannot be acknowledged.
const FAILOVERS_MAX: usize = 16;

/// The failovers that a consumer's client has followed.
#[derive(Debug, Default)]
pub(super) struct Failovers {
    count: u64,
    /// The latest failovers, oldest first.
    recent: VecDeque<ConsumeFailover>,
}

impl Failovers {
    /// Records a failover and returns the new count.
    pub fn push(&mut self, failover: ConsumeFailover) -> u64 {
        if self.recent.len() == FAILOVERS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(failover);
        self.count += 1;
        self.count
    }

    /// Returns whether a message that was delivered after `since` failovers is still at this position.
    pub fn has_kept(&self, since: u64, position: (u32, u64)) -> bool {
        let later = usize::try_from(self.count - since).unwrap_or(usize::MAX);
        later <= self.recent.len() && self.recent.iter().rev().take(later).all(|one| keeps(one, position))
    }
}

fn common_below(failover: &ConsumeFailover, shard: u32) -> u64 {
    failover.common_below.get(shard as usize).copied().unwrap_or(0)
}

/// Returns whether both copies of the stream have the same message at this position.
pub(super) fn keeps(failover: &ConsumeFailover, (shard, sequence): (u32, u64)) -> bool {
    sequence < common_below(failover, shard)
}

/// Limits `ack` to the messages that both copies have, and returns whether it covered only such messages. Its count is
/// 0 if none is left.
pub(super) fn trim(failover: &ConsumeFailover, ack: &mut Ack) -> bool {
    let kept = common_below(failover, ack.shard).saturating_sub(ack.sequence);
    let is_whole = ack.count <= kept;
    ack.count = ack.count.min(kept);
    is_whole
}
