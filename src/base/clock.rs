//! The clock. Timestamps come from the monotonic clock, anchored to the wall clock at start, so that a jump of the wall
//! clock changes no timestamp: a clock a year ahead must not empty a stream.
//!
//! [`Clock::check`] compares the two clocks. Below [`DISAGREEMENT_US_MAX`] the timestamps follow the wall clock slowly
//! ([`SLEW_PPM`]). Beyond that the timestamps continue undisturbed, expiry pauses and the state shows it, until the two
//! agree again (the wall clock was corrected) or the process is restarted.
//!
//! After a restart the wall clock is trusted only within bounds ([`Clock::resume`]): it must not be behind the time at
//! which the node last ran, nor ahead of it by more than a node is expected to be down. Otherwise timestamps continue
//! from the last one, until the wall clock comes within these bounds or the operator confirms it.
//!
//! A node with peers does not rely on its clock alone: the nodes exchange their times (`others.rs`). Nothing expires
//! until a majority has answered. If the node's clock disagrees with the others', nothing expires and timestamps follow
//! the others' time. The node still reports its own time, so that no two nodes follow each other.

mod manual;
mod others;
mod past;
mod standstill;
mod state;
mod system;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod together;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

pub use manual::ManualClock;
pub use others::{Judgement, Standing, Voice};
pub use past::{Past, Shift};
use standstill::Standstill;
pub use state::ClockState;
pub use system::since_boot_us;

/// From this disagreement between the wall clock and the monotonic one on, or between the clocks of two nodes, expiry
/// pauses.
pub const DISAGREEMENT_US_MAX: u64 = 30_000_000;

/// How fast stamps follow a wall clock that disagrees by less: microseconds a second.
pub const SLEW_PPM: u64 = 1_000;

/// How often [`Clock::check`] should be called.
pub const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How long timestamps wait for the first answer of the other nodes.
const SETTLE_MAX: Duration = Duration::from_secs(2);
/// Timestamps go back by more than this when the node starts or stops following the others' time; otherwise never.
const BACK_MAX_US: u64 = 1_000_000;

/// Timestamps of a node's last run may be later than the last recorded one by this much.
const RECORDED_MAX_US: u64 = 60_000_000;

/// Where a [`Clock`] reads time.
pub trait TimeSource: Send + Sync + 'static {
    /// Microseconds since the Unix epoch, from the operating system. May jump either way.
    fn wall_us(&self) -> u64;
    /// Microseconds since some fixed point in time. Never goes back; counts time asleep where the system can.
    fn monotonic_us(&self) -> u64;
}

/// The clock of a node. Clones share everything.
#[derive(Clone)]
pub struct Clock {
    inner: Arc<Inner>,
}

struct Inner {
    source: Arc<dyn TimeSource>,
    /// Timestamp minus monotonic time. Derived from `checked`.
    offset_us: AtomicI64,
    /// The last timestamp issued; they never go back, not even while the offset is slewed down.
    last_us: AtomicU64,
    /// Also serialises checks.
    checked: Mutex<Checked>,
    state: watch::Sender<ClockState>,
    standstill: Standstill,
    /// Whether the other nodes have answered, or the wait for them is over.
    settled: watch::Sender<bool>,
}

struct Checked {
    /// Monotonic time of the last check.
    at_us: u64,
    /// This node's own time minus monotonic time.
    offset_us: i64,
    /// The wall clock is not trusted until it is within these bounds of the node's own time.
    doubt: Option<Doubt>,
    /// How the node's own time compares with the others'.
    judgement: Judgement,
    /// The node has no peers, or one whose clock is confirmed has just agreed with the time that it stamps by.
    is_vouched_for: bool,
    /// The number of standstills when a majority was last heard.
    heard_after: u64,
    /// When the node began to stamp by this time.
    began_us: u64,
    past: Past,
}

/// Why the wall clock was not trusted at the start.
#[derive(Clone, Copy)]
struct Doubt {
    /// When the node last ran.
    last_us: u64,
    ahead_max_us: u64,
}

impl Checked {
    fn time_at(&self, monotonic: u64) -> u64 {
        monotonic.saturating_add_signed(self.offset_us)
    }

    /// The wall clock turned out to be right. Timestamps issued since the node began to doubt it are too early by this
    /// much, unless they followed the others' time.
    fn believe_wall(&mut self, monotonic: u64, by: i64) {
        let too_early = u64::try_from(by.saturating_sub(self.judgement.ahead_us())).unwrap_or(0);
        self.past.found(Shift {
            from_us: self.past.doubt.map_or(self.began_us, |doubt| doubt.from_us),
            until_us: self.stamp_at(monotonic),
            by_us: too_early,
        });
        self.doubt = None;
        self.jump(by);
    }

