//! Conservative measurement of elapsed time, for comparison with the server's deduplication windows.

use std::time::{Duration, Instant, SystemTime};

use crate::model::micros;

/// A point in time on both the monotonic and the wall clock. The monotonic clock stops during system suspend, and the
/// wall clock can be set back.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    steady: Instant,
    wall: SystemTime,
}

impl Moment {
    pub(crate) fn now() -> Self {
        Moment {
            steady: Instant::now(),
            wall: SystemTime::now(),
        }
    }

    /// Returns the larger of the two clocks' elapsed times, because overestimating is safe.
    pub(crate) fn since(self, earlier: Moment) -> Duration {
        let steady = self.steady.saturating_duration_since(earlier.steady);
        let wall = self.wall.duration_since(earlier.wall).unwrap_or_default();
        steady.max(wall)
    }

    /// Returns the microseconds that have elapsed since this moment.
    pub(crate) fn ago_us(self) -> u64 {
        micros(Moment::now().since(self))
    }
}

#[cfg(test)]
impl Moment {
    /// Simulates a system suspend, which advances only the wall clock.
    pub(super) fn after_sleep(self, time: Duration) -> Self {
        Moment {
            wall: self.wall + time,
            ..self
        }
    }

    /// Simulates a wait during which the wall clock was set back.
    pub(super) fn after_wait(self, time: Duration) -> Self {
        Moment {
            steady: self.steady + time,
            wall: SystemTime::UNIX_EPOCH,
        }
    }
}
