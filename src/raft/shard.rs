//! What a replica publishes about a shard to the layers above: positions, figures and the most recent batches. Only
//! apply writes it.

use std::collections::{HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;

use super::coming::Coming;
use super::consumer_statuses::ConsumerStatuses;
use super::subscriptions::Subscriptions;
use crate::machine::{ConsumerStatus, Due, Epochs, ShardMachine};
use crate::model::{GroupId, Revision, Sequence, ShardId, StoredBatch, Term, TimeUs};
use crate::wire::internal::SourceStamp;

/// The state of a shard as of the last applied entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Positions {
    /// First retained sequence, inclusive. Advanced by trims.
    pub floor: Sequence,
    /// Next sequence to be written. Advanced by publishes.
    pub tail: Sequence,
    /// Term of the last applied entry that touched the shard.
    pub term: Term,
    /// Retained messages.
    pub messages: u64,
    /// Their stored size.
    pub bytes: u64,
    /// Append time of the oldest retained message.
    pub first_time: Option<TimeUs>,
    /// Append time of the newest message, retained or not.
    pub last_time: Option<TimeUs>,
    /// Revision of the config in force.
    pub revision: Revision,
    /// When an expire entry would next remove something.
    pub due: Due,
    /// The stream is removed, but may be restored: nothing is written, and no linearizable read is served.
    pub closed: bool,
    /// Age limit of its messages, in microseconds.
    pub max_age_us: Option<u64>,
    /// How long message ids and producers are remembered.
    pub duplicate_window_us: u64,
    pub producer_idle_us: u64,
    /// The shard was removed: nothing may be read or written any more.
    pub removed: bool,
    /// The value of [`gone`](Self::gone) when messages above the floor were last deleted, or a later one. A read that
    /// was made at this value or later misses none of the deletions.
    pub last_deletion: u64,
    /// The number of remembered message ids.
    pub ids: u64,
    /// How many message ids were purged: other clusters' copies have to forget them as well.
    pub ids_purged: u64,
    /// Messages may wait there for their time.
    pub has_schedules: bool,
}

impl Positions {
    /// The state of a shard before its first entry.
    pub const fn initial() -> Self {
        Self {
            floor: Sequence::FIRST,
            tail: Sequence::FIRST,
            term: Term::new(0),
            messages: 0,
            bytes: 0,
            first_time: None,
            last_time: None,
            revision: Revision::new(0),
            due: Due::NEVER,
            closed: false,
            max_age_us: None,
            duplicate_window_us: 0,
            producer_idle_us: 0,
            removed: false,
            last_deletion: 0,
            ids: 0,
            ids_purged: 0,
            has_schedules: false,
        }
    }

    /// The state after an entry of this term, on the assumption that it deleted messages.
    pub(super) fn of(machine: &ShardMachine, term: Term) -> Self {
        let positions = Self {
            floor: machine.floor(),
            tail: machine.tail(),
            term,
            messages: machine.messages(),
            bytes: machine.bytes(),
            first_time: machine.first_time(),
            last_time: machine.last_time(),
            revision: machine.revision(),
            due: machine.due(),
            max_age_us: machine.config().limits.unwrap_or_default().max_age_us,
            duplicate_window_us: machine.config().duplicate_window_us,
            producer_idle_us: machine.config().producer_idle_us,
            closed: machine.is_closed(),
            removed: false,
            last_deletion: 0,
            ids: machine.ids() as u64,
            ids_purged: machine.ids_purged(),
            has_schedules: machine.has_schedules(),
        };
        Self {
            last_deletion: positions.gone(),
            ..positions
        }
    }

    /// The number of messages that were trimmed or deleted so far. It never decreases, and is the same in all replicas
    /// that have applied the same entries.
    pub fn gone(&self) -> u64 {
        self.tail.since(Sequence::FIRST).saturating_sub(self.messages)
    }
}

/// The memory budget for the recent batches of all shards of a node.
#[derive(Debug)]
pub struct RecentBudget {
    used: AtomicUsize,
    limit: usize,
}

impl RecentBudget {
    /// A budget of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            used: AtomicUsize::new(0),
            limit,
        })
    }

    /// Bytes in use.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// The newest batches of a shard: consecutive, ending at the tail.
