//! How far a replica's log may be purged. This node no longer needs entries that `state/` holds durably. But a replica
//! that was away for a while is caught up far more cheaply from the log than by a snapshot, and one that is receiving a
//! snapshot needs every entry after it.
//!
//! Every replica keeps the entries that another one lacks, not only the leader, because the next leader must have them.
//! Followers learn from the leader's heartbeats which entries these are. While all replicas are up to date, nothing is
//! kept.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::lag_history::{LagHistory, LogLag};
use super::laggards::Laggards;
use crate::model::ReplicaId;

/// How much of its log a replica keeps for others that are behind. A replica that is further behind gets a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogKeep {
    /// This many bytes are kept for as long as they are needed …
    pub bytes: u64,
    /// … and up to this many of what was appended within `time`, for a short absence under full load.
    pub bytes_max: u64,
    pub time: Duration,
}

impl LogKeep {
    const TIME: Duration = Duration::from_secs(15);
    /// `bytes_max`, as a multiple of `bytes`.
    const BURST: u64 = 8;
    /// What a follower keeps if its leader does not report which replicas are behind, because its version is older.
    const UNREPORTED_BYTES: u64 = 4 << 20;
    /// The logs of all groups on a node together keep at most this fraction of the free space.
    const SPACE_SHARE: u64 = 4;

    /// Keeps `bytes`, and eight times as much of the last seconds.
    pub const fn of(bytes: u64) -> Self {
        Self {
            bytes,
            bytes_max: bytes.saturating_mul(Self::BURST),
            time: Self::TIME,
        }
    }

    /// The same, limited by this group's share of the free space.
    pub fn within(self, free: u64, groups: usize) -> Self {
        let share = free / Self::SPACE_SHARE / (groups.max(1) as u64);
        Self {
            bytes: self.bytes.min(share),
            bytes_max: self.bytes_max.min(share),
            ..self
        }
    }

    /// Whether a replica lacks more than is kept.
    fn is_exceeded_by(&self, lacks: LogLag) -> bool {
        lacks.bytes >= self.bytes_max || (lacks.bytes >= self.bytes && lacks.time >= self.time)
    }
}

impl Default for LogKeep {
    fn default() -> Self {
        Self::of(256 << 20)
    }
}

/// The state of the group's other replicas, as far as this replica knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Others {
    /// There are no others.
    None,
    /// The leader does not report how far the others are.
    Unknown,
    /// The replica that is furthest behind has everything up to this entry.
    Behind(u64),
}

/// The index up to which the other replicas allow a purge. `None`: there is no limit.
pub(super) fn limit(others: Others, keep: LogKeep, history: &LagHistory, now: Instant) -> Option<u64> {
    match others {
        Others::None => None,
        Others::Unknown => {
            let bytes = keep.bytes.min(LogKeep::UNREPORTED_BYTES);
            Some(history.newest_behind_which(|lacks| lacks.bytes >= bytes, now))
        }
        Others::Behind(index) => {
            let oldest = history.newest_behind_which(|lacks| keep.is_exceeded_by(lacks), now);
            Some(index.max(oldest))
        }
    }
}

/// After a snapshot transfer, the entries after it are kept for this long, until the replica is seen to follow.
const LINGER: Duration = Duration::from_secs(10);

/// The figures that a leader adds to each heartbeat.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaderNews {
    /// Some replica lacks entries after this one. `None`: the leader's version does not report it.
    pub needed_after: Option<u64>,
    /// The bytes of the log that the follower lacked.
    pub lacks_bytes: u64,
    /// The last committed entry.
    pub committed: Option<u64>,
    /// The follower does not count as up to date.
    pub is_behind: bool,
}

/// The state of another replica, from its leader's view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Standing {
    pub matched: u64,
    pub lacks_bytes: u64,
    pub is_behind: bool,
}

