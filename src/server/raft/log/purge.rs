//! Decides how far a replica's log may be purged.
//!
//! The local replica no longer needs entries that have been flushed to the state database, but other replicas may.
//! Catching up from the log after a short outage is much cheaper than a snapshot, and a replica that is receiving a
//! snapshot needs every entry after that snapshot.
//!
//! Followers retain the same entries as the leader, because any follower may become the next leader. The leader's
//! heartbeats say which entries are needed. Nothing is retained while all replicas are up to date.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::lag_history::{LagHistory, LogLag};
use super::laggards::Laggards;
use crate::model::ReplicaId;
use crate::wire::internal::LowSpace;

/// Limits on the log retained for lagging replicas. A replica that lags beyond them gets a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogRetention {
    /// Maximum bytes of log that are retained for a lagging replica once its oldest missing entry is older than `time`.
    pub bytes: u64,
    /// Maximum bytes of log that are retained for a lagging replica while its oldest missing entry is newer than
    /// `time`. This higher limit lets a replica catch up from the log after a short outage under full load.
    pub bytes_max: u64,
    pub time: Duration,
}

impl LogRetention {
    const BURST_WINDOW: Duration = Duration::from_secs(15);
    /// Ratio of `bytes_max` to `bytes`.
    const BURST: u64 = 8;
    /// All logs on a node together may retain at most the free disk space divided by this number.
    const SPACE_SHARE: u64 = 4;

    /// Creates limits that retain up to `bytes` of log, or up to eight times as much if all of it was appended in the
    /// last 15 seconds.
    pub const fn with_bytes(bytes: u64) -> Self {
        Self {
            bytes,
            bytes_max: bytes.saturating_mul(Self::BURST),
            time: Self::BURST_WINDOW,
        }
    }

    /// Caps the limits at one group's share of the free disk space.
    pub fn within(self, free: u64, groups: usize) -> Self {
        let share = free / Self::SPACE_SHARE / (groups.max(1) as u64);
        Self {
            bytes: self.bytes.min(share),
            bytes_max: self.bytes_max.min(share),
            ..self
        }
    }

    /// Returns whether a replica with this lag needs more of the log than is retained.
    fn is_exceeded_by(&self, lag: LogLag) -> bool {
        lag.bytes >= self.bytes_max || (lag.bytes >= self.bytes && lag.time >= self.time)
    }
}

impl Default for LogRetention {
    fn default() -> Self {
        Self::with_bytes(256 << 20)
    }
}

/// Progress of the group's other replicas, as far as this replica knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerProgress {
    /// No other replica needs the log.
    None,
    /// The slowest replica has every entry up to this index.
    Behind(u64),
}

/// Returns the highest index that may be purged given the progress of the other replicas, or `None` for no limit.
pub(crate) fn limit(others: PeerProgress, keep: LogRetention, history: &LagHistory, now: Instant) -> Option<u64> {
    match others {
        PeerProgress::None => None,
        PeerProgress::Behind(index) => {
            let oldest = history.newest_index_exceeding(|lacks| keep.is_exceeded_by(lacks), now);
            Some(index.max(oldest))
        }
    }
}

/// Time for which log entries are retained after a snapshot transfer has ended, so that the receiver can catch up from
/// the log.
const PIN_RELEASE_DELAY: Duration = Duration::from_secs(10);

/// Replication progress that the leader attaches to each heartbeat.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaderHints {
    /// Some replica still needs the entries after this index. `None` means that any entry may be needed.
    pub needed_after: Option<u64>,
    /// The receiving follower's lag in bytes.
    pub lag_bytes: u64,
    /// The leader's commit index.
    pub committed: Option<u64>,
    /// Whether the leader considers the receiving follower out of sync.
    pub is_behind: bool,
}

/// A follower's progress, as seen by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FollowerProgress {
    pub matched: u64,
    pub lag_bytes: u64,
    pub is_behind: bool,
}

#[derive(Debug, Default)]
struct Inner {
    /// Most recently computed purge limit. `None` means no limit.
    limit: Option<u64>,
    /// Snapshot transfers that retain log entries, as (ID, index of the snapshot, expiry). The expiry is set when the
    /// transfer ends.
    pins: Vec<(u64, u64, Option<Instant>)>,
    next_pin: u64,
    /// On a leader, the lowest matched index of all followers and the progress of each.
    followers: Option<(u64, BTreeMap<ReplicaId, FollowerProgress>)>,
    /// On a follower, the replication progress that the leader reported in its latest heartbeat.
    leader_hints: Option<LeaderHints>,
    laggards: Laggards,
    /// The followers whose latest heartbeat response reported a shortage of disk space.
    low_space: BTreeMap<ReplicaId, LowSpace>,
    /// The followers whose latest heartbeat response reported a slow state database.
    slow_states: Vec<ReplicaId>,
}