#[derive(Debug, Default)]
struct Recent {
    batches: VecDeque<StoredBatch>,
    bytes: usize,
    /// Set by each push, cleared by the sweep: a shard without a push between two sweeps releases its memory.
    fresh: bool,
}

/// The group of a shard whose replica has left this node. No real group has this id.
const NOWHERE: GroupId = GroupId::new(u64::MAX);

/// The public handle of a shard on this node.
#[derive(Debug)]
pub struct ShardHandle {
    pub shard: ShardId,
    /// The group whose replica here applies to the shard. Changes when another group adopts it.
    group: AtomicU64,
    /// The group that the shard came from; 0: none.
    former: AtomicU64,
    /// The group that will adopt the sealed shard; 0: it is not sealed.
    target: AtomicU64,
    /// The last move that the catalog is known to have given up; 0: none.
    given_up: AtomicU64,
    positions: watch::Sender<Positions>,
    /// Of every message below the published tail.
    epochs: Mutex<Epochs>,
    consumers: RwLock<ConsumerStatuses>,
    /// How far other streams were gathered into this one, at the published tail or before.
    gathered: Mutex<Arc<[SourceStamp]>>,
    recent: Mutex<Recent>,
    budget: Arc<RecentBudget>,
    /// What this node publishes to it as its leader.
    pub coming: Arc<Coming>,
    pub subscriptions: Arc<Subscriptions>,
}

impl ShardHandle {
    pub fn new(shard: ShardId, group: GroupId, budget: Arc<RecentBudget>) -> Arc<Self> {
        Arc::new(Self {
            shard,
            group: AtomicU64::new(group.get()),
            former: AtomicU64::new(0),
            target: AtomicU64::new(0),
            given_up: AtomicU64::new(0),
            positions: watch::Sender::new(Positions::initial()),
            epochs: Mutex::default(),
            consumers: RwLock::default(),
            gathered: Mutex::new(Arc::default()),
            recent: Mutex::default(),
            budget,
            coming: Arc::default(),
            subscriptions: Arc::default(),
        })
    }

    /// The group that owns the shard, as far as its replicas here have applied.
    pub fn group(&self) -> GroupId {
        GroupId::new(self.group.load(Ordering::Acquire))
    }

    /// Whether the shard went from this group to its current one.
    pub fn came_from(&self, group: GroupId) -> bool {
        let owner = self.group();
        self.former.load(Ordering::Acquire) == group.get() && owner != group && owner != NOWHERE
    }

    /// The group that will adopt the shard, if it is sealed here and not adopted yet.
    pub fn target(&self) -> Option<GroupId> {
        Some(self.target.load(Ordering::Acquire))
            .filter(|id| *id != 0)
            .map(GroupId::new)
    }

    /// The catalog has given its moves up to this one up: no replica has adopted the shard for them, or ever will.
    pub fn give_up(&self, move_id: u64) {
        self.given_up.fetch_max(move_id, Ordering::AcqRel);
    }

    pub(super) fn stays(&self, move_id: u64) -> bool {
        move_id <= self.given_up.load(Ordering::Acquire)
    }

    /// Marks the shard as sealed for another group.
    pub(super) fn leave_to(&self, target: GroupId) {
        self.target.store(target.get(), Ordering::Release);
    }

    /// Assigns the shard to this group's replica here, sealed for `target` or not sealed. Its readers continue.
    ///
    /// The target is written last: a reader that finds no target then finds the current group, not the former one.
    pub(super) fn hand_over(&self, to: GroupId, target: Option<GroupId>) {
        let from = self.group.swap(to.get(), Ordering::AcqRel);
        if from != to.get() {
            self.former.store(from, Ordering::Release);
        }
        self.target.store(target.map_or(0, GroupId::get), Ordering::Release);
    }

    /// The group responsible for the shard, if it is not `asked`: the one that adopted it, or is going to.
    pub fn went_on_from(&self, asked: GroupId) -> Option<GroupId> {
        let target = self.target();
        let owner = self.group();
        target.or(Some(owner)).filter(|next| *next != asked)
    }

    /// The replica's data of this shard is gone from this node: no replica writes to this handle any more, even if the
    /// group gets another one here. Readers look elsewhere.
    pub(super) fn abandon(&self) {
        self.hand_over(NOWHERE, None);
        self.clear_recent();
        self.nudge();
    }

