//! Computes the delivery times of a schedule.

use crate::machine::migrate::FrozenRule;
use crate::model::TimeUs;
use crate::wire::internal::v1 as pb;

/// The timing and options of a schedule. See [`pb::Schedule`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timing {
    pub at_us: Option<u64>,
    pub after_us: u64,
    pub repeats: bool,
    pub replaces: bool,
    pub ttl_us: u64,
}

impl Timing {
    pub fn of(schedule: &pb::Schedule) -> Self {
        Self {
            at_us: schedule.at_us,
            after_us: schedule.after_us,
            repeats: schedule.repeats,
            replaces: schedule.replaces,
            ttl_us: schedule.ttl_us,
        }
    }

    /// Returns a schedule with this timing for the messages in `runs`, which holds `(offset, length)` pairs.
    pub fn with(self, runs: Vec<u32>) -> pb::Schedule {
        pb::Schedule {
            at_us: self.at_us,
            after_us: self.after_us,
            repeats: self.repeats,
            replaces: self.replaces,
            ttl_us: self.ttl_us,
            runs,
            owner: None,
        }
    }

    /// Returns the first delivery time of a message that was stored at `stamped`.
    pub(super) fn first(self, stamped: TimeUs) -> TimeUs {
        self.at_us.map_or_else(|| stamped.plus_us(self.after_us), TimeUs::new)
    }

    /// Returns the time from which the intervals of a repeating message are counted. This is the schedule's start time
    /// if it has one, and otherwise the message's append time.
    pub(super) fn origin(self, stamped: TimeUs, level: u32) -> TimeUs {
        match self.at_us {
            Some(start) if self.repeats && FrozenRule::ScheduleStart.is_active(level) => TimeUs::new(start),
            Some(_) | None => stamped,
        }
    }

    /// Returns the first time after `now` that is a whole number of intervals after `origin`. Missed deliveries are
    /// skipped.
    pub(super) fn next(self, origin: TimeUs, now: TimeUs) -> TimeUs {
        let every = self.after_us.max(1);
        let passed = now.get().saturating_sub(origin.get()) / every;
        origin.plus_us((passed + 1).saturating_mul(every))
    }
}
