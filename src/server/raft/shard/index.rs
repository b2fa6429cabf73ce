//! Node-wide indexes over the shards, so that periodic tasks do not visit idle shards.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Positions, ShardDirectory, ShardHandle};
use crate::EntryObserver;
use crate::model::{GroupId, ShardId, TimeUs};

#[derive(Debug, Default)]
pub(super) struct ShardIndex {
    /// The earliest expiry deadline of each shard that has one.
    deadlines: Mutex<BTreeSet<(TimeUs, ShardId)>>,
    /// The shards that may have cached batches.
    cached: Mutex<BTreeSet<ShardId>>,
    with_consumers: Mutex<BTreeSet<ShardId>>,
    with_advisories: Mutex<BTreeSet<ShardId>>,
    advisories_queued: Notify,
    observer: OnceLock<Weak<dyn EntryObserver>>,
    by_group: Mutex<BTreeSet<(GroupId, ShardId)>>,
    bytes: AtomicU64,
    layout_version: AtomicU64,
}

impl ShardIndex {
    pub fn layout_changed(&self) {
        self.layout_version.fetch_add(1, Ordering::AcqRel);
    }
}

/// The indexed values of one shard. A handle has an entry only while it is in the directory.
#[derive(Debug)]
pub(super) struct IndexEntry {
    index: Arc<ShardIndex>,
    shard: ShardId,
    group: GroupId,
    deadline: Option<TimeUs>,
    bytes: u64,
}

impl IndexEntry {
    pub fn new(index: Arc<ShardIndex>, shard: ShardId, group: GroupId) -> Self {
        index.by_group.lock().insert((group, shard));
        Self {
            index,
            shard,
            group,
            deadline: None,
            bytes: 0,
        }
    }

    pub fn update(&mut self, at: &Positions) {
        let deadlines = [at.due.messages, at.due.timed, at.due.ids, at.due.producers];
        let deadline = deadlines.into_iter().flatten().min();
        if deadline != self.deadline {
            let mut deadlines = self.index.deadlines.lock();
            if let Some(previous) = self.deadline {
                deadlines.remove(&(previous, self.shard));
            }
            deadlines.extend(deadline.map(|deadline| (deadline, self.shard)));
        }
        self.index
            .bytes
            .fetch_add(at.local_bytes().wrapping_sub(self.bytes), Ordering::Relaxed);
        (self.deadline, self.bytes) = (deadline, at.local_bytes());
    }
}

impl Drop for IndexEntry {
    fn drop(&mut self) {
        self.update(&Positions::initial());
        self.index.with_consumers.lock().remove(&self.shard);
        self.index.with_advisories.lock().remove(&self.shard);
        self.index.by_group.lock().remove(&(self.group, self.shard));
        self.index.layout_changed();
    }
}

impl ShardHandle {
    pub(super) fn layout_changed(&self) {
        if let Some(entry) = &mut *self.index_entry.lock() {
            let mut by_group = entry.index.by_group.lock();
            by_group.remove(&(entry.group, self.shard));
            entry.group = self.group();
            by_group.insert((entry.group, self.shard));
            entry.index.layout_changed();
        }
    }

    /// Records whether the shard has consumers or awaits them.
    pub(super) fn index_consumers(&self, has_consumers: bool) {
        if let Some(entry) = &*self.index_entry.lock() {
            let mut shards = entry.index.with_consumers.lock();
            if has_consumers {
                shards.insert(self.shard);
            } else {
                shards.remove(&self.shard);
            }
        }
    }

    /// Records whether the shard has queued advisories.
    pub(super) fn index_advisories(&self, has_advisories: bool) {
        if let Some(entry) = &*self.index_entry.lock() {
            let mut shards = entry.index.with_advisories.lock();
            if !has_advisories {
                shards.remove(&self.shard);
            } else if shards.insert(self.shard) {
                entry.index.advisories_queued.notify_one();
            }
        }
    }

    /// Includes the shard in the next sweep of the caches.
    pub(super) fn schedule_sweep(&self) {
        if let Some(entry) = &*self.index_entry.lock() {
            entry.index.cached.lock().insert(self.shard);
        }
    }
}