/// Tracks the part of the local log that other replicas still need.
#[derive(Debug, Default)]
pub struct PurgeHold(Mutex<Inner>);

impl PurgeHold {
    /// Sets the highest index that may be purged, as computed by [`limit`].
    pub fn update(&self, limit: Option<u64>) {
        self.0.lock().limit = limit;
    }

    /// Stores the progress of the followers. Pass `None` if this replica is not the leader.
    pub(crate) fn set_followers(&self, others: Option<BTreeMap<ReplicaId, FollowerProgress>>) {
        let mut inner = self.0.lock();
        inner
            .low_space
            .retain(|id, _| others.as_ref().is_some_and(|others| others.contains_key(id)));
        inner.followers = others.map(|others| {
            let needed_after = others.values().map(|other| other.matched).min();
            (needed_after.unwrap_or(u64::MAX), others)
        });
    }

    pub(crate) fn set_low_space(&self, follower: ReplicaId, space: Option<LowSpace>) {
        let low = &mut self.0.lock().low_space;
        match space {
            Some(space) => low.insert(follower, space),
            None => low.remove(&follower),
        };
    }

    pub(crate) fn set_state_slow(&self, follower: ReplicaId, is_slow: bool) {
        let slow = &mut self.0.lock().slow_states;
        slow.retain(|id| *id != follower);
        slow.extend(is_slow.then_some(follower));
    }

    pub(crate) fn is_state_slow(&self, follower: ReplicaId) -> bool {
        self.0.lock().slow_states.contains(&follower)
    }

    /// Returns the followers that are low on disk space.
    pub(crate) fn low_space(&self) -> BTreeMap<ReplicaId, LowSpace> {
        self.0.lock().low_space.clone()
    }

    /// Returns the replication progress to report in the next heartbeat to `follower`, without the commit index. A new
    /// leader does not know which replicas are behind, so it reports the whole log as needed.
    pub fn hints_for(&self, follower: ReplicaId) -> LeaderHints {
        let inner = self.0.lock();
        let (needed_after, others) = match &inner.followers {
            Some((needed_after, others)) => (*needed_after, Some(others)),
            None => (0, None),
        };
        let progress = others.and_then(|others| others.get(&follower));
        LeaderHints {
            needed_after: Some(needed_after),
            lag_bytes: progress.map_or(0, |own| own.lag_bytes),
            committed: None,
            is_behind: progress.is_some_and(|own| own.is_behind),
        }
    }

    /// Stores the replication progress that the leader reported in a heartbeat.
    pub fn set_leader_hints(&self, hints: LeaderHints) {
        self.0.lock().leader_hints = Some(hints);
    }

    /// Returns the replication progress that the leader reported in its latest heartbeat.
    pub fn leader_hints(&self) -> Option<LeaderHints> {
        self.0.lock().leader_hints
    }

    /// Returns the highest index that may be purged, at most `durable`. Returns `None` if nothing may be purged.
    pub fn limit(&self, durable: u64) -> Option<u64> {
        let mut inner = self.0.lock();
        let now = Instant::now();
        inner.pins.retain(|(_, _, until)| until.is_none_or(|u| u > now));
        let pinned = inner.pins.iter().map(|(_, index, _)| *index).min();
        let upto = [inner.limit, pinned].into_iter().flatten().fold(durable, u64::min);
        (upto > 0).then_some(upto)
    }

    /// Records that the log, which ends at index `last`, is due to be purged up to `upto`. Starts tracking the
    /// followers that still need those entries.
    pub(crate) fn record_purge(&self, upto: u64, last: u64) {
        let inner = &mut *self.0.lock();
        let others = inner.followers.iter().flat_map(|(_, others)| others);
        let behind = others.filter(|(_, other)| other.matched < upto);
        let behind = behind.map(|(replica, other)| (*replica, last.saturating_sub(other.matched)));
        inner.laggards.update(behind, Instant::now());
    }

    /// Returns whether replication to `replica` must be aborted so that the log can be purged. Returns `true` only once
    /// per stall.
    pub(crate) fn take_stalled(&self, replica: ReplicaId) -> bool {
        self.0.lock().laggards.take_stalled(replica)
    }

