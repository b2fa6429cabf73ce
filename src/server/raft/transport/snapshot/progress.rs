//! Progress tracking, rate limiting and disk space admission for snapshot transfers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use super::error::NoSpace;
use crate::base::metric_names as names;
use crate::model::{GroupId, ReplicaId};

/// Window over which the transfer rate is averaged.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Time after which a rejection for low disk space is forgotten, because the group may have shrunk.
const REJECTION_TIMEOUT: Duration = Duration::from_hours(1);
/// If a snapshot was compared with the local data and then did not fit on the disk, the next comparison is delayed. The
/// delay is the duration of the failed attempt multiplied by this factor.
const COMPARISON_BACKOFF_FACTOR: u32 = 4;
/// Maximum number of samples in [`RATE_WINDOW`].
const SAMPLES_MAX: usize = 20;

/// The direction of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SnapshotDirection {
    Sent,
    Received,
}

impl SnapshotDirection {
    /// Returns the metric label value.
    pub fn as_str(self) -> &'static str {
        match self {
            SnapshotDirection::Sent => "sent",
            SnapshotDirection::Received => "received",
        }
    }
}

/// The phase of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SnapshotPhase {
    /// The receiver compares the snapshot with the data it already has.
    Comparing,
    Transferring,
    /// All data has been sent, and the receiver is verifying and installing it.
    Installing,
}

/// The progress of a transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotProgress {
    pub direction: SnapshotDirection,
    pub phase: SnapshotPhase,
    pub group: GroupId,
    /// The receiving replica.
    pub to: ReplicaId,
    /// Total bytes to transfer. This is an estimate until the receiver has compared the snapshot with its local data.
    pub total_bytes: u64,
    /// Bytes transferred so far.
    pub bytes: u64,
    /// Bytes that the receiver already has and that are not transferred.
    pub reused_bytes: u64,
    /// Transfer rate over the last few seconds.
    pub bytes_per_second: u64,
    pub since: SystemTime,
    pub running_for: Duration,
}

impl SnapshotProgress {
    /// Returns the estimated number of bytes left to transfer.
    pub fn remaining_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.bytes)
    }
}

#[derive(Debug)]
struct Meter {
    phase: SnapshotPhase,
    total_bytes: u64,
    bytes: u64,
    reused_bytes: u64,
    /// Samples of the cumulative bytes transferred, oldest first.
    samples: VecDeque<(Instant, u64)>,
}

impl Meter {
    fn add(&mut self, bytes: u64, now: Instant) {
        self.bytes += bytes;
        let step = RATE_WINDOW / SAMPLES_MAX as u32;
        if self
            .samples
            .back()
            .is_none_or(|(at, _)| now.duration_since(*at) >= step)
        {
            self.samples.push_back((now, self.bytes));
        }
        while self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    fn rate(&self, now: Instant) -> u64 {
        let recent = |(at, _): &&(Instant, u64)| now.duration_since(*at) <= RATE_WINDOW;
        let Some((from, before)) = self.samples.iter().find(recent) else {
            return 0;
        };
        let seconds = now.duration_since(*from).as_secs_f64().max(0.1);
        ((self.bytes - before) as f64 / seconds) as u64
    }
}

/// A transfer in progress.
pub(crate) struct Transfer {
    direction: SnapshotDirection,
    group: GroupId,
    to: ReplicaId,
    begun: Instant,
    since: SystemTime,
    /// Whether disk space has been reserved for the transfer.
    is_admitted: AtomicBool,
    meter: Mutex<Meter>,
    counter: metrics::Counter,
}

impl Transfer {
    pub fn set_phase(&self, phase: SnapshotPhase) {
        self.meter.lock().phase = phase;
    }

    /// Sets the total bytes to transfer and the bytes that the receiver already has.
    pub fn set_totals(&self, total_bytes: u64, reused_bytes: u64) {
        let mut meter = self.meter.lock();
        meter.total_bytes = total_bytes;
        meter.reused_bytes = reused_bytes;
    }

