//! The members of a group, their state, and changes of the membership.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::impls::EmptyNode;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant as _, RaftMetrics};
use tokio::sync::watch;

use super::group::{Group, GroupStatus};
use super::purge::{Others, Standing};
use super::standing::{ReplicaReport, current_of};
use super::types::{Mainstem, RaftInstant};
use crate::base::RetryClass;
use crate::model::{GroupId, LogIndex, ReplicaId, Term};

/// A replica that has missed this many heartbeats, and was silent for that time, does not get the leadership.
const SILENT_HEARTBEATS: u32 = 4;
const SILENT_MIN: Duration = Duration::from_millis(600);

type Metrics = RaftMetrics<Mainstem>;
type WriteError = RaftError<Mainstem, ClientWriteError<Mainstem>>;

/// The members of a group, as of the last entry that this replica has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// During a change, both the old and the new voters.
    pub voters: BTreeSet<ReplicaId>,
    pub learners: BTreeSet<ReplicaId>,
    /// A change of voters is under way.
    pub joint: bool,
    /// Whether it is committed.
    pub committed: bool,
    /// The index of the entry with this membership.
    pub index: LogIndex,
}

impl Members {
    /// Whether the replica is a member.
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }
}

/// The leader, and since when this node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderView {
    pub term: Term,
    pub leader: Option<ReplicaId>,
    /// For display.
    pub since: SystemTime,
    /// The same moment, for decisions, since the wall clock may jump.
    pub at: Instant,
}

/// The full state of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupReport {
    pub status: GroupStatus,
    pub members: Members,
    pub leader: LeaderView,
    /// Only on the leader: how long ago a quorum answered last.
    pub last_quorum_ack: Option<Duration>,
    /// Only on the leader: all other replicas, and itself.
    pub replicas: Vec<ReplicaReport>,
    /// The log begins after this entry.
    pub purged: Option<LogIndex>,
}

/// How recent a replica's state is, according to itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// How long ago it heard from its leader or, on the leader, a quorum answered. A replica that was cut off together
    /// with its leader still hears from that leader. `None`: not since it started.
    pub heard: Option<Duration>,
    /// The number of committed entries that it has not applied, as far as it knows.
    pub unapplied: u64,
    /// Their approximate size in the log.
    pub lacks_bytes: u64,
}

/// Why a membership change was not made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("this replica of {group} does not lead it{}", leader.map(|l| format!("; replica {l} does")).unwrap_or_default())]
    NotLeader { group: GroupId, leader: Option<ReplicaId> },
    #[error("another change of {group}'s members is under way; wait for it to end: {reason}")]
    InProgress { group: GroupId, reason: String },
    #[error("{group} cannot be changed like that: {reason}")]
    Refused { group: GroupId, reason: String },
    #[error("{group} has not got there within {timeout:?}: {reason}")]
    TimedOut {
        group: GroupId,
        timeout: Duration,
        reason: String,
    },
    #[error("{group} has stopped: {reason}")]
    Stopped { group: GroupId, reason: String },
    #[error("leadership of {group} was lost while the change was under way")]
    Unknown { group: GroupId },
}

