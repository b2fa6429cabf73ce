//! The view of each shard that the upper layers read: positions, statistics and cached recent batches.
//!
//! Only the state machine writes to this view.
//!
//! Readers hold a `ShardHandle`. In a shard move, the handle passes from the old group's replica to the new one, so a
//! reader at the tail is woken as usual. Three rules keep this correct:
//!
//! - A node has one handle per shard, in the `ShardDirectory`, and replicas do not cache handles. If a shard moved away
//!   and back, a replica could otherwise update a stale handle, and readers would see the shard end at the seal.
//! - The handle signals when a replica's data is deleted or replaced by a snapshot, and readers then resolve the shard
//!   again. They would otherwise mistake missing messages for deleted ones.
//! - A replica takes the shard's lock before it applies an entry. It stops if another group owns the shard although
//!   this replica has not sealed it, because two groups would write to the same keys.

mod consumer_statuses;
pub(super) mod deletion_log;
mod id_budget;
pub(super) mod in_flight;
mod index;
mod sessions;
mod standby;
pub(super) mod subscriptions;
mod tail_history;

use std::collections::{HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;

use crate::machine::{Confirmations, ConsumerStatus, Epochs, ExpiryDeadlines, ShardMachine};
use crate::model::{GroupId, Revision, Sequence, ShardId, StoredBatch, Term, TimeUs};
use crate::wire::internal::{Offloaded, SourceStamp};
use consumer_statuses::ConsumerStatuses;
use deletion_log::DeletionLog;
use id_budget::IdBudget;
use in_flight::InFlightPublishes;
use index::{IndexEntry, ShardIndex};
use subscriptions::Subscriptions;
use tail_history::TailHistory;

/// The state of a shard as of the last applied log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Positions {
    /// First retained sequence. Advances when the oldest messages are removed.
    pub floor: Sequence,
    /// Next sequence to be written. Advanced by publishes.
    pub tail: Sequence,
    /// Raft term of the last applied log entry that changed the shard.
    pub term: Term,
    /// Number of retained messages.
    pub messages: u64,
    /// Stored size of the retained messages.
    pub bytes: u64,
    /// Append time of the oldest retained message.
    pub first_time: Option<TimeUs>,
    /// Append time of the newest message, retained or not.
    pub last_time: Option<TimeUs>,
    /// Revision of the stream configuration that the shard has applied.
    pub revision: Revision,
    /// The next deadlines for expiring messages, message IDs and producers, and for delivering scheduled messages.
    pub due: ExpiryDeadlines,
    /// Whether the stream is deleted but can still be restored. The shard then rejects writes and linearizable reads.
    pub closed: bool,
    /// Maximum message age in microseconds.
    pub max_age_us: Option<u64>,
    /// How long message IDs are remembered for deduplication. `producer_idle_us` is how long idle producers are
    /// remembered.
    pub duplicate_window_us: u64,
    pub producer_idle_us: u64,
    /// Whether the shard has been removed. A removed shard rejects all reads and writes.
    pub removed: bool,
    /// A value that [`removed_messages`](Self::removed_messages) had at or after the last deletion of individual
    /// messages. Removing only the oldest messages does not change this field. Data that was read when
    /// `removed_messages` was at least this value contains no individually deleted message.
    pub last_deletion: u64,
    /// Number of message IDs in the deduplication window.
    pub ids: u64,
    /// Number of message IDs that were dropped from the deduplication window because their messages were purged.
    /// Mirrors of the stream must drop those IDs too.
    pub ids_purged: u64,
    /// Increases when values are deleted without a delete marker. Watches must then reload the current values.
    pub watch_version: u64,
    /// Whether the shard may hold scheduled messages.
    pub has_schedules: bool,
    /// A time up to which every repeating schedule has been delivered.
    pub repeated_until: Option<TimeUs>,
    /// Whether the shard may hold messages with a TTL.
    pub has_ttls: bool,
    /// Whether a subject may have several messages. This stays set for a while after the limit was lowered to one.
    pub has_history: bool,
    pub standby: Confirmations,
    pub offloaded: Offloaded,
}

