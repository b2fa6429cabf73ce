//! [`Group`], the handle to the local replica of a Raft group.
//!
//! # A restarted leader needs a new term
//!
//! A leader replicates entries before its own fsync completes, and the followers alone can commit them. After a power
//! failure, the leader may be the replica that lost those entries. A leader that resumed its old term would break two
//! guarantees:
//!
//! - It would write different entries under the same log IDs. Followers treat equal IDs as equal entries, so the
//!   replicas would diverge permanently.
//! - It would take its commit index from its own stored value, which is not fsynced and may be too low. Linearizable
//!   reads could then miss acknowledged messages.

mod bypass;
mod damaged;
pub(super) mod digests;
pub(super) mod failover;
pub(super) mod idle;
pub(super) mod in_sync;
pub(super) mod load;
pub(super) mod membership;
mod rounds;
mod staging;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use openraft::errors::{InitializeError, LinearizableReadError, RaftError};
use openraft::impls::EmptyNode;
use openraft::{Config, Raft, ReadPolicy, SnapshotPolicy};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::log::purge::{LogRetention, PurgeHold};
use super::log::{GroupLog, TAIL_BYTES_MAX};
use super::registry::GroupsOptions;
use super::state_machine::GroupStateMachine;
use super::transport::{AppendControl, PeerNetwork, Peers};
use super::types::{Applied, Mainstem, RaftInstant};
use crate::base::RetryClass;
use crate::base::boxed;
use crate::base::reason::{self, Reason};
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, Term};
use crate::wire::internal as pb;
use crate::{Containment, Footprint};
use digests::LatestDigests;
use membership::LeaderView;
use rounds::Rounds;
pub use staging::{Pending, Urgency};

/// Time to wait for the state machine to finish its current write at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Error returned when a proposal fails or its outcome is unknown.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// This replica is not the leader. Nothing was proposed.
    #[error("this replica is not the leader of {group}{}", leader_hint(*leader))]
    NotLeader { group: GroupId, leader: Option<ReplicaId> },
    /// The group stopped before the proposal entered its log.
    #[error("{group} has stopped: {reason}")]
    Stopped { group: GroupId, reason: String },
    /// The group stopped, or leadership was lost, while the proposal was in flight.
    #[error("{group} stopped while the proposal was in flight")]
    Unknown { group: GroupId },
    /// The proposal needs a batch that the group's only replica cannot read. It had no effect.
    #[error("nothing was changed, because stored data is damaged: {0}; run `mainstem cluster verify`")]
    Damaged(String),
}

/// Formats the known leader as a suffix for a "not the leader" error.
pub(super) fn leader_hint(leader: Option<ReplicaId>) -> String {
    leader
        .map(|leader| format!("; the leader is replica {leader}"))
        .unwrap_or_default()
}

impl ProposeError {
    /// Returns the machine-readable reason.
    pub fn reason(&self) -> Reason {
        match self {
            ProposeError::NotLeader { .. } => reason::NOT_LEADER,
            ProposeError::Stopped { .. } => reason::GROUP_STOPPED,
            ProposeError::Unknown { .. } => reason::OUTCOME_UNKNOWN,
            ProposeError::Damaged(_) => reason::DAMAGED,
        }
    }

    /// Returns the retry class, which says whether the proposal may have taken effect.
    pub fn retry_class(&self) -> RetryClass {
        self.reason().retry
    }
}

/// Error returned when this replica cannot serve a linearizable read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BarrierError {
    #[error("this replica is not the leader of {group}{}", leader_hint(*leader))]
    NotLeader { group: GroupId, leader: Option<ReplicaId> },
    #[error("{group} has no quorum: {reason}")]
    NoQuorum { group: GroupId, reason: String },
    #[error("{group} has stopped: {reason}")]
    Stopped { group: GroupId, reason: String },
}

/// Summary of a replica's Raft state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupStatus {
    pub term: Term,
    pub leader: Option<ReplicaId>,
    pub is_leader: bool,
    pub last_applied: Option<LogIndex>,
    pub last_log: Option<LogIndex>,
}