    /// Wakes the waiting readers although nothing has changed, because the shard's replica has left this node.
    pub(super) fn nudge(&self) {
        self.positions.send_modify(|_| ());
    }

    /// The state as of the last applied entry.
    pub fn positions(&self) -> Positions {
        *self.positions.borrow()
    }

    /// Wakes when an apply has changed them.
    pub fn watch(&self) -> watch::Receiver<Positions> {
        self.positions.subscribe()
    }

    /// The epochs of all messages below the tail that is returned with them.
    pub fn epochs(&self) -> (Epochs, Sequence) {
        // The tail first: epochs are published before it.
        let tail = self.positions().tail;
        (self.epochs.lock().clone(), tail)
    }

    /// How far other streams were gathered into this one. Everything up to there is below the tail that is published now.
    pub fn gathered(&self) -> Arc<[SourceStamp]> {
        self.gathered.lock().clone()
    }

    /// The same, with a tail below which all of that is.
    pub fn gathered_below(&self) -> (Arc<[SourceStamp]>, Sequence) {
        let gathered = self.gathered();
        (gathered, self.positions().tail)
    }

    /// For apply only: called after the positions are published.
    pub(super) fn publish_gathered(&self, machine: &ShardMachine) {
        if machine.has_gathered() {
            *self.gathered.lock() = machine.gathered().into();
        }
    }

    /// For apply only: called before the positions are published.
    pub(super) fn publish_epochs(&self, epochs: &Epochs) {
        let mut known = self.epochs.lock();
        if *known != *epochs {
            known.clone_from(epochs);
        }
    }

    /// For apply only: called after the write to `state/`, before the answers.
    pub(super) fn publish(&self, positions: Positions) {
        self.subscriptions.advance(positions.tail, || {
            self.positions
                .send_if_modified(|known| std::mem::replace(known, positions) != positions);
        });
    }

    /// A consumer, as of the last applied entry.
    pub fn consumer(&self, id: u64) -> Option<Arc<ConsumerStatus>> {
        self.consumers.read().get(id)
    }

    /// Up to `max` consumers in name order, starting at `from`.
    pub fn consumers_by_name(&self, from: Bound<&str>, max: usize) -> Vec<Arc<ConsumerStatus>> {
        self.consumers.read().by_name(from, max)
    }

    /// All consumers, by id.
    pub fn consumers(&self) -> Vec<Arc<ConsumerStatus>> {
        self.consumers.read().all()
    }

    /// For apply only.
    pub(super) fn publish_consumers(&self, machine: &ShardMachine, changed: &[u64]) {
        if changed.is_empty() {
            return;
        }
        self.consumers.write().update(machine, changed);
    }

    /// For apply only.
    pub(super) fn publish_all_consumers(&self, machine: &ShardMachine) {
        *self.consumers.write() = ConsumerStatuses::of(machine);
    }

    /// For apply only: adds a batch that was just written.
    pub(super) fn push_recent(&self, batch: StoredBatch) {
        self.subscriptions.record(&batch);
        let mut recent = self.recent.lock();
        if recent.batches.back().is_some_and(|b| b.end() != batch.base) {
            self.clear_locked(&mut recent);
        }
        let size = batch.batch.len() + 128;
        recent.bytes += size;
        recent.fresh = true;
        recent.batches.push_back(batch);
        self.budget.used.fetch_add(size, Ordering::Relaxed);
        while self.budget.used() > self.budget.limit {
            let Some(front) = recent.batches.pop_front() else { break };
            let size = front.batch.len() + 128;
            recent.bytes -= size;
            self.budget.used.fetch_sub(size, Ordering::Relaxed);
        }
    }

    fn clear_locked(&self, recent: &mut Recent) {
        self.budget.used.fetch_sub(recent.bytes, Ordering::Relaxed);
        recent.bytes = 0;
        recent.batches.clear();
    }

    /// For apply only: drops all recent batches, for example when deletions have changed what a batch delivers.
    pub(super) fn clear_recent(&self) {
        self.clear_locked(&mut self.recent.lock());
    }

    /// Called regularly: a shard without new batches since the last call releases its memory for the others.
    pub(super) fn sweep_recent(&self) {
        let mut recent = self.recent.lock();
        if !std::mem::take(&mut recent.fresh) {
            self.clear_locked(&mut recent);
        }
    }