impl Positions {
    /// Returns the state of a new, empty shard.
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
            due: ExpiryDeadlines::NEVER,
            closed: false,
            max_age_us: None,
            duplicate_window_us: 0,
            producer_idle_us: 0,
            removed: false,
            last_deletion: 0,
            ids: 0,
            ids_purged: 0,
            watch_version: 0,
            has_schedules: false,
            repeated_until: None,
            has_ttls: false,
            has_history: false,
            standby: Confirmations::NONE,
            offloaded: Offloaded {
                first: 0,
                end: 0,
                bytes: 0,
                generation: 0,
                upload_generation: 0,
            },
        }
    }

    /// Returns the shard's state after a log entry of `term` was applied. Sets `last_deletion` as if the entry had
    /// deleted messages, which is always safe.
    pub fn of(machine: &ShardMachine, term: Term) -> Self {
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
            duplicate_window_us: machine.duplicate_window_us(),
            producer_idle_us: machine.config().producer_idle_us,
            closed: machine.is_closed(),
            removed: false,
            last_deletion: 0,
            ids: machine.ids() as u64,
            ids_purged: machine.ids_purged(),
            watch_version: machine.watch_version(),
            has_schedules: machine.has_schedules(),
            repeated_until: Some(machine.repeated_until()),
            has_ttls: machine.has_ttls(),
            has_history: machine.has_history(),
            standby: machine.confirmations(),
            offloaded: machine.offloaded(),
        };
        Self {
            last_deletion: positions.removed_messages(),
            ..positions
        }
    }

    /// Returns the tail without the messages that wait for the standby's confirmation.
    pub fn visible_tail(&self) -> Sequence {
        self.standby.visible_tail(self.tail)
    }

    /// Returns the size of the retained messages that are not offloaded.
    pub fn local_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.offloaded.bytes)
    }

    /// Returns the state as clients see it. A failover reuses the unconfirmed sequences even if their messages were deleted, so
    /// the floor stops before them too.
    #[must_use]
    pub fn visible(self) -> Self {
        let tail = self.visible_tail();
        let floor = self.floor.min(tail);
        Self { floor, tail, ..self }
    }

    /// Returns the number of messages trimmed or deleted so far. The count never decreases, and is equal on all
    /// replicas that have applied the same entries.
    pub fn removed_messages(&self) -> u64 {
        self.tail.since(Sequence::FIRST).saturating_sub(self.messages)
    }
}

/// Memory budget shared by the recent-batch caches of all shards on a node.
#[derive(Debug)]
pub struct RecentBudget {
    used: AtomicUsize,
    limit: usize,
}

impl RecentBudget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            used: AtomicUsize::new(0),
            limit,
        })
    }

    /// Returns the number of bytes in use.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// Cache of a shard's newest batches. The batches are contiguous and end with the shard's last message.
#[derive(Debug, Default)]
struct RecentBatches {
    batches: VecDeque<StoredBatch>,
    bytes: usize,
    /// Whether a batch was added since the last call of [`ShardHandle::sweep_recent`], which frees idle caches.
    fresh: bool,
}

/// Placeholder owner of a shard whose replica has left this node. No real group has this ID.
const NO_GROUP: GroupId = GroupId::new(u64::MAX);

