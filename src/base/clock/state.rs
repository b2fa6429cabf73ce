//! How a node's wall clock compares with the time that it keeps.

use std::time::Duration;

/// What the last check found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockState {
    /// The clocks agree; the timestamps are this far behind the wall clock (negative: ahead), in microseconds.
    Agree { behind_us: i64 },
    /// The clocks disagree too much: timestamps continue by the monotonic clock, nothing expires.
    Jumped { behind_us: i64 },
    /// The wall clock was not trusted at the start: timestamps continue from the last one, nothing expires.
    Unconfirmed { behind_us: i64 },
}

impl ClockState {
    /// Whether expiry may run.
    pub fn agrees(self) -> bool {
        match self {
            ClockState::Agree { .. } => true,
            ClockState::Jumped { .. } | ClockState::Unconfirmed { .. } => false,
        }
    }

    /// How far the timestamps are behind the wall clock (negative: ahead), in microseconds.
    pub fn behind_us(self) -> i64 {
        match self {
            ClockState::Agree { behind_us }
            | ClockState::Jumped { behind_us }
            | ClockState::Unconfirmed { behind_us } => behind_us,
        }
    }

    /// The text for the operator; none while the clocks agree.
    pub fn reason(self) -> Option<String> {
        let by = humantime::format_duration(Duration::from_secs(self.behind_us().unsigned_abs() / 1_000_000));
        let way = if self.behind_us() > 0 { "ahead of" } else { "behind" };
        match self {
            ClockState::Agree { .. } => None,
            ClockState::Jumped { .. } => Some(format!(
                "the wall clock is {by} {way} the time kept since the start: nothing expires until it is put right; \
                 if the wall clock is right, restart the node (with --accept-clock if it asks for it)"
            )),
            ClockState::Unconfirmed { .. } => Some(format!(
                "the wall clock is {by} {way} the time at which this node last ran: nothing expires, and time goes on \
                 from there, until it is put right; if the wall clock is right, restart the node with --accept-clock"
            )),
        }
    }
}
