//! The replicas that run on this node, and their common upkeep.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use tokio::sync::{broadcast, oneshot};
use tokio_util::sync::CancellationToken;

use super::catalog::{CatalogPublisher, MetaObserver};
use super::ends::{End, Ends};
use super::founding::found_late;
use super::group::{Group, Origin, ProposeError, RaftTimings};
use super::group_metrics::GroupMetrics;
use super::log_store::GroupLog;
use super::purge::{LeaderNews, LogKeep};
use super::shard::{RecentBudget, ShardDirectory};
use super::state_machine::{GroupContext, GroupMap, GroupStateMachine};
use super::succession;
use super::transport::{Peers, RaftHandle, Replicas, SnapshotProgress};
use super::watch::{self, GroupEvent};
use crate::base::Tasks;
use crate::base::blocking::run_blocking;
use crate::machine::ShardMachine;
use crate::model::{GroupId, LogIndex, ReplicaId, ShardId};
use crate::storage::{Done, LogDb, LogMeta, StateDb, StorageError, Store};

/// How often idle shards release the memory of their recent batches.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// How often replicas, leaders and queues between nodes are counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The number of events by which a slow listener may lag; after that it misses the oldest.
const EVENTS_MAX: usize = 1_024;
/// How long the watchers may take to end.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Every replica on this node.
pub struct Groups {
    context: GroupContext,
    log: LogDb,
    groups: RwLock<GroupMap>,
    options: GroupsOptions,
    pub(super) tasks: Tasks,
    events: broadcast::Sender<GroupEvent>,
    pub(super) ends: Ends,
    /// The disk takes nothing any more, and gives no error.
    pub(super) is_stuck: AtomicBool,
    /// One start or stop at a time.
    changing: tokio::sync::Mutex<()>,
    this: Weak<Groups>,
}

/// Options for the replicas of a node.
#[derive(Debug, Clone)]
pub struct GroupsOptions {
    /// Bounds the recent batches kept for tailing readers.
    pub recent_bytes: usize,
    pub timings: RaftTimings,
    pub keep: LogKeep,
    /// `None`: the groups of this node have one voter each.
    pub peers: Option<Peers>,
}

impl Groups {
    /// For a node without peers. `recent_bytes` bounds the recent batches kept for tailing readers.
    pub fn new(store: &Store, recent_bytes: usize, observer: Arc<dyn MetaObserver>) -> Arc<Self> {
        let options = GroupsOptions {
            recent_bytes,
            timings: RaftTimings::alone(),
            keep: LogKeep::default(),
            peers: None,
        };
        Self::with_options(store, options, observer)
    }