impl GroupStatus {
    pub(super) fn of(metrics: &openraft::RaftMetrics<Mainstem>) -> Self {
        Self {
            term: Term::new(metrics.current_term),
            leader: metrics.current_leader.map(ReplicaId::new),
            is_leader: metrics.state.is_leader(),
            last_applied: metrics.last_applied.map(|l| LogIndex::new(l.index)),
            last_log: metrics.last_log_index.map(LogIndex::new),
        }
    }
}

/// How a replica is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMode {
    /// Bootstraps a new group with these voters. Every voter may be started with the same set. One of them, the
    /// founder, writes the first entry and starts an election. The others wait for that entry, and bootstrap the group
    /// themselves if it does not arrive. Has no effect on a replica that already has a log.
    Bootstrap(BTreeSet<ReplicaId>),
    /// Joins an existing group and waits to be contacted by its leader.
    Join,
    /// Restarts a replica that ran on this node before. Fails if there is no log.
    Restart,
}

/// Picks the voter that bootstraps a group (the *founder*). The choice varies by group to spread leaders over the
/// nodes.
///
/// Only one voter is picked, because two founders would obstruct each other: their first entries differ, and the first
/// to start an election may have the less up-to-date log.
fn founder(group: GroupId, members: &BTreeSet<ReplicaId>) -> Option<ReplicaId> {
    let turn = usize::try_from(group.get()).unwrap_or(0) % members.len().max(1);
    members.iter().nth(turn).copied()
}

/// Heartbeat interval and election timeouts.
///
/// A follower starts an election after it has received nothing for `election_max` (the leader lease) plus a random time
/// between `election_min` and `election_max`. With the defaults, that is 450 to 600 ms after the last heartbeat, so at
/// least four consecutive heartbeats must be missed. The earlier of two followers starts the election, and the last
/// heartbeat is on average 50 ms old when the leader fails. The median time to an election is therefore about 450 ms.
/// The pre-vote and the vote, which needs an fsync, add tens of milliseconds.
///
/// A single follower's pre-vote has no effect while the others still receive heartbeats. Heartbeats are sent ahead of
/// bulk data and renew the lease on arrival, so a slow disk does not cause an election.
///
/// Short timeouts cost CPU: openraft ticks five times per heartbeat interval, which takes about 1 ms of CPU per replica
/// per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTimings {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
}

impl Default for RaftTimings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(300),
        }
    }
}

impl RaftTimings {
    /// Returns the timings for a node without peers, whose groups have one voter and exchange no heartbeats.
    pub const fn single_node() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            election_min: Duration::from_millis(1_500),
            election_max: Duration::from_millis(3_000),
        }
    }
}

/// A running replica. Cheap to clone.
#[derive(Clone)]
pub struct Group(Arc<GroupInner>);

impl std::ops::Deref for Group {
    type Target = GroupInner;

    fn deref(&self) -> &GroupInner {
        &self.0
    }
}

/// The state that the clones of a [`Group`] share.
pub struct GroupInner {
    pub id: GroupId,
    pub replica: ReplicaId,
    pub containment: Arc<Containment>,
    pub load: Arc<load::Load>,
    raft: Raft<Mainstem, GroupStateMachine>,
    log: GroupLog,
    staging: staging::Staging,
    pub(super) idle: Arc<idle::Idle>,
    pub(super) hold: Arc<PurgeHold>,
    digests: Arc<LatestDigests>,
    /// Lets concurrent reads share one round of heartbeats.
    reads: Rounds<Result<LogIndex, BarrierError>>,
    appends: AppendControl,
    keep: LogRetention,
    bypass: bypass::Bypass,
    peers: Option<Peers>,
    /// Arrival time of the last heartbeat from a leader.
    pub(super) last_heartbeat: Mutex<Option<Instant>>,
    /// The latest quorum acknowledgement time that openraft reported, and when that value was first observed.
    pub(super) quorum_seen: Mutex<Option<(RaftInstant, RaftInstant)>>,
    pub(super) transfer: Mutex<failover::TransferState>,
    /// The index of the last log entry that a new replica cannot replay, or 0 if there is none. See
    /// [`Group::floor`].
    floor: AtomicU64,
    /// Cancelling `stop` interrupts the state machine while it waits. The state machine cancels `stopped` once it has
    /// made its last write.
    stop: CancellationToken,
    stopped: CancellationToken,
    /// Reason why the replica failed, such as damaged or inconsistent data.
    fault: OnceLock<String>,
    /// The current leader, updated by the replica's watcher task.
    pub(super) leader: watch::Sender<LeaderView>,
}

