//! Group membership: replica status, membership changes and leadership transfer.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::impls::EmptyNode;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant as _, RaftMetrics};
use tokio::sync::watch;

use super::in_sync::{ReplicaReport, in_sync_replicas};
use super::{Group, GroupStatus, leader_hint};
use crate::base::RetryClass;
use crate::base::boxed;
use crate::log::purge::{FollowerProgress, LeaderHints, PeerProgress};
use crate::model::{GroupId, LogIndex, ReplicaId, Term};
use crate::types::{Mainstem, RaftInstant};

/// Number of missed heartbeats after which a replica cannot be the target of a leadership transfer. The time since its
/// last response must also exceed [`MIN_SILENCE_LIMIT`].
const SILENT_HEARTBEATS: u32 = 4;
const MIN_SILENCE_LIMIT: Duration = Duration::from_millis(600);

type Metrics = RaftMetrics<Mainstem>;
type WriteError = RaftError<Mainstem, ClientWriteError<Mainstem>>;

/// A group's membership, according to the latest membership entry in the local log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// Includes both the old and the new voters during joint consensus.
    pub voters: BTreeSet<ReplicaId>,
    pub learners: BTreeSet<ReplicaId>,
    /// Whether the group is in joint consensus.
    pub joint: bool,
    /// Whether this membership is committed.
    pub committed: bool,
    /// Log index of the membership entry.
    pub index: LogIndex,
}

impl Members {
    /// Returns whether the replica is a voter or a learner.
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }
}

/// The current leader, and when this node learned of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderView {
    pub term: Term,
    pub leader: Option<ReplicaId>,
    /// Wall-clock time, for display only.
    pub since: SystemTime,
    /// When this node learned of the leader, on the monotonic clock.
    pub at: Instant,
}

/// Detailed status of a group, as seen by the local replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupReport {
    pub status: GroupStatus,
    pub members: Members,
    pub leader: LeaderView,
    /// Time since a quorum last responded. Set only on the leader.
    pub last_quorum_ack: Option<Duration>,
    /// Progress of every replica, including this one. Empty unless this replica is the leader.
    pub replicas: Vec<ReplicaReport>,
    /// Index of the last purged entry.
    pub purged: Option<LogIndex>,
}

/// A replica's own estimate of how up to date it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// Time since the last heartbeat from the leader or, on the leader, since a quorum last responded. `None` if there
    /// has been no contact since startup. A follower that is partitioned together with its leader still receives
    /// heartbeats.
    pub last_contact: Option<Duration>,
    /// Number of entries that the replica knows of but has not applied.
    pub unapplied: u64,
    /// Approximate size of the log entries that the replica has not applied.
    pub lag_bytes: u64,
}

/// Error returned by a membership change or a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("this replica is not the leader of {group}{}", leader_hint(*leader))]
    NotLeader { group: GroupId, leader: Option<ReplicaId> },
    #[error("another membership change of {group} is in progress; wait for it to finish: {reason}")]
    InProgress { group: GroupId, reason: String },
    #[error("the change to {group} was rejected: {reason}")]
    Rejected { group: GroupId, reason: String },
    #[error("the change to {group} did not complete within {timeout:?}: {reason}")]
    TimedOut {
        group: GroupId,
        timeout: Duration,
        reason: String,
    },
    #[error("{group} has stopped: {reason}")]
    Stopped { group: GroupId, reason: String },
    #[error("leadership of {group} was lost while the change was in progress")]
    Unknown { group: GroupId },
}

impl ChangeError {
    /// Returns the retry class, which says whether the change may have taken effect. Membership changes are idempotent,
    /// so retrying is always safe.
    pub fn retry_class(&self) -> RetryClass {
        match self {
            ChangeError::NotLeader { .. } | ChangeError::InProgress { .. } => RetryClass::DidNotHappen,
            ChangeError::Rejected { .. } => RetryClass::CannotWork,
            ChangeError::TimedOut { .. } | ChangeError::Stopped { .. } | ChangeError::Unknown { .. } => {
                RetryClass::MayHaveHappened
            }
        }
    }
}