#[derive(Debug, Default)]
struct Inner {
    /// The last decision. `None`: no limit.
    limit: Option<u64>,
    /// Snapshots under way: entries after the index are needed; with an instant: until then.
    pins: Vec<(u64, u64, Option<Instant>)>,
    next_pin: u64,
    /// On a leader: the last entry that all others have, and the state of each.
    standing: Option<(u64, BTreeMap<ReplicaId, Standing>)>,
    /// On a follower: the figures in the leader's last heartbeat.
    leader_news: Option<LeaderNews>,
    laggards: Laggards,
}

/// The part of this replica's log that the other replicas still need.
#[derive(Debug, Default)]
pub struct PurgeHold(Mutex<Inner>);

impl PurgeHold {
    /// Sets the [limit] that was decided last.
    pub fn update(&self, limit: Option<u64>) {
        self.0.lock().limit = limit;
    }

    /// On a leader: sets the state of the other replicas. `None`: this replica does not lead.
    pub(super) fn set_standing(&self, others: Option<BTreeMap<ReplicaId, Standing>>) {
        self.0.lock().standing = others.map(|others| {
            let needed_after = others.values().map(|other| other.matched).min();
            (needed_after.unwrap_or(u64::MAX), others)
        });
    }

    /// The figures for the next heartbeat to a follower, except for the last committed entry. A new leader does not
    /// know yet which replicas are behind, so everything may be needed.
    pub fn news_for(&self, follower: ReplicaId) -> LeaderNews {
        let inner = self.0.lock();
        let (needed_after, others) = match &inner.standing {
            Some((needed_after, others)) => (*needed_after, Some(others)),
            None => (0, None),
        };
        let its_own = others.and_then(|others| others.get(&follower));
        LeaderNews {
            needed_after: Some(needed_after),
            lacks_bytes: its_own.map_or(0, |own| own.lacks_bytes),
            committed: None,
            is_behind: its_own.is_some_and(|own| own.is_behind),
        }
    }

    /// Records the figures of the leader's heartbeat.
    pub fn set_leader_news(&self, news: LeaderNews) {
        self.0.lock().leader_news = Some(news);
    }

    /// The figures in the leader's last heartbeat.
    pub fn leader_news(&self) -> Option<LeaderNews> {
        self.0.lock().leader_news
    }

    /// How far the log may be purged, given what is durable. `None`: not at all.
    pub fn limit(&self, durable: u64) -> Option<u64> {
        let mut inner = self.0.lock();
        let now = Instant::now();
        inner.pins.retain(|(_, _, until)| until.is_none_or(|u| u > now));
        let pinned = inner.pins.iter().map(|(_, index, _)| *index).min();
        let upto = [inner.limit, pinned].into_iter().flatten().fold(durable, u64::min);
        (upto > 0).then_some(upto)
    }

    /// Notes that the log, which ends with `last`, is to be purged up to here.
    pub(super) fn note_purge(&self, upto: u64, last: u64) {
        let inner = &mut *self.0.lock();
        let others = inner.standing.iter().flat_map(|(_, others)| others);
        let behind = others.filter(|(_, other)| other.matched < upto);
        let behind = behind.map(|(replica, other)| (*replica, last.saturating_sub(other.matched)));
        inner.laggards.note(behind, Instant::now());
    }

    /// Whether the stream of entries to this replica has to end, so that the log can be purged. True once.
    pub(super) fn take_given_up(&self, replica: ReplicaId) -> bool {
        self.0.lock().laggards.take_given_up(replica)
    }

    /// Keeps every entry after `index` as long as the pin lives, and a little longer.
    pub fn pin(self: &Arc<Self>, index: u64) -> PurgePin {
        let mut inner = self.0.lock();
        let id = inner.next_pin;
        inner.next_pin += 1;
        inner.pins.push((id, index, None));
        PurgePin { hold: self.clone(), id }
    }
}

/// Keeps the log entries that a snapshot under way needs.
#[derive(Debug)]
pub struct PurgePin {
    hold: Arc<PurgeHold>,
    id: u64,
}