/// Builds the openraft configuration. Automatic heartbeats, snapshots and purges are off, because [`Groups`](crate::Groups)
/// triggers them.
///
/// A former leader campaigns as soon as it restarts only on a node without peers. That campaign has no pre-vote, so it would
/// depose a successor.
fn raft_config(group: GroupId, timings: RaftTimings, peers: bool) -> Config {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: group.to_string(),
        heartbeat_interval: ms(timings.heartbeat),
        election_timeout_min: ms(timings.election_min),
        election_timeout_max: ms(timings.election_max),
        max_payload_entries: 64,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        purge_batch_size: 1,
        api_channel_size: Some(1_024),
        api_batch_capacity: Some(256),
        state_machine_channel_size: Some(256),
        enable_tick: false,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(!peers),
        ..Config::default()
    }
}

impl Group {
    /// Starts a replica on its existing log and state.
    pub async fn start(
        id: GroupId,
        replica: ReplicaId,
        mode: StartMode,
        options: &GroupsOptions,
        mut log: GroupLog,
        machine: GroupStateMachine,
    ) -> Result<Self, ProposeError> {
        let stopped = |reason: String| ProposeError::Stopped { group: id, reason };
        if let Some(snapshot) = machine.installed() {
            log.align_with_snapshot(snapshot)
                .await
                .map_err(|e| stopped(e.to_string()))?;
        }
        log.set_owner(replica, machine.membership());
        machine.defer_blocked_entries().map_err(|e| stopped(e.to_string()))?;
        if let StartMode::Bootstrap(members) = &mode
            && log.has_only_voted()
        {
            // This replica voted for the voter that was bootstrapping the group, which may since have failed. openraft
            // cannot initialise a group after a vote, so write the first entry directly.
            let first = log.write_initial_entry(replica, members).await;
            first.map_err(|e| stopped(e.to_string()))?;
        }
        if mode == StartMode::Restart && log.last().is_none() {
            return Err(stopped(
                "cannot restart a replica that has no log on this node; it must join or bootstrap the group".into(),
            ));
        }
        let (containment, load) = (machine.containment.clone(), machine.load.clone());
        let config = raft_config(id, options.timings, options.peers.is_some())
            .validate()
            .map_err(|e| stopped(e.to_string()))?;
        let (hold, stop, ended) = (machine.hold(), machine.stop_token(), machine.stopped_token());
        let checked = machine.digests();
        let appends = AppendControl {
            gate: containment.gate.clone(),
            ..AppendControl::default()
        };
        let network = PeerNetwork::new(options.peers.clone(), id, hold.clone(), appends.clone());
        let raft = Raft::new(replica.get(), Arc::new(config), network, log.clone(), machine)
            .await
            .map_err(|e| stopped(e.to_string()))?;
        let leader = watch::Sender::new(LeaderView {
            term: Term::new(0),
            leader: None,
            since: SystemTime::now(),
            at: Instant::now(),
        });
        let bypass = bypass::Bypass::default();
        let idle = Arc::<idle::Idle>::default();
        let staging = staging::Staging::start(id, raft.clone(), containment.clone(), idle.clone(), bypass.clone());
        let group = Self(Arc::new(GroupInner {
            id,
            replica,
            containment,
            load,
            raft,
            log,
            staging,
            idle,
            hold,
            digests: checked,
            reads: Rounds::default(),
            appends,
            keep: options.retention,
            bypass,
            peers: options.peers.clone(),
            last_heartbeat: Mutex::default(),
            quorum_seen: Mutex::default(),
            transfer: Mutex::default(),
            floor: AtomicU64::default(),
            stop,
            stopped: ended,
            fault: OnceLock::new(),
            leader,
        }));
        if let StartMode::Bootstrap(members) = mode
            && founder(id, &members) == Some(replica)
        {
            group.bootstrap(&members).await?;
        }
        Ok(group)
    }