    /// Stamps go by what the others say from now on. Where that is later by much, those given since the node began to keep its time
    /// are too early.
    fn take(&mut self, judgement: Judgement, monotonic: u64) {
        let before = self.stamp_at(monotonic);
        self.judgement = judgement;
        let now = self.stamp_at(monotonic);
        if now.abs_diff(before) < DISAGREEMENT_US_MAX {
            return;
        }
        if now > before {
            self.past.add(Shift {
                from_us: self.began_us,
                until_us: before,
                by_us: now - before,
            });
        }
        self.began_us = now;
    }

    fn stamp_at(&self, monotonic: u64) -> u64 {
        self.time_at(monotonic).saturating_add_signed(self.judgement.ahead_us())
    }

    /// Records by how much timestamps are too early if the wall clock is right.
    fn record_doubt(&mut self, monotonic: u64, state: ClockState) {
        let from_us = match state {
            ClockState::Agree { .. } => None,
            // It may have been wrong until then, in earlier runs as well.
            ClockState::Jumped { .. } => Some(0),
            ClockState::Unconfirmed { .. } => Some(self.past.doubt.map_or(self.began_us, |doubt| doubt.from_us)),
        };
        let too_early = state.behind_us().saturating_sub(self.judgement.ahead_us());
        let too_early = u64::try_from(too_early).ok().filter(|by| *by >= DISAGREEMENT_US_MAX);
        self.past.doubt = from_us.zip(too_early).map(|(from_us, by_us)| Shift {
            from_us,
            until_us: self.stamp_at(monotonic),
            by_us,
        });
    }

    /// The node's own time jumps; the others' time stays.
    fn jump(&mut self, by: i64) {
        self.offset_us = self.offset_us.saturating_add(by);
        match &mut self.judgement.standing {
            Standing::Off { ahead_us } => *ahead_us = ahead_us.saturating_sub(by),
            Standing::Split { ahead_us, earliest_us } => {
                *ahead_us = ahead_us.saturating_sub(by);
                *earliest_us = earliest_us.saturating_sub(by);
            }
            Standing::Agrees | Standing::Unheard => {}
        }
    }
}

/// What another node has reported about its clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heard {
    /// Its own time …
    pub time_us: u64,
    /// … when this node's [monotonic clock](Clock::monotonic_us) showed this.
    pub at_us: u64,
    /// A majority of the nodes has agreed with it since its node started.
    pub confirmed: bool,
}

/// The time by which things expire.
#[derive(Debug, Clone)]
pub struct Expiry {
    now_us: u64,
    past: Past,
}

impl Expiry {
    /// Anything with this timestamp minus `max_age_us`, or an earlier one, is at least that old.
    pub fn of_age_us(&self, max_age_us: u64) -> u64 {
        self.past.expiry_us(self.now_us, max_age_us)
    }

    /// Now. What is due by this may be due later if it was computed from a timestamp that is [too early](Self::too_early).
    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    /// The timestamps that are too early, whichever node wrote them. Disjoint, ascending.
    pub fn too_early(&self) -> Vec<Shift> {
        self.past.too_early()
    }
}

/// What a node reports to the others about its clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnTime {
    /// In microseconds since the Unix epoch. The node's own time, even while it follows the others' time.
    pub time_us: u64,
    /// A majority of the nodes has agreed with it since the start.
    pub confirmed: bool,
    /// The node does not trust it itself: the wall clock was far off when it started.
    pub doubtful: bool,
}

impl Clock {
    /// The operating system's clocks.
    pub fn system() -> Self {
        Self::new(Arc::new(system::System))
    }

    /// The operating system's clocks, after a pause: see [`Clock::resume`].
    pub fn system_after(last_us: u64, offline_max: Duration) -> Self {
        Self::resume(Arc::new(system::System), last_us, offline_max)
    }

    /// A clock that reads `source`. The timestamps start at its wall clock.
    pub fn new(source: Arc<dyn TimeSource>) -> Self {
        let wall = source.wall_us();
        Self::at(source, wall, None)
    }

    /// The clock of a node whose last timestamp was `last_us`. The wall clock is trusted if it is not behind that by
    /// [`DISAGREEMENT_US_MAX`] and not ahead of it by more than `offline_max`. Otherwise the timestamps start at
    /// `last_us`, and nothing expires until the wall clock comes within these bounds.
    pub fn resume(source: Arc<dyn TimeSource>, last_us: u64, offline_max: Duration) -> Self {
        let ahead_max_us = u64::try_from(offline_max.as_micros()).unwrap_or(u64::MAX);
        let wall = source.wall_us();
        if is_believable(difference(wall, last_us), ahead_max_us) {
            return Self::at(source, wall, None);
        }
        let clock = Self::at(source, last_us, Some(Doubt { last_us, ahead_max_us }));
        clock.check();
        clock
    }

