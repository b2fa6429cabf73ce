//! [`Groups`], the registry that starts, stops and maintains the replicas on this node.

mod bootstrap;
pub(super) mod disk_stall;
mod failures;
mod gauges;
mod heartbeats;
mod node_heartbeats;
mod quarantine;
mod recovery;
mod space;
pub(super) mod watcher;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use openraft::raft::AppendEntriesRequest;
use parking_lot::RwLock;
use tokio::sync::{broadcast, oneshot};
use tokio_util::sync::CancellationToken;

use super::group::failover;
use super::group::{Group, ProposeError, RaftTimings, StartMode};
use super::log::GroupLog;
use super::log::purge::{LeaderHints, LogRetention};
use super::shard::{RecentBudget, ShardDirectory};
use super::state_machine::catalog::{CatalogPublisher, MetaObserver};
use super::state_machine::{GroupContext, GroupMap, GroupStateMachine};
use super::transport::{Peers, RaftHandle, ReplicaError, Replicas, SnapshotProgress};
use crate::base::Tasks;
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::machine::ShardMachine;
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, ShardId};
use crate::storage::{Done, LogDb, LogMeta, StateDb, StorageError, Store};
use crate::types::Mainstem;
use crate::wire::internal::{LowSpace, NodeHeartbeat};
use bootstrap::bootstrap_after_timeout;
use failures::{Failure, Failures};
use gauges::GroupMetrics;
use watcher::GroupEvent;

/// How often idle shards release the memory of their recent batches.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// How often the group gauges are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Capacity of the event channel. A listener that lags further misses the oldest events.
const EVENTS_MAX: usize = 1_024;
/// Time to wait for the watcher tasks at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The replicas on this node.
pub struct Groups {
    context: GroupContext,
    log: LogDb,
    groups: RwLock<GroupMap>,
    options: GroupsOptions,
    pub(super) tasks: Tasks,
    events: broadcast::Sender<GroupEvent>,
    pub(super) failures: Failures,
    /// Whether the disk has stalled: writes neither complete nor fail.
    pub(super) is_disk_stalled: AtomicBool,
    /// Whether an operation on the state database is overdue.
    is_state_slow: AtomicBool,
    /// Serializes starting and stopping replicas.
    changing: tokio::sync::Mutex<()>,
    /// The common phase of the heartbeats of all groups.
    heartbeat_origin: tokio::time::Instant,
    heard: node_heartbeats::Heard,
    this: Weak<Groups>,
}

/// Options for the replicas of a node.
#[derive(Debug, Clone)]
pub struct GroupsOptions {
    /// Memory budget for the recent batches that are cached for tailing readers.
    pub recent_bytes: usize,
    pub timings: RaftTimings,
    pub retention: LogRetention,
    /// The peer transport. `None` on a single node, where every group has one voter.
    pub peers: Option<Peers>,
}

impl Groups {
    /// Creates the registry for a node without peers. See [`GroupsOptions::recent_bytes`].
    pub fn new(store: &Store, recent_bytes: usize, observer: Arc<dyn MetaObserver>) -> Arc<Self> {
        let options = GroupsOptions {
            recent_bytes,
            timings: RaftTimings::single_node(),
            retention: LogRetention::default(),
            peers: None,
        };
        Self::with_options(store, options, observer)
    }