impl ChangeError {
    /// Whether the change could have been made. A membership change may always be repeated: the same one again changes
    /// nothing.
    pub fn retry_class(&self) -> RetryClass {
        match self {
            ChangeError::NotLeader { .. } | ChangeError::InProgress { .. } => RetryClass::DidNotHappen,
            ChangeError::Refused { .. } => RetryClass::CannotWork,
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
        RaftError::APIError(e @ ClientWriteError::ChangeMembershipError(_)) => ChangeError::Refused {
            group,
            reason: e.to_string(),
        },
        // Another change came first.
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

pub(super) fn members_of(metrics: &Metrics) -> Members {
    let membership = &metrics.membership_config;
    let inner = membership.membership();
    Members {
        voters: inner.voter_ids().map(ReplicaId::new).collect(),
        learners: inner.learner_ids().map(ReplicaId::new).collect(),
        joint: inner.get_joint_config().len() > 1,
        committed: metrics.committed_membership_config.log_id() == membership.log_id(),
        index: LogIndex::new(membership.log_id().as_ref().map_or(0, |id| id.index)),
    }
}

/// A group of one voter is its own quorum.
fn is_alone(metrics: &Metrics) -> bool {
    metrics.membership_config.membership().voter_ids().count() <= 1
}

impl Group {
    pub(super) fn metrics(&self) -> Metrics {
        self.raft().metrics().borrow_watched().clone()
    }

    /// The members as of the last entry that this replica has.
    pub fn members(&self) -> Members {
        members_of(&self.metrics())
    }

    /// Wakes when the leader changes or is lost.
    pub fn watch_leader(&self) -> watch::Receiver<LeaderView> {
        self.leader.subscribe()
    }

    /// The current full state.
    pub fn report(&self) -> GroupReport {
        let metrics = self.metrics();
        let members = members_of(&metrics);
        let last = metrics.last_log_index.unwrap_or(0);
        let acks = metrics.heartbeat.clone().unwrap_or_default();
        // A new leader knows what its predecessors acknowledged once an entry of its own term is committed.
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
                lacks: self.log().lag(matched.map(LogIndex::new)),
                gets_snapshot: !own && self.peers().is_some_and(|peers| peers.sends_snapshot(self.id, replica)),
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

    /// On a leader: the replicas that answer and are up to date, or nearly, including itself.
    pub fn current(&self) -> BTreeSet<ReplicaId> {
        current_of(&self.report().replicas, self.replica)
    }

    /// Whether this replica follows a leader that does not count it as current.
    pub fn is_behind(&self) -> bool {
        self.hold.leader_news().is_some_and(|news| news.is_behind) && !self.status().is_leader
    }

    /// How recent the applied state of this replica is.
    pub fn freshness(&self) -> Freshness {
        let metrics = self.metrics();
        let heard = match (metrics.state.is_leader(), is_alone(&metrics)) {
            (true, true) => Some(Duration::ZERO),
            (true, false) => metrics.last_quorum_acked.map(|at| at.elapsed()),
            (false, _) => self.heard.lock().map(|at| at.elapsed()),
        };
        let applied = metrics.last_applied.map(|id| id.index);
        let last = metrics.last_log_index;
        // A replica that was away still lacks most entries, which its own log does not show.
        let news = self
            .hold
            .leader_news()
            .filter(|_| !metrics.state.is_leader())
            .unwrap_or_default();
        let is_behind = news.committed > applied;
        Freshness {
            heard,
            unapplied: news
                .committed
                .max(last)
                .unwrap_or(0)
                .saturating_sub(applied.unwrap_or(0)),
            lacks_bytes: self.log().lag(applied.map(LogIndex::new)).bytes
                + if is_behind { news.lacks_bytes } else { 0 },
        }
    }

    /// Whether this replica has applied an entry of the present leader, whom it has heard since it started.
    pub fn has_applied_present_term(&self) -> bool {
        let metrics = self.metrics();
        let applied = metrics.last_applied;
        self.freshness().heard.is_some() && applied.is_some_and(|id| id.leader_id.term == metrics.current_term)
    }

    /// How far the other replicas are, for the purge of the log.
    pub(super) fn others(&self) -> Others {
        let metrics = self.metrics();
        let members = members_of(&metrics);
        if members.voters.len() + members.learners.len() <= 1 {
            return Others::None;
        }
        match &metrics.replication {
            Some(replication) if metrics.state.is_leader() => {
                let own = self.replica.get();
                let matched = replication.iter().filter(|(id, _)| **id != own);
                Others::Behind(matched.map(|(_, m)| m.map_or(0, |m| m.index)).min().unwrap_or(0))
            }
            Some(_) | None => match self.hold.leader_news() {
                Some(news) => news.needed_after.map_or(Others::Unknown, Others::Behind),
                // No heartbeat since the start: any replica may be behind.
                None => Others::Behind(0),
            },
        }
    }

    /// On a leader: records how far the other replicas are. Each is informed with the next heartbeat.
    pub(super) fn update_standing(&self) {
        let report = self.report();
        let others = report.replicas.iter().filter(|other| other.replica != self.replica);
        let standing = others.map(|other| {
            let standing = Standing {
                matched: other.matched.map_or(0, LogIndex::get),
                lacks_bytes: other.lacks.bytes,
                // A new leader does not know the state of the others yet.
                is_behind: !other.keeps_up() && (other.matched.is_some() || other.gets_snapshot),
            };
            (other.replica, standing)
        });
        self.hold
            .set_standing(report.status.is_leader.then(|| standing.collect()));
    }

    /// Whether this replica leads and a quorum has answered it within `age`. A group of one voter is its own quorum.
    pub fn leads_quorum(&self, age: Duration) -> bool {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader() && self.silence(&metrics).is_none_or(|silence| silence <= age)
    }

    /// On a leader of several voters: the time since a quorum last answered, or since it leads if none has answered
    /// yet.
    ///
    /// openraft reports when the last request was *sent* that a quorum has answered. Under load that can be long ago
    /// although answers arrive all the time: while that value advances, there is no silence.
    pub fn quorum_silence(&self) -> Option<Duration> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader().then(|| self.silence(&metrics)).flatten()
    }

    /// As [`quorum_silence`](Self::quorum_silence), for a replica that leads. Called for each entry, so it reads the
    /// metrics without a copy.
    fn silence(&self, metrics: &Metrics) -> Option<Duration> {
        if is_alone(metrics) {
            return None;
        }
        let Some(acked) = metrics.last_quorum_acked else {
            return Some(self.leader.borrow().at.elapsed());
        };
        let (sent, now) = (*acked, RaftInstant::now());
        let mut seen = self.quorum_seen.lock();
        let since = match *seen {
            Some((known, since)) if known == sent => since,
            // A new value: the answer has come since the last call, or was there at the first.
            Some(_) => now,
            None => sent,
        };
        *seen = Some((sent, since));
        drop(seen);
        Some(sent.max(since).elapsed())
    }

    /// Records that this replica was ordered to hand over.
    pub fn record_order(&self) {
        self.hand_over.lock().ordered = Some(Instant::now());
    }

    /// Whether the replica here was ordered to hand over within this time.
    pub fn was_ordered(&self, within: Duration) -> bool {
        self.hand_over.lock().ordered.is_some_and(|at| at.elapsed() <= within)
    }

    /// The interval between two heartbeats.
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.raft().config().heartbeat_interval)
    }

    /// On a leader: the number of voters that have answered within `age`, including itself.
    pub fn answering(&self, age: Duration) -> usize {
        let metrics = self.metrics();
        let voters = members_of(&metrics).voters;
        let acks = metrics.heartbeat.iter().flatten();
        let others = acks.filter(|(id, at)| {
            let recent = at.is_some_and(|at| at.elapsed() <= age);
            recent && **id != self.replica.get() && voters.contains(&ReplicaId::new(**id))
        });
        others.count() + usize::from(voters.contains(&self.replica))
    }

    /// Adds a replica that gets the log but does not vote. It must have been started with
    /// [`Origin::Join`](super::group::Origin::Join). Returns when the change is committed; the replica may still be
    /// behind then (see [`wait_caught_up`](Self::wait_caught_up)).
    pub async fn add_learner(&self, replica: ReplicaId) -> Result<LogIndex, ChangeError> {
        let node = EmptyNode::new();
        let result = self.raft().add_learner(replica.get(), node, false).await;
        let written = result.map_err(|e| change_error(self.id, e))?;
        Ok(LogIndex::new(written.log_id.index))
    }

    /// Removes a replica that does not vote.
    pub async fn remove_learner(&self, replica: ReplicaId) -> Result<LogIndex, ChangeError> {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([replica.get()]));
        let result = self.raft().change_membership(change, false).await;
        let written = result.map_err(|e| change_error(self.id, e))?;
        Ok(LogIndex::new(written.log_id.index))
    }

