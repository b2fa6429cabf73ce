//! The node's clock. Each method serves one purpose:
//!
//! | purpose | method | while the clock is in doubt |
//! |---|---|---|
//! | Timestamp or display something | [`Clock::now_us`] | The best estimate, which may be wrong. |
//! | Delete data because of its age | [`Clock::expiry`] | `None`: nothing may be deleted. |
//! | Tell a log entry which IDs it may forget | [`Clock::dedup_now_us`] | The earliest plausible time. |
//! | Time ack waits and redeliveries | [`Clock::delivery_now_us`] | Keeps running, so that delivery continues. |
//! | Measure a duration | [`Clock::monotonic_us`] | Unaffected. |
//!
//! Work can also become stale because the process was paused. Record an [`Instant`] when the work starts, and call
//! [`Clock::paused_since`] before acting on it.
//!
//! This file holds the methods that read the time. The `calibration` module holds those that maintain it.
//!
//! When the clock is in doubt, nothing expires. `docs/internals/design.md` explains why the checks are here and not in
//! the state machine.

mod calibration;
#[cfg(test)]
mod cluster_tests;
mod corrections;
mod expiry;
mod manual;
mod pause;
mod state;
mod system;
#[cfg(test)]
mod tests;
mod verdict;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use calibration::Calibration;
pub use calibration::{OwnTime, PeerReading};
pub use corrections::{Correction, Corrections};
pub use expiry::Expiry;
pub use manual::ManualClock;
use pause::PauseDetector;
pub use state::ClockState;
pub use verdict::{Agreement, ClockSample, ClockVerdict};

/// Difference at which two clocks are considered to disagree, which suspends expiry. Applies to the wall and monotonic
/// clocks of one node, and to the clocks of different nodes.
pub const DISAGREEMENT_US_MAX: u64 = 30_000_000;

/// Rate at which timestamps are gradually adjusted ("slewed") towards the wall clock, in microseconds per second.
pub const SLEW_PPM: u64 = 1_000;

/// How often [`Clock::check`] should be called.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time that the node waits for the first clock comparison with its peers before it issues timestamps.
const FIRST_COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after a process pause during which a newly read request may have been sent before the pause.
const RESUME_GUARD_INTERVAL: Duration = Duration::from_millis(500);
/// Largest backward step of the clock that is hidden by repeating the last timestamp, so that timestamps do not
/// decrease. Larger steps happen only when the node starts or stops using its peers' time, and are not hidden.
const BACKSTEP_MAX_US: u64 = 1_000_000;

/// The wall and monotonic time that a [`Clock`] is based on.
pub trait TimeSource: Send + Sync + 'static {
    /// Microseconds since the Unix epoch, from the operating system. May jump either way.
    fn wall_us(&self) -> u64;
    /// Microseconds since an arbitrary fixed point. Never decreases, and includes system suspend where supported.
    fn monotonic_us(&self) -> u64;
}

/// The clock of a node. Clones share the same state.
#[derive(Clone)]
pub struct Clock {
    inner: Arc<Inner>,
}

struct Inner {
    source: Arc<dyn TimeSource>,
    /// The offset that is added to the monotonic time to get a timestamp. Cached from `checked` for lock-free reads.
    offset_us: AtomicI64,
    /// The last timestamp issued. Keeps timestamps from decreasing while `offset_us` is gradually reduced.
    last_us: AtomicU64,
    /// The lock also serializes the clock checks.
    checked: Mutex<Calibration>,
    state: watch::Sender<ClockState>,
    pauses: PauseDetector,
    /// Whether the first clock comparison with peers has completed or timed out.
    settled: watch::Sender<bool>,
}

impl Clock {
    /// Returns the current timestamp for messages, in microseconds since the Unix epoch. It jumps or decreases only
    /// when a clock error is detected or resolved. It may be wrong by any amount, so deletions must use
    /// [`expiry`](Self::expiry) instead.
    pub fn now_us(&self) -> u64 {
        let inner = &*self.inner;
        let offset = inner.offset_us.load(Ordering::Acquire);
        let stamp = inner.source.monotonic_us().saturating_add_signed(offset);
        let last = inner.last_us.fetch_max(stamp, Ordering::AcqRel);
        if last.saturating_sub(stamp) <= BACKSTEP_MAX_US {
            return last.max(stamp);
        }
        inner.last_us.store(stamp, Ordering::Release);
        stamp
    }

    /// Returns the current time according to the slowest clock in the cluster that may be right. Consumers measure ack
    /// waits by this time, so that a leader with a faster clock does not redeliver early. It keeps running while the
    /// clock is in doubt, and is therefore unsafe for deleting messages.
    pub fn delivery_now_us(&self) -> u64 {
        self.slowest_now_us()
    }