    /// Writes the group's first entry and starts an election immediately, as there is no leader to disrupt. Has no
    /// effect if the replica has a log or has voted.
    pub(super) async fn bootstrap(&self, members: &BTreeSet<ReplicaId>) -> Result<(), ProposeError> {
        let stopped = |reason: String| ProposeError::Stopped { group: self.id, reason };
        if self.raft.is_initialized().await.map_err(|e| stopped(e.to_string()))? {
            return Ok(());
        }
        let members: BTreeMap<u64, EmptyNode> = members.iter().map(|m| (m.get(), EmptyNode::new())).collect();
        // `initialize` also starts the election.
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(e) => Err(stopped(e.to_string())),
        }
    }

    pub(super) fn raft(&self) -> &Raft<Mainstem, GroupStateMachine> {
        &self.raft
    }

    /// Waits until this replica is the leader and has applied every entry that was in its log at the time of the call, or
    /// until it is blocked by an unreadable batch.
    pub async fn wait_ready(&self, timeout: Duration) -> Result<(), ProposeError> {
        tokio::select! {
            biased;
            ready = self.wait_caught_up_as_leader(timeout) => ready,
            () = self.containment.until_blocked() => Ok(()),
        }
    }

    async fn wait_caught_up_as_leader(&self, timeout: Duration) -> Result<(), ProposeError> {
        let last = self.log.last().map(|l| l.index);
        self.raft
            .wait(Some(timeout))
            .metrics(
                |m| m.state.is_leader() && m.last_applied.map(|l| l.index) >= last,
                "become leader and apply the log",
            )
            .await
            .map(|_| ())
            .map_err(|e| ProposeError::Stopped {
                group: self.id,
                reason: e.to_string(),
            })
    }

    /// Returns whether this replica is the leader and has too many unsynced entries. Followers can commit without the
    /// leader's disk, so publishers need backpressure to keep the entries from exhausting memory.
    pub fn is_disk_backlogged(&self) -> bool {
        self.log().tail_bytes() > TAIL_BYTES_MAX && self.is_leader()
    }

    /// Queues an encoded `GroupCommand` for the log. Proposals complete in the order in which they were made.
    pub async fn propose(&self, command: Bytes) -> Result<Pending, ProposeError> {
        self.stage(command, None, Urgency::Urgent).await
    }

    /// Like [`propose`](Self::propose), but lets the caller choose when the round starts. A command with a
    /// footprint may share its log entry, and keeps its order only within its shard.
    pub async fn stage(
        &self,
        command: Bytes,
        footprint: Option<Footprint>,
        urgency: Urgency,
    ) -> Result<Pending, ProposeError> {
        if let Some(reason) = self.fault().map(str::to_owned) {
            return Err(ProposeError::Stopped { group: self.id, reason });
        }
        self.containment.admit(self.id, &command)?;
        // Callers stay below this limit. An entry too large to replicate would block the group permanently.
        if command.len() > crate::model::limits::GRPC_MESSAGE_BYTES_MAX + (3 << 20) {
            let reason = format!("an entry of {} bytes is too large", command.len());
            return Err(ProposeError::Stopped { group: self.id, reason });
        }
        if self.is_bypassed() {
            return Err(ProposeError::NotLeader {
                group: self.id,
                leader: None,
            });
        }
        self.staging.push(command, footprint, urgency).await
    }

    /// Proposes an operation. `feature_level` selects the version of the state machine's behaviour that every replica
    /// uses to apply it.
    pub async fn submit(&self, feature_level: u32, op: pb::group_command::Op) -> Result<Pending, ProposeError> {
        self.submit_as(feature_level, op, Urgency::Urgent).await
    }

    /// Like [`submit`](Self::submit), but the operation waits up to 50 ms to share the round of an urgent proposal.
    pub async fn submit_deferred(
        &self,
        feature_level: u32,
        op: pb::group_command::Op,
    ) -> Result<Pending, ProposeError> {
        self.submit_as(feature_level, op, Urgency::Deferred).await
    }

    /// Makes the proposals that have been deferred so far urgent.
    pub fn flush_deferred(&self) {
        self.staging.flush();
    }

    /// Sends the held or next commit index to `node`, or to all followers, without waiting for further entries.
    pub fn release_commit(&self, node: Option<NodeId>) {
        self.appends.commits.release(node);
    }

    #[boxed]
    async fn submit_as(
        &self,
        feature_level: u32,
        op: pb::group_command::Op,
        urgency: Urgency,
    ) -> Result<Pending, ProposeError> {
        let op = Some(op);
        let command = pb::GroupCommand { feature_level, op };
        self.stage(command.encode_to_vec().into(), Footprint::of(&command), urgency)
            .await
    }

    /// Like [`submit`](Self::submit), but waits until the operation is applied.
    pub async fn execute(
        &self,
        feature_level: u32,
        op: pb::group_command::Op,
    ) -> Result<(LogIndex, Applied), ProposeError> {
        let (index, _, applied) = self.submit(feature_level, op).await?.wait().await?;
        Ok((index, applied))
    }

    /// Confirms that this replica is still the leader, and waits until it has applied everything committed before the
    /// call.
    pub async fn read_barrier(&self) -> Result<(), BarrierError> {
        self.read_index().await.map(|_| ())
    }

    /// Like [`read_barrier`](Self::read_barrier), but returns the log index that a replica must have applied to serve a
    /// linearizable read.
    #[boxed]
    pub async fn read_index(&self) -> Result<LogIndex, BarrierError> {
        if let Some(reason) = self.fault().map(str::to_owned).or_else(|| self.containment.outage()) {
            return Err(BarrierError::Stopped { group: self.id, reason });
        }
        let round = std::pin::pin!(self.reads.next(self.confirm_leadership()));
        self.bypass.interrupt(round).await.ok_or(BarrierError::NotLeader {
            group: self.id,
            leader: None,
        })?
    }

    async fn confirm_leadership(&self) -> Result<LogIndex, BarrierError> {
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(read) => Ok(LogIndex::new(read.log_id().index)),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Err(BarrierError::NotLeader {
                group: self.id,
                leader: forward.leader_id.map(ReplicaId::new),
            }),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(e))) => Err(BarrierError::NoQuorum {
                group: self.id,
                reason: format!("{} of {} voters responded", e.got.len(), self.members().voters.len()),
            }),
            Err(RaftError::Fatal(e)) => Err(BarrierError::Stopped {
                group: self.id,
                reason: e.to_string(),
            }),
        }
    }

    /// Waits until this replica has applied the log up to `index`. Returns `false` on timeout or if the replica stops.
    pub async fn wait_applied(&self, index: LogIndex, timeout: Duration) -> bool {
        let wait = self.raft.wait(Some(timeout));
        let applied = wait.applied_index_at_least(Some(index.get()), "applied");
        self.fault().is_none() && matches!(self.unless_stalled(applied).await, Some(Ok(_)))
    }

    /// Returns whether this replica is the leader, as last seen by its watcher task. Cheaper than
    /// [`status`](Self::status). A replica that is bypassed because of a stalled disk is not the leader.
    pub fn is_leader(&self) -> bool {
        !self.is_bypassed() && self.leader.borrow().leader == Some(self.replica)
    }

    /// Returns the replica's current Raft state.
    pub fn status(&self) -> GroupStatus {
        self.with_metrics(GroupStatus::of)
    }

    /// Purges the log up to `durable`, the last index that has been flushed to the state database. Entries that another
    /// replica needs are kept.
    ///
    /// `free` is the free disk space in bytes, and `groups` is the number of groups whose logs share that space.
    pub async fn purge_durable(&self, durable: LogIndex, free: u64, groups: usize) -> Result<(), ProposeError> {
        // A new replica cannot replay the entries up to the log floor, so do not retain them for other replicas.
        // Lagging replicas get a snapshot instead, but not those that are about to reach the floor.
        let mut limit = self
            .log
            .purge_limit(self.peer_progress(), self.keep.within(free, groups));
        let floor = self.floor();
        let is_near =
            |other: &in_sync::ReplicaReport| other.matched < Some(floor) && other.is_responsive() && other.keeps_up();
        if self.is_below_floor() && durable >= floor && !self.report().replicas.iter().any(is_near) {
            // A snapshot cannot precede the latest membership.
            limit = limit.map(|limit| limit.max(floor.max(self.members().index).get()));
        }
        self.hold.update(limit);
        let stopped = |e: openraft::errors::Fatal<Mainstem>| ProposeError::Stopped {
            group: self.id,
            reason: e.to_string(),
        };
        self.raft.trigger().snapshot().await.map_err(stopped)?;
        // Purge explicitly, because building a new snapshot is otherwise the only trigger for a purge. After a restart,
        // the current snapshot already covers all of `state/` even if the log was not purged that far, and an idle
        // group never builds a newer one. Purging entries a second time has no effect.
        let last = self.log.last().map_or(0, |last| last.index);
        let upto = self.hold.limit(durable.get()).filter(|upto| *upto <= last);
        self.hold.record_purge(upto.unwrap_or(0), last);
        match upto {
            Some(upto) => self.raft.trigger().purge_log(upto).await.map_err(stopped),
            None => Ok(()),
        }
    }

    /// Returns the log floor: the index of the group's latest entry that moved a shard to or from another group. A new
    /// replica cannot replay the log up to this index, and needs a snapshot that covers it.
    pub fn floor(&self) -> LogIndex {
        LogIndex::new(self.floor.load(Ordering::Acquire))
    }

    /// Raises the [log floor](Self::floor) to the value in the catalog.
    pub fn set_floor(&self, floor: LogIndex) {
        self.floor.fetch_max(floor.get(), Ordering::AcqRel);
    }

    /// Returns whether the log still holds entries that a new replica cannot replay. See [`floor`](Self::floor).
    pub fn is_below_floor(&self) -> bool {
        self.log.purged().map_or(0, |id| id.index) < self.floor().get()
    }

    /// Returns whether an append starting at index `from` must be rejected, because this replica is empty and cannot
    /// replay that part of the log. See [`floor`](Self::floor).
    pub(super) fn rejects_append(&self, from: u64) -> bool {
        from <= self.floor().get() && self.floor().get() > 0 && self.log.last().is_none()
    }

    /// Returns the reason if the replica has failed. A failed replica serves no requests. It votes and acknowledges
    /// entries only if it was restarted without its damaged state.
    pub fn fault(&self) -> Option<&str> {
        self.fault.get().map(String::as_str)
    }

    /// Returns the hash of each shard's data at log index `index`, if that entry is the latest consistency check that
    /// this replica applied.
    pub fn digests_at(&self, index: LogIndex) -> Option<Vec<u64>> {
        self.digests.at(index)
    }

    /// Stops the replica because its state has diverged from the others.
    pub(super) fn mark_diverged(&self) {
        let _ = self
            .fault
            .set("its state differs from the majority of the replicas".into());
        self.stop.cancel();
    }

    /// Returns whether this node has asked the replica to stop.
    pub(super) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Records that the replica stopped unexpectedly.
    pub(super) fn mark_failed(&self) {
        let state = self.metrics().running_state;
        let why = state
            .err()
            .map_or_else(|| "it stopped unexpectedly".into(), |e| e.to_string());
        tracing::error!(group = %self.id, replica = %self.replica, why, "replica failed");
        let _ = self.fault.set(why);
    }

    /// Records that the replica was asked to stop but is still writing.
    pub(super) fn mark_shutdown_stalled(&self) {
        let _ = self
            .fault
            .set("it was asked to stop but has not finished its last write".into());
    }

    /// Returns whether the replica has stopped writing, so that another replica may open its log and state.
    pub(super) fn has_stopped_writing(&self) -> bool {
        self.stopped.is_cancelled()
    }

    /// Returns the peer transport, or `None` on a node without peers.
    pub(super) fn peers(&self) -> Option<&Peers> {
        self.peers.as_ref()
    }

    pub fn log(&self) -> &GroupLog {
        &self.log
    }

    /// Stops the replica's tasks and waits up to `SHUTDOWN_TIMEOUT` for its last write.
    pub async fn shutdown(&self) {
        if self.is_leader() && !self.is_stopping() {
            self.staging.drain().await;
        }
        self.stop.cancel();
        if let Err(e) = self.raft.shutdown().await {
            tracing::warn!(group = %self.id, error = %e, "a task of the group did not shut down cleanly");
        }
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.stopped.cancelled())
            .await
            .is_err()
        {
            tracing::warn!(group = %self.id, "the group's state machine did not stop within {SHUTDOWN_TIMEOUT:?}");
        }
    }
}