fn change_error(group: GroupId, error: WriteError) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => ChangeError::NotLeader {
            group,
            leader: forward.leader_id.map(ReplicaId::new),
        },
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            e @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
        )) => ChangeError::InProgress {
            group,
            reason: e.to_string(),
        },
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => ChangeError::Unknown { group },
        RaftError::APIError(e @ ClientWriteError::ChangeMembershipError(_)) => ChangeError::Rejected {
            group,
            reason: e.to_string(),
        },
        // A concurrent change won the race.
        RaftError::APIError(e @ ClientWriteError::PreconditionFailed(_)) => ChangeError::InProgress {
            group,
            reason: e.to_string(),
        },
        RaftError::Fatal(e) => ChangeError::Stopped {
            group,
            reason: e.to_string(),
        },
    }
}

pub(crate) fn members_of(metrics: &Metrics) -> Members {
    let membership = &metrics.membership_config;
    let inner = membership.membership();
    Members {
        voters: inner.voter_ids().map(ReplicaId::new).collect(),
        learners: inner.non_write_voter_ids().map(ReplicaId::new).collect(),
        joint: inner.get_joint_config().len() > 1,
        committed: metrics.committed_membership_config.log_id() == membership.log_id(),
        index: LogIndex::new(membership.log_id().as_ref().map_or(0, |id| id.index)),
    }
}

/// Returns whether the group has a single voter, which is a quorum on its own.
fn has_single_voter(metrics: &Metrics) -> bool {
    metrics.membership_config.membership().voter_ids().count() <= 1
}

impl Group {
    /// Returns the Raft metrics, in which node heartbeats count as responses.
    pub(crate) fn metrics(&self) -> Metrics {
        let mut metrics = self.with_metrics(Metrics::clone);
        let responses = metrics.heartbeat.iter_mut().flat_map(|all| all.values_mut().flatten());
        for at in responses.chain(&mut metrics.last_quorum_acked) {
            *at = self.idle.latest(**at).into();
        }
        metrics
    }

    /// Reads the Raft metrics without copying them. `read` runs under their lock, so it must not block.
    pub(crate) fn with_metrics<T>(&self, read: impl FnOnce(&Metrics) -> T) -> T {
        read(&self.raft().metrics().borrow_watched())
    }

    /// Returns the latest membership in the local log.
    pub fn members(&self) -> Members {
        self.with_metrics(members_of)
    }

    /// Returns a receiver that is notified when the leader changes or is lost.
    pub fn watch_leader(&self) -> watch::Receiver<LeaderView> {
        self.leader.subscribe()
    }

    /// Returns the detailed status of the group.
    pub fn report(&self) -> GroupReport {
        let metrics = self.metrics();
        let members = members_of(&metrics);
        let last = metrics.last_log_index.unwrap_or(0);
        let acks = metrics.heartbeat.clone().unwrap_or_default();
        // A new leader's commit index covers everything that its predecessors acknowledged only after it has committed
        // an entry of its own term.
        let committed = metrics.cluster_committed;
        let committed = committed.filter(|id| id.leader_id.term == metrics.current_term);
        let replicas = metrics.replication.iter().flatten().map(|(id, matched)| {
            let replica = ReplicaId::new(*id);
            let own = replica == self.replica;
            let matched = matched.map(|m| m.index);
            ReplicaReport {
                replica,
                voter: members.voters.contains(&replica),
                matched: matched.map(LogIndex::new),
                lag: matched.map_or(last + 1, |m| last.saturating_sub(m)),
                complete: committed.is_some_and(|id| matched >= Some(id.index)),
                log_lag: self.log().lag(matched.map(LogIndex::new)),
                is_receiving_snapshot: !own
                    && self
                        .peers()
                        .is_some_and(|peers| peers.is_sending_snapshot(self.id, replica)),
                last_ack: if own {
                    Some(Duration::ZERO)
                } else {
                    acks.get(id).copied().flatten().map(|at| at.elapsed())
                },
            }
        });
        GroupReport {
            status: GroupStatus::of(&metrics),
            replicas: replicas.collect(),
            leader: *self.leader.borrow(),
            last_quorum_ack: metrics.last_quorum_acked.map(|at| at.elapsed()),
            purged: metrics.purged.map(|p| LogIndex::new(p.index)),
            members,
        }
    }