    pub fn add(&self, bytes: u64) {
        self.meter.lock().add(bytes, Instant::now());
        self.counter.increment(bytes);
    }

    pub fn bytes(&self) -> u64 {
        self.meter.lock().bytes
    }

    fn progress(&self) -> SnapshotProgress {
        let now = Instant::now();
        let meter = self.meter.lock();
        SnapshotProgress {
            direction: self.direction,
            phase: meter.phase,
            group: self.group,
            to: self.to,
            total_bytes: meter.total_bytes.max(meter.bytes),
            bytes: meter.bytes,
            reused_bytes: meter.reused_bytes,
            bytes_per_second: meter.rate(now),
            since: self.since,
            running_for: self.begun.elapsed(),
        }
    }
}

/// Maximum idle time for which the rate limiter later allows a burst of bytes. Without bursts, late timers and slow
/// reads or writes would keep transfers well below the configured rate.
const BURST_LIMIT: Duration = Duration::from_millis(250);

/// A rate limiter shared by all transfers in one direction. It allows only a small burst after an idle period.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    /// 0 means unlimited.
    bytes_per_second: u64,
    /// The earliest time at which the rate limit allows more bytes.
    free_at: Mutex<Option<Instant>>,
}

impl RateLimiter {
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second,
            free_at: Mutex::new(None),
        }
    }

    /// Reserves `bytes` of the rate limit and returns the time at which they may be transferred, which may be in the
    /// past. The size of a reservation delays only later reservations.
    pub fn reserve(&self, bytes: u64, now: Instant) -> Instant {
        if self.bytes_per_second == 0 {
            return now;
        }
        let takes = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let mut free_at = self.free_at.lock();
        let turn = free_at.map_or(now, |at| at.max(now.checked_sub(BURST_LIMIT).unwrap_or(now)));
        *free_at = Some(turn + takes);
        turn
    }
}

/// The transfers in progress and their shared rate limits.
pub(crate) struct Transfers {
    running: Mutex<BTreeMap<u64, Arc<Transfer>>>,
    /// Groups whose snapshot did not fit on the disk, with the bytes needed and the earliest time to try again.
    rejected: Mutex<BTreeMap<GroupId, (u64, Instant)>>,
    next: AtomicU64,
    pub sent: RateLimiter,
    pub received: RateLimiter,
}