    /// Creates an empty registry.
    pub fn with_options(store: &Store, options: GroupsOptions, observer: Arc<dyn MetaObserver>) -> Arc<Self> {
        let tasks = Tasks::new("raft");
        let groups = Arc::new_cyclic(|this| Self {
            context: GroupContext {
                state: store.state().clone(),
                directory: Arc::new(ShardDirectory::default()),
                recent: RecentBudget::new(options.recent_bytes),
                catalog: Arc::new(CatalogPublisher::new(observer)),
                seals: Arc::default(),
                token: tasks.token(),
            },
            log: store.log().clone(),
            groups: RwLock::default(),
            options: options.clone(),
            tasks,
            events: broadcast::Sender::new(EVENTS_MAX),
            failures: Failures::default(),
            is_disk_stalled: AtomicBool::new(false),
            is_state_slow: AtomicBool::new(false),
            changing: tokio::sync::Mutex::default(),
            heartbeat_origin: tokio::time::Instant::now(),
            heard: Default::default(),
            this: this.clone(),
        });
        if let Some(peers) = options.peers {
            groups
                .tasks
                .spawn("heartbeats", node_heartbeats::run(&groups, peers.clone()));
            groups.tasks.spawn(
                "reconnects",
                reset_backoff_on_reconnect(peers.clone(), groups.this.clone(), groups.tasks.token()),
            );
            groups.tasks.spawn(
                "successions",
                elect_on_peer_exit(peers, groups.this.clone(), groups.tasks.token()),
            );
        }
        groups
    }

    /// Starts the only replica of a single-voter group, or returns it if it is already running.
    pub async fn start(&self, id: GroupId, replica: ReplicaId) -> Result<Group, ProposeError> {
        self.start_as(id, replica, StartMode::Bootstrap(BTreeSet::from([replica])))
            .await
    }

    /// Starts a replica, or returns it if it is already running. A failed replica is restarted on its existing data.
    pub async fn start_as(&self, id: GroupId, replica: ReplicaId, mode: StartMode) -> Result<Group, ProposeError> {
        self.start_at(id, replica, mode, LogIndex::new(0)).await
    }

    /// The variant of [`start_as`](Self::start_as) for a group whose log up to index `floor` cannot be replayed. An empty
    /// replica rejects those entries and must be initialised from a snapshot.
    #[boxed]
    pub async fn start_at(
        &self,
        id: GroupId,
        replica: ReplicaId,
        mode: StartMode,
        floor: LogIndex,
    ) -> Result<Group, ProposeError> {
        let stopped = |reason: String| ProposeError::Stopped { group: id, reason };
        let _changing = self.changing.lock().await;
        let is_damaged = self.failures.is_damaged(id, replica);
        let only_votes = is_damaged && self.failures.take_vote(id);
        if let Some(group) = self.get(id) {
            if group.replica != replica {
                let runs = group.replica;
                return Err(stopped(format!(
                    "cannot start replica {replica}: replica {runs} is already running on this node"
                )));
            }
            let Some(fault) = group.fault() else { return Ok(group) };
            if is_damaged && !only_votes {
                return Err(stopped(format!("replica {replica} has failed: {fault}")));
            }
            // The failed replica stays registered until the new one has started. It still serves reads if no other
            // replica has the data.
            if !self.shut_down(&group).await {
                return Err(stopped("the failed replica has not finished its last write".into()));
            }
        }
        if let StartMode::Bootstrap(members) = &mode
            && !members.contains(&replica)
        {
            return Err(stopped(format!("replica {replica} is not one of the initial members")));
        }
        // A log holds the votes and acknowledgements of one replica, so no other replica may reuse it.
        let meta = self.log.meta(id).map_err(|e| stopped(e.to_string()))?;
        if let Some(retired) = meta.retired.filter(|retired| replica <= *retired) {
            // This replica's votes and acknowledgements were deleted with its log, so it must never run again, even if
            // a stale catalog still lists it.
            return Err(stopped(format!(
                "cannot start replica {replica}: replica {retired} was removed from this node"
            )));
        }
        match meta.owner.filter(|owner| *owner != replica) {
            Some(owner) => {
                return Err(stopped(format!(
                    "the log on this node belongs to replica {owner}, not to replica {replica}"
                )));
            }
            None if meta.quarantined => {
                return Err(stopped(
                    "the data of a former replica is quarantined on this node".into(),
                ));
            }
            None if meta.owner.is_none() => {
                let owned = self.run_log_op(|done| self.log.set_owner(id, replica, done)).await;
                owned.map_err(|e| stopped(e.to_string()))?;
            }
            None => {}
        }
        let founders = match &mode {
            StartMode::Bootstrap(members) if members.len() > 1 => Some(members.clone()),
            StartMode::Bootstrap(_) | StartMode::Join | StartMode::Restart => None,
        };
        let begun = Instant::now();
        let opened = self.open(id, replica, mode, only_votes).await;
        let group = opened.inspect_err(|_| self.record_failure(id, replica, Duration::ZERO, begun, false))?;
        group.set_floor(floor);
        if only_votes {
            group.mark_damaged();
            self.tasks
                .spawn(format!("yield-{id}"), group.clone().yield_leadership());
        }
        self.groups.write().insert(id, group.clone());
        if let Some(members) = founders {
            let founding = bootstrap_after_timeout(self.this.clone(), group.clone(), members, self.tasks.token());
            self.tasks.spawn(format!("found-{id}"), founding);
        }
        let watcher = watcher::watch(self.this.clone(), group.clone(), self.events.clone());
        self.tasks.spawn(format!("watch-{id}"), watcher);
        let heartbeats = heartbeats::run(group.clone(), self.options.timings, self.heartbeat_origin);
        self.tasks.spawn(format!("heartbeats-{id}"), heartbeats);
        Ok(group)
    }