    /// Makes exactly these replicas the voters, in one joint change: new ones must be learners already; all others
    /// leave the group. Returns when both the old and the new majority have committed the change.
    pub async fn change_membership(&self, voters: BTreeSet<ReplicaId>) -> Result<LogIndex, ChangeError> {
        self.change_membership_from(self.members().index, voters).await
    }

    /// As [`change_membership`](Self::change_membership), but only if the membership is still that of the entry at
    /// `known`, on which the decision was based.
    pub async fn change_membership_from(
        &self,
        known: LogIndex,
        voters: BTreeSet<ReplicaId>,
    ) -> Result<LogIndex, ChangeError> {
        let voters: BTreeSet<u64> = voters.into_iter().map(ReplicaId::get).collect();
        let last = *self.metrics().membership_config.log_id();
        if last.as_ref().map_or(0, |id| id.index) != known.get() {
            return Err(ChangeError::InProgress {
                group: self.id,
                reason: "its members were changed a moment ago".into(),
            });
        }
        let only_if = Precondition::LastMembershipLogId {
            last_membership_log_id: last,
        };
        let result = self.raft().change_membership_if(voters, false, [only_if]).await;
        let written = result.map_err(|e| change_error(self.id, e))?;
        Ok(LogIndex::new(written.log_id.index))
    }

    /// Enters the unchanged membership into the log once more: after that, no earlier change can still take effect.
    pub async fn confirm_members(&self) -> Result<LogIndex, ChangeError> {
        let none = ChangeMembers::AddVoterIds(BTreeSet::new());
        let result = self.raft().change_membership(none, false).await;
        let written = result.map_err(|e| change_error(self.id, e))?;
        Ok(LogIndex::new(written.log_id.index))
    }