    fn slowest_now_us(&self) -> u64 {
        self.now_us().saturating_sub(self.verdict().spread_us())
    }

    /// Returns the current time to use for expiring message IDs and producers that must be remembered for
    /// `remembered_us`. Forgetting either too early would let a duplicate be stored, so this follows the slowest clock
    /// that may be right, and allows for timestamps that were issued too early.
    ///
    /// Until a majority of the nodes has checked this clock, returns 1 so that nothing expires. The value is not 0,
    /// because 0 means "not set".
    pub fn dedup_now_us(&self, remembered_us: u64) -> u64 {
        let (now, verdict) = (self.now_us(), self.verdict());
        if verdict.agreement == Agreement::Unknown || verdict.is_split_without_quorum || self.paused_since_quorum() {
            return 1;
        }
        let checked = self.inner.checked.lock();
        // While the wall clock is distrusted, the node's time continues from its last timestamp. That timestamp may
        // have come from a fast clock, so cap the result at the wall time unless a peer has confirmed the node's time.
        let wall = if checked.distrust.is_some() && !checked.is_vouched_for {
            self.inner.source.wall_us()
        } else {
            u64::MAX
        };
        let window = now.saturating_sub(verdict.spread_us());
        window.min(wall).min(checked.corrections.expiry_us(now, remembered_us))
    }

    /// Returns the monotonic time in microseconds, for deadlines and durations.
    pub fn monotonic_us(&self) -> u64 {
        self.inner.source.monotonic_us()
    }

    /// Returns the time to use for expiry, or `None` if the clocks disagree or too few nodes have confirmed this node's
    /// clock. Runs a [check](Self::check) first, so that a jump since the last periodic check is not missed.
    pub fn expiry(&self) -> Option<Expiry> {
        let agrees = self.check().agrees() && self.verdict().agrees();
        let expiry = agrees.then(|| Expiry {
            // Use the slowest clock, because messages that it timestamped appear older than they are.
            now_us: self.slowest_now_us(),
            corrections: self.corrections(),
        });
        // Check for a process pause last, so that a pause during the clock reads above is also detected.
        if self.paused_since_quorum() { None } else { expiry }
    }

    /// Returns whether the process has been suspended since a majority of the nodes last reported their time. The clock
    /// then needs checking again, because a machine that resumes takes its time from the hardware clock, which may be
    /// wrong.
    fn paused_since_quorum(&self) -> bool {
        let pauses = self.pause_count();
        let checked = self.inner.checked.lock();
        let is_alone = checked.verdict.agrees() && !checked.verdict.confirmed;
        !is_alone && checked.pauses_at_last_quorum != pauses
    }

    /// Returns whether the process was paused for more than ten seconds after `started`. Work that started before such
    /// a pause is stale: a client may have retried its request on another node long ago.
    ///
    /// A pause counts from the moment when it is detected. If no thread has noticed it yet when `started` is recorded,
    /// the work is also treated as stale.
    pub fn paused_since(&self, started: Instant) -> bool {
        self.last_pause().is_some_and(|detected| detected > started)
    }

    /// Returns whether a request that is read now may have been waiting in a socket during a process pause.
    pub fn has_just_resumed(&self) -> bool {
        self.last_pause()
            .is_some_and(|detected| detected.elapsed() < RESUME_GUARD_INTERVAL)
    }

    /// Returns when the last process pause was detected. Use it to restart a timer, or to apply
    /// [`paused_since`](Self::paused_since) to many items with one clock read.
    pub fn last_pause(&self) -> Option<Instant> {
        self.pause_count();
        self.inner.pauses.last()
    }

    /// Runs the pause detector, and returns the number of pauses so far.
    fn pause_count(&self) -> u64 {
        self.inner.pauses.count(self.inner.source.monotonic_us())
    }

    /// Waits for the first clock comparison with peers, for at most `FIRST_COMPARISON_TIMEOUT`. Timestamps issued
    /// before that comparison may be far from the true time.
    pub async fn settled(&self) {
        let mut settled = self.inner.settled.subscribe();
        if *settled.borrow_and_update() {
            return;
        }
        if tokio::time::timeout(FIRST_COMPARISON_TIMEOUT, settled.wait_for(|settled| *settled))
            .await
            .is_err()
        {
            self.settle();
        }
    }

    fn settle(&self) {
        self.inner
            .settled
            .send_if_modified(|settled| !std::mem::replace(settled, true));
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clock")
            .field("state", &*self.inner.state.borrow())
            .finish_non_exhaustive()
    }
}