impl Drop for PurgePin {
    fn drop(&mut self) {
        let until = Instant::now() + LINGER;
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

    /// A log of entries of 1 MiB each, from 1 on, `apart` from each other; and the time of the last one.
    fn log(entries: u64, apart: Duration) -> (LagHistory, Instant) {
        let (mut history, mut now) = (LagHistory::default(), Instant::now());
        for index in 1..=entries {
            now += apart;
            history.note(index, MIB, now);
        }
        (history, now)
    }

    /// The next leader must be able to catch up the replica that is behind: a follower keeps what the leader keeps.
    #[test]
    fn the_log_is_kept_for_those_behind_up_to_a_bound() {
        let keep = LogKeep::default();
        let slow = Duration::from_secs(1);
        let (history, now) = log(200, slow);
        let upto = |others| limit(others, keep, &history, now);
        assert_eq!(upto(Others::None), None);
        assert_eq!(
            upto(Others::Behind(200)),
            Some(200),
            "nothing is kept for those who have everything"
        );
        assert_eq!(upto(Others::Behind(40)), Some(40));
        let unreported = upto(Others::Unknown).expect("there are others");
        assert!(
            (190..=196).contains(&unreported),
            "the leader's version tells nothing: {unreported}"
        );
        let (history, now) = log(1_000, slow);
        let kept = 1_000 - limit(Others::Behind(40), keep, &history, now).expect("there are others");
        assert!((256..=300).contains(&kept), "too far behind: {kept} MiB are kept");
    }

    /// During a full load, the last few seconds are more than is kept for an hour.
    #[test]
    fn a_short_absence_is_borne_under_any_load() {
        let keep = LogKeep::default();
        let (history, now) = log(1_000, Duration::from_millis(12));
        assert_eq!(limit(Others::Behind(40), keep, &history, now), Some(40));
        let (history, now) = log(10_000, Duration::from_millis(1));
        let kept = 10_000 - limit(Others::Behind(40), keep, &history, now).expect("there are others");
        assert!((2_048..=2_400).contains(&kept), "{kept} MiB are kept");
    }

    #[test]
    fn the_logs_of_a_node_share_its_free_space() {
        let keep = LogKeep::default();
        assert_eq!(keep.within(1 << 40, 10), keep);
        let small = keep.within(4_000 * MIB, 10);
        assert_eq!((small.bytes, small.bytes_max), (100 * MIB, 100 * MIB));
        let full = keep.within(0, 10);
        let (history, now) = log(100, Duration::from_secs(1));
        assert!(
            limit(Others::Behind(40), full, &history, now) >= Some(100),
            "a full disk keeps nothing"
        );
    }

    #[test]
    fn followers_learn_what_the_one_furthest_behind_lacks() {
        let hold = PurgeHold::default();
        let id = ReplicaId::new;
        let news = |id| {
            let news = hold.news_for(id);
            (news.needed_after, news.lacks_bytes, news.is_behind)
        };
        let standing = |matched, lacks_bytes| Standing {
            matched,
            lacks_bytes,
            is_behind: lacks_bytes > 0,
        };
        let unknown = (Some(0), 0, false);
        assert_eq!(news(id(2)), unknown, "a new leader does not know who is behind");
        let others = [(id(2), standing(90, 0)), (id(3), standing(40, 7 * MIB))];
        hold.set_standing(Some(others.into()));
        assert_eq!(news(id(2)), (Some(40), 0, false));
        assert_eq!(news(id(3)), (Some(40), 7 * MIB, true));
        hold.set_standing(None);
        assert_eq!(news(id(2)), unknown);
    }

    #[test]
    fn a_snapshot_transfer_holds_back_the_purge() {
        let hold = Arc::new(PurgeHold::default());
        assert_eq!(hold.limit(100), Some(100));
        hold.update(Some(80));
        assert_eq!(hold.limit(100), Some(80));
        let pin = hold.pin(50);
        let later = hold.pin(70);
        assert_eq!(hold.limit(100), Some(50));
        drop(pin);
        assert_eq!(hold.limit(100), Some(50), "until the replica is seen to follow");
        drop(later);
        assert_eq!(hold.limit(30), Some(30));
    }
}