impl Transfers {
    /// Creates a tracker that limits each direction to `bytes_per_second`.
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            running: Mutex::default(),
            rejected: Mutex::default(),
            next: AtomicU64::new(0),
            sent: RateLimiter::new(bytes_per_second),
            received: RateLimiter::new(bytes_per_second),
        }
    }

    /// Returns all transfers in progress, oldest first.
    pub fn all(&self) -> Vec<SnapshotProgress> {
        self.running.lock().values().map(|r| r.progress()).collect()
    }

    /// Returns whether this node is sending a snapshot to the replica.
    pub fn is_sending(&self, group: GroupId, to: ReplicaId) -> bool {
        let running = self.running.lock();
        let is_it = |r: &Arc<Transfer>| r.direction == SnapshotDirection::Sent && (r.group, r.to) == (group, to);
        running.values().any(is_it)
    }

    /// Returns the disk space reserved for inbound snapshot transfers, excluding those of the group `except`.
    fn reserved_bytes(&self, except: Option<GroupId>) -> u64 {
        let running = self.running.lock();
        let others = running
            .values()
            .filter(|r| r.is_admitted.load(Ordering::Relaxed) && Some(r.group) != except);
        others.map(|r| r.progress().remaining_bytes()).sum()
    }

    /// Reserves `bytes` of disk space for a group's inbound snapshot. Fails if the unreserved part of `free_space` is
    /// too small.
    pub fn admit(&self, group: GroupId, bytes: u64, free_space: u64) -> Result<(), NoSpace> {
        let mut rejected = self.rejected.lock();
        let available = free_space.saturating_sub(self.reserved_bytes(Some(group)));
        let is_it = |r: &&Arc<Transfer>| r.direction == SnapshotDirection::Received && r.group == group;
        if bytes <= available {
            for received in self.running.lock().values().filter(is_it) {
                received.is_admitted.store(true, Ordering::Relaxed);
            }
            rejected.remove(&group);
            return Ok(());
        }
        let took = self.running.lock().values().find(is_it).map(|r| r.begun.elapsed());
        rejected.insert(
            group,
            (
                bytes,
                Instant::now() + took.unwrap_or_default() * COMPARISON_BACKOFF_FACTOR,
            ),
        );
        Err(NoSpace::Insufficient {
            needed: bytes,
            available,
        })
    }

    /// Fails if the group's snapshot was rejected because it did not fit on disk, and the retry delay of any rejected group has
    /// not passed yet.
    ///
    /// To find the required space, the node compares the snapshot with its local data. During a comparison it cannot
    /// free the space of removed messages, so comparisons must not run back to back.
    pub fn may_compare(&self, group: GroupId) -> Result<(), NoSpace> {
        let (rejected, now) = (self.rejected.lock(), Instant::now());
        let is_paused = rejected.values().any(|(_, again)| *again > now);
        match rejected.get(&group) {
            Some(&(needed, _)) if is_paused => Err(NoSpace::RecentlyRejected { needed }),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the groups whose snapshot was rejected because it did not fit on disk, and still does not fit.
    pub fn groups_without_space(&self, free_space: impl FnOnce() -> u64) -> Vec<GroupId> {
        let mut rejected = self.rejected.lock();
        if !rejected.is_empty() {
            let available = free_space().saturating_sub(self.reserved_bytes(None));
            // Old rejections expire, because the group may have shrunk.
            rejected.retain(|_, (bytes, at)| *bytes > available && at.elapsed() < REJECTION_TIMEOUT);
        }
        rejected.keys().copied().collect()
    }

    pub fn begin(
        &self,
        direction: SnapshotDirection,
        group: GroupId,
        to: ReplicaId,
        total_bytes: u64,
    ) -> TransferGuard<'_> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let bytes = match direction {
            SnapshotDirection::Sent => names::RAFT_SNAPSHOT_SENT_BYTES_TOTAL,
            SnapshotDirection::Received => names::RAFT_SNAPSHOT_RECEIVED_BYTES_TOTAL,
        };
        let running = Arc::new(Transfer {
            direction,
            group,
            to,
            begun: Instant::now(),
            since: SystemTime::now(),
            is_admitted: AtomicBool::new(false),
            meter: Mutex::new(Meter {
                phase: SnapshotPhase::Comparing,
                total_bytes,
                bytes: 0,
                reused_bytes: 0,
                samples: VecDeque::from([(Instant::now(), 0)]),
            }),
            counter: metrics::counter!(bytes),
        });
        self.running.lock().insert(id, running.clone());
        metrics::gauge!(names::RAFT_SNAPSHOT_RUNNING_TRANSFERS, "way" => direction.as_str()).increment(1.0);
        TransferGuard {
            transfers: self,
            id,
            running,
        }
    }
}