    /// Returns the replicas that are responsive and nearly up to date, including this one. Valid only on the leader.
    pub fn in_sync_replicas(&self) -> BTreeSet<ReplicaId> {
        in_sync_replicas(&self.report().replicas, self.replica)
    }

    /// Returns whether this replica is a follower that its leader does not consider in sync.
    pub fn is_behind(&self) -> bool {
        self.hold.leader_hints().is_some_and(|hints| hints.is_behind) && !self.status().is_leader
    }

    /// Returns how up to date this replica's applied state is.
    pub fn freshness(&self) -> Freshness {
        let metrics = self.metrics();
        let last_contact = match (metrics.state.is_leader(), has_single_voter(&metrics)) {
            (true, true) => Some(Duration::ZERO),
            (true, false) => metrics.last_quorum_acked.map(|at| at.elapsed()),
            (false, _) => self.last_heartbeat.lock().map(|at| at.elapsed()),
        };
        let applied = metrics.last_applied.map(|id| id.index);
        let last = metrics.last_log_index;
        // A replica that was offline cannot tell its lag from its own log, so use the progress that the leader reported
        // in its last heartbeat.
        let hints = if metrics.state.is_leader() {
            LeaderHints::default()
        } else {
            self.hold.leader_hints().unwrap_or_default()
        };
        let is_behind = hints.committed > applied;
        Freshness {
            last_contact,
            unapplied: hints
                .committed
                .max(last)
                .unwrap_or(0)
                .saturating_sub(applied.unwrap_or(0)),
            lag_bytes: self.log().lag(applied.map(LogIndex::new)).bytes + if is_behind { hints.lag_bytes } else { 0 },
        }
    }

    /// Returns whether this replica has had contact with the leader since startup and has applied an entry of the
    /// current term.
    pub fn has_applied_current_term(&self) -> bool {
        let metrics = self.metrics();
        let applied = metrics.last_applied;
        self.freshness().last_contact.is_some() && applied.is_some_and(|id| id.leader_id.term == metrics.current_term)
    }

    /// Returns the progress of the other replicas, which limits log purging.
    pub(crate) fn peer_progress(&self) -> PeerProgress {
        let metrics = self.metrics();
        let members = members_of(&metrics);
        // openraft reports no members until the replica's task has run for the first time.
        if members.voters.len() + members.learners.len() == 1 {
            return PeerProgress::None;
        }
        match &metrics.replication {
            Some(replication) if metrics.state.is_leader() => {
                let own = self.replica.get();
                // A follower with a full disk cannot replay the messages that precede a purge, so it needs a snapshot.
                let low = self.hold.low_space();
                let is_full = |id: u64| low.get(&ReplicaId::new(id)).is_some_and(|space| space.is_full);
                let matched = replication.iter().filter(|(id, _)| **id != own && !is_full(**id));
                let slowest = matched.map(|(_, m)| m.map_or(0, |m| m.index)).min();
                slowest.map_or(PeerProgress::None, PeerProgress::Behind)
            }
            Some(_) | None => {
                // Until the first heartbeat arrives, any replica may be behind.
                let needed_after = self.hold.leader_hints().and_then(|hints| hints.needed_after);
                PeerProgress::Behind(needed_after.unwrap_or(0))
            }
        }
    }

    /// Records the progress of the followers if this replica is the leader. The next heartbeat reports it to them.
    pub(crate) fn update_follower_progress(&self) {
        let report = self.report();
        let others = report.replicas.iter().filter(|other| other.replica != self.replica);
        let progress = others.map(|other| {
            let progress = FollowerProgress {
                matched: other.matched.map_or(0, LogIndex::get),
                lag_bytes: other.log_lag.bytes,
                // A new leader does not know a follower's progress yet, and must not report it as behind.
                is_behind: !other.keeps_up() && (other.matched.is_some() || other.is_receiving_snapshot),
            };
            (other.replica, progress)
        });
        self.hold
            .set_followers(report.status.is_leader.then(|| progress.collect()));
    }

    /// Returns whether this replica is the leader and a quorum has responded within `age`. A single voter is always a
    /// quorum.
    pub fn has_quorum(&self, age: Duration) -> bool {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader() && self.silence(&metrics).is_none_or(|silence| silence <= age)
    }