/// The handle through which the upper layers observe a shard on this node.
#[derive(Debug)]
pub struct ShardHandle {
    pub shard: ShardId,
    /// The group that owns the shard on this node. Changes when the shard moves to another group.
    group: AtomicU64,
    /// The group that owned the shard before its last move, or 0 if there is none.
    former: AtomicU64,
    /// The group to which the shard is moving, or 0 if no move is in progress.
    target: AtomicU64,
    /// ID of the last shard move that the catalog is known to have aborted, or 0.
    aborted_move: AtomicU64,
    waiting_bytes: AtomicU64,
    stored_bytes: AtomicU64,
    positions: watch::Sender<Positions>,
    /// The writer epochs of all messages that readers can see. A new epoch begins when another cluster becomes the
    /// stream's writer.
    epochs: Mutex<Epochs>,
    consumers: RwLock<ConsumerStatuses>,
    /// Signals the changes that concern a reader even if no new message matches its filters.
    reader_events: watch::Sender<()>,
    consumer_changes: watch::Sender<()>,
    standby_changes: watch::Sender<()>,
    /// How far each source stream has been copied into this shard. Never ahead of the messages that readers can see.
    source_positions: Mutex<Arc<[SourceStamp]>>,
    recent: Mutex<RecentBatches>,
    budget: Arc<RecentBudget>,
    id_budget: Arc<IdBudget>,
    index_entry: Mutex<Option<IndexEntry>>,
    tail_history: Mutex<TailHistory>,
    pub deletions: Mutex<DeletionLog>,
    /// Publishes that this node has proposed as the leader and not yet applied.
    pub in_flight: Arc<InFlightPublishes>,
    pub subscriptions: Arc<Subscriptions>,
    pub sessions: sessions::LiveSessions,
    pub standby: standby::StandbyHealth,
}

impl ShardHandle {
    pub fn new(shard: ShardId, group: GroupId, budget: Arc<RecentBudget>, id_budget: Arc<IdBudget>) -> Arc<Self> {
        Arc::new(Self {
            shard,
            group: AtomicU64::new(group.get()),
            former: AtomicU64::new(0),
            target: AtomicU64::new(0),
            aborted_move: AtomicU64::new(0),
            waiting_bytes: AtomicU64::new(0),
            stored_bytes: AtomicU64::new(0),
            positions: watch::Sender::new(Positions::initial()),
            epochs: Mutex::default(),
            consumers: RwLock::default(),
            reader_events: watch::Sender::new(()),
            consumer_changes: watch::Sender::new(()),
            standby_changes: watch::Sender::new(()),
            source_positions: Mutex::new(Arc::default()),
            recent: Mutex::default(),
            budget,
            id_budget,
            index_entry: Mutex::default(),
            tail_history: Mutex::default(),
            deletions: Mutex::default(),
            in_flight: Arc::default(),
            subscriptions: Arc::default(),
            sessions: sessions::LiveSessions::default(),
            standby: standby::StandbyHealth::default(),
        })
    }

    /// Returns the group that owns the shard, according to the entries applied on this node.
    pub fn group(&self) -> GroupId {
        GroupId::new(self.group.load(Ordering::Acquire))
    }

    /// Returns whether the shard moved from `group` to its current owner.
    pub fn came_from(&self, group: GroupId) -> bool {
        let owner = self.group();
        self.former.load(Ordering::Acquire) == group.get() && owner != group && owner != NO_GROUP
    }

    /// Returns the group to which the shard is moving. Returns `Some` only after the current group has stopped writing
    /// to the shard, and before the new group has taken over.
    pub fn target(&self) -> Option<GroupId> {
        Some(self.target.load(Ordering::Acquire))
            .filter(|id| *id != 0)
            .map(GroupId::new)
    }

    /// Records that the catalog aborted the shard moves up to `move_id`. The target groups of those moves never take
    /// over the shard.
    pub fn mark_move_aborted(&self, move_id: u64) {
        self.aborted_move.fetch_max(move_id, Ordering::AcqRel);
    }

    pub(super) fn is_move_aborted(&self, move_id: u64) -> bool {
        move_id <= self.aborted_move.load(Ordering::Acquire)
    }

    /// Records that the current group has stopped writing to the shard, so that the shard can move to `target`.
    pub(super) fn mark_sealed(&self, target: GroupId) {
        self.target.store(target.get(), Ordering::Release);
        self.layout_changed();
    }

    /// Sets the owning group and, if the shard is moving, the target group. Readers are not interrupted.
    ///
    /// The target is stored last, so a reader that finds the target cleared after a move also sees the new owner.
    pub(super) fn set_owner(&self, to: GroupId, target: Option<GroupId>) {
        let from = self.group.swap(to.get(), Ordering::AcqRel);
        if from != to.get() {
            self.former.store(from, Ordering::Release);
        }
        let target = target.map_or(0, GroupId::get);
        if self.target.swap(target, Ordering::AcqRel) != target || from != to.get() {
            self.layout_changed();
        }
    }

