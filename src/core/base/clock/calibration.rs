//! Creates a [`Clock`] and keeps it calibrated. Only node startup, the clock exchange and status reports use these
//! methods.
//!
//! Timestamps come from the monotonic clock, anchored to the wall clock at startup. A wall clock jump therefore does
//! not affect them: a clock that is set a year ahead must not empty a stream. Three checks guard against a wrong clock:
//!
//! - **While running**, [`Clock::check`] compares the two clocks. A difference below [`DISAGREEMENT_US_MAX`] is slewed
//!   away at [`SLEW_PPM`]. A larger difference suspends expiry until the wall clock is corrected or the process
//!   restarts.
//! - **At startup**, [`Clock::resume`] trusts the wall clock only if it is close to the time when the node last ran.
//!   Otherwise timestamps continue from that time until the wall clock is corrected or an operator accepts it.
//! - **In a cluster**, nodes compare their clocks with [`Clock::compare_with_peers`]. Nothing expires until a majority
//!   agrees. A node whose clock disagrees suspends expiry and uses its peers' time for timestamps. It still reports its
//!   own time, so that two nodes never follow each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::pause::PauseDetector;
use super::{
    Agreement, BACKSTEP_MAX_US, Clock, ClockSample, ClockState, ClockVerdict, Correction, Corrections,
    DISAGREEMENT_US_MAX, Inner, SLEW_PPM, TimeSource, system,
};

/// Maximum amount by which the timestamps issued before a restart can be later than the last timestamp saved on disk.
const RECORDING_LAG_MAX_US: u64 = 60_000_000;

/// The results of the latest clock checks.
pub(super) struct Calibration {
    /// Monotonic time of the last check.
    at_us: u64,
    /// The offset that converts monotonic time to this node's estimate of the wall time.
    offset_us: i64,
    /// Set if, at startup, the wall clock was implausibly far from the last timestamp issued before the restart.
    /// Cleared when the wall clock is trusted again.
    pub(super) distrust: Option<Distrust>,
    /// Result of the last clock comparison with peers.
    pub(super) verdict: ClockVerdict,
    /// Whether the node has no peers, or its timestamps agreed with a confirmed peer clock in the last comparison. A
    /// clock is confirmed once a majority of the nodes has agreed with it.
    pub(super) is_vouched_for: bool,
    /// The count of process pauses at the last clock comparison in which a majority of the nodes took part.
    pub(super) pauses_at_last_quorum: u64,
    /// The timestamp at startup, or right after the last large step caused by a comparison with peers.
    began_us: u64,
    pub(super) corrections: Corrections,
}

/// The bounds that the wall clock must return to after it was found implausible at startup.
#[derive(Clone, Copy)]
pub(super) struct Distrust {
    /// When the node last ran.
    last_us: u64,
    ahead_max_us: u64,
}

impl Calibration {
    fn time_at(&self, monotonic: u64) -> u64 {
        monotonic.saturating_add_signed(self.offset_us)
    }

    /// Starts trusting the wall clock, and steps the node's time by `by` to match it. Timestamps that were issued on
    /// the old time are recorded as too early, so that those messages do not expire prematurely.
    fn trust_wall_clock(&mut self, monotonic: u64, by: i64) {
        let too_early = u64::try_from(by.saturating_sub(self.verdict.ahead_us())).unwrap_or(0);
        self.corrections.confirm(Correction {
            from_us: self
                .corrections
                .suspected
                .map_or(self.began_us, |suspected| suspected.from_us),
            until_us: self.stamp_at(monotonic),
            by_us: too_early,
        });
        self.distrust = None;
        self.jump(by);
    }

    /// Adopts the result of a clock comparison with peers. If that moves timestamps far forward, the timestamps issued
    /// so far are recorded as too early.
    fn apply_verdict(&mut self, verdict: ClockVerdict, monotonic: u64) {
        let before = self.stamp_at(monotonic);
        self.verdict = verdict;
        let now = self.stamp_at(monotonic);
        if now.abs_diff(before) < DISAGREEMENT_US_MAX {
            return;
        }
        if now > before {
            self.corrections.add(Correction {
                from_us: self.began_us,
                until_us: before,
                by_us: now - before,
            });
        }
        self.began_us = now;
    }

    fn stamp_at(&self, monotonic: u64) -> u64 {
        self.time_at(monotonic).saturating_add_signed(self.verdict.ahead_us())
    }