    /// Starts a replica on its existing data, if any.
    async fn open(
        &self,
        id: GroupId,
        replica: ReplicaId,
        mode: StartMode,
        only_votes: bool,
    ) -> Result<Group, ProposeError> {
        let stopped = |e: std::io::Error| ProposeError::Stopped {
            group: id,
            reason: e.to_string(),
        };
        // An entry that needs an unreadable batch is applied only after the replica has started.
        let mut deferred = None;
        loop {
            let log = GroupLog::open(self.log.clone(), id).map_err(stopped)?;
            if let Some(index) = deferred {
                log.forget_committed(index).map_err(stopped)?;
            }
            let machine =
                GroupStateMachine::open_as(id, self.context.clone(), log.clone(), only_votes).map_err(stopped)?;
            let containment = machine.containment.clone();
            let started = Group::start(id, replica, mode.clone(), &self.options, log, machine).await;
            match containment.blocked() {
                Some(at) if started.is_err() && deferred.is_none() => deferred = Some(at.index),
                Some(_) | None => return started,
            }
        }
    }

    /// Records that a replica failed or could not start. Data corruption found at or after `since` is treated as the
    /// cause.
    fn record_failure(&self, id: GroupId, replica: ReplicaId, uptime: Duration, since: Instant, is_only_voter: bool) {
        // If the whole store has failed, the replica is not at fault. The store is checked when the node next starts.
        if self.log.meta(id).is_err() {
            return;
        }
        let damaged = self.state().last_damage().is_some_and(|at| at >= since);
        let only_voter = is_only_voter || self.options.peers.is_none();
        let failure = Failure {
            replica,
            uptime,
            damaged,
            may_vote: damaged && !only_voter,
            only_voter,
        };
        self.failures.record(id, failure);
    }

    /// Called when a replica has stopped. Records a failure unless this node asked it to stop.
    pub(super) fn on_stopped(&self, group: &Group, uptime: Duration, since: Instant) {
        if !group.is_stopping() {
            let is_only_voter = group.members().voters == BTreeSet::from([group.replica]);
            self.record_failure(group.id, group.replica, uptime, since, is_only_voter);
            group.mark_failed();
        }
    }

    /// Stops a replica whose state differs from the majority of its group. The replica is not restarted while the node
    /// runs. Instead, the placement planner replaces it.
    pub fn stop_diverged(&self, group: &Group) {
        let end = Failure {
            replica: group.replica,
            // Resets the count of earlier failures.
            uptime: Duration::MAX,
            damaged: true,
            may_vote: false,
            only_voter: false,
        };
        self.failures.record(group.id, end);
        group.mark_diverged();
        self.wake_readers(group.id);
        let group = group.clone();
        self.tasks
            .spawn(format!("give-up-{}", group.id), async move { group.shutdown().await });
    }

