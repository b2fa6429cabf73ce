//! The snapshots that are pinned on this node, and the limits on their number, idle time and disk space.
//!
//! Retention continues during an export, but the node reclaims no space. Snapshots may use up half of the free space above
//! `storage.min_free`, or a quarter of the free space if there was less. Beyond that, and if messages have been deleted,
//! the node releases all snapshots and briefly takes no new one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::storage::Space;

/// Maximum number of snapshots. Each occupies a thread of the blocking pool.
const SNAPSHOTS_MAX: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The idle time after which a snapshot is replaced by a new one if the node has reached its limit.
const EVICTION_IDLE_TIME: Duration = Duration::from_secs(30);
/// Maximum time for which snapshots delay reclamation while free space is low.
const LOW_SPACE_TIME_LIMIT: Duration = Duration::from_secs(30);
/// Time without snapshots that the store needs to reclaim space.
const RECLAIM_TIME: Duration = Duration::from_secs(30);

/// A sample of the store's state.
#[derive(Debug, Clone, Copy)]
pub(super) struct Disk {
    pub space: Space,
    pub deleting_writes: u64,
    pub has_pending_trims: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PinError {
    #[error("the node has reached its limit of {SNAPSHOTS_MAX} concurrent shard exports")]
    TooMany,
    #[error("the node has paused backups to reclaim disk space")]
    Reclaiming,
}

/// A time in which snapshots follow each other too closely for space to be reclaimed. The limit on disk space applies to
/// the whole period.
struct Period {
    started: Instant,
    last_pinned: Instant,
    disk: Disk,
}

impl Period {
    fn uses_too_much_space(&self, disk: Disk, now: Instant) -> bool {
        let Space { free, needed, .. } = self.disk.space;
        let allowance = if free > needed { (free - needed) / 2 } else { free / 4 };
        let holds_garbage = disk.has_pending_trims || disk.deleting_writes != self.disk.deleting_writes;
        let delays_recovery = disk.space.low && now.duration_since(self.started) >= LOW_SPACE_TIME_LIMIT;
        holds_garbage && (delays_recovery || disk.space.free < free - allowance)
    }
}

pub(super) struct Pins<T> {
    /// Each snapshot with the time of its last use, by ID.
    snapshots: BTreeMap<u64, (T, Instant)>,
    period: Option<Period>,
    paused_until: Option<Instant>,
}

impl<T: Clone> Pins<T> {
    pub fn new() -> Self {
        Self {
            snapshots: BTreeMap::new(),
            period: None,
            paused_until: None,
        }
    }

    pub fn insert(&mut self, id: u64, disk: Disk, now: Instant, pin: impl FnOnce() -> T) -> Result<(), PinError> {
        if self.paused_until.is_some_and(|until| now < until) {
            return Err(PinError::Reclaiming);
        }
        if self.snapshots.len() >= SNAPSHOTS_MAX {
            self.release_idle(EVICTION_IDLE_TIME, now);
        }
        if self.snapshots.len() >= SNAPSHOTS_MAX {
            return Err(PinError::TooMany);
        }
        self.period
            .take_if(|period| now.duration_since(period.last_pinned) >= RECLAIM_TIME);
        self.period.get_or_insert(Period {
            started: now,
            last_pinned: now,
            disk,
        });
        self.snapshots.insert(id, (pin(), now));
        Ok(())
    }

    /// Returns a snapshot, and restarts its idle time.
    pub fn touch(&mut self, id: u64, now: Instant) -> Option<T> {
        let (snapshot, used) = self.snapshots.get_mut(&id)?;
        *used = now;
        Some(snapshot.clone())
    }

    pub fn release(&mut self, id: u64) {
        self.snapshots.remove(&id);
    }

    fn release_idle(&mut self, timeout: Duration, now: Instant) {
        self.snapshots
            .retain(|_, (_, used)| now.duration_since(*used) < timeout);
    }

    /// Enforces the limits. Returns whether the snapshot `id` is still pinned.
    pub fn check(&mut self, id: u64, disk: Disk, now: Instant) -> bool {
        self.release_idle(IDLE_TIMEOUT, now);
        if self.snapshots.contains_key(&id)
            && let Some(period) = &mut self.period
        {
            period.last_pinned = now;
            if period.uses_too_much_space(disk, now) {
                tracing::warn!(
                    free = disk.space.free,
                    "releasing the snapshots of backups to reclaim disk space"
                );
                self.snapshots.clear();
                self.paused_until = Some(now + RECLAIM_TIME);
            }
        }
        self.snapshots.contains_key(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(free: u64, deleting_writes: u64) -> Disk {
        let space = Space {
            free,
            needed: 100,
            low: free < 100,
            ..Space::default()
        };
        Disk {
            space,
            deleting_writes,
            has_pending_trims: false,
        }
    }

    #[test]
    fn consecutive_snapshots_share_half_of_the_available_space() {
        let (mut pins, now) = (Pins::new(), Instant::now());
        assert_eq!(pins.insert(1, disk(1_100, 0), now, || ()), Ok(()));
        pins.release(1);
        assert_eq!(pins.insert(2, disk(700, 0), now, || ()), Ok(()));
        assert!(pins.check(2, disk(500, 0), now), "a release would free nothing");
        assert!(pins.check(2, disk(600, 1), now));
        assert!(!pins.check(2, disk(599, 1), now));
        assert_eq!(pins.insert(3, disk(599, 1), now, || ()), Err(PinError::Reclaiming));
        assert_eq!(pins.insert(3, disk(599, 1), now + RECLAIM_TIME, || ()), Ok(()));
        assert!(pins.check(3, disk(590, 2), now + RECLAIM_TIME));
    }

    #[test]
    fn full_disk_can_be_backed_up_and_purged() {
        let (mut pins, now) = (Pins::new(), Instant::now());
        assert_eq!(pins.insert(1, disk(90, 0), now, || ()), Ok(()));
        assert!(pins.check(1, disk(90, 0), now + LOW_SPACE_TIME_LIMIT));
        assert!(!pins.check(1, disk(90, 1), now + LOW_SPACE_TIME_LIMIT));
    }

    #[test]
    fn idle_snapshots_are_released() {
        let (mut pins, now, disk) = (Pins::new(), Instant::now(), disk(1_000, 0));
        for id in 0..SNAPSHOTS_MAX as u64 {
            assert_eq!(pins.insert(id, disk, now, || ()), Ok(()));
        }
        assert_eq!(pins.insert(100, disk, now, || ()), Err(PinError::TooMany));
        let later = now + EVICTION_IDLE_TIME;
        assert!(pins.touch(0, later).is_some());
        assert_eq!(pins.insert(100, disk, later, || ()), Ok(()));
        assert!(pins.touch(1, later).is_none());
        assert!(pins.check(0, disk, now + IDLE_TIMEOUT));
        assert!(!pins.check(0, disk, later + IDLE_TIMEOUT));
    }
}