    fn at(source: Arc<dyn TimeSource>, start_us: u64, doubt: Option<Doubt>) -> Self {
        let monotonic = source.monotonic_us();
        let offset = difference(start_us, monotonic);
        Self {
            inner: Arc::new(Inner {
                source,
                offset_us: AtomicI64::new(offset),
                last_us: AtomicU64::new(0),
                checked: Mutex::new(Checked {
                    at_us: monotonic,
                    offset_us: offset,
                    doubt,
                    judgement: Judgement::ALONE,
                    is_vouched_for: true,
                    heard_after: 0,
                    began_us: start_us,
                    past: Past::default(),
                }),
                state: watch::Sender::new(ClockState::Agree { behind_us: 0 }),
                standstill: Standstill::default(),
                settled: watch::Sender::new(true),
            }),
        }
    }

    /// The same clock for a node with peers: nothing expires before they have [answered](Self::hear).
    #[must_use]
    pub fn among_others(self) -> Self {
        self.inner.checked.lock().judgement = Judgement::UNHEARD;
        self.inner.settled.send_replace(false);
        self
    }

    /// The same clock for a node that knows how accurate its timestamps were in earlier runs.
    #[must_use]
    pub fn with_past(self, past: Past) -> Self {
        let mut checked = self.inner.checked.lock();
        checked.past.shifts = past.shifts;
        checked.past.others = past.others;
        if let Some(doubt) = past.doubt {
            let now = checked.time_at(self.inner.source.monotonic_us());
            let right = doubt.until_us.saturating_add(doubt.by_us);
            if checked.doubt.is_some() {
                checked.past.doubt = Some(doubt);
            } else if now.saturating_add(DISAGREEMENT_US_MAX) >= right {
                // The last timestamps are later than the last recorded one.
                let until_us = doubt
                    .until_us
                    .saturating_add(RECORDED_MAX_US)
                    .min(now.saturating_sub(1));
                checked.past.found(Shift { until_us, ..doubt });
            }
        }
        drop(checked);
        self
    }

    /// What must be stored for the next start.
    pub fn past(&self) -> Past {
        self.inner.checked.lock().past.clone()
    }

    /// Another node reports which timestamps, its own or those of a third node, are too early.
    pub fn hear_past(&self, from: u64, of: u64, shifts: Vec<Shift>) {
        self.inner.checked.lock().past.add_report(from, of, shifts);
    }

    /// Now, in microseconds since the Unix epoch: the timestamp for messages. It never goes back and never jumps,
    /// except when the node finds that its clock disagrees with the others', or no longer does.
    pub fn now_us(&self) -> u64 {
        let inner = &*self.inner;
        let offset = inner.offset_us.load(Ordering::Acquire);
        let stamp = inner.source.monotonic_us().saturating_add_signed(offset);
        let last = inner.last_us.fetch_max(stamp, Ordering::AcqRel);
        if last.saturating_sub(stamp) <= BACK_MAX_US {
            return last.max(stamp);
        }
        inner.last_us.store(stamp, Ordering::Release);
        stamp
    }

    /// The time by which message ids and producers are forgotten: what was forgotten too early would be stored twice.
    pub fn window_us(&self) -> u64 {
        self.now_us().saturating_sub(self.judgement().spread_us())
    }

    /// The same for what is remembered for so long: if the clock was corrected forwards meanwhile, what was stamped before is younger than
    /// it seems. By a clock that nobody has confirmed nothing is forgotten: 1 is the earliest time, as 0 stands for none.
    pub fn window_of_us(&self, remembered_us: u64) -> u64 {
        let (now, judgement) = (self.now_us(), self.judgement());
        if judgement.standing == Standing::Unheard || judgement.is_split_among_few || self.has_slept() {
            return 1;
        }
        let checked = self.inner.checked.lock();
        // Its time goes on from its last timestamp, which it may have taken from a fast clock.
        let doubt = checked.doubt.filter(|_| !checked.is_vouched_for);
        let wall = doubt.map_or(u64::MAX, |_| self.inner.source.wall_us());
        let window = now.saturating_sub(judgement.spread_us());
        window.min(wall).min(checked.past.expiry_us(now, remembered_us))
    }

    /// Microseconds on the monotonic clock, for deadlines and durations.
    pub fn monotonic_us(&self) -> u64 {
        self.inner.source.monotonic_us()
    }

