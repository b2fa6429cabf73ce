//! One replica of one Raft group: the handle that the layers above hold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use openraft::errors::{ClientWriteError, InitializeError, LinearizableReadError, RaftError};
use openraft::impls::{EmptyNode, ProgressResponder};
use openraft::raft::ClientWriteResult;
use openraft::{Config, Raft, ReadPolicy, SnapshotPolicy};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::checked::Checked;
use super::log_store::{GroupLog, TAIL_BYTES_MAX};
use super::members::LeaderView;
use super::purge::{LogKeep, Others, PurgeHold};
use super::registry::GroupsOptions;
use super::rounds::Rounds;
use super::state_machine::GroupStateMachine;
use super::transport::{PeerNetwork, Peers};
use super::types::{Applied, Mainstem, Proposal, RaftInstant};
use crate::base::RetryClass;
use crate::base::metric_names as names;
use crate::base::reason::{self, Reason};
use crate::model::{GroupId, LogIndex, ReplicaId, Term};
use crate::wire::internal as pb;

/// How long a state machine may take to end: the duration of one write.
const END: Duration = Duration::from_secs(10);

/// Why a proposal has no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// This replica does not lead. Nothing was proposed.
    #[error("this replica of {group} does not lead it{}", leader.map(|l| format!("; replica {l} does")).unwrap_or_default())]
    NotLeader { group: GroupId, leader: Option<ReplicaId> },
    /// The group stopped before the proposal entered its log.
    #[error("{group} has stopped: {reason}")]
    Stopped { group: GroupId, reason: String },
    /// The group stopped, or leadership was lost, while the proposal was under way.
    #[error("{group} stopped while the proposal was under way")]
    Unknown { group: GroupId },
}

impl ProposeError {
    /// The reason code for programs.
    pub fn reason(&self) -> Reason {
        match self {
            ProposeError::NotLeader { .. } => reason::NOT_LEADER,
            ProposeError::Stopped { .. } => reason::GROUP_STOPPED,
            ProposeError::Unknown { .. } => reason::OUTCOME_UNKNOWN,
        }
    }

    /// Whether the proposal could have taken effect.
    pub fn retry_class(&self) -> RetryClass {
        self.reason().retry
    }
}

/// Why a linearizable read cannot be served here.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BarrierError {
    #[error("this replica of {group} does not lead it{}", leader.map(|l| format!("; replica {l} does")).unwrap_or_default())]
    NotLeader { group: GroupId, leader: Option<ReplicaId> },
    #[error("{group} has no quorum: {reason}")]
    NoQuorum { group: GroupId, reason: String },
    #[error("{group} has stopped: {reason}")]
    Stopped { group: GroupId, reason: String },
}

type Receiver = openraft::alias::OneshotReceiverOf<Mainstem, ClientWriteResult<Mainstem>>;

/// A proposal that is in the log's queue and not yet applied.
pub struct Pending {
    group: GroupId,
    answer: Receiver,
}

impl Pending {
    /// Waits until the entry is applied. May be cancelled and called again, but not after it has returned.
    pub async fn wait(&mut self) -> Result<(LogIndex, Term, Applied), ProposeError> {
        let group = self.group;
        match (&mut self.answer).await {
            Ok(Ok(response)) => Ok((
                LogIndex::new(response.log_id.index),
                Term::new(response.log_id.leader_id.term),
                response.data,
            )),
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(ProposeError::NotLeader {
                group,
                leader: forward.leader_id.map(ReplicaId::new),
            }),
            // The entry was in the log here, and another leader's log has replaced it: other replicas may still commit
            // it.
            Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => Err(ProposeError::Unknown { group }),
            Ok(Err(other @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)))) => {
                Err(ProposeError::Stopped {
                    group,
                    reason: other.to_string(),
                })
            }
            Err(_) => Err(ProposeError::Unknown { group }),
        }
    }
}

/// A group's state, in short.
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

/// How a replica comes into being.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The group is new, with these voters. All of them may be started like this, with the same set: one of them writes
    /// the first entry and asks for votes; the others wait for that entry, and do the same themselves if it does not
    /// come. No effect on a replica that has a log.
    Found(BTreeSet<ReplicaId>),
    /// The group exists: wait for its leader, which knows of this replica or soon will.
    Join,
    /// The replica ran here before; it is refused if it has no log.
    Restart,
}

/// The first voter that founds a group. The choice varies by group, so that not all groups are led by one node. Two
/// founders would obstruct each other: their first entries differ, and the first one to ask for votes may have the log
/// that counts for less.
fn founder(group: GroupId, members: &BTreeSet<ReplicaId>) -> Option<ReplicaId> {
    let turn = usize::try_from(group.get()).unwrap_or(0) % members.len().max(1);
    members.iter().nth(turn).copied()
}