    /// Stops a replica that was removed from its group and deletes its data, so that the node can host a new replica of
    /// the group. If the node crashes midway, the remaining data stays quarantined and the next call deletes it.
    #[boxed]
    pub async fn delete_replica(&self, id: GroupId) -> Result<(), StorageError> {
        let _changing = self.changing.lock().await;
        self.unregister(id).await?;
        for shard in self.directory().all() {
            self.directory().detach(shard.shard, id);
        }
        // Quarantine the log first. A purged log without the matching state would be reported as damaged.
        if !self.log.meta(id)?.quarantined {
            self.run_log_op(|done| self.log.quarantine(id, done)).await?;
        }
        let (state, directory, local_groups) =
            (self.context.state.clone(), self.directory().clone(), self.log.groups());
        let dropped = run_blocking(move || {
            // Keep a shard that is moving to another group. That group's local replica takes over the data, and may not
            // have done so yet.
            let should_drop = |record: &[u8]| {
                !ShardMachine::target_in(record).is_some_and(|candidate| local_groups.contains(&candidate))
            };
            for (shard, ..) in state.shards()?.iter().filter(|(_, owner, _)| *owner == id) {
                let _applying = directory.lock(*shard);
                state.drop_shard_of(id, *shard, should_drop)?;
            }
            state.drop_group(id)
        });
        dropped.await.map_err(|_| StorageError::Closed)??;
        let meta = self.log.meta(id)?;
        let retired = meta.owner.max(meta.retired);
        self.failures.forget(id);
        self.run_log_op(|done| self.log.clear(id, retired, done)).await
    }

    /// Deletes the local data of a shard that has moved to a group without a replica on this node. This stops the
    /// replica of group `id`, which the caller must restart.
    #[boxed]
    pub async fn drop_sealed(&self, id: GroupId, shard: ShardId) -> Result<(), StorageError> {
        let is_sealed = |record: &[u8]| ShardMachine::target_in(record).is_some();
        self.stop_and_drop(id, shard, is_sealed).await
    }

    async fn run_log_op(&self, op: impl FnOnce(Done)) -> Result<(), StorageError> {
        let (tx, rx) = oneshot::channel();
        // The caller may have been cancelled.
        op(Box::new(move |result| drop(tx.send(result))));
        rx.await.map_err(|_| StorageError::Closed)?
    }

    /// Returns every group that has data on this node, running or not, with the replica that owns the data if known.
    pub fn stored_replicas(&self) -> Vec<(GroupId, Option<ReplicaId>)> {
        let mut groups: BTreeSet<GroupId> = self.log.groups().into_iter().chain(self.log.quarantined()).collect();
        groups.extend(self.context.state.applied_groups().into_iter().map(|(group, _)| group));
        groups.iter().map(|group| (*group, self.owner(*group))).collect()
    }

    /// Returns the group's replica that runs on this node, or else the one that owns the local log.
    pub fn owner(&self, id: GroupId) -> Option<ReplicaId> {
        let running = self.get(id).map(|group| group.replica);
        running.or_else(|| self.log.meta(id).ok()?.owner)
    }

    /// Returns whether `replica` cannot use the group's local data. That is the case if the data is quarantined (marked
    /// as unusable) or belongs to another replica, or if `replica` was removed from this node.
    pub fn has_foreign_data(&self, id: GroupId, replica: ReplicaId) -> bool {
        let meta = self.log.meta(id).unwrap_or_default();
        meta.quarantined || meta.owner.is_some_and(|owner| owner != replica) || meta.retired >= Some(replica)
    }

    /// Returns whether the group's local data has been marked as unusable and not yet deleted.
    pub fn is_quarantined(&self, id: GroupId) -> bool {
        self.log.meta(id).is_ok_and(|meta| meta.quarantined)
    }

    /// Returns whether a replica of the group may be started: none is running, and any restart delay has elapsed.
    pub fn may_start(&self, id: GroupId) -> bool {
        let runs = self.get(id).is_some_and(|group| group.fault().is_none());
        !runs && self.failures.may_start(id)
    }