    /// Records by how much the issued timestamps are too early if the wall clock later turns out to be right.
    fn record_suspected_error(&mut self, monotonic: u64, state: ClockState) {
        let from_us = match state {
            ClockState::Agree { .. } => None,
            // The wall clock may have been wrong before the jump, including in earlier runs.
            ClockState::Jumped { .. } => Some(0),
            ClockState::Unconfirmed { .. } => Some(
                self.corrections
                    .suspected
                    .map_or(self.began_us, |suspected| suspected.from_us),
            ),
        };
        let too_early = state.behind_us().saturating_sub(self.verdict.ahead_us());
        let too_early = u64::try_from(too_early).ok().filter(|by| *by >= DISAGREEMENT_US_MAX);
        self.corrections.suspected = from_us.zip(too_early).map(|(from_us, by_us)| Correction {
            from_us,
            until_us: self.stamp_at(monotonic),
            by_us,
        });
    }

    /// Steps this node's time by `by`. The peers' times are stored as offsets from this node's time, so the offsets are
    /// adjusted to keep the peers' times unchanged.
    fn jump(&mut self, by: i64) {
        self.offset_us = self.offset_us.saturating_add(by);
        match &mut self.verdict.agreement {
            Agreement::Off { ahead_us } => *ahead_us = ahead_us.saturating_sub(by),
            Agreement::Split { ahead_us, earliest_us } => {
                *ahead_us = ahead_us.saturating_sub(by);
                *earliest_us = earliest_us.saturating_sub(by);
            }
            Agreement::Agrees | Agreement::Unknown => {}
        }
    }
}

/// A clock reading reported by a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerReading {
    /// The peer's time, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// This node's [monotonic time](Clock::monotonic_us) at the moment of the reading.
    pub at_us: u64,
    /// Whether a majority has agreed with the peer's clock since the peer started.
    pub confirmed: bool,
}

/// The clock reading that a node reports to its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnTime {
    /// The node's own time in microseconds since the Unix epoch, even while its timestamps follow its peers' time.
    pub time_us: u64,
    /// Whether a majority of the nodes has agreed with this clock since the node started.
    pub confirmed: bool,
    /// Whether the node distrusts its own wall clock, because at startup it was implausibly far from the node's last
    /// timestamp.
    pub distrusted: bool,
}

impl Clock {
    /// Creates a clock based on the operating system's clocks.
    pub fn system() -> Self {
        Self::new(Arc::new(system::System))
    }

    /// Creates a system clock for a node that has run before. See [`Clock::resume`].
    pub fn system_after(last_us: u64, offline_max: Duration) -> Self {
        Self::resume(Arc::new(system::System), last_us, offline_max)
    }

    /// Creates a clock that starts at the wall time of `source`.
    pub fn new(source: Arc<dyn TimeSource>) -> Self {
        let wall = source.wall_us();
        Self::at(source, wall, None)
    }

    /// Creates a clock for a node whose last timestamp was `last_us`.
    ///
    /// The wall clock is trusted if it is less than [`DISAGREEMENT_US_MAX`] behind `last_us` and at most `offline_max`
    /// ahead. Otherwise timestamps start at `last_us`, and nothing expires until the wall clock is within these bounds.
    pub fn resume(source: Arc<dyn TimeSource>, last_us: u64, offline_max: Duration) -> Self {
        let ahead_max_us = u64::try_from(offline_max.as_micros()).unwrap_or(u64::MAX);
        let wall = source.wall_us();
        if is_plausible(difference(wall, last_us), ahead_max_us) {
            return Self::at(source, wall, None);
        }
        let clock = Self::at(source, last_us, Some(Distrust { last_us, ahead_max_us }));
        clock.check();
        clock
    }

    fn at(source: Arc<dyn TimeSource>, start_us: u64, distrust: Option<Distrust>) -> Self {
        let monotonic = source.monotonic_us();
        let offset = difference(start_us, monotonic);
        Self {
            inner: Arc::new(Inner {
                source,
                offset_us: AtomicI64::new(offset),
                last_us: AtomicU64::new(0),
                checked: Mutex::new(Calibration {
                    at_us: monotonic,
                    offset_us: offset,
                    distrust,
                    verdict: ClockVerdict::ALONE,
                    is_vouched_for: true,
                    pauses_at_last_quorum: 0,
                    began_us: start_us,
                    corrections: Corrections::default(),
                }),
                state: watch::Sender::new(ClockState::Agree { behind_us: 0 }),
                pauses: PauseDetector::default(),
                settled: watch::Sender::new(true),
            }),
        }
    }

    /// Configures the clock for a cluster node. Nothing expires until the clock has been
    /// [compared](Self::compare_with_peers) with those of its peers.
    #[must_use]
    pub fn with_peers(self) -> Self {
        self.inner.checked.lock().verdict = ClockVerdict::UNKNOWN;
        self.inner.settled.send_replace(false);
        self
    }