    /// The time by which things expire; none while the clocks disagree, or too few nodes have confirmed this one's.
    /// Checks first, so that an expiry never runs ahead of the periodic check.
    pub fn expiry(&self) -> Option<Expiry> {
        let agrees = self.check().agrees() && self.judgement().agrees();
        let expiry = agrees.then(|| Expiry {
            // What the slowest clock has stamped looks older than it is.
            now_us: self.window_us(),
            past: self.past(),
        });
        expiry.filter(|_| !self.has_slept())
    }

    /// Whether the others were last heard before a standstill: a machine that wakes up sets both of its clocks forward by
    /// what its hardware clock says.
    fn has_slept(&self) -> bool {
        let standstills = self.standstills();
        let checked = self.inner.checked.lock();
        let is_alone = checked.judgement.agrees() && !checked.judgement.confirmed;
        !is_alone && checked.heard_after != standstills
    }

    /// Compares the clocks, follows a small disagreement slowly, and returns the result. To be called about every
    /// [`CHECK_EVERY`]; more often does no harm.
    pub fn check(&self) -> ClockState {
        self.standstills();
        let mut checked = self.inner.checked.lock();
        self.check_locked(&mut checked)
    }

    /// How often the process has been suspended for more than ten seconds. Input that arrived before such a pause may
    /// be too old to act on.
    pub fn standstills(&self) -> u64 {
        self.inner.standstill.count(self.inner.source.monotonic_us())
    }

    /// When the last such pause was detected.
    pub fn last_standstill(&self) -> Option<std::time::Instant> {
        self.standstills();
        self.inner.standstill.last()
    }

    /// Whether that was a moment ago: requests that come now may have waited in a socket all the time.
    pub fn has_just_resumed(&self) -> bool {
        self.last_standstill()
            .is_some_and(|at| at.elapsed() < Duration::from_millis(500))
    }

    /// Whether that has happened since this moment.
    pub fn stood_still_since(&self, at: std::time::Instant) -> bool {
        self.last_standstill().is_some_and(|found| found > at)
    }

    fn check_locked(&self, checked: &mut Checked) -> ClockState {
        let inner = &*self.inner;
        let monotonic = inner.source.monotonic_us();
        let elapsed = monotonic.saturating_sub(checked.at_us);
        let mut behind = difference(inner.source.wall_us(), checked.time_at(monotonic));
        if checked
            .doubt
            .is_some_and(|doubt| is_believable(behind, doubt.ahead_max_us))
        {
            // Corrected, as if the node had started now. Never goes back.
            checked.believe_wall(monotonic, behind.max(0));
            behind = behind.min(0);
        }
        let state = if checked.doubt.is_some() {
            checked.at_us = monotonic;
            ClockState::Unconfirmed { behind_us: behind }
        } else if behind.unsigned_abs() >= DISAGREEMENT_US_MAX {
            checked.at_us = monotonic;
            ClockState::Jumped { behind_us: behind }
        } else {
            let room = i64::try_from(elapsed.saturating_mul(SLEW_PPM) / 1_000_000).unwrap_or(i64::MAX);
            // A time too short to slew by a microsecond is left to the next check.
            if room > 0 || behind == 0 {
                checked.at_us = monotonic;
                checked.offset_us += behind.clamp(-room, room);
            }
            ClockState::Agree { behind_us: behind }
        };
        checked.record_doubt(monotonic, state);
        self.stamp_by(checked);
        inner.state.send_if_modified(|old| {
            let turned = old.agrees() != state.agrees();
            *old = state;
            turned
        });
        state
    }

    fn stamp_by(&self, checked: &Checked) {
        let offset = checked.offset_us.saturating_add(checked.judgement.ahead_us());
        self.inner.offset_us.store(offset, Ordering::Release);
    }

    /// What this node reports to the others.
    pub fn own_time(&self) -> OwnTime {
        let has_slept = self.has_slept();
        let checked = self.inner.checked.lock();
        let confirmed = checked.judgement.confirmed && checked.doubt.is_none() && !has_slept;
        let kept = checked.time_at(self.inner.source.monotonic_us());
        let wall = self.inner.source.wall_us();
        let agree = difference(wall, kept).unsigned_abs() < DISAGREEMENT_US_MAX;
        OwnTime {
            // The time kept is as good as the wall clock with which it started: only other nodes can have confirmed
            // that.
            time_us: if confirmed || agree { kept } else { wall },
            confirmed,
            // The same as a start at this moment would find.
            doubtful: (checked.doubt)
                .is_some_and(|doubt| !is_believable(difference(wall, doubt.last_us), doubt.ahead_max_us)),
        }
    }