    /// Returns whether the replica must be replaced even if the catalog places it on this node. That is the case if it
    /// keeps failing, its data was quarantined or deleted, or another replica of its group runs here.
    pub fn needs_replacement(&self, id: GroupId, replica: ReplicaId) -> bool {
        // A failure is reported only after a delay, because other replicas may still be missing entries that the failed
        // replica acknowledged.
        self.has_no_data(id, replica) || (!self.is_running(id) && self.failures.should_replace(id, replica))
    }

    /// Like [`needs_replacement`](Self::needs_replacement), but excludes undamaged replicas that keep failing and may
    /// still recover.
    pub fn is_unrecoverable(&self, id: GroupId, replica: ReplicaId) -> bool {
        self.has_no_data(id, replica) || (!self.is_running(id) && self.failures.is_damaged(id, replica))
    }

    fn is_running(&self, id: GroupId) -> bool {
        self.get(id).is_some_and(|group| group.fault().is_none())
    }

    /// Returns whether the replica has no usable local data, because the group's data was quarantined or deleted, or
    /// belongs to another replica.
    fn has_no_data(&self, id: GroupId, replica: ReplicaId) -> bool {
        if let Some(running) = self.get(id).filter(|group| group.fault().is_none()) {
            return running.replica != replica;
        }
        let is_quarantined = |meta: &LogMeta| meta.quarantined && meta.owner == Some(replica);
        let meta = self.log.meta(id);
        meta.is_ok_and(|meta| meta.retired >= Some(replica) || is_quarantined(&meta))
    }

    /// Stops a replica and keeps its data. Returns whether the group had a replica on this node.
    pub async fn stop(&self, id: GroupId) -> bool {
        let _changing = self.changing.lock().await;
        let ended = self.unregister(id).await;
        ended.unwrap_or(true)
    }

    /// Stops and unregisters a replica, and returns whether there was one. A replica that is still writing stays
    /// registered, so that its data is neither opened nor deleted.
    async fn unregister(&self, id: GroupId) -> Result<bool, StorageError> {
        let group = self.groups.write().remove(&id);
        let Some(group) = group else { return Ok(false) };
        let has_stopped_writing = self.shut_down(&group).await;
        if !has_stopped_writing {
            group.mark_shutdown_stalled();
            self.groups.write().insert(id, group);
        }
        // Wake the readers of its shards so that they move to another replica.
        self.wake_readers(id);
        if has_stopped_writing {
            Ok(true)
        } else {
            Err(StorageError::Busy(id))
        }
    }

    /// Stops a replica's tasks. Returns whether it has stopped writing, so that its log and state may be reopened.
    async fn shut_down(&self, group: &Group) -> bool {
        group.shutdown().await;
        // Wait for the replica's queued log writes, so that none lands after the log is reopened. This fails on a
        // quarantined log, which has no queued writes.
        let _ = self
            .run_log_op(|done| self.log.set_owner(group.id, group.replica, done))
            .await;
        group.has_stopped_writing()
    }

    /// Subscribes to events of the local replicas: leader changes, removals and stops.
    pub fn events(&self) -> broadcast::Receiver<GroupEvent> {
        self.events.subscribe()
    }

    pub fn get(&self, id: GroupId) -> Option<Group> {
        self.groups.read().get(&id).cloned()
    }

    /// Returns the number of damaged records found so far.
    pub fn damage_found(&self) -> u64 {
        self.state().damage_found()
    }

    /// Returns the failed replicas, each with the cause of its failure. A failure of the whole store is not included,
    /// because the store is checked when the node next starts.
    pub fn faults(&self) -> Vec<(GroupId, ReplicaId, String)> {
        let groups = self.groups.read();
        let faulty = groups.values().filter(|group| self.log.meta(group.id).is_ok());
        faulty
            .filter_map(|group| Some((group.id, group.replica, group.fault()?.to_owned())))
            .collect()
    }

    /// Returns whether a healthy replica of the group runs on this node. On a node without peers, a failed replica
    /// still counts, because no other replica has the data.
    pub fn is_serving(&self, id: GroupId) -> bool {
        self.check(id, |group| self.can_serve(group))
    }