    /// Returns the group to which the shard has moved or is moving, or `None` if the shard stays in `group`.
    pub fn moved_to(&self, group: GroupId) -> Option<GroupId> {
        let target = self.target();
        let owner = self.group();
        target.or(Some(owner)).filter(|next| *next != group)
    }

    /// Detaches the handle after the shard's local data was removed, and sends its readers to another replica. The
    /// handle is never written again, even if the group gets a new replica on this node.
    pub(super) fn detach(&self) {
        self.set_owner(NO_GROUP, None);
        self.clear_recent();
        self.wake_readers();
    }

    /// Wakes waiting readers although the positions have not changed, so that they notice that the replica has left
    /// this node.
    pub(super) fn wake_readers(&self) {
        self.positions.send_modify(|_| ());
        self.reader_events.send_replace(());
    }

    /// Returns a receiver for the changes that a [`Subscription`](subscriptions::Subscription) does not report to a reader.
    pub fn watch_reader_events(&self) -> watch::Receiver<()> {
        self.reader_events.subscribe()
    }

    /// Returns the number of readers and other tasks that can wait for the positions.
    pub fn watchers(&self) -> usize {
        self.positions.receiver_count()
    }

    /// Returns the state as of the last applied entry.
    pub fn positions(&self) -> Positions {
        *self.positions.borrow()
    }

    /// Returns the estimated size of the messages that are due to be offloaded. Only the leader knows it.
    pub fn waiting_bytes(&self) -> u64 {
        self.waiting_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the shard's objects in the tier, or 0 unless this replica has listed them as the leader.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed)
    }

    pub fn set_stored_bytes(&self, bytes: u64) {
        self.stored_bytes.store(bytes, Ordering::Relaxed);
    }

