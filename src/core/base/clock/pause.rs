//! Detects that the process or the machine was suspended.
//!
//! Requests that arrived before such a pause may be stale. A client may have retried them on another node, and the
//! deduplication window may have passed since.
//!
//! Each operation checks for a pause itself, because the right response depends on the caller. A publish session must
//! end, a catalog change that was already sent must report an unknown outcome, and the planner must discard its
//! observations. The listeners close their connections, which discards the requests that waited in a socket. A request
//! that was already read may be admitted only after the pause, so changes are also rejected for a short time afterwards.

use std::time::Instant;

use parking_lot::Mutex;

/// Minimum gap between two [checks](PauseDetector::count) that counts as a pause. Checks run every second, and load
/// alone does not delay them this long.
const PAUSE_THRESHOLD_US: u64 = 10_000_000;

#[derive(Default)]
pub(super) struct PauseDetector(Mutex<DetectorState>);

#[derive(Default)]
struct DetectorState {
    last_us: Option<u64>,
    count: u64,
    found: Option<Instant>,
}

impl PauseDetector {
    /// Returns the number of process pauses so far. A pause is detected by the first call after the process resumes.
    pub(super) fn count(&self, monotonic_us: u64) -> u64 {
        let mut seen = self.0.lock();
        let before = seen.last_us.replace(monotonic_us);
        if before.is_some_and(|before| monotonic_us.saturating_sub(before) > PAUSE_THRESHOLD_US) {
            seen.count += 1;
            seen.found = Some(Instant::now());
        }
        seen.count
    }

    /// Returns when the last pause was detected.
    pub(super) fn last(&self) -> Option<Instant> {
        self.0.lock().found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_check_after_pause_detects_it() {
        let detector = PauseDetector::default();
        let second = 1_000_000;
        let counts = [1, 2, 11, 22, 23, 300, 300].map(|at| detector.count(at * second));
        assert_eq!(counts, [0, 0, 0, 1, 1, 2, 2]);
        let now = Instant::now();
        let is_since = |at: Instant| detector.last().is_some_and(|found| found > at);
        assert!(!is_since(now));
        detector.count(400 * second);
        assert!(is_since(now) && !is_since(Instant::now()));
    }
}