/// Keeps a transfer registered until it is dropped.
pub(crate) struct TransferGuard<'a> {
    transfers: &'a Transfers,
    id: u64,
    pub running: Arc<Transfer>,
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.transfers.running.lock().remove(&self.id);
        let way = self.running.direction.as_str();
        metrics::gauge!(names::RAFT_SNAPSHOT_RUNNING_TRANSFERS, "way" => way).decrement(1.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_is_shared_with_a_small_burst() {
        let begun = Instant::now();
        let after = |ms: u64| begun + Duration::from_millis(ms);
        let pacer = RateLimiter::new(1_000);
        assert_eq!(pacer.reserve(2_000, begun), begun, "the first reservation is immediate");
        assert_eq!(pacer.reserve(1_000, begun), after(2_000));
        assert_eq!(pacer.reserve(500, begun), after(3_000), "reservations queue up");
        assert_eq!(
            pacer.reserve(100, after(3_600)),
            after(3_500),
            "a late reservation is immediate"
        );
        assert_eq!(
            pacer.reserve(100, after(3_600)),
            after(3_600),
            "the delay is made up for"
        );
        let saved = after(60_000) - BURST_LIMIT;
        assert_eq!(
            pacer.reserve(1_000, after(60_000)),
            saved,
            "an idle period allows only a small burst"
        );
        assert_eq!(pacer.reserve(1, after(60_000)), saved + Duration::from_secs(1));
    }

    #[test]
    fn rate_limiter_handles_extreme_rates() {
        let begun = Instant::now();
        let free = RateLimiter::new(0);
        for _ in 0..10 {
            assert_eq!(free.reserve(u64::MAX, begun), begun);
        }
        let slow = RateLimiter::new(1);
        assert_eq!(slow.reserve(10, begun), begun);
        assert_eq!(slow.reserve(10, begun), begun + Duration::from_secs(10));
        let fast = RateLimiter::new(u64::MAX);
        assert_eq!(fast.reserve(1 << 40, begun), begun);
        assert!(fast.reserve(1, begun) < begun + Duration::from_millis(1));
    }

    #[test]
    fn progress_is_reported_during_the_transfer() {
        let transfers = Transfers::new(0);
        let listed = transfers.begin(SnapshotDirection::Sent, GroupId::new(7), ReplicaId::new(71), 500);
        listed.running.set_phase(SnapshotPhase::Transferring);
        listed.running.set_totals(1_000, 4_000);
        listed.running.add(300);
        let all = transfers.all();
        let [one] = &all[..] else {
            panic!("expected one transfer: {all:?}");
        };
        assert_eq!((one.bytes, one.remaining_bytes(), one.reused_bytes), (300, 700, 4_000));
        assert!(one.bytes_per_second > 0 && one.phase == SnapshotPhase::Transferring);
        drop(listed);
        assert_eq!(transfers.all(), []);
    }

    #[test]
    fn rejected_group_is_listed_until_it_fits() {
        let (transfers, group) = (Transfers::new(0), GroupId::new(7));
        assert_eq!(
            transfers.groups_without_space(|| panic!("free space must not be queried")),
            []
        );
        assert_eq!(transfers.admit(group, 100, 100), Ok(()));
        assert!(transfers.admit(group, 101, 100).is_err());
        assert_eq!(transfers.groups_without_space(|| 100), [group]);
        assert_eq!(transfers.groups_without_space(|| 101), []);
        assert!(transfers.admit(group, 101, 100).is_err());
        assert_eq!(transfers.admit(group, 100, 100), Ok(()));
        assert_eq!(transfers.groups_without_space(|| 0), []);
    }

    #[test]
    fn disk_space_is_reserved_only_once() {
        let transfers = Transfers::new(0);
        let [first, second] = [1, 2].map(GroupId::new);
        let begin = |group| transfers.begin(SnapshotDirection::Received, group, ReplicaId::new(1), 80);
        let one = begin(first);
        let _other = begin(second);
        assert_eq!(transfers.admit(first, 80, 100), Ok(()));
        assert!(transfers.admit(second, 80, 100).is_err());
        one.running.add(70);
        assert_eq!(transfers.admit(second, 80, 90), Ok(()));
        assert!(
            transfers.admit(first, 30, 100).is_err(),
            "the space is reserved for the other group"
        );
        drop(one);
        assert_eq!(transfers.admit(second, 80, 80), Ok(()));
    }

    #[test]
    fn rate_covers_only_the_recent_window() {
        let begun = Instant::now();
        let mut meter = Meter {
            phase: SnapshotPhase::Transferring,
            total_bytes: 0,
            bytes: 0,
            reused_bytes: 0,
            samples: VecDeque::from([(begun, 0)]),
        };
        for second in 1..=60 {
            let bytes = if second <= 30 { 1_000_000 } else { 1_000 };
            meter.add(bytes, begun + Duration::from_secs(second));
        }
        assert_eq!(meter.rate(begun + Duration::from_secs(60)), 1_000);
        assert_eq!(meter.rate(begun + Duration::from_secs(90)), 0);
        assert!(meter.samples.len() <= SAMPLES_MAX);
    }
}
