//! Tracks a shard's publishes that have been proposed to Raft but not yet applied.
//!
//! Commands are applied in proposal order, so the delivery of these messages to a consumer can be proposed without
//! waiting for the publishes to be applied.

use std::sync::Arc;

use tokio::sync::watch;

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    started: u64,
    finished: u64,
}

/// Counts the publishes that this node has proposed for a shard.
#[derive(Debug, Default)]
pub struct InFlightPublishes(watch::Sender<Counts>);

/// Marks a publish as in flight until it is dropped.
#[derive(Debug)]
pub struct InFlightGuard(Arc<InFlightPublishes>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.0.send_if_modified(|counted| {
            counted.finished += 1;
            false
        });
    }
}

impl InFlightPublishes {
    /// Registers a publish that has just been proposed.
    pub fn begin(self: &Arc<Self>) -> InFlightGuard {
        self.0.send_modify(|counted| counted.started += 1);
        InFlightGuard(self.clone())
    }

    /// Returns the total number of publishes proposed so far.
    pub fn started(&self) -> u64 {
        self.0.borrow().started
    }

    /// Returns whether a publish that was proposed after the first `known` publishes is still in flight. `known` is an
    /// earlier result of [`started`](Self::started).
    pub fn has_after(&self, known: u64) -> bool {
        let counted = *self.0.borrow();
        counted.started > known.max(counted.finished)
    }

    /// Returns whether a consumer is waiting for the next publish to be proposed.
    pub fn is_awaited(&self) -> bool {
        self.0.receiver_count() > 0
    }

    /// Waits until more than `known` publishes have been proposed.
    pub async fn wait_after(&self, known: u64) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|counted| counted.started > known).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn publish_is_in_flight_until_guard_drops() {
        let in_flight = Arc::new(InFlightPublishes::default());
        assert!(!in_flight.has_after(0) && in_flight.wait_after(0).now_or_never().is_none());
        let (first, second) = (in_flight.begin(), in_flight.begin());
        assert!(in_flight.has_after(0) && in_flight.has_after(1) && !in_flight.has_after(2));
        in_flight.wait_after(1).await;
        drop(first);
        assert!(in_flight.has_after(1));
        drop(second);
        assert!(!in_flight.has_after(0));
        assert_eq!(in_flight.started(), 2);
    }
}
