//! Decides whether acks may wait for the group's next replication round.

use super::dispatcher::Dispatcher;
use crate::machine::ConsumerStatus;

/// Acks are not deferred if a redelivery is due within this time, because its ack may be queued behind them on the
/// client's node.
const REDELIVERY_MARGIN_US: u64 = 500_000;

impl Dispatcher {
    /// Returns `true` if deferred acks can neither delay a delivery nor cause a redelivery. `in_flight` is the number of
    /// proposed entries, including the deferred ones.
    pub(super) fn may_defer(&self, status: &ConsumerStatus, in_flight: usize) -> bool {
        in_flight < self.in_flight_max(status)
            && status.has_capacity
            && status.pending <= status.pending_max / 2
            && !status.is_due(self.now().plus_us(REDELIVERY_MARGIN_US))
    }
}