    /// Returns whether the group has a local replica that satisfies `test`. Cheaper than [`get`](Self::get).
    pub fn check(&self, id: GroupId, test: impl FnOnce(&Group) -> bool) -> bool {
        self.groups.read().get(&id).is_some_and(test)
    }

    /// Returns the group's local replica if it [is serving](Self::is_serving).
    pub fn serving(&self, id: GroupId) -> Option<Group> {
        let groups = self.groups.read();
        groups.get(&id).filter(|group| self.can_serve(group)).cloned()
    }

    fn can_serve(&self, group: &Group) -> bool {
        self.options.peers.is_none() || (group.fault().is_none() && !group.is_bypassed())
    }

    /// Wakes the readers of a group's shards so that they check whether they can still read locally.
    pub(super) fn wake_readers(&self, id: GroupId) {
        let all = self.directory().all();
        all.iter()
            .filter(|shard| shard.group() == id)
            .for_each(|shard| shard.wake_readers());
    }

    pub fn all(&self) -> Vec<Group> {
        self.groups.read().values().cloned().collect()
    }

    /// Returns the peer transport, or `None` on a node without peers.
    pub fn peers(&self) -> Option<&Peers> {
        self.options.peers.as_ref()
    }

    /// Returns the snapshot transfers in progress in both directions, oldest first.
    pub fn snapshots(&self) -> Vec<SnapshotProgress> {
        self.peers().map(Peers::snapshots).unwrap_or_default()
    }

    /// Returns the directory of shards that have a replica on this node.
    pub fn directory(&self) -> &Arc<ShardDirectory> {
        &self.context.directory
    }

    /// Returns the Raft logs of the replicas.
    pub fn log(&self) -> &LogDb {
        &self.log
    }

    /// Returns the state database that the replicas write to.
    pub fn state(&self) -> &StateDb {
        &self.context.state
    }

    /// Runs periodic maintenance until cancelled. Samples the gauges, purges the logs after each flush of the state
    /// database, and frees the cached batches of idle shards.
    #[boxed]
    pub async fn run_maintenance(self: Arc<Self>, token: CancellationToken) {
        let mut flushed = self.context.state.flush_generation();
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        let mut count = tokio::time::interval(SAMPLE_INTERVAL);
        count.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let group_metrics = GroupMetrics::new();
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                _ = count.tick() => {
                    let groups = self.all();
                    groups.iter().for_each(Group::update_follower_progress);
                    groups.iter().for_each(|group| group.load.sample());
                    group_metrics.sample(&groups, self.peers());
                }
                _ = sweep.tick() => {
                    self.context.state.expire_previous_versions();
                    self.context.directory.sweep_recent();
                    // Retry the purge: lagging replicas may have caught up, and openraft ignores a request that arrives
                    // while it is already purging.
                    self.purge_durable().await;
                }
                changed = flushed.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.purge_durable().await;
                }
            }
        }
    }

    /// Purges the entries that a new replica cannot replay from every log (see [`Group::floor`]). Flushes the state
    /// database first if necessary.
    pub async fn purge_to_floors(&self) {
        let reached =
            |group: &Group| group.is_below_floor() && self.context.state.applied_index(group.id) >= Some(group.floor());
        let below: Vec<Group> = self.all().into_iter().filter(reached).collect();
        let durable = |group: &Group| self.context.state.durable_applied(group.id) >= Some(group.floor());
        if below.is_empty() {
            return;
        }
        if !below.iter().all(durable) {
            let state = self.context.state.clone();
            // A failed flush stops the store, and with it the node.
            if !matches!(run_blocking(move || state.flush()).await, Ok(Ok(()))) {
                return;
            }
        }
        self.purge_durable().await;
    }

    /// Purges the log entries that have been flushed to the state database and that no other replica needs.
    async fn purge_durable(&self) {
        let groups = self.all();
        let count = groups.len();
        // If the free space is unknown, assume that there is none.
        let free = self.context.state.available_bytes().unwrap_or(0);
        for group in groups {
            let durable = self.context.state.durable_applied(group.id);
            let Some(durable) = durable.filter(|d| Some(d.get()) > group.log().purged().map(|id| id.index)) else {
                continue;
            };
            if let Err(e) = group.purge_durable(durable, free, count).await {
                tracing::warn!(group = %group.id, error = %e, "failed to purge the log");
            }
        }
    }

    /// Stops every replica.
    #[boxed]
    pub async fn shutdown(&self) {
        let groups = std::mem::take(&mut *self.groups.write());
        for group in groups.into_values() {
            group.shutdown().await;
        }
        if let Err(e) = self.tasks.drain(SHUTDOWN_TIMEOUT).await {
            tracing::warn!(error = %e, "aborted replica tasks that did not stop in time");
        }
    }
}

