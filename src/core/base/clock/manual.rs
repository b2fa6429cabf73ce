use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::{Clock, TimeSource};

/// A manually advanced time source for tests. Clones share the same time.
#[derive(Clone, Debug)]
pub struct ManualClock {
    time: Arc<ManualTime>,
}

#[derive(Debug)]
struct ManualTime {
    wall_us: AtomicU64,
    monotonic_us: AtomicU64,
}

impl ManualClock {
    /// Creates a stopped time source whose wall clock reads `wall_us`.
    pub fn new(wall_us: u64) -> Self {
        let time = ManualTime {
            wall_us: AtomicU64::new(wall_us),
            monotonic_us: AtomicU64::new(1_000_000),
        };
        Self { time: Arc::new(time) }
    }

    /// Creates a [`Clock`] backed by this source.
    pub fn clock(&self) -> Clock {
        Clock::new(self.time.clone())
    }

    /// Creates a [`Clock`] backed by this source, for a node whose last timestamp was `last_us`.
    pub fn resume(&self, last_us: u64, offline_max: Duration) -> Clock {
        Clock::resume(self.time.clone(), last_us, offline_max)
    }

    /// Advances both clocks.
    pub fn advance(&self, by: Duration) {
        let us = u64::try_from(by.as_micros()).unwrap_or(u64::MAX);
        self.time.monotonic_us.fetch_add(us, Ordering::AcqRel);
        self.time.wall_us.fetch_add(us, Ordering::AcqRel);
    }

    /// Moves the wall clock by this many microseconds, in either direction.
    pub fn jump_wall_us(&self, by: i64) {
        let _ = self
            .time
            .wall_us
            .try_update(Ordering::AcqRel, Ordering::Acquire, |wall| {
                Some(wall.saturating_add_signed(by))
            });
    }
}

impl TimeSource for ManualTime {
    fn wall_us(&self) -> u64 {
        self.wall_us.load(Ordering::Acquire)
    }

    fn monotonic_us(&self) -> u64 {
        self.monotonic_us.load(Ordering::Acquire)
    }
}