    /// Returns the time since a quorum last responded, or since the election if no quorum has responded yet. Returns
    /// `None` unless this replica leads a group with several voters.
    ///
    /// openraft reports the *send* time of the last request that a quorum acknowledged. Under load that time can be old
    /// even though responses keep arriving, so this method measures from the moment when the reported time last
    /// advanced.
    pub fn quorum_silence(&self) -> Option<Duration> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader().then(|| self.silence(&metrics)).flatten()
    }

    /// Like [`quorum_silence`](Self::quorum_silence), but assumes that this replica is the leader. It is called for
    /// every log entry, so it borrows the metrics instead of cloning them.
    fn silence(&self, metrics: &Metrics) -> Option<Duration> {
        if has_single_voter(metrics) {
            return None;
        }
        let Some(acked) = metrics.last_quorum_acked else {
            return Some(self.leader.borrow().at.elapsed());
        };
        let (sent, now) = (self.idle.latest(*acked), RaftInstant::now());
        let mut seen = self.quorum_seen.lock();
        let since = match *seen {
            Some((known, since)) if known == sent => since,
            // The reported time advanced, so a response has arrived since the previous call.
            Some(_) => now,
            None => sent,
        };
        *seen = Some((sent, since));
        drop(seen);
        Some(sent.max(since).elapsed())
    }

    /// Records that a leadership transfer was requested on this replica.
    pub fn record_transfer_request(&self) {
        self.transfer.lock().requested_at = Some(Instant::now());
    }

    /// Returns whether a leadership transfer was requested on this replica within the given time.
    pub fn was_transfer_requested(&self, within: Duration) -> bool {
        self.transfer
            .lock()
            .requested_at
            .is_some_and(|at| at.elapsed() <= within)
    }

    /// Returns whether this replica leads its group mainly through node heartbeats.
    pub fn is_idle(&self) -> bool {
        self.idle.leader.lock().is_some()
    }

    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.raft().config().heartbeat_interval)
    }

    /// Returns the number of voters that have responded within `age`, including this one. Valid only on the leader.
    pub fn responsive_voters(&self, age: Duration) -> usize {
        let metrics = self.metrics();
        let voters = members_of(&metrics).voters;
        let acks = metrics.heartbeat.iter().flatten();
        let others = acks.filter(|(id, at)| {
            let recent = at.is_some_and(|at| at.elapsed() <= age);
            recent && **id != self.replica.get() && voters.contains(&ReplicaId::new(**id))
        });
        others.count() + usize::from(voters.contains(&self.replica))
    }

    /// Adds a learner, which must have been started with [`StartMode::Join`](crate::StartMode::Join).
    ///
    /// Returns once the change is committed. The learner may still be behind; see
    /// [`wait_caught_up`](Self::wait_caught_up).
    pub async fn add_learner(&self, replica: ReplicaId) -> Result<LogIndex, ChangeError> {
        self.ensure_member()?;
        let node = EmptyNode::new();
        self.idle.prepare_write(self.raft()).await;
        let result = self.raft().add_learner(replica.get(), node, false).await;
        let written = result.map_err(|e| change_error(self.id, e))?;
        Ok(LogIndex::new(written.log_id.index))
    }

    pub async fn remove_learner(&self, replica: ReplicaId) -> Result<LogIndex, ChangeError> {
        self.ensure_member()?;
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([replica.get()]));
        self.idle.prepare_write(self.raft()).await;
        let result = self.raft().change_membership(change, false).await;
        let written = result.map_err(|e| change_error(self.id, e))?;
        Ok(LogIndex::new(written.log_id.index))
    }

    /// Replaces the set of voters through joint consensus. New voters must already be learners, and voters that are not
    /// listed leave the group. Returns once both the old and the new majority have committed the change.
    pub async fn change_membership(&self, voters: BTreeSet<ReplicaId>) -> Result<LogIndex, ChangeError> {
        self.change_membership_from(self.members().index, voters).await
    }

    /// Like [`change_membership`](Self::change_membership), but fails unless the latest membership entry is still the
    /// one at index `known`, on which the caller based its decision.
    #[boxed]
    pub async fn change_membership_from(
        &self,
        known: LogIndex,
        voters: BTreeSet<ReplicaId>,
    ) -> Result<LogIndex, ChangeError> {
        self.ensure_member()?;
        let voters: BTreeSet<u64> = voters.into_iter().map(ReplicaId::get).collect();
        let last = *self.metrics().membership_config.log_id();
        if last.as_ref().map_or(0, |id| id.index) != known.get() {
            return Err(ChangeError::InProgress {
                group: self.id,
                reason: "the membership changed concurrently".into(),
            });
        }
        let only_if = Precondition::LastMembershipLogId {
            last_membership_log_id: last,
        };
        self.idle.prepare_write(self.raft()).await;
        let result = self.raft().change_membership_if(voters, false, [only_if]).await;
        let written = result.map_err(|e| change_error(self.id, e))?;
        Ok(LogIndex::new(written.log_id.index))
    }

    /// Commits the current membership again. Afterwards, no earlier uncommitted change can take effect.
    pub async fn confirm_members(&self) -> Result<LogIndex, ChangeError> {
        self.ensure_member()?;
        let none = ChangeMembers::AddVoterIds(BTreeSet::new());
        self.idle.prepare_write(self.raft()).await;
        let result = self.raft().change_membership(none, false).await;
        let written = result.map_err(|e| change_error(self.id, e))?;
        Ok(LogIndex::new(written.log_id.index))
    }

    /// Returns whether a majority of `voters` responds to a heartbeat sent after this call. Earlier responses are
    /// ignored, because a replica may have failed since. Returns `false` unless this replica is the leader.
    pub async fn probe_majority(&self, voters: &BTreeSet<ReplicaId>, timeout: Duration) -> bool {
        let called_at = RaftInstant::now();
        let majority_responded = |metrics: &Metrics| {
            let acks = metrics.heartbeat.as_ref();
            let ack = |id: &ReplicaId| acks.and_then(|acks| acks.get(&id.get()).copied().flatten());
            let has_responded =
                |id: &&ReplicaId| **id == self.replica || ack(id).is_some_and(|sent| *sent >= called_at);
            voters.iter().filter(has_responded).count() * 2 > voters.len()
        };
        if self.raft().trigger().heartbeat().await.is_err() {
            return false;
        }
        let is_done = |metrics: &Metrics| !metrics.state.is_leader() || majority_responded(metrics);
        let waited = self
            .raft()
            .wait(Some(timeout))
            .metrics(is_done, "a majority responds")
            .await;
        waited.is_ok_and(|metrics| metrics.state.is_leader() && majority_responded(&metrics))
    }

    /// Returns the voter sets of the latest membership. There are two during joint consensus, and each needs a
    /// majority.
    pub fn voter_sets(&self) -> Vec<BTreeSet<ReplicaId>> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let sets = metrics.membership_config.membership().get_joint_config().iter();
        sets.map(|set| set.iter().map(|id| ReplicaId::new(*id)).collect())
            .collect()
    }

    fn timed_out(&self, timeout: Duration, reason: impl ToString) -> ChangeError {
        ChangeError::TimedOut {
            group: self.id,
            timeout,
            reason: reason.to_string(),
        }
    }

    /// A leader that has removed itself keeps leading for a moment, and openraft would accept its membership changes.
    fn ensure_member(&self) -> Result<(), ChangeError> {
        if self.members().contains(self.replica) {
            return Ok(());
        }
        Err(ChangeError::NotLeader {
            group: self.id,
            leader: None,
        })
    }

    fn ensure_leader(&self, metrics: &Metrics) -> Result<(), ChangeError> {
        if metrics.state.is_leader() {
            return Ok(());
        }
        Err(ChangeError::NotLeader {
            group: self.id,
            leader: metrics.current_leader.map(ReplicaId::new),
        })
    }

    /// Waits until `replica` has every entry that was in the log at the time of the call. Fails unless this replica is
    /// the leader.
    pub async fn wait_caught_up(&self, replica: ReplicaId, timeout: Duration) -> Result<LogIndex, ChangeError> {
        let goal = self.log().last().map_or(0, |l| l.index);
        let caught_up = |m: &Metrics| {
            let matched = m
                .replication
                .as_ref()
                .and_then(|r| r.get(&replica.get()).copied().flatten());
            !m.state.is_leader() || matched.is_some_and(|m| m.index >= goal)
        };
        let wait = self.raft().wait(Some(timeout));
        let metrics = wait
            .metrics(caught_up, "the replica has caught up")
            .await
            .map_err(|_| self.timed_out(timeout, format!("replica {replica} is still behind")))?;
        self.ensure_leader(&metrics)?;
        Ok(LogIndex::new(goal))
    }

    /// Transfers leadership to a voter, after waiting for it to catch up.
    ///
    /// No accepted proposal is lost. New proposals are rejected during the transfer, which takes less than 100 ms if
    /// the target is healthy.
    #[boxed]
    pub async fn transfer_leader(&self, to: ReplicaId, timeout: Duration) -> Result<(), ChangeError> {
        let begun = tokio::time::Instant::now();
        let metrics = self.metrics();
        self.ensure_leader(&metrics)?;
        if to == self.replica {
            // A partitioned leader does not know that it has been deposed, so confirm leadership with a quorum.
            return match tokio::time::timeout(timeout, self.read_barrier()).await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) | Err(_) => Err(ChangeError::NotLeader {
                    group: self.id,
                    leader: self.status().leader.filter(|leader| *leader != self.replica),
                }),
            };
        }
        if !members_of(&metrics).voters.contains(&to) {
            return Err(ChangeError::Rejected {
                group: self.id,
                reason: format!("replica {to} is not a voter and cannot become the leader"),
            });
        }
        // Reject a target that has stopped responding. A replica that has just failed may still appear up to date, and
        // transferring to it would leave the group without a leader.
        let silence = metrics
            .heartbeat
            .as_ref()
            .and_then(|acks| acks.get(&to.get()).copied().flatten());
        let silence_max = SILENT_HEARTBEATS * Duration::from_millis(self.raft().config().heartbeat_interval);
        if silence.is_none_or(|at| at.elapsed() > silence_max.max(MIN_SILENCE_LIMIT)) {
            return Err(ChangeError::Rejected {
                group: self.id,
                reason: format!("replica {to} is not responding and cannot become the leader"),
            });
        }
        self.idle.prepare_write(self.raft()).await;
        self.staging.drain().await;
        self.wait_caught_up(to, timeout).await?;
        let metrics = self.metrics();
        self.ensure_leader(&metrics)?;
        let stopped = |e: &dyn std::fmt::Display| ChangeError::Stopped {
            group: self.id,
            reason: e.to_string(),
        };
        self.transfer.lock().started = Some(metrics.vote);
        self.raft()
            .trigger()
            .transfer_leader(to.get())
            .await
            .map_err(|e| stopped(&e))?;
        let led_by = |m: &Metrics| m.current_leader.is_some_and(|l| l != self.replica.get());
        let left = timeout.saturating_sub(begun.elapsed());
        let metrics = self
            .raft()
            .wait(Some(left))
            .metrics(led_by, "another replica leads")
            .await
            .map_err(|_| {
                self.timed_out(
                    timeout,
                    format!("replica {to} did not become the leader; check that it can reach the other replicas"),
                )
            })?;
        if metrics.current_leader == Some(to.get()) {
            return Ok(());
        }
        Err(ChangeError::NotLeader {
            group: self.id,
            leader: metrics.current_leader.map(ReplicaId::new),
        })
    }

    /// Transfers leadership to the most up-to-date voter that has responded recently. Does nothing on a follower.
    pub async fn step_down(&self, timeout: Duration) -> Result<(), ChangeError> {
        let report = self.report();
        if !report.status.is_leader {
            return Ok(());
        }
        let others = report
            .replicas
            .iter()
            .filter(|r| r.voter && r.replica != self.replica && r.last_ack.is_some());
        // Rank by time since the last response first, because a voter that has not responded for seconds may be down,
        // however small its lag.
        let best = others.min_by_key(|r| (r.last_ack.map(|a| a.as_secs()), r.lag));
        match best {
            Some(best) => self.transfer_leader(best.replica, timeout).await,
            None if report.members.voters.iter().all(|voter| *voter == self.replica) => Err(ChangeError::Rejected {
                group: self.id,
                reason: "the leader is the group's only voting replica, so no other replica can become the leader"
                    .into(),
            }),
            None => Err(ChangeError::Rejected {
                group: self.id,
                reason: "no other voter has responded, so none can become the leader".into(),
            }),
        }
    }
}
