//! Metrics for peer sessions.

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};

use crate::base::metric_names as names;

/// Metrics for the client side of a session.
pub(super) struct CallMetrics {
    answered: Counter,
    lost: Counter,
    cancelled: Counter,
    round_trip: Histogram,
    received: Counter,
}

impl CallMetrics {
    pub fn new() -> Self {
        let calls = |outcome: &'static str| metrics::counter!(names::RAFT_PEER_CALLS_TOTAL, "outcome" => outcome);
        Self {
            answered: calls("answered"),
            lost: calls("lost"),
            cancelled: calls("given_up"),
            round_trip: metrics::histogram!(names::RAFT_PEER_ROUND_TRIP_SECONDS),
            received: received_bytes(),
        }
    }

    pub fn received(&self, bytes: usize) {
        self.received.increment(bytes as u64);
    }

    /// Records the round-trip time of a call that was sent with priority, such as a vote.
    pub fn round_trip(&self, took: Duration) {
        self.round_trip.record(took.as_secs_f64());
    }

    /// Records whether a call received a response. `None` means that the caller stopped waiting.
    pub fn record_outcome(&self, answered: Option<bool>) {
        match answered {
            Some(true) => self.answered.increment(1),
            Some(false) => self.lost.increment(1),
            None => self.cancelled.increment(1),
        }
    }
}

/// Returns the counter of bytes received from peers.
pub(super) fn received_bytes() -> Counter {
    metrics::counter!(names::RAFT_PEER_RECEIVED_BYTES_TOTAL)
}

/// Returns the counter of bytes sent to peers.
pub(super) fn sent_bytes() -> Counter {
    metrics::counter!(names::RAFT_PEER_SENT_BYTES_TOTAL)
}

/// Counts one open outbound session until it is dropped.
pub(super) struct SessionGauge(Gauge);

impl SessionGauge {
    pub fn new() -> Self {
        let up = metrics::gauge!(names::RAFT_PEER_SESSIONS);
        up.increment(1.0);
        Self(up)
    }
}

impl Drop for SessionGauge {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}