    /// Recent batches, starting with the one that holds `from`, up to about `bytes_max`; `None` if that one is no
    /// longer in memory.
    pub fn recent_from(&self, from: Sequence, bytes_max: usize) -> Option<Vec<StoredBatch>> {
        let recent = self.recent.lock();
        if recent.batches.front().is_none_or(|b| b.base > from) {
            return None;
        }
        let start = recent.batches.partition_point(|b| b.end() <= from);
        let mut out = Vec::new();
        let mut bytes = 0;
        for batch in recent.batches.iter().skip(start) {
            if !out.is_empty() && bytes + batch.batch.len() > bytes_max {
                break;
            }
            bytes += batch.batch.len();
            out.push(batch.clone());
        }
        (!out.is_empty()).then_some(out)
    }
}

impl Drop for ShardHandle {
    fn drop(&mut self) {
        self.clear_locked(&mut self.recent.lock());
    }
}

/// The number of locks that all shards share.
const APPLYING: usize = 1_024;

/// Every shard that has a replica on this node. Each has one handle, whichever groups' replicas have owned it.
#[derive(Debug)]
pub struct ShardDirectory {
    shards: RwLock<HashMap<ShardId, Arc<ShardHandle>>>,
    /// Held by a replica while it changes a shard: two groups never change one at the same time.
    applying: Box<[Mutex<()>]>,
    /// Shards that a group's replica here is taking over from a snapshot: they are hidden meanwhile.
    arriving: Mutex<HashMap<ShardId, GroupId>>,
}

impl Default for ShardDirectory {
    fn default() -> Self {
        Self {
            shards: RwLock::default(),
            applying: std::iter::repeat_with(Mutex::default).take(APPLYING).collect(),
            arriving: Mutex::default(),
        }
    }
}

impl ShardDirectory {
    pub fn get(&self, shard: ShardId) -> Option<Arc<ShardHandle>> {
        self.shards.read().get(&shard).cloned()
    }

    pub fn all(&self) -> Vec<Arc<ShardHandle>> {
        self.shards.read().values().cloned().collect()
    }