    /// Evaluates the times that the other nodes of a cluster with `members` nodes (including this one) have reported:
    /// see [`Judgement::after`]. A wall clock that this node did not trust is trusted when a majority agrees with it.
    pub fn hear(&self, members: usize, reports: &[Heard]) -> Judgement {
        let standstills = self.standstills();
        let mut checked = self.inner.checked.lock();
        let was_confirmed = checked.judgement.confirmed && checked.heard_after != standstills;
        if was_confirmed {
            (checked.judgement.standing, checked.judgement.confirmed) = (Standing::Unheard, false);
        }
        if was_confirmed || (reports.len() + 1) * 2 > members {
            checked.heard_after = standstills;
        }
        let state = self.check_locked(&mut checked);
        let voices = |own_ahead: i64| -> Vec<Voice> {
            let voice = |report: &Heard| Voice {
                ahead_us: difference(report.time_us, checked.time_at(report.at_us)).saturating_sub(own_ahead),
                confirmed: report.confirmed,
            };
            reports.iter().map(voice).collect()
        };
        let before = checked.judgement;
        let mut judgement = before.after(members, &voices(0));
        let aheads = voices(0).into_iter().map(|voice| voice.ahead_us);
        let slowest_us = aheads.filter(|ahead| ahead.unsigned_abs() < DISAGREEMENT_US_MAX).min();
        if !state.agrees() {
            let wall = Judgement::UNHEARD.after(members, &voices(state.behind_us()));
            if wall.agrees() && wall.confirmed {
                checked.believe_wall(self.inner.source.monotonic_us(), state.behind_us());
                judgement = wall;
            }
        }
        // The others do not count a node that doubts its wall clock, so they would not allow for its stamps being the earliest.
        if checked.doubt.is_some() && judgement.agrees() {
            checked.jump(slowest_us.filter(|ahead| *ahead > BACK_MAX_US as i64).unwrap_or(0));
        }
        // Answers have different latencies: that is no reason for timestamps to jump.
        let is_as_before = std::mem::discriminant(&before.standing) == std::mem::discriminant(&judgement.standing);
        if is_as_before && judgement.ahead_us().abs_diff(before.ahead_us()) <= BACK_MAX_US {
            judgement.standing = match (before.standing, judgement.standing) {
                (Standing::Split { ahead_us, .. }, Standing::Split { earliest_us, .. }) => {
                    Standing::Split { ahead_us, earliest_us }
                }
                (standing, _) => standing,
            };
        }
        checked.take(judgement, self.inner.source.monotonic_us());
        self.check_locked(&mut checked);
        let agrees = |report: &Heard| report.time_us.abs_diff(checked.stamp_at(report.at_us)) < DISAGREEMENT_US_MAX;
        checked.is_vouched_for = members <= 1 || reports.iter().any(|report| report.confirmed && agrees(report));
        drop(checked);
        let is_sure = match judgement.standing {
            Standing::Agrees | Standing::Off { .. } => true,
            Standing::Split { .. } => reports.len() + 1 >= members,
            Standing::Unheard => false,
        };
        if is_sure {
            self.settle();
        }
        judgement
    }

    /// How this node's time compares with the others'.
    pub fn judgement(&self) -> Judgement {
        self.inner.checked.lock().judgement
    }

    /// Waits until the others have answered, for `SETTLE_MAX` at most: earlier timestamps may be far off.
    pub async fn settled(&self) {
        let mut settled = self.inner.settled.subscribe();
        if *settled.borrow_and_update() {
            return;
        }
        if tokio::time::timeout(SETTLE_MAX, settled.wait_for(|settled| *settled))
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

    /// The result of the last check; notified when the clocks start or stop agreeing.
    pub fn watch(&self) -> watch::Receiver<ClockState> {
        self.inner.state.subscribe()
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clock")
            .field("state", &*self.inner.state.borrow())
            .finish_non_exhaustive()
    }
}

/// Whether a wall clock that is this far ahead of (negative: behind) the last timestamp may be right.
fn is_believable(ahead_us: i64, ahead_max_us: u64) -> bool {
    match u64::try_from(ahead_us) {
        Ok(ahead) => ahead <= ahead_max_us,
        Err(_) => ahead_us.unsigned_abs() < DISAGREEMENT_US_MAX,
    }
}

/// `a` minus `b`, clamped to the range of an `i64`.
fn difference(a: u64, b: u64) -> i64 {
    i64::try_from(i128::from(a) - i128::from(b)).unwrap_or(if a > b { i64::MAX } else { i64::MIN })
}