    /// On a leader: whether a majority of these replicas answers a request that is sent after the call. Earlier answers
    /// say nothing about a replica that has failed since.
    pub async fn is_answered_by(&self, voters: &BTreeSet<ReplicaId>, timeout: Duration) -> bool {
        let called_at = RaftInstant::now();
        let answered = |metrics: &Metrics| {
            let acks = metrics.heartbeat.as_ref();
            let ack = |id: &ReplicaId| acks.and_then(|acks| acks.get(&id.get()).copied().flatten());
            let answers = |id: &&ReplicaId| **id == self.replica || ack(id).is_some_and(|sent| *sent >= called_at);
            voters.iter().filter(answers).count() * 2 > voters.len()
        };
        if self.raft().trigger().heartbeat().await.is_err() {
            return false;
        }
        let over = |metrics: &Metrics| !metrics.state.is_leader() || answered(metrics);
        let waited = self
            .raft()
            .wait(Some(timeout))
            .metrics(over, "a majority answers")
            .await;
        waited.is_ok_and(|metrics| metrics.state.is_leader() && answered(&metrics))
    }

    /// The voters according to the last membership entry: one set, or two during a change, each of which needs a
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

    fn must_lead(&self, metrics: &Metrics) -> Result<(), ChangeError> {
        if metrics.state.is_leader() {
            return Ok(());
        }
        Err(ChangeError::NotLeader {
            group: self.id,
            leader: metrics.current_leader.map(ReplicaId::new),
        })
    }

    /// On the leader: waits until the replica has everything that the log held at the call.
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
        self.must_lead(&metrics)?;
        Ok(LogIndex::new(goal))
    }

    /// Hands leadership to a voter that has caught up. No proposal is lost; proposals are refused during the hand-over,
    /// which takes less than 100 ms if the other replica is healthy.
    pub async fn transfer_leader(&self, to: ReplicaId, timeout: Duration) -> Result<(), ChangeError> {
        let begun = tokio::time::Instant::now();
        let metrics = self.metrics();
        self.must_lead(&metrics)?;
        if to == self.replica {
            // A leader that is cut off does not know that it was deposed: only a quorum can confirm that it leads.
            return match tokio::time::timeout(timeout, self.read_barrier()).await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) | Err(_) => Err(ChangeError::NotLeader {
                    group: self.id,
                    leader: self.status().leader.filter(|leader| *leader != self.replica),
                }),
            };
        }
        if !members_of(&metrics).voters.contains(&to) {
            return Err(ChangeError::Refused {
                group: self.id,
                reason: format!("replica {to} is no voter: only voters lead"),
            });
        }
        // A replica that failed a moment ago may have everything, but would leave the group without a leader.
        let silence = metrics
            .heartbeat
            .as_ref()
            .and_then(|acks| acks.get(&to.get()).copied().flatten());
        let silence_max = SILENT_HEARTBEATS * Duration::from_millis(self.raft().config().heartbeat_interval);
        if silence.is_none_or(|at| at.elapsed() > silence_max.max(SILENT_MIN)) {
            return Err(ChangeError::Refused {
                group: self.id,
                reason: format!("replica {to} does not answer now: it would not lead"),
            });
        }
        self.wait_caught_up(to, timeout).await?;
        let metrics = self.metrics();
        self.must_lead(&metrics)?;
        let stopped = |e: &dyn std::fmt::Display| ChangeError::Stopped {
            group: self.id,
            reason: e.to_string(),
        };
        self.hand_over.lock().begin(metrics.vote);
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
                    format!("replica {to} does not take over; can it reach the others?"),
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

    /// Hands leadership to the voter that is least behind and has answered recently. Does nothing on a replica that
    /// does not lead.
    pub async fn step_down(&self, timeout: Duration) -> Result<(), ChangeError> {
        let report = self.report();
        if !report.status.is_leader {
            return Ok(());
        }
        let others = report
            .replicas
            .iter()
            .filter(|r| r.voter && r.replica != self.replica && r.last_ack.is_some());
        // A voter that has not answered for seconds may be down, however little it is behind.
        let best = others.min_by_key(|r| (r.last_ack.map(|a| a.as_secs()), r.lag));
        match best {
            Some(best) => self.transfer_leader(best.replica, timeout).await,
            None => Err(ChangeError::Refused {
                group: self.id,
                reason: "no other voter has answered: there is nobody to lead it".into(),
            }),
        }
    }
}