    /// Until the guard is dropped, no other group's replica changes the shard or its published state.
    pub(crate) fn applying(&self, shard: ShardId) -> MutexGuard<'_, ()> {
        self.applying[shard.get() as usize % APPLYING].lock()
    }

    /// Whether an entry may be between its write to `state/` and the publication of its positions.
    pub fn is_applying(&self, shard: ShardId) -> bool {
        self.applying[shard.get() as usize % APPLYING].is_locked()
    }

    /// Blocks until the shard's positions include whatever has been read of it from `state/`.
    pub fn wait_for_apply(&self, shard: ShardId) {
        drop(self.applying(shard));
    }

    /// The shard's handle, which belongs to this group from now on. To be called while the [lock](Self::applying) is
    /// held. A handle of another group's replica here is taken over, so that readers of the shard continue.
    pub(super) fn handle(
        &self,
        shard: ShardId,
        (group, target): (GroupId, Option<GroupId>),
        budget: &Arc<RecentBudget>,
        positions: Positions,
    ) -> Arc<ShardHandle> {
        if let Some(handle) = self.get(shard) {
            handle.hand_over(group, target);
            return handle;
        }
        let handle = ShardHandle::new(shard, group, budget.clone());
        handle.hand_over(group, target);
        handle.publish(positions);
        self.shards.write().insert(shard, handle.clone());
        handle
    }

    pub(super) fn remove(&self, shard: ShardId) {
        self.shards.write().remove(&shard);
    }

    /// Hides a shard whose data here is about to be replaced by a snapshot for this group's replica. To be called while
    /// the lock is held. Readers must not take data that is missing meanwhile for deleted: they look elsewhere.
    pub(super) fn begin_arrival(&self, shard: ShardId, group: GroupId) {
        self.arriving.lock().insert(shard, group);
        self.take_away(shard, |_| true);
    }

    /// Ends the hiding of this group's shards: everything in the snapshot is published.
    pub(super) fn end_arrivals(&self, group: GroupId) {
        self.arriving.lock().retain(|_, to| *to != group);
    }

    /// The group whose replica here owns the shard, or is taking it over.
    pub(super) fn owner(&self, shard: ShardId) -> Option<GroupId> {
        let arriving = || self.arriving.lock().get(&shard).copied();
        self.get(shard).map(|handle| handle.group()).or_else(arriving)
    }

    /// Hides a shard whose data was removed from this group's replica here.
    pub(super) fn abandon(&self, shard: ShardId, group: GroupId) {
        let _applying = self.applying(shard);
        self.take_away(shard, |owner| owner == group);
    }

    /// Hides the shard here if its current group matches `whose`. To be called while the lock is held.
    fn take_away(&self, shard: ShardId, whose: impl FnOnce(GroupId) -> bool) {
        if let Some(handle) = self.get(shard).filter(|handle| whose(handle.group())) {
            self.remove(shard);
            handle.abandon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn batch(base: u64, count: u32, size: usize) -> StoredBatch {
        StoredBatch {
            base: Sequence::new(base),
            append_time: TimeUs::new(base),
            term: Term::new(1),
            record_count: count,
            rejected: vec![],
            batch: Bytes::from(vec![0; size]),
            producer: None,
        }
    }

    #[test]
    fn recent_batches_are_bounded_and_found_by_sequence() {
        let budget = RecentBudget::new(3_000);
        let shard = ShardHandle::new(ShardId::new(1), GroupId::new(2), budget.clone());
        for n in 0..10 {
            shard.push_recent(batch(1 + n * 10, 10, 872));
        }
        assert_eq!(budget.used(), 3_000);
        assert!(shard.recent_from(Sequence::new(1), 1 << 20).is_none());
        let found = shard.recent_from(Sequence::new(95), 1 << 20).expect("newest batch");
        assert_eq!(found[0].base, Sequence::new(91));
        let found = shard.recent_from(Sequence::new(71), 1_000).expect("oldest kept batch");
        assert_eq!((found[0].base, found.len()), (Sequence::new(71), 1));
        assert!(shard.recent_from(Sequence::new(101), 1 << 20).is_none());
        shard.sweep_recent();
        assert!(shard.recent_from(Sequence::new(95), 1 << 20).is_some());
        shard.sweep_recent();
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_gap_forgets_what_was_before() {
        let budget = RecentBudget::new(1 << 20);
        let shard = ShardHandle::new(ShardId::new(1), GroupId::new(2), budget.clone());
        shard.push_recent(batch(1, 10, 100));
        shard.push_recent(batch(21, 10, 100));
        assert!(shard.recent_from(Sequence::new(1), 1 << 20).is_none());
        drop(shard);
        assert_eq!(budget.used(), 0);
    }

    /// The handle in the directory is the one that is written to, also if a group gets a shard back after its replica
    /// here was replaced by another one.
    #[test]
    fn a_shard_has_one_handle() {
        let budget = RecentBudget::new(1 << 20);
        let directory = ShardDirectory::default();
        let (shard, a, b) = (ShardId::new(1), GroupId::new(7), GroupId::new(8));
        let show = |group| directory.handle(shard, (group, None), &budget, Positions::initial());
        let first = show(a);
        assert!(Arc::ptr_eq(&first, &show(b)));
        assert_eq!((first.group(), first.came_from(a)), (b, true));
        first.push_recent(batch(1, 10, 100));
        // The replica of another group cannot remove it.
        directory.abandon(shard, a);
        assert!(directory.get(shard).is_some());
        directory.abandon(shard, b);
        assert!(directory.get(shard).is_none());
        let second = show(b);
        second.leave_to(a);
        assert_eq!((second.target(), second.went_on_from(b)), (Some(a), Some(a)));
        assert!(Arc::ptr_eq(&second, &show(a)));
        assert_eq!(
            (second.group(), second.went_on_from(a), second.went_on_from(b)),
            (a, None, Some(a))
        );
        assert!(Arc::ptr_eq(&second, &directory.get(shard).expect("it is there")));
        // The former handle does not pass for the new one, though its group has a replica here again.
        assert!(first.group() != a && first.group() != b && !first.came_from(b));
        assert_eq!(budget.used(), 0);
        // A shard that is being replaced by a snapshot is hidden too, though its future group is known.
        directory.begin_arrival(shard, b);
        assert!(directory.get(shard).is_none());
        assert_eq!((directory.owner(shard), second.group()), (Some(b), NOWHERE));
        show(b);
        directory.end_arrivals(b);
        assert_eq!(directory.owner(shard), Some(b));
    }
}