    /// Restores the ranges of timestamps that were recorded as too early before the restart.
    #[must_use]
    pub fn with_corrections(self, corrections: Corrections) -> Self {
        let mut checked = self.inner.checked.lock();
        checked.corrections.own = corrections.own;
        checked.corrections.peers = corrections.peers;
        if let Some(suspected) = corrections.suspected {
            let now = checked.time_at(self.inner.source.monotonic_us());
            let right = suspected.until_us.saturating_add(suspected.by_us);
            if checked.distrust.is_some() {
                checked.corrections.suspected = Some(suspected);
            } else if now.saturating_add(DISAGREEMENT_US_MAX) >= right {
                // Before the restart, the node may have issued timestamps later than the last one that it saved.
                let until_us = suspected
                    .until_us
                    .saturating_add(RECORDING_LAG_MAX_US)
                    .min(now.saturating_sub(1));
                checked.corrections.confirm(Correction { until_us, ..suspected });
            }
        }
        drop(checked);
        self
    }

    /// Returns the ranges of timestamps that are known or suspected to be too early. The caller must persist them for
    /// the next start.
    pub fn corrections(&self) -> Corrections {
        self.inner.checked.lock().corrections.clone()
    }

    /// Records the ranges of too-early timestamps issued by node `of`, as reported by node `from`. These may be the
    /// same node.
    pub fn add_peer_corrections(&self, from: u64, of: u64, shifts: Vec<Correction>) {
        self.inner.checked.lock().corrections.add_report(from, of, shifts);
    }

    /// Compares the wall clock with the node's own time, slews away a small difference, and returns the result. Call
    /// this at least every [`CHECK_INTERVAL`](super::CHECK_INTERVAL).
    pub fn check(&self) -> ClockState {
        self.pause_count();
        let mut checked = self.inner.checked.lock();
        self.check_locked(&mut checked)
    }

    fn check_locked(&self, checked: &mut Calibration) -> ClockState {
        let inner = &*self.inner;
        let monotonic = inner.source.monotonic_us();
        let elapsed = monotonic.saturating_sub(checked.at_us);
        let mut behind = difference(inner.source.wall_us(), checked.time_at(monotonic));
        if checked
            .distrust
            .is_some_and(|distrust| is_plausible(behind, distrust.ahead_max_us))
        {
            // The wall clock has been corrected. Treat this like a fresh start, but never step backwards.
            checked.trust_wall_clock(monotonic, behind.max(0));
            behind = behind.min(0);
        }
        let state = if checked.distrust.is_some() {
            checked.at_us = monotonic;
            ClockState::Unconfirmed { behind_us: behind }
        } else if behind.unsigned_abs() >= DISAGREEMENT_US_MAX {
            checked.at_us = monotonic;
            ClockState::Jumped { behind_us: behind }
        } else {
            let slew_max = i64::try_from(elapsed.saturating_mul(SLEW_PPM) / 1_000_000).unwrap_or(i64::MAX);
            // If the elapsed time is too short to slew by a microsecond, let it accumulate.
            if slew_max > 0 || behind == 0 {
                checked.at_us = monotonic;
                checked.offset_us += behind.clamp(-slew_max, slew_max);
            }
            ClockState::Agree { behind_us: behind }
        };
        checked.record_suspected_error(monotonic, state);
        self.publish_offset(checked);
        inner.state.send_if_modified(|old| {
            let turned = old.agrees() != state.agrees();
            *old = state;
            turned
        });
        state
    }

    fn publish_offset(&self, checked: &Calibration) {
        let offset = checked.offset_us.saturating_add(checked.verdict.ahead_us());
        self.inner.offset_us.store(offset, Ordering::Release);
    }

    /// Returns the reading that this node reports to its peers.
    pub fn own_time(&self) -> OwnTime {
        let was_paused = self.paused_since_quorum();
        let checked = self.inner.checked.lock();
        let confirmed = checked.verdict.confirmed && checked.distrust.is_none() && !was_paused;
        let kept = checked.time_at(self.inner.source.monotonic_us());
        let wall = self.inner.source.wall_us();
        let agree = difference(wall, kept).unsigned_abs() < DISAGREEMENT_US_MAX;
        OwnTime {
            // If the node's own time and the wall clock disagree, report the node's own time only if peers have
            // confirmed it. An unconfirmed time is no more reliable than the wall clock that it started from.
            time_us: if confirmed || agree { kept } else { wall },
            confirmed,
            // Apply the same plausibility test as at startup.
            distrusted: (checked.distrust)
                .is_some_and(|distrust| !is_plausible(difference(wall, distrust.last_us), distrust.ahead_max_us)),
        }
    }