/// The interval of heartbeats, and how long followers wait without them.
///
/// A follower grants a vote to another replica when it has received nothing for `election_max` (the lease) and then for
/// a time between `election_min` and `election_max`. With the defaults that is 450 to 600 ms after the last heartbeat.
/// The earlier one of two followers counts, and the last heartbeat is 50 ms old on average: so there is a new leader
/// after about 450 ms in the median, plus some ten ms for two rounds of votes with a sync. Six heartbeats in a row must
/// be late before a follower asks for votes; a pre-vote requested by only one follower changes nothing, because the
/// others still receive heartbeats. Heartbeats are sent before bulk data, and renew the lease when they arrive, not
/// when data is synced, so a slow disk does not end a lease. The price is the tick: a fifth of the heartbeat interval,
/// about 1 ms of CPU per replica and second.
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
    /// For a node without peers: its groups have one voter each and exchange no heartbeats.
    pub const fn alone() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            election_min: Duration::from_millis(1_500),
            election_max: Duration::from_millis(3_000),
        }
    }
}

/// A running replica.
#[derive(Clone)]
pub struct Group {
    pub id: GroupId,
    pub replica: ReplicaId,
    raft: Raft<Mainstem, GroupStateMachine>,
    log: GroupLog,
    proposals: metrics::Counter,
    pub(super) hold: Arc<PurgeHold>,
    checked: Arc<Checked>,
    /// Reads that come together share a round of heartbeats.
    reads: Arc<Rounds<Result<LogIndex, BarrierError>>>,
    keep: LogKeep,
    peers: Option<Peers>,
    /// When the last heartbeat of a leader arrived.
    pub(super) heard: Arc<Mutex<Option<Instant>>>,
    /// The last known time of a quorum's answer, and when that value was first seen.
    pub(super) quorum_seen: Arc<Mutex<Option<(RaftInstant, RaftInstant)>>>,
    pub(super) hand_over: Arc<Mutex<super::succession::HandOver>>,
    /// No replica of the group may start from log entries up to this one; 0: there is no such limit.
    floor: Arc<AtomicU64>,
    /// Cancels the waits of the state machine, which in turn signals when it has stopped writing.
    stop: CancellationToken,
    ended: CancellationToken,
    /// Why the replica has ended by itself and does not continue: its data is damaged, or does not fit.
    fault: Arc<OnceLock<String>>,
    /// Kept by the registry's watcher.
    pub(super) leader: watch::Sender<LeaderView>,
}