    /// The replicas of a node.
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
            ends: Ends::default(),
            is_stuck: AtomicBool::new(false),
            changing: tokio::sync::Mutex::default(),
            this: this.clone(),
        });
        if let Some(peers) = options.peers {
            groups.tasks.spawn(
                "reconnects",
                follow_connections(peers.clone(), groups.this.clone(), groups.tasks.token()),
            );
            groups.tasks.spawn(
                "successions",
                follow_ends(peers, groups.this.clone(), groups.tasks.token()),
            );
        }
        groups
    }

    /// Starts the only replica of a group, or returns the one that runs.
    pub async fn start(&self, id: GroupId, replica: ReplicaId) -> Result<Group, ProposeError> {
        self.start_as(id, replica, Origin::Found(BTreeSet::from([replica])))
            .await
    }

    /// Starts a replica, or returns the running one. A replica that has ended by itself is started again, on its
    /// existing data.
    pub async fn start_as(&self, id: GroupId, replica: ReplicaId, origin: Origin) -> Result<Group, ProposeError> {
        self.start_at(id, replica, origin, LogIndex::new(0)).await
    }

    /// As [`start_as`](Self::start_as); an empty replica accepts no entries at or below the floor, only a snapshot.
    pub async fn start_at(
        &self,
        id: GroupId,
        replica: ReplicaId,
        origin: Origin,
        floor: LogIndex,
    ) -> Result<Group, ProposeError> {
        let stopped = |reason: String| ProposeError::Stopped { group: id, reason };
        let _changing = self.changing.lock().await;
        if let Some(group) = self.get(id) {
            if group.replica != replica {
                let runs = group.replica;
                return Err(stopped(format!(
                    "replica {runs} of it runs here, {replica} cannot as well"
                )));
            }
            let Some(fault) = group.fault() else { return Ok(group) };
            if self.ends.is_damaged(id, replica) {
                return Err(stopped(format!("replica {replica} cannot go on: {fault}")));
            }
            // It keeps its place until another one has started: if no other replica has its data, it is still read.
            if !self.shut_down(&group).await {
                return Err(stopped("what its replica was at when it ended is not over yet".into()));
            }
        }
        if let Origin::Found(members) = &origin
            && !members.contains(&replica)
        {
            return Err(stopped(format!("replica {replica} is not among its first members")));
        }
        // A log contains the votes and acknowledgements of one replica: no other replica may take it over.
        let meta = self.log.meta(id).map_err(|e| stopped(e.to_string()))?;
        if let Some(retired) = meta.retired.filter(|retired| replica <= *retired) {
            // This replica's votes and acknowledgements went with its log. An old copy of the catalog may still name
            // it.
            return Err(stopped(format!(
                "replica {retired} was removed from here: {replica} does not come back"
            )));
        }
        match meta.owner.filter(|owner| *owner != replica) {
            Some(owner) => {
                return Err(stopped(format!(
                    "the log here is that of replica {owner}, not of {replica}"
                )));
            }
            None if meta.quarantined => return Err(stopped("what a former replica has left here is set aside".into())),
            None if meta.owner.is_none() => {
                let owned = self.ask_log(|done| self.log.own(id, replica, done)).await;
                owned.map_err(|e| stopped(e.to_string()))?;
            }
            None => {}
        }
        let founders = match &origin {
            Origin::Found(members) if members.len() > 1 => Some(members.clone()),
            Origin::Found(_) | Origin::Join | Origin::Restart => None,
        };
        let begun = Instant::now();
        let opened = self.open(id, replica, origin).await;
        let group = opened.inspect_err(|_| self.note_end(id, replica, Duration::ZERO, begun, false))?;
        group.set_floor(floor);
        self.groups.write().insert(id, group.clone());
        if let Some(members) = founders {
            let founding = found_late(self.this.clone(), group.clone(), members, self.tasks.token());
            self.tasks.spawn(format!("found-{id}"), founding);
        }
        let watcher = watch::watch(self.this.clone(), group.clone(), self.events.clone());
        self.tasks.spawn(format!("watch-{id}"), watcher);
        Ok(group)
    }

    /// Starts a replica on its existing data, if any.
    async fn open(&self, id: GroupId, replica: ReplicaId, origin: Origin) -> Result<Group, ProposeError> {
        let stopped = |e: std::io::Error| ProposeError::Stopped {
            group: id,
            reason: e.to_string(),
        };
        let log = GroupLog::open(self.log.clone(), id).map_err(stopped)?;
        let machine = GroupStateMachine::open(id, self.context.clone(), log.clone()).map_err(stopped)?;
        Group::start(id, replica, origin, &self.options, log, machine).await
    }

    /// Records that a replica has ended, or could not start. Damage found `since` then may be the cause.
    fn note_end(&self, id: GroupId, replica: ReplicaId, ran: Duration, since: Instant, is_only_voter: bool) {
        // If the store as a whole has stopped, it is checked at the next start of the node, and the replica is not at
        // fault.
        if self.log.meta(id).is_err() {
            return;
        }
        let end = End {
            replica,
            ran,
            damaged: self.state().last_damage().is_some_and(|at| at >= since),
            alone: is_only_voter || self.options.peers.is_none(),
        };
        self.ends.note(id, end);
    }

    /// A replica has ended: by itself, unless it was ordered to.
    pub(super) fn has_ended(&self, group: &Group, ran: Duration, since: Instant) {
        if !group.is_stopping() {
            let is_only_voter = group.members().voters == BTreeSet::from([group.replica]);
            self.note_end(group.id, group.replica, ran, since, is_only_voter);
            group.has_ended();
        }
    }

    /// Ends a replica that was removed from its group, and deletes its data. Data that remains after a crash is set
    /// aside, and deleted by the next call. Afterwards the group may have another replica here.
    pub async fn clear_out(&self, id: GroupId) -> Result<(), StorageError> {
        let _changing = self.changing.lock().await;
        self.end(id).await?;
        for shard in self.directory().all() {
            self.directory().abandon(shard.shard, id);
        }
        // The order matters: a log whose purged part is missing from the state would count as damaged.
        if !self.log.meta(id)?.quarantined {
            self.ask_log(|done| self.log.set_aside(id, done)).await?;
        }
        let (state, directory, here) = (self.context.state.clone(), self.directory().clone(), self.log.groups());
        let dropped = run_blocking(move || {
            // A sealed shard stays for the replica that will adopt it, whose log may be behind.
            let goes =
                |record: &[u8]| !ShardMachine::target_in(record).is_some_and(|candidate| here.contains(&candidate));
            for (shard, ..) in state.shards()?.iter().filter(|(_, owner, _)| *owner == id) {
                let _applying = directory.applying(*shard);
                state.drop_shard_of(id, *shard, goes)?;
            }
            state.drop_group(id)
        });
        dropped.await.map_err(|_| StorageError::Closed)??;
        let meta = self.log.meta(id)?;
        let retired = meta.owner.max(meta.retired);
        self.ends.forget(id);
        self.ask_log(|done| self.log.clear(id, retired, done)).await
    }

    /// Removes a shard that is sealed in a group and that no group will adopt here. The group's replica here ends, and
    /// has to be started again.
    pub async fn drop_sealed(&self, id: GroupId, shard: ShardId) -> Result<(), StorageError> {
        let _changing = self.changing.lock().await;
        self.end(id).await?;
        self.directory().abandon(shard, id);
        let (state, directory) = (self.context.state.clone(), self.directory().clone());
        let dropped = run_blocking(move || {
            let applying = directory.applying(shard);
            state.drop_shard_of(id, shard, |record| ShardMachine::target_in(record).is_some())?;
            drop(applying);
            state.flush()
        });
        dropped.await.map_err(|_| StorageError::Closed)?
    }

    async fn ask_log(&self, ask: impl FnOnce(Done)) -> Result<(), StorageError> {
        let (tx, rx) = oneshot::channel();
        // The caller may have been cancelled.
        ask(Box::new(move |result| drop(tx.send(result))));
        rx.await.map_err(|_| StorageError::Closed)?
    }

    /// The replicas that have data here, running or not; `None` if the owner of the data is not known.
    pub fn left_here(&self) -> Vec<(GroupId, Option<ReplicaId>)> {
        let mut groups: BTreeSet<GroupId> = self.log.groups().into_iter().chain(self.log.quarantined()).collect();
        groups.extend(self.context.state.applied_groups().into_iter().map(|(group, _)| group));
        groups.iter().map(|group| (*group, self.owner(*group))).collect()
    }

    /// The replica of a group that runs here, or whose log is here.
    pub fn owner(&self, id: GroupId) -> Option<ReplicaId> {
        let running = self.get(id).map(|group| group.replica);
        running.or_else(|| self.log.meta(id).ok()?.owner)
    }

    /// Whether the group's data here belongs to another replica.
    pub fn is_other(&self, id: GroupId, replica: ReplicaId) -> bool {
        let meta = self.log.meta(id).unwrap_or_default();
        meta.quarantined || meta.owner.is_some_and(|owner| owner != replica) || meta.retired >= Some(replica)
    }

    /// Whether the group's data here is set aside, and not yet deleted.
    pub fn is_aside(&self, id: GroupId) -> bool {
        self.log.meta(id).is_ok_and(|meta| meta.quarantined)
    }

    /// Whether a replica of the group may be started here: none runs, and what ended the last one may be over.
    pub fn may_start(&self, id: GroupId) -> bool {
        let runs = self.get(id).is_some_and(|group| group.fault().is_none());
        !runs && self.ends.may_start(id)
    }

    /// Whether this replica never runs here, though the catalog may place it here: it has ended for good, its data was
    /// set aside or deleted, or another replica of its group runs here.
    pub fn never_runs(&self, id: GroupId, replica: ReplicaId) -> bool {
        // What one that has just ended had acknowledged, others may lack yet.
        self.is_without(id, replica) || (!self.runs(id) && self.ends.is_over(id, replica))
    }

    /// The same, except for a replica that has ended again and again, and may run yet.
    pub fn is_unrecoverable(&self, id: GroupId, replica: ReplicaId) -> bool {
        self.is_without(id, replica) || (!self.runs(id) && self.ends.is_damaged(id, replica))
    }

    fn runs(&self, id: GroupId) -> bool {
        self.get(id).is_some_and(|group| group.fault().is_none())
    }

    /// Whether a replica has no data here: it was set aside or deleted, or is another one's.
    fn is_without(&self, id: GroupId, replica: ReplicaId) -> bool {
        if let Some(running) = self.get(id).filter(|group| group.fault().is_none()) {
            return running.replica != replica;
        }
        let is_aside = |meta: &LogMeta| meta.quarantined && meta.owner == Some(replica);
        let meta = self.log.meta(id);
        meta.is_ok_and(|meta| meta.retired >= Some(replica) || is_aside(&meta))
    }

    /// Ends a replica and keeps its data. True if there was one.
    pub async fn stop(&self, id: GroupId) -> bool {
        let _changing = self.changing.lock().await;
        let ended = self.end(id).await;
        ended.unwrap_or(true)
    }

    /// True if there was one. A replica that is still writing keeps its place: no other replica may open its data, and
    /// nothing may delete it.
    async fn end(&self, id: GroupId) -> Result<bool, StorageError> {
        let group = self.groups.write().remove(&id);
        let Some(group) = group else { return Ok(false) };
        let has_stopped_writing = self.shut_down(&group).await;
        if !has_stopped_writing {
            group.set_stuck_at_end();
            self.groups.write().insert(id, group);
        }
        // Readers of its shards must look elsewhere.
        self.nudge(id);
        match has_stopped_writing {
            true => Ok(true),
            false => Err(StorageError::Busy(id)),
        }
    }

    /// Ends a replica's tasks. True: it has stopped writing, and another one may open its log and its state.
    async fn shut_down(&self, group: &Group) -> bool {
        group.shutdown().await;
        // Its last writes may still be queued for the log, and would come after what is read from it now. A log that is
        // set aside accepts nothing, and has nothing queued.
        let _ = self.ask_log(|done| self.log.own(group.id, group.replica, done)).await;
        group.has_stopped_writing()
    }

    /// Events of the replicas here: new leaders, removals, ends.
    pub fn events(&self) -> broadcast::Receiver<GroupEvent> {
        self.events.subscribe()
    }

    pub fn get(&self, id: GroupId) -> Option<Group> {
        self.groups.read().get(&id).cloned()
    }

    /// The number of damaged records found so far.
    pub fn damage_found(&self) -> u64 {
        self.state().damage_found()
    }

    /// The replicas here that cannot continue, with the reason. If the store as a whole has stopped, it is checked at
    /// the next start of the node.
    pub fn faults(&self) -> Vec<(GroupId, ReplicaId, String)> {
        let groups = self.groups.read();
        let faulty = groups.values().filter(|group| self.log.meta(group.id).is_ok());
        faulty
            .filter_map(|group| Some((group.id, group.replica, group.fault()?.to_owned())))
            .collect()
    }

    /// Whether a working replica of the group runs here. One that has ended still serves its data if no other has it.
    pub fn holds(&self, id: GroupId) -> bool {
        self.is(id, |group| self.goes_on(group))
    }

    /// Whether there is a replica of the group here of which this holds. Cheaper than [`get`](Self::get).
    pub fn is(&self, id: GroupId, test: impl FnOnce(&Group) -> bool) -> bool {
        self.groups.read().get(&id).is_some_and(test)
    }

    /// The group's replica here, if it works.
    pub fn serving(&self, id: GroupId) -> Option<Group> {
        let groups = self.groups.read();
        groups.get(&id).filter(|group| self.goes_on(group)).cloned()
    }

    fn goes_on(&self, group: &Group) -> bool {
        self.options.peers.is_none() || (group.fault().is_none() && !self.is_stuck())
    }

    /// Makes the readers of a group's shards check whether they can still read here.
    pub(super) fn nudge(&self, id: GroupId) {
        let all = self.directory().all();
        all.iter()
            .filter(|shard| shard.group() == id)
            .for_each(|shard| shard.nudge());
    }

    pub fn all(&self) -> Vec<Group> {
        self.groups.read().values().cloned().collect()
    }

    /// The other nodes; `None`: this node has no peers.
    pub fn peers(&self) -> Option<&Peers> {
        self.options.peers.as_ref()
    }

    /// The snapshots being sent and received, the oldest first.
    pub fn snapshots(&self) -> Vec<SnapshotProgress> {
        self.peers().map(Peers::snapshots).unwrap_or_default()
    }

    /// The shards that have a replica here.
    pub fn directory(&self) -> &Arc<ShardDirectory> {
        &self.context.directory
    }

    /// The state database that the replicas apply to.
    pub fn state(&self) -> &StateDb {
        &self.context.state
    }

    /// Runs until cancelled: counts leaders; after each flush of `state/` purges the log entries that are now durable
    /// there; and releases the memory of recent batches of idle shards.
    pub async fn upkeep(self: Arc<Self>, token: CancellationToken) {
        let mut flushed = self.context.state.flush_generation();
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        let mut count = tokio::time::interval(COUNT_INTERVAL);
        count.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let group_metrics = GroupMetrics::new();
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                _ = count.tick() => {
                    let groups = self.all();
                    groups.iter().for_each(Group::update_standing);
                    groups.iter().for_each(Group::end_failed_hand_over);
                    group_metrics.take(&groups, self.peers());
                }
                _ = sweep.tick() => {
                    for shard in self.context.directory.all() {
                        shard.sweep_recent();
                    }
                    // Entries that others needed before may no longer be needed. And a group that was busy purging
                    // ignored the last request, so ask again.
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

    /// Purges logs up to their floors, even if little was written and no flush is due.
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
            // A failed flush has poisoned the store, which ends the node.
            if !matches!(run_blocking(move || state.flush()).await, Ok(Ok(()))) {
                return;
            }
        }
        self.purge_durable().await;
    }

    /// Purges the log entries that are durable in `state/` and that no other replica needs.
    async fn purge_durable(&self) {
        let groups = self.all();
        let count = groups.len();
        // If the free space is unknown, assume that there is none.
        let free = self.context.state.room().unwrap_or(0);
        for group in groups {
            let durable = self.context.state.durable_applied(group.id);
            let Some(durable) = durable.filter(|d| Some(d.get()) > group.log().purged().map(|id| id.index)) else {
                continue;
            };
            if let Err(e) = group.purge_durable(durable, free, count).await {
                tracing::warn!(group = %group.id, error = %e, "the log could not be purged");
            }
        }
    }

    /// Ends every replica.
    pub async fn shutdown(&self) {
        let groups = std::mem::take(&mut *self.groups.write());
        for group in groups.into_values() {
            group.shutdown().await;
        }
        if let Err(e) = self.tasks.drain(TIMEOUT).await {
            tracing::warn!(error = %e, "tasks of the replicas had to be aborted");
        }
    }
}