    /// Compares this node's clock with its peers' readings, and updates the offset used for timestamps. `members` is
    /// the cluster size, including this node. See [`ClockVerdict::update`].
    ///
    /// A wall clock that was implausible or has jumped is trusted again if a majority agrees with it.
    pub fn compare_with_peers(&self, members: usize, reports: &[PeerReading]) -> ClockVerdict {
        let pauses = self.pause_count();
        let mut checked = self.inner.checked.lock();
        let was_confirmed = checked.verdict.confirmed && checked.pauses_at_last_quorum != pauses;
        if was_confirmed {
            (checked.verdict.agreement, checked.verdict.confirmed) = (Agreement::Unknown, false);
        }
        if was_confirmed || (reports.len() + 1) * 2 > members {
            checked.pauses_at_last_quorum = pauses;
        }
        let state = self.check_locked(&mut checked);
        let samples = |own_ahead: i64| -> Vec<ClockSample> {
            let sample = |report: &PeerReading| ClockSample {
                ahead_us: difference(report.time_us, checked.time_at(report.at_us)).saturating_sub(own_ahead),
                confirmed: report.confirmed,
            };
            reports.iter().map(sample).collect()
        };
        let before = checked.verdict;
        let mut verdict = before.update(members, &samples(0));
        let aheads = samples(0).into_iter().map(|sample| sample.ahead_us);
        let slowest_us = aheads.filter(|ahead| ahead.unsigned_abs() < DISAGREEMENT_US_MAX).min();
        if !state.agrees() {
            let wall = ClockVerdict::UNKNOWN.update(members, &samples(state.behind_us()));
            if wall.agrees() && wall.confirmed {
                checked.trust_wall_clock(self.inner.source.monotonic_us(), state.behind_us());
                verdict = wall;
            }
        }
        // Peers ignore the clock of a node that distrusts its wall clock, so they would not delay expiry if this node's
        // clock were the slowest. Avoid that by stepping forward to the slowest peer's time.
        if checked.distrust.is_some() && verdict.agrees() {
            checked.jump(slowest_us.filter(|ahead| *ahead > BACKSTEP_MAX_US as i64).unwrap_or(0));
        }
        // Ignore small changes, which come from varying latency and should not make timestamps jump.
        let is_as_before = std::mem::discriminant(&before.agreement) == std::mem::discriminant(&verdict.agreement);
        if is_as_before && verdict.ahead_us().abs_diff(before.ahead_us()) <= BACKSTEP_MAX_US {
            verdict.agreement = match (before.agreement, verdict.agreement) {
                (Agreement::Split { ahead_us, .. }, Agreement::Split { earliest_us, .. }) => {
                    Agreement::Split { ahead_us, earliest_us }
                }
                (agreement, _) => agreement,
            };
        }
        checked.apply_verdict(verdict, self.inner.source.monotonic_us());
        self.check_locked(&mut checked);
        let agrees =
            |report: &PeerReading| report.time_us.abs_diff(checked.stamp_at(report.at_us)) < DISAGREEMENT_US_MAX;
        checked.is_vouched_for = members <= 1 || reports.iter().any(|report| report.confirmed && agrees(report));
        drop(checked);
        let is_sure = match verdict.agreement {
            Agreement::Agrees | Agreement::Off { .. } => true,
            Agreement::Split { .. } => reports.len() + 1 >= members,
            Agreement::Unknown => false,
        };
        if is_sure {
            self.settle();
        }
        verdict
    }

    /// Returns the result of the last clock comparison with peers.
    pub fn verdict(&self) -> ClockVerdict {
        self.inner.checked.lock().verdict
    }

    /// Subscribes to the result of [`check`](Self::check). The receiver is notified when the wall clock starts or stops
    /// agreeing with the node's own time.
    pub fn watch(&self) -> watch::Receiver<ClockState> {
        self.inner.state.subscribe()
    }
}

/// Returns whether a wall clock that is `ahead_us` ahead of the last timestamp is plausible. Negative means behind.
fn is_plausible(ahead_us: i64, ahead_max_us: u64) -> bool {
    match u64::try_from(ahead_us) {
        Ok(ahead) => ahead <= ahead_max_us,
        Err(_) => ahead_us.unsigned_abs() < DISAGREEMENT_US_MAX,
    }
}

/// `a` minus `b`, clamped to the range of an `i64`.
fn difference(a: u64, b: u64) -> i64 {
    i64::try_from(i128::from(a) - i128::from(b)).unwrap_or(if a > b { i64::MAX } else { i64::MIN })
}