impl ShardDirectory {
    /// Returns the shards with an expiry deadline at or before `now`, earliest first.
    pub fn due(&self, now: TimeUs) -> Vec<Arc<ShardHandle>> {
        let last = (now, ShardId::new(u64::MAX));
        let due: Vec<_> = self.index.deadlines.lock().range(..=last).copied().collect();
        due.into_iter().filter_map(|(_, shard)| self.get(shard)).collect()
    }

    /// Returns the shards that have consumers or await them.
    pub fn with_consumers(&self) -> Vec<Arc<ShardHandle>> {
        let shards: Vec<_> = self.index.with_consumers.lock().iter().copied().collect();
        shards.into_iter().filter_map(|shard| self.get(shard)).collect()
    }

    /// Returns the shards that have queued advisories, in ID order.
    pub fn with_advisories(&self) -> Vec<ShardId> {
        self.index.with_advisories.lock().iter().copied().collect()
    }

    /// Waits until a shard has joined [`with_advisories`](Self::with_advisories). Only one task may wait.
    pub async fn advisories_queued(&self) {
        self.index.advisories_queued.notified().await;
    }

    /// Sets the node's observer. Later calls have no effect.
    pub fn set_observer(&self, observer: Weak<dyn EntryObserver>) {
        self.index.observer.get_or_init(|| observer);
    }

    pub(crate) fn observer(&self) -> Option<Arc<dyn EntryObserver>> {
        self.index.observer.get()?.upgrade()
    }

    /// Returns the shards that a group owns, in ID order.
    pub fn of_group(&self, group: GroupId) -> Vec<Arc<ShardHandle>> {
        let range = (group, ShardId::new(0))..=(group, ShardId::new(u64::MAX));
        let shards: Vec<_> = self.index.by_group.lock().range(range).copied().collect();
        let handles = shards.into_iter().filter_map(|(_, shard)| self.get(shard));
        handles.filter(|handle| handle.group() == group).collect()
    }

    /// Returns the stored size of the retained messages of all shards.
    pub fn bytes(&self) -> u64 {
        self.index.bytes.load(Ordering::Relaxed)
    }

    /// Returns a number that increases after a shard is added, removed, sealed, unsealed or moved.
    pub fn layout_version(&self) -> u64 {
        self.index.layout_version.load(Ordering::Acquire)
    }

    /// Frees the cached batches of the shards that have stored none since the previous call.
    pub(crate) fn sweep_recent(&self) {
        let cached = std::mem::take(&mut *self.index.cached.lock());
        for shard in cached.into_iter().filter_map(|shard| self.get(shard)) {
            shard.sweep_recent();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::RecentBudget;

    #[test]
    fn group_index_follows_moves_and_removals() {
        let (directory, budget) = (ShardDirectory::default(), RecentBudget::new(0));
        let (shard, groups) = (ShardId::new(1), [7, 8].map(GroupId::new));
        for (owner, counts) in groups.into_iter().zip([[1, 0], [0, 1]]) {
            directory.handle(shard, (owner, None), &budget, Positions::initial());
            assert_eq!(groups.map(|group| directory.of_group(group).len()), counts);
        }
        directory.detach(shard, groups[1]);
        assert!(directory.index.by_group.lock().is_empty());
    }

    #[test]
    fn index_follows_the_live_handle() {
        let (directory, budget) = (ShardDirectory::default(), RecentBudget::new(0));
        let (shard, group) = (ShardId::new(1), GroupId::new(7));
        let positions = |deadline, bytes| {
            let mut at = Positions::initial();
            (at.due.ids, at.bytes) = (Some(TimeUs::new(deadline)), bytes);
            at
        };
        let add = || directory.handle(shard, (group, None), &budget, positions(10, 500));
        let state = |now| (directory.due(TimeUs::new(now)).len(), directory.bytes());
        let first = add();
        assert_eq!((state(9), state(10)), ((0, 500), (1, 500)));

        let version = directory.layout_version();
        add().publish(positions(20, 300));
        assert_eq!((state(19), state(20)), ((0, 300), (1, 300)));
        assert_eq!(directory.layout_version(), version);
        first.mark_sealed(GroupId::new(8));
        assert!(directory.layout_version() > version);

        // A reader can keep a handle that a snapshot has replaced.
        directory.begin_install(shard, group);
        assert_eq!(state(20), (0, 0));
        add().publish(positions(20, 300));
        drop(first);
        assert_eq!(state(20), (1, 300));
    }
}