/// openraft's settings. Snapshots and purges are triggered by us: see `registry`.
///
/// With peers, a replica that led when it stopped has to be elected again, in a later term. It may have lost the end of
/// its log, which its followers have, and which was acknowledged because of their syncs. In its old term it would
/// assign those indexes to other entries with the same, indistinguishable log ids, and would take for committed only
/// what its own hint says. See docs/decisions/0025.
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
        api_batch_capacity: 256,
        state_machine_channel_size: Some(256),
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
        origin: Origin,
        options: &GroupsOptions,
        mut log: GroupLog,
        machine: GroupStateMachine,
    ) -> Result<Self, ProposeError> {
        let stopped = |reason: String| ProposeError::Stopped { group: id, reason };
        if let Some(snapshot) = machine.installed() {
            log.begin_behind(snapshot).await.map_err(|e| stopped(e.to_string()))?;
        }
        log.belongs_to(replica, machine.membership());
        machine.defer_waiting_entries().map_err(|e| stopped(e.to_string()))?;
        if let Origin::Found(members) = &origin
            && log.has_only_voted()
        {
            // The founder that it has voted for may be gone, and after a vote openraft founds no group.
            let first = log.begin_with(replica, members).await;
            first.map_err(|e| stopped(e.to_string()))?;
        }
        if origin == Origin::Restart && log.last().is_none() {
            return Err(stopped(
                "there is no log of it here: it can only join, or be founded".into(),
            ));
        }
        let config = raft_config(id, options.timings, options.peers.is_some())
            .validate()
            .map_err(|e| stopped(e.to_string()))?;
        let (hold, stop, ended) = (machine.hold(), machine.stop(), machine.ended());
        let checked = machine.checked();
        let network = PeerNetwork::new(options.peers.clone(), id, hold.clone());
        let raft = Raft::new(replica.get(), Arc::new(config), network, log.clone(), machine)
            .await
            .map_err(|e| stopped(e.to_string()))?;
        let leader = watch::Sender::new(LeaderView {
            term: Term::new(0),
            leader: None,
            since: SystemTime::now(),
            at: Instant::now(),
        });
        let group = Self {
            id,
            replica,
            raft,
            log,
            proposals: metrics::counter!(names::RAFT_PROPOSALS_TOTAL),
            hold,
            checked,
            reads: Arc::default(),
            keep: options.keep,
            peers: options.peers.clone(),
            heard: Arc::default(),
            quorum_seen: Arc::default(),
            hand_over: Arc::default(),
            floor: Arc::default(),
            stop,
            ended,
            fault: Arc::default(),
            leader,
        };
        if let Origin::Found(members) = origin
            && founder(id, &members) == Some(replica)
        {
            group.found(&members).await?;
        }
        Ok(group)
    }

    /// Writes the first entry of a group that has none here, and asks for votes at once: there is no leader to disturb.
    /// No effect on a replica that has a log, or has voted.
    pub(super) async fn found(&self, members: &BTreeSet<ReplicaId>) -> Result<(), ProposeError> {
        let stopped = |reason: String| ProposeError::Stopped { group: self.id, reason };
        if self.raft.is_initialized().await.map_err(|e| stopped(e.to_string()))? {
            return Ok(());
        }
        let members: BTreeMap<u64, EmptyNode> = members.iter().map(|m| (m.get(), EmptyNode::new())).collect();
        // It asks for votes by itself.
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(e) => Err(stopped(e.to_string())),
        }
    }

    pub(super) fn raft(&self) -> &Raft<Mainstem, GroupStateMachine> {
        &self.raft
    }

    /// Waits until this replica leads and has applied everything its log held at the start.
    pub async fn wait_ready(&self, timeout: Duration) -> Result<(), ProposeError> {
        let last = self.log.last().map(|l| l.index);
        self.raft
            .wait(Some(timeout))
            .metrics(
                |m| m.state.is_leader() && m.last_applied.map(|l| l.index) >= last,
                "leads and has applied its log",
            )
            .await
            .map(|_| ())
            .map_err(|e| ProposeError::Stopped {
                group: self.id,
                reason: e.to_string(),
            })
    }

    /// Whether this replica leads and has too much left to sync. Its followers commit without its disk, so whoever
    /// proposes messages must wait: they would fill the memory.
    pub fn waits_for_disk(&self) -> bool {
        self.log().tail_bytes() > TAIL_BYTES_MAX && self.leads()
    }

    /// Puts an encoded `GroupCommand` into the log's queue. Answers come in the order of proposals.
    pub async fn propose(&self, command: Bytes) -> Result<Pending, ProposeError> {
        // Whoever proposes keeps below this. An entry that cannot be sent would stop the group for good.
        if command.len() > crate::model::limits::GRPC_MESSAGE_BYTES_MAX + (3 << 20) {
            let reason = format!("an entry of {} bytes is too large", command.len());
            return Err(ProposeError::Stopped { group: self.id, reason });
        }
        self.proposals.increment(1);
        let (responder, answer) = ProgressResponder::complete_only();
        self.raft
            .client_write_ff(Proposal(command), Some(responder))
            .await
            .map_err(|e| ProposeError::Stopped {
                group: self.id,
                reason: e.to_string(),
            })?;
        Ok(Pending { group: self.id, answer })
    }

    /// Proposes an operation, to be applied by the rules of this feature level.
    pub async fn submit(&self, feature_level: u32, op: pb::group_command::Op) -> Result<Pending, ProposeError> {
        let op = Some(op);
        let command = pb::GroupCommand { feature_level, op };
        self.propose(command.encode_to_vec().into()).await
    }

    /// As [`submit`](Self::submit), and waits until it is applied.
    pub async fn execute(
        &self,
        feature_level: u32,
        op: pb::group_command::Op,
    ) -> Result<(LogIndex, Applied), ProposeError> {
        let (index, _, applied) = self.submit(feature_level, op).await?.wait().await?;
        Ok((index, applied))
    }

    /// Returns when everything committed before the call is applied here and this replica led after the call began.
    pub async fn read_barrier(&self) -> Result<(), BarrierError> {
        self.read_index().await.map(|_| ())
    }

    /// As [`read_barrier`](Self::read_barrier), but returns the log index that a replica must have applied to serve
    /// such a read.
    pub async fn read_index(&self) -> Result<LogIndex, BarrierError> {
        self.reads.next(self.confirm_lead()).await
    }

    async fn confirm_lead(&self) -> Result<LogIndex, BarrierError> {
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(read) => Ok(LogIndex::new(read.log_id().index)),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Err(BarrierError::NotLeader {
                group: self.id,
                leader: forward.leader_id.map(ReplicaId::new),
            }),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(e))) => Err(BarrierError::NoQuorum {
                group: self.id,
                reason: format!("{} of {} voters answer", e.got.len(), self.members().voters.len()),
            }),
            Err(RaftError::Fatal(e)) => Err(BarrierError::Stopped {
                group: self.id,
                reason: e.to_string(),
            }),
        }
    }

    /// Waits until this replica has applied the log up to `index`. False: not within `timeout`, or it has ended.
    pub async fn wait_applied(&self, index: LogIndex, timeout: Duration) -> bool {
        let wait = self.raft.wait(Some(timeout));
        wait.applied_index_at_least(Some(index.get()), "applied").await.is_ok()
    }

    /// Whether this replica leads, according to its watcher. Cheap.
    pub fn leads(&self) -> bool {
        self.leader.borrow().leader == Some(self.replica)
    }

    /// The current state.
    pub fn status(&self) -> GroupStatus {
        GroupStatus::of(&self.metrics())
    }

    /// Purges log entries that `state/` holds durably, up to `durable`, and that no other replica needs. The state
    /// machine's snapshot builder decides how far. `groups` logs share `free` bytes of space.
    pub async fn purge_durable(&self, durable: LogIndex, free: u64, groups: usize) -> Result<(), ProposeError> {
        // Entries at or below the floor are not kept for other replicas: one that lacks them gets a snapshot.
        let others = match self.is_below_floor() && durable >= self.floor() {
            true => Others::None,
            false => self.others(),
        };
        self.hold
            .update(self.log.limit_for(others, self.keep.within(free, groups)));
        let stopped = |e: openraft::errors::Fatal<Mainstem>| ProposeError::Stopped {
            group: self.id,
            reason: e.to_string(),
        };
        self.raft.trigger().snapshot().await.map_err(stopped)?;
        // After a start, the content of `state/` is the newest snapshot, however far back the log reaches. A group
        // without writes gets no newer one, whose creation would purge the log. No effect on entries that are purged
        // already.
        let last = self.log.last().map_or(0, |last| last.index);
        let upto = self.hold.limit(durable.get()).filter(|upto| *upto <= last);
        self.hold.note_purge(upto.unwrap_or(0), last);
        match upto {
            Some(upto) => self.raft.trigger().purge_log(upto).await.map_err(stopped),
            None => Ok(()),
        }
    }

    /// No replica may start from log entries up to this one.
    pub fn floor(&self) -> LogIndex {
        LogIndex::new(self.floor.load(Ordering::Acquire))
    }

    /// Raises the floor to the value in the catalog.
    pub fn set_floor(&self, floor: LogIndex) {
        self.floor.fetch_max(floor.get(), Ordering::AcqRel);
    }

    /// Whether the log still holds entries at or below the floor.
    pub fn is_below_floor(&self) -> bool {
        self.log.purged().map_or(0, |id| id.index) < self.floor().get()
    }

    /// Whether entries from this one on are refused: this replica is empty and must not start from them.
    pub(super) fn refuses(&self, from: u64) -> bool {
        from <= self.floor().get() && self.floor().get() > 0 && self.log.last().is_none()
    }

    /// Why the replica cannot continue, if so. It then neither leads nor votes nor acknowledges.
    pub fn fault(&self) -> Option<&str> {
        self.fault.get().map(String::as_str)
    }

    /// The digests of the checked shards as of this entry, if it was the last check here.
    pub fn checked(&self, index: LogIndex) -> Option<Vec<u64>> {
        self.checked.at(index)
    }

    /// Ends the replica because it differs from the others.
    pub(super) fn differs(&self) {
        let _ = self
            .fault
            .set("what it holds differs from what most others hold".into());
        self.stop.cancel();
    }

    /// Whether this node has ordered the replica to end.
    pub(super) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Records that the replica has ended without an order.
    pub(super) fn has_ended(&self) {
        let state = self.metrics().running_state;
        let why = state
            .err()
            .map_or_else(|| "it has ended by itself".into(), |e| e.to_string());
        tracing::error!(group = %self.id, replica = %self.replica, why, "the replica cannot go on");
        let _ = self.fault.set(why);
    }

    /// Records that the replica was ordered to end, but is still busy.
    pub(super) fn set_stuck_at_end(&self) {
        let _ = self
            .fault
            .set("it was told to end, and what it was at is not over yet".into());
    }

    /// Whether the replica has stopped writing, so that another one may open its log and its state.
    pub(super) fn has_stopped_writing(&self) -> bool {
        self.ended.is_cancelled()
    }

    /// The other nodes; `None`: there are none.
    pub(super) fn peers(&self) -> Option<&Peers> {
        self.peers.as_ref()
    }

    /// The group's log.
    pub fn log(&self) -> &GroupLog {
        &self.log
    }

    /// Ends the replica's tasks. Afterwards nothing of it writes any more.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        if let Err(e) = self.raft.shutdown().await {
            tracing::warn!(group = %self.id, error = %e, "a task of the group did not end cleanly");
        }
        if tokio::time::timeout(END, self.ended.cancelled()).await.is_err() {
            tracing::warn!(group = %self.id, "the group's state machine has not ended within {END:?}");
        }
    }
}