    /// Retains every log entry after `index` until [`PIN_RELEASE_DELAY`] after the returned guard is dropped.
    pub fn pin(self: &Arc<Self>, index: u64) -> PurgePin {
        let mut inner = self.0.lock();
        let id = inner.next_pin;
        inner.next_pin += 1;
        inner.pins.push((id, index, None));
        PurgePin { hold: self.clone(), id }
    }
}

/// Guard that retains the log entries needed by a snapshot transfer.
#[derive(Debug)]
pub struct PurgePin {
    hold: Arc<PurgeHold>,
    id: u64,
}

impl Drop for PurgePin {
    fn drop(&mut self) {
        let until = Instant::now() + PIN_RELEASE_DELAY;
        for (id, _, end) in &mut self.hold.0.lock().pins {
            if *id == self.id {
                *end = Some(until);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Builds a history of 1 MiB entries, indexed from 1 and spaced by `apart`. Also returns the time of the last
    /// entry.
    fn log(entries: u64, apart: Duration) -> (LagHistory, Instant) {
        let (mut history, mut now) = (LagHistory::default(), Instant::now());
        for index in 1..=entries {
            now += apart;
            history.record(index, MIB, now);
        }
        (history, now)
    }

    #[test]
    fn log_is_retained_for_lagging_replicas_within_limit() {
        let keep = LogRetention::default();
        let slow = Duration::from_secs(1);
        let (history, now) = log(200, slow);
        let upto = |others| limit(others, keep, &history, now);
        assert_eq!(upto(PeerProgress::None), None);
        assert_eq!(
            upto(PeerProgress::Behind(200)),
            Some(200),
            "nothing is retained when all replicas are up to date"
        );
        assert_eq!(upto(PeerProgress::Behind(40)), Some(40));
        let (history, now) = log(1_000, slow);
        let kept = 1_000 - limit(PeerProgress::Behind(40), keep, &history, now).expect("there are others");
        assert!((256..=300).contains(&kept), "too far behind: {kept} MiB are kept");
    }

    /// Under full load, the burst limit retains more than the base limit.
    #[test]
    fn burst_limit_covers_short_outage_under_load() {
        let keep = LogRetention::default();
        let (history, now) = log(1_000, Duration::from_millis(12));
        assert_eq!(limit(PeerProgress::Behind(40), keep, &history, now), Some(40));
        let (history, now) = log(10_000, Duration::from_millis(1));
        let kept = 10_000 - limit(PeerProgress::Behind(40), keep, &history, now).expect("there are others");
        assert!((2_048..=2_400).contains(&kept), "{kept} MiB are kept");
    }

    #[test]
    fn logs_share_the_free_disk_space() {
        let keep = LogRetention::default();
        assert_eq!(keep.within(1 << 40, 10), keep);
        let small = keep.within(4_000 * MIB, 10);
        assert_eq!((small.bytes, small.bytes_max), (100 * MIB, 100 * MIB));
        let full = keep.within(0, 10);
        let (history, now) = log(100, Duration::from_secs(1));
        assert!(
            limit(PeerProgress::Behind(40), full, &history, now) >= Some(100),
            "nothing is retained on a full disk"
        );
    }

    #[test]
    fn hints_report_the_slowest_follower() {
        let hold = PurgeHold::default();
        let id = ReplicaId::new;
        let hints = |id| {
            let hints = hold.hints_for(id);
            (hints.needed_after, hints.lag_bytes, hints.is_behind)
        };
        let progress = |matched, lacks_bytes| FollowerProgress {
            matched,
            lag_bytes: lacks_bytes,
            is_behind: lacks_bytes > 0,
        };
        let unknown = (Some(0), 0, false);
        assert_eq!(
            hints(id(2)),
            unknown,
            "a new leader does not know which replicas are behind"
        );
        let others = [(id(2), progress(90, 0)), (id(3), progress(40, 7 * MIB))];
        hold.set_followers(Some(others.into()));
        assert_eq!(hints(id(2)), (Some(40), 0, false));
        assert_eq!(hints(id(3)), (Some(40), 7 * MIB, true));
        hold.set_followers(None);
        assert_eq!(hints(id(2)), unknown);
    }

    #[test]
    fn snapshot_pin_holds_back_purge() {
        let hold = Arc::new(PurgeHold::default());
        assert_eq!(hold.limit(100), Some(100));
        hold.update(Some(80));
        assert_eq!(hold.limit(100), Some(80));
        let pin = hold.pin(50);
        let later = hold.pin(70);
        assert_eq!(hold.limit(100), Some(50));
        drop(pin);
        assert_eq!(hold.limit(100), Some(50), "the pin outlives its guard");
        drop(later);
        assert_eq!(hold.limit(30), Some(30));
    }
}