impl Replicas for Groups {
    fn on_heartbeat(&self, group: GroupId, hints: LeaderHints) {
        if let Some(group) = self.groups.read().get(&group) {
            *group.last_heartbeat.lock() = Some(Instant::now());
            group.hold.set_leader_hints(hints);
        }
    }

    fn on_node_heartbeat(&self, from: NodeId, heartbeat: NodeHeartbeat) {
        self.receive_heartbeat(from, heartbeat);
    }

    fn has_idle_lease(&self, group: GroupId) -> bool {
        self.check(group, |group| self.is_contact_recent(group))
    }

    fn find(&self, group: GroupId, replica: ReplicaId) -> Result<RaftHandle, ReplicaError> {
        match self.get(group) {
            Some(found) if found.replica == replica => Ok(found.raft().clone()),
            Some(found) => Err(ReplicaError::WrongReplica {
                group,
                hosted: found.replica,
                requested: replica,
            }),
            None => Err(ReplicaError::NotHosted(group)),
        }
    }

    fn low_space(&self) -> Option<LowSpace> {
        self.own_low_space()
    }

    fn is_state_slow(&self) -> bool {
        self.is_state_slow.load(Ordering::Relaxed)
    }

    fn has_space_for(&self, group: GroupId, request: &AppendEntriesRequest<Mainstem>, opens_stream: bool) -> bool {
        self.append_fits(group, request, opens_stream)
    }

    fn rejects_append(&self, group: GroupId, from: u64) -> bool {
        self.get(group).is_some_and(|found| found.rejects_append(from))
    }
}

/// Starts an early election in every group whose leader was on a node that has exited.
async fn elect_on_peer_exit(peers: Peers, groups: Weak<Groups>, token: CancellationToken) {
    let mut exits = peers.subscribe_exits();
    loop {
        let node = match token.run_until_cancelled(exits.recv()).await {
            Some(Ok(node)) => node,
            // If exit events were missed, the affected groups hold their election when the leader's lease expires.
            Some(Err(broadcast::error::RecvError::Lagged(_))) => continue,
            Some(Err(broadcast::error::RecvError::Closed)) | None => return,
        };
        let Some(groups) = groups.upgrade() else { return };
        let mut led_there = 0;
        for group in groups.all() {
            let leader = group.status().leader;
            if let Some(dead) = leader.filter(|leader| peers.map().node_of(*leader) == Some(node)) {
                led_there += 1;
                let succession = failover::replace_dead_leader(group.clone(), dead);
                let token = groups.tasks.token();
                groups.tasks.spawn(format!("succeed-{}", group.id), async move {
                    token.run_until_cancelled(succession).await;
                });
            }
        }
        tracing::info!(%node, led_there, "a peer's process has exited; electing new leaders for its groups");
    }
}

/// Resets the replication backoff of local leaders whenever a peer reconnects, so that they contact it immediately.
async fn reset_backoff_on_reconnect(peers: Peers, groups: Weak<Groups>, token: CancellationToken) {
    let mut connected = peers.connected();
    while let Some(Ok(())) = token.run_until_cancelled(connected.changed()).await {
        let Some(groups) = groups.upgrade() else { return };
        for group in groups.all() {
            if group.status().is_leader
                && let Err(e) = group.raft().trigger().reset_backoff([]).await
            {
                tracing::debug!(group = %group.id, error = %e, "failed to reset the backoff because the replica has stopped");
            }
        }
    }
}
