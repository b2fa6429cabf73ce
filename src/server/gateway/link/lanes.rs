//! Assigns forwarded calls to a link's connections, which differ in their HTTP/2 flow-control windows.
//!
//! A call receives at most one window per round trip, and buffers up to one window if its client stops reading. Large
//! windows for all calls would use too much memory, so each window size, called a *lane*, admits a limited number of
//! calls. Further calls get a smaller window. They must not be rejected, because after a region failover all sessions of
//! the previous writer are forwarded.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A connection for forwarded calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    Wide,
    Normal,
    Narrow,
}

impl Lane {
    /// All lanes, by decreasing window size.
    const ALL: [Self; 3] = [Self::Wide, Self::Normal, Self::Narrow];

    /// Returns the widest lane that is useful for the gRPC method at `path`.
    pub(crate) fn preferred_for(path: &str) -> Self {
        match path.rsplit('/').next() {
            Some("ReadSession" | "ConsumeSession" | "Tail" | "Watch" | "Work") => Self::Wide,
            // The responses are small acks, and the window does not apply to requests.
            Some("PublishSession") => Self::Narrow,
            _ => Self::Normal,
        }
    }

    const fn calls_max(self) -> u32 {
        match self {
            Self::Wide => 16,
            Self::Normal => 128,
            Self::Narrow => 4_096,
        }
    }

    pub(super) const fn stream_window(self) -> u32 {
        match self {
            Self::Wide => 8 << 20,
            Self::Normal => 1 << 20,
            Self::Narrow => 64 << 10,
        }
    }

    /// Returns a window that is large enough that calls with unread responses cannot block other calls.
    pub(super) const fn connection_window(self) -> u32 {
        (self.calls_max() + 1) * self.stream_window()
    }
}

/// Counts the calls in each lane of a link.
pub(super) struct Lanes([Arc<Semaphore>; Lane::ALL.len()]);

impl Lanes {
    pub(super) fn new() -> Self {
        Self(Lane::ALL.map(|lane| Arc::new(Semaphore::new(lane.calls_max() as usize))))
    }

    /// Admits a call to `preferred`, or to the next narrower lane that is not full. Returns `None` if all of those are
    /// full. Hold the permit until the call ends.
    pub(super) fn admit(&self, preferred: Lane) -> Option<(Lane, OwnedSemaphorePermit)> {
        let mut candidates = Lane::ALL.into_iter().zip(&self.0).skip(preferred as usize);
        candidates.find_map(|(lane, permits)| Some((lane, permits.clone().try_acquire_owned().ok()?)))
    }

    pub(super) fn open_calls(&self) -> usize {
        let lanes = Lane::ALL.into_iter().zip(&self.0);
        lanes
            .map(|(lane, permits)| lane.calls_max() as usize - permits.available_permits())
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_overflow_into_narrower_lanes_up_to_the_limit() {
        let lanes = Lanes::new();
        let mut calls: Vec<_> = std::iter::from_fn(|| lanes.admit(Lane::Wide)).collect();
        let count = |lane| calls.iter().filter(|(used, _)| *used == lane).count();
        assert_eq!(Lane::ALL.map(count), [16, 128, 4_096]);
        assert_eq!(lanes.open_calls(), calls.len());

        // A call never takes a wider window than it can use.
        drop(calls.swap_remove(0));
        assert!(lanes.admit(Lane::Normal).is_none());
        assert_eq!(lanes.admit(Lane::Wide).map(|(lane, _)| lane), Some(Lane::Wide));
    }
}
