//! Recognises redeliveries that the server assigned before it stored the message's ack.
//!
//! The client's deadlines cannot predict these, because a clock correction on the server can end an ack wait early.

use std::collections::HashSet;

use crate::consumer::Delivered;

/// Minimum number of acks that are remembered. An ack is needed only while a redelivery can still be in flight.
const REMEMBERED_MIN: usize = 16_384;

/// The shard and sequence of the acks that the current session has recently confirmed.
#[derive(Default)]
pub(super) struct ConfirmedAcks {
    newer: HashSet<(u32, u64)>,
    older: HashSet<(u32, u64)>,
}

impl ConfirmedAcks {
    pub fn record(&mut self, positions: impl Iterator<Item = (u32, u64)>) {
        if self.newer.len() >= REMEMBERED_MIN {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.extend(positions);
    }

    /// Returns whether `message` is a redelivery of an acknowledged message.
    pub fn covers(&self, message: &Delivered) -> bool {
        let position = message.position();
        message.attempt > 1 && (self.newer.contains(&position) || self.older.contains(&position))
    }
}
