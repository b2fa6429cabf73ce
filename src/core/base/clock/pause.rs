//! Detects that the process or the machine was suspended.
//!
//! Requests that arrived before such a pause may be stale. A client may have retried them on another node, and the
//! deduplication window may have passed since.
//!
//! Each operation checks for a pause itself, because the right response depends on the caller. A publish session must
//! end, a catalog change that was already sent must report an unknown outcome, and the planner must discard its
//! observations. The listeners close their connections, which discards the requests that waited in a socket. A request
//! that was already read may be admitted only after the pause, so changes are also rejected for a short time afterwards.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum gap between two [checks](PauseDetector::count) that counts as a pause. Checks run every second, and load
/// alone does not delay them this long.
const PAUSE_THRESHOLD_US: u64 = 10_000_000;

/// Time after a check during which further checks take no lock. Every socket read makes one.
const CHECK_VALIDITY_US: u64 = 10_000;

pub(super) struct PauseDetector {
    /// The monotonic time of the last check. The lock also serializes the writes of the other fields.
    checked_us: Mutex<Option<u64>>,
    /// The monotonic time until which the last check is valid. Storing it publishes `count` and `found_ns`.
    valid_until_us: AtomicU64,
    count: AtomicU64,
    /// When the last pause was detected, relative to `created`. Zero means never.
    found_ns: AtomicU64,
    created: Instant,
}

impl Default for PauseDetector {
    fn default() -> Self {
        Self {
            checked_us: Mutex::default(),
            valid_until_us: AtomicU64::default(),
            count: AtomicU64::default(),
            found_ns: AtomicU64::default(),
            created: Instant::now(),
        }
    }
}

impl PauseDetector {
    /// Returns the number of process pauses so far. A pause is detected by the first call after the process resumes.
    pub(super) fn count(&self, monotonic_us: u64) -> u64 {
        if monotonic_us >= self.valid_until_us.load(Ordering::Acquire) {
            self.check(monotonic_us);
        }
        self.count.load(Ordering::Relaxed)
    }

    fn check(&self, monotonic_us: u64) {
        let mut checked_us = self.checked_us.lock();
        let before_us = checked_us.unwrap_or(monotonic_us);
        // The caller may have read the time before a pause that another thread has detected since.
        let now_us = monotonic_us.max(before_us);
        *checked_us = Some(now_us);
        if now_us - before_us > PAUSE_THRESHOLD_US {
            let found_ns = u64::try_from(self.created.elapsed().as_nanos()).unwrap_or(u64::MAX);
            self.found_ns.store(found_ns.max(1), Ordering::Relaxed);
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        let valid_until_us = now_us.saturating_add(CHECK_VALIDITY_US);
        self.valid_until_us.store(valid_until_us, Ordering::Release);
    }

    /// Returns when the last pause was detected.
    pub(super) fn last(&self) -> Option<Instant> {
        let found_ns = self.found_ns.load(Ordering::Relaxed);
        (found_ns != 0).then(|| self.created + Duration::from_nanos(found_ns))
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

    #[test]
    fn time_read_before_a_pause_does_not_count_it_again() {
        let detector = PauseDetector::default();
        let counts = [1, 30, 2, 31].map(|second| detector.count(second * 1_000_000));
        assert_eq!(counts, [0, 1, 1, 1]);
    }
}
