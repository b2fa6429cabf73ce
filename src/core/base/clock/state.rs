//! How a node's wall clock compares with the time that it keeps.

/// The result of comparing the wall clock with the node's own time, which is derived from the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockState {
    /// The clocks agree. `behind_us` is positive if the node's time is behind the wall clock.
    Agree { behind_us: i64 },
    /// The wall clock has jumped. Timestamps continue from the monotonic clock, and expiry is suspended.
    Jumped { behind_us: i64 },
    /// At startup, the wall clock was implausibly far from the node's last timestamp. Timestamps continue from that
    /// last timestamp, and expiry is suspended.
    Unconfirmed { behind_us: i64 },
}

impl ClockState {
    /// Returns whether the wall clock agrees with the node's own time, so that messages may expire.
    pub fn agrees(self) -> bool {
        match self {
            ClockState::Agree { .. } => true,
            ClockState::Jumped { .. } | ClockState::Unconfirmed { .. } => false,
        }
    }

    /// Returns how far the node's time is behind the wall clock, in microseconds. Negative if it is ahead.
    pub fn behind_us(self) -> i64 {
        match self {
            ClockState::Agree { behind_us }
            | ClockState::Jumped { behind_us }
            | ClockState::Unconfirmed { behind_us } => behind_us,
        }
    }

    /// Returns an explanation for the operator, or `None` if the clocks agree.
    pub fn reason(self) -> Option<String> {
        let by = mainstem_protocol::model::duration::show(self.behind_us().unsigned_abs() / 1_000_000 * 1_000_000);
        let way = if self.behind_us() > 0 { "ahead of" } else { "behind" };
        match self {
            ClockState::Agree { .. } => None,
            ClockState::Jumped { .. } => Some(format!(
                "the wall clock is {by} {way} the time kept since the start; expiry is suspended until the clock is \
                 corrected. If the wall clock is right, restart the node (with --accept-clock if it asks for it)"
            )),
            ClockState::Unconfirmed { .. } => Some(format!(
                "the wall clock is {by} {way} the time at which this node last ran; timestamps continue from that \
                 time and expiry is suspended until the clock is corrected. If the wall clock is right, restart the \
                 node with --accept-clock"
            )),
        }
    }
}