    pub fn set_waiting_bytes(&self, bytes: u64) {
        self.waiting_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns a lower bound of the time since a message was stored. It does not depend on any wall clock.
    pub fn age_of(&self, sequence: Sequence) -> std::time::Duration {
        let applied = self.tail_history.lock().applied_by(sequence);
        applied.map(|time| time.elapsed()).unwrap_or_default()
    }

    /// Returns a receiver that is notified when the positions change.
    pub fn watch(&self) -> watch::Receiver<Positions> {
        self.positions.subscribe()
    }

    /// Returns the shard's writer epochs, and the sequence up to which they are complete (exclusive).
    pub fn epochs(&self) -> (Epochs, Sequence) {
        // Read the tail first. Epochs are updated before the tail, so the epochs read afterwards cover that tail.
        let tail = self.positions().tail;
        (self.epochs.lock().clone(), tail)
    }

    /// Returns how many of these sequences a recovery or a forced promotion has left unused.
    pub fn unused_in(&self, sequences: std::ops::Range<Sequence>) -> u64 {
        self.epochs.lock().unused_in(sequences.start.get()..sequences.end.get())
    }

    /// Returns how far each source stream has been copied into this shard. Every copied message is already visible to
    /// readers.
    pub fn source_positions(&self) -> Arc<[SourceStamp]> {
        self.source_positions.lock().clone()
    }

    /// Like [`source_positions`](Self::source_positions), but also returns a sequence that is greater than that of
    /// every copied message.
    pub fn source_positions_and_tail(&self) -> (Arc<[SourceStamp]>, Sequence) {
        let gathered = self.source_positions();
        (gathered, self.positions().tail)
    }

    /// Makes the source positions visible to readers. The state machine calls this after [`publish`](Self::publish).
    pub(super) fn publish_source_positions(&self, machine: &ShardMachine) {
        if machine.has_source_positions() {
            *self.source_positions.lock() = machine.source_positions().into();
        }
    }

    /// Makes the writer epochs visible to readers. The state machine calls this before [`publish`](Self::publish).
    pub(super) fn publish_epochs(&self, epochs: &Epochs) {
        let mut known = self.epochs.lock();
        if *known != *epochs {
            known.clone_from(epochs);
        }
    }

    /// Makes the positions visible to readers. The state machine calls this after writing to the state database and
    /// before responding to the proposal.
    pub(super) fn publish(&self, positions: Positions) {
        if let Some(entry) = &mut *self.index_entry.lock() {
            entry.update(&positions);
        }
        self.tail_history
            .lock()
            .record(positions.tail, std::time::Instant::now());
        let mut before = positions;
        self.subscriptions.advance(positions.tail, || {
            self.positions.send_if_modified(|known| {
                self.id_budget.update(known.ids, positions.ids);
                before = std::mem::replace(known, positions);
                before != positions
            });
        });
        let rules = |at: &Positions| {
            (
                at.removed,
                at.closed,
                at.revision,
                at.watch_version,
                at.standby.required_from,
            )
        };
        if rules(&before) != rules(&positions) {
            self.reader_events.send_replace(());
        }
    }

    /// Returns a consumer's status as of the last applied entry.
    pub fn consumer(&self, id: u64) -> Option<Arc<ConsumerStatus>> {
        self.consumers.read().get(id)
    }

    /// Returns up to `max` consumers in name order, starting at `from`.
    pub fn consumers_by_name(&self, from: Bound<&str>, max: usize) -> Vec<Arc<ConsumerStatus>> {
        self.consumers.read().by_name(from, max)
    }

    /// Returns all consumers in ID order.
    pub fn consumers(&self) -> Vec<Arc<ConsumerStatus>> {
        self.consumers.read().all()
    }

    /// Caches a batch that has just been written.
    pub(super) fn push_recent(&self, batch: StoredBatch) {
        self.subscriptions.record(&batch);
        let mut recent = self.recent.lock();
        if recent.batches.back().is_some_and(|b| b.end() != batch.base) {
            self.clear_locked(&mut recent);
        }
        let size = batch.batch.len() + 128;
        recent.bytes += size;
        if !std::mem::replace(&mut recent.fresh, true) {
            self.schedule_sweep();
        }
        recent.batches.push_back(batch);
        self.budget.used.fetch_add(size, Ordering::Relaxed);
        while self.budget.used() > self.budget.limit {
            let Some(front) = recent.batches.pop_front() else { break };
            let size = front.batch.len() + 128;
            recent.bytes -= size;
            self.budget.used.fetch_sub(size, Ordering::Relaxed);
        }
    }

    fn clear_locked(&self, recent: &mut RecentBatches) {
        self.budget.used.fetch_sub(recent.bytes, Ordering::Relaxed);
        recent.bytes = 0;
        recent.batches = VecDeque::new();
    }

    /// Empties the cache of recent batches, for example after a snapshot replaced the shard's data.
    pub(super) fn clear_recent(&self) {
        self.clear_locked(&mut self.recent.lock());
    }

    /// Frees the cache if no batch was added since the previous call. Called periodically.
    pub(super) fn sweep_recent(&self) {
        let mut recent = self.recent.lock();
        if std::mem::take(&mut recent.fresh) {
            self.schedule_sweep();
        } else {
            self.clear_locked(&mut recent);
        }
    }

    /// Returns about `bytes_max` of cached batches, starting with the one that contains `from`. Returns `None` if that
    /// batch is not cached.
    pub fn recent_from(&self, from: Sequence, bytes_max: usize) -> Option<Vec<StoredBatch>> {
        self.recent_between(from, Sequence::new(u64::MAX), bytes_max)
    }

    /// Like [`recent_from`](Self::recent_from), but stops after the batch that reaches `until`.
    pub fn recent_between(&self, from: Sequence, until: Sequence, bytes_max: usize) -> Option<Vec<StoredBatch>> {
        // Offloaded messages are read from the tier, so that a verification sees their outlines.
        if from.get() < self.positions.borrow().offloaded.end {
            return None;
        }
        let recent = self.recent.lock();
        if recent.batches.front().is_none_or(|b| b.base > from) {
            return None;
        }
        let start = recent.batches.partition_point(|b| b.end() <= from);
        let mut out = Vec::new();
        let mut bytes = 0;
        for batch in recent.batches.iter().skip(start) {
            if !out.is_empty() && (batch.base >= until || bytes + batch.batch.len() > bytes_max) {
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
        self.id_budget.update(self.positions().ids, 0);
        self.clear_locked(&mut self.recent.lock());
    }
}

/// Number of locks that guard changes to shards. Each shard maps to one of these locks.
const APPLY_LOCKS: usize = 1_024;

/// The shards that have a replica on this node. A shard keeps its handle when it moves between groups.
#[derive(Debug)]
pub struct ShardDirectory {
    pub id_budget: Arc<IdBudget>,
    pub(crate) disk_reads: Arc<crate::DiskReads>,
    shards: RwLock<HashMap<ShardId, Arc<ShardHandle>>>,
    index: Arc<ShardIndex>,
    /// Striped locks, held while a replica changes a shard, so that two groups never change it concurrently.
    apply_locks: Box<[Mutex<()>]>,
    /// Shards that are hidden while a snapshot is installed, with the group that is installing it.
    installing: Mutex<HashMap<ShardId, GroupId>>,
}

impl Default for ShardDirectory {
    fn default() -> Self {
        Self {
            disk_reads: Arc::default(),
            id_budget: Arc::default(),
            shards: RwLock::default(),
            index: Arc::default(),
            apply_locks: std::iter::repeat_with(Mutex::default).take(APPLY_LOCKS).collect(),
            installing: Mutex::default(),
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

    /// Locks the shard. No other replica can change its data or published state until the guard is dropped.
    pub fn lock(&self, shard: ShardId) -> MutexGuard<'_, ()> {
        self.apply_locks[shard.get() as usize % APPLY_LOCKS].lock()
    }

    /// Locks several shards. Shards can share a lock, so each lock is taken once, and in order to avoid deadlocks.
    pub(crate) fn lock_all(&self, shards: impl Iterator<Item = ShardId>) -> Vec<MutexGuard<'_, ()>> {
        let mut locks: Vec<usize> = shards.map(|shard| shard.get() as usize % APPLY_LOCKS).collect();
        locks.sort_unstable();
        locks.dedup();
        locks.into_iter().map(|at| self.apply_locks[at].lock()).collect()
    }

    /// Returns whether a log entry is being applied to the shard. The state database may then be ahead of the shard's
    /// [`Positions`].
    pub fn is_applying(&self, shard: ShardId) -> bool {
        self.apply_locks[shard.get() as usize % APPLY_LOCKS].is_locked()
    }

    /// Blocks until the shard's [`Positions`] reflect everything that the caller has read from the state database so
    /// far.
    pub fn wait_for_apply(&self, shard: ShardId) {
        drop(self.lock(shard));
    }

    /// Returns the shard's handle and makes `group` the shard's owner. An existing handle is reused, so that its
    /// readers are not interrupted. The caller must hold the shard's [lock](Self::lock).
    pub(super) fn handle(
        &self,
        shard: ShardId,
        (group, target): (GroupId, Option<GroupId>),
        budget: &Arc<RecentBudget>,
        positions: Positions,
    ) -> Arc<ShardHandle> {
        if let Some(handle) = self.get(shard) {
            handle.set_owner(group, target);
            return handle;
        }
        let handle = ShardHandle::new(shard, group, budget.clone(), self.id_budget.clone());
        handle.set_owner(group, target);
        *handle.index_entry.lock() = Some(IndexEntry::new(self.index.clone(), shard, group));
        handle.publish(positions);
        self.shards.write().insert(shard, handle.clone());
        self.index.layout_changed();
        handle
    }

    pub(super) fn remove(&self, shard: ShardId) {
        if let Some(handle) = self.shards.write().remove(&shard) {
            *handle.index_entry.lock() = None;
        }
    }

    /// Hides a shard whose data is about to be replaced by a snapshot of `group`, so that readers move to another
    /// replica and do not mistake missing data for deletions. The caller must hold the shard's lock.
    pub(super) fn begin_install(&self, shard: ShardId, group: GroupId) {
        self.installing.lock().insert(shard, group);
        self.detach_if(shard, |_| true);
    }

    /// Marks the group's snapshot installation as finished. Every shard of the group must have an up-to-date handle
    /// again.
    pub(super) fn end_install(&self, group: GroupId) {
        self.installing.lock().retain(|_, to| *to != group);
    }

    /// Returns the group that owns the shard on this node or is installing it from a snapshot.
    pub(super) fn owner(&self, shard: ShardId) -> Option<GroupId> {
        let arriving = || self.installing.lock().get(&shard).copied();
        self.get(shard).map(|handle| handle.group()).or_else(arriving)
    }

    /// Removes a shard whose local data was deleted and redirects its readers to another replica. Does nothing unless
    /// `group` owns the shard.
    pub(super) fn detach(&self, shard: ShardId, group: GroupId) {
        let _applying = self.lock(shard);
        self.detach_if(shard, |owner| owner == group);
    }

    /// Like [`detach`](Self::detach), but tests the owning group with `is_owner`. The caller must hold the shard's
    /// lock.
    fn detach_if(&self, shard: ShardId, is_owner: impl FnOnce(GroupId) -> bool) {
        if let Some(handle) = self.get(shard).filter(|handle| is_owner(handle.group())) {
            self.remove(shard);
            handle.detach();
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
        let shard = ShardHandle::new(ShardId::new(1), GroupId::new(2), budget.clone(), Arc::default());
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
    fn gap_clears_recent_batches() {
        let budget = RecentBudget::new(1 << 20);
        let shard = ShardHandle::new(ShardId::new(1), GroupId::new(2), budget.clone(), Arc::default());
        shard.push_recent(batch(1, 10, 100));
        shard.push_recent(batch(21, 10, 100));
        assert!(shard.recent_from(Sequence::new(1), 1 << 20).is_none());
        drop(shard);
        assert_eq!(budget.used(), 0);
    }

    /// The directory always holds the handle that is written to, even if a group regains a shard after its local
    /// replica was replaced.
    #[test]
    fn shard_has_one_live_handle() {
        let budget = RecentBudget::new(1 << 20);
        let directory = ShardDirectory::default();
        let (shard, a, b) = (ShardId::new(1), GroupId::new(7), GroupId::new(8));
        let show = |group| directory.handle(shard, (group, None), &budget, Positions::initial());
        let first = show(a);
        assert!(Arc::ptr_eq(&first, &show(b)));
        assert_eq!((first.group(), first.came_from(a)), (b, true));
        first.push_recent(batch(1, 10, 100));
        // Only the owning group can detach the shard.
        directory.detach(shard, a);
        assert!(directory.get(shard).is_some());
        directory.detach(shard, b);
        assert!(directory.get(shard).is_none());
        let second = show(b);
        second.mark_sealed(a);
        assert_eq!((second.target(), second.moved_to(b)), (Some(a), Some(a)));
        assert!(Arc::ptr_eq(&second, &show(a)));
        assert_eq!(
            (second.group(), second.moved_to(a), second.moved_to(b)),
            (a, None, Some(a))
        );
        assert!(Arc::ptr_eq(
            &second,
            &directory.get(shard).expect("the shard is in the directory")
        ));
        // The old handle stays detached, although its group has a local replica again.
        assert!(first.group() != a && first.group() != b && !first.came_from(b));
        assert_eq!(budget.used(), 0);
        // A shard that is being installed from a snapshot is hidden, but its owner is known.
        directory.begin_install(shard, b);
        assert!(directory.get(shard).is_none());
        assert_eq!((directory.owner(shard), second.group()), (Some(b), NO_GROUP));
        show(b);
        directory.end_install(b);
        assert_eq!(directory.owner(shard), Some(b));
    }
}