impl Replicas for Groups {
    fn heard_leader(&self, group: GroupId, news: LeaderNews) {
        if let Some(group) = self.groups.read().get(&group) {
            *group.heard.lock() = Some(Instant::now());
            group.hold.set_leader_news(news);
        }
    }

    fn find(&self, group: GroupId, replica: ReplicaId) -> Result<RaftHandle, String> {
        match self.get(group) {
            Some(found) if found.replica == replica => Ok(found.raft().clone()),
            Some(found) => Err(format!(
                "this node hosts replica {} of {group}, not {replica}",
                found.replica
            )),
            None => Err(format!("this node hosts no replica of {group}")),
        }
    }

    fn refuses(&self, group: GroupId, from: u64) -> bool {
        self.get(group).is_some_and(|found| found.refuses(from))
    }
}

/// Starts the election of new leaders for groups led by a node whose process has ended.
async fn follow_ends(peers: Peers, groups: Weak<Groups>, token: CancellationToken) {
    let mut ended = peers.ended();
    loop {
        let node = match token.run_until_cancelled(ended.recv()).await {
            Some(Ok(node)) => node,
            // The leaders in missed events are replaced when their leases end.
            Some(Err(broadcast::error::RecvError::Lagged(_))) => continue,
            Some(Err(broadcast::error::RecvError::Closed)) | None => return,
        };
        let Some(groups) = groups.upgrade() else { return };
        let mut led_there = 0;
        for group in groups.all() {
            let leader = group.status().leader;
            if let Some(dead) = leader.filter(|leader| peers.map().node_of(*leader) == Some(node)) {
                led_there += 1;
                let succession = succession::succeed(group.clone(), dead);
                let token = groups.tasks.token();
                groups.tasks.spawn(format!("succeed-{}", group.id), async move {
                    token.run_until_cancelled(succession).await;
                });
            }
        }
        tracing::info!(%node, led_there, "the process of a node has ended: its groups get other leaders");
    }
}

/// When a peer is connected again, the groups led here contact it at once instead of at their next attempt.
async fn follow_connections(peers: Peers, groups: Weak<Groups>, token: CancellationToken) {
    let mut connected = peers.connected();
    while let Some(Ok(())) = token.run_until_cancelled(connected.changed()).await {
        let Some(groups) = groups.upgrade() else { return };
        for group in groups.all() {
            if group.status().is_leader
                && let Err(e) = group.raft().trigger().reset_backoff([]).await
            {
                tracing::debug!(group = %group.id, error = %e, "the group has ended");
            }
        }
    }
}
