//! Collects a group's proposals into rounds of replication.
//!
//! Every proposal passes through one task per replica, which decides when a round starts and distributes the outcomes.
//! A round always takes all held proposals, so a proposal never overtakes an earlier one for the same shard.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::Raft;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::ProposeError;
use super::bypass::Bypass;
use super::idle::Idle;
use crate::Containment;
use crate::base::metric_names as names;
use crate::base::tasks::Tasks;
use crate::bundle::{self, Footprint};
use crate::model::{GroupId, LogIndex, ReplicaId, Term};
use crate::state_machine::GroupStateMachine;
use crate::types::{Applied, Mainstem, Proposal};

/// Maximum time that a deferred proposal waits for an urgent one.
const DEFER_LIMIT: Duration = Duration::from_millis(50);
/// A round starts as soon as this many proposals are held. Also the capacity of the task's queue.
const HELD_MAX: usize = 256;
/// Time that a leadership transfer or shutdown waits for the held proposals to be applied.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);

/// How soon a proposal needs a round of replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// Starts a round.
    Urgent,
    /// Joins the next round, or starts one after 50 ms.
    Deferred,
    /// Like `Deferred`, but also holds later proposals back until [`flush_deferred`](super::Group::flush_deferred).
    Corked,
}

type EntryResult = Result<(LogIndex, Term, Vec<Applied>), ProposeError>;
type Outcome = Result<(LogIndex, Term, Applied), ProposeError>;

/// A proposal that has been queued but not yet applied.
pub struct Pending {
    group: GroupId,
    response: oneshot::Receiver<Outcome>,
}

impl Pending {
    /// Waits until the proposal is applied. This method is cancel safe, but must not be called again after it has
    /// returned.
    pub async fn wait(&mut self) -> Result<(LogIndex, Term, Applied), ProposeError> {
        let unknown = ProposeError::Unknown { group: self.group };
        (&mut self.response).await.unwrap_or(Err(unknown))
    }
}

struct Staged {
    command: Bytes,
    footprint: Option<Footprint>,
    reply: oneshot::Sender<Outcome>,
}

enum Request {
    Propose(Staged, Urgency),
    Flush,
    /// The sender is dropped when the proposals that were held have completed.
    Drain(oneshot::Sender<()>),
}

/// The handle to a replica's staging task, which exits when the handle is dropped.
pub(super) struct Staging {
    group: GroupId,
    requests: mpsc::Sender<Request>,
    _tasks: Tasks,
}

impl Staging {
    pub fn start(
        group: GroupId,
        raft: Raft<Mainstem, GroupStateMachine>,
        containment: Arc<Containment>,
        idle: Arc<Idle>,
        bypass: Bypass,
    ) -> Self {
        let (requests, inbox) = mpsc::channel(HELD_MAX);
        let stager = Stager {
            group,
            raft,
            containment,
            idle,
            inbox,
            entries: metrics::counter!(names::RAFT_PROPOSALS_TOTAL),
            next: None,
            in_flight: FuturesUnordered::new(),
        };
        let tasks = Tasks::new(group.to_string());
        tasks.spawn("staging", stager.run(bypass));
        Self {
            group,
            requests,
            _tasks: tasks,
        }
    }

    pub async fn push(
        &self,
        command: Bytes,
        footprint: Option<Footprint>,
        urgency: Urgency,
    ) -> Result<Pending, ProposeError> {
        let (group, (reply, response)) = (self.group, oneshot::channel());
        let request = Request::Propose(
            Staged {
                command,
                footprint,
                reply,
            },
            urgency,
        );
        self.requests.send(request).await.map_err(|_| ProposeError::Stopped {
            group,
            reason: "it no longer accepts proposals".into(),
        })?;
        Ok(Pending { group, response })
    }

    pub fn flush(&self) {
        // If the queue is full, `HELD_MAX` or `DEFER_LIMIT` starts the round instead.
        let _ = self.requests.try_send(Request::Flush);
    }

    /// Starts a round with the held proposals, and waits up to `DRAIN_TIMEOUT` for it.
    pub async fn drain(&self) {
        let (guard, drained) = oneshot::channel();
        let wait = async {
            let _ = self.requests.send(Request::Drain(guard)).await;
            let _ = drained.await;
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, wait).await;
    }
}

/// The proposals that are held for the next round.
struct Round {
    proposals: Vec<Staged>,
    urgency: Urgency,
    since: Instant,
    drain: Option<oneshot::Sender<()>>,
}

impl Round {
    fn is_closed(&self) -> bool {
        self.drain.is_some() || self.proposals.len() >= HELD_MAX
    }
}

struct Stager {
    group: GroupId,
    raft: Raft<Mainstem, GroupStateMachine>,
    containment: Arc<Containment>,
    idle: Arc<Idle>,
    inbox: mpsc::Receiver<Request>,
    entries: metrics::Counter,
    next: Option<Round>,
    /// One future per round, which sends the round's outcomes.
    in_flight: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl Stager {
    async fn run(mut self, bypass: Bypass) {
        while bypass.interrupt(self.serve()).await.is_none() {
            // The disk is stalled. Dropping the replies releases the proposers with an unknown outcome.
            self.next = None;
            self.in_flight.clear();
            let Some(request) = self.inbox.recv().await else { return };
            self.accept(request);
        }
    }

    async fn serve(&mut self) {
        // An armed timer is reset only for an earlier deadline, so that most rounds do not touch it.
        let mut timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            while !self.next.as_ref().is_some_and(Round::is_closed)
                && let Ok(request) = self.inbox.try_recv()
            {
                self.accept(request);
            }
            if let Some(due) = self.due() {
                let now = Instant::now();
                if due <= now {
                    self.start_round().await;
                } else if due < timer.deadline() || timer.deadline() <= now {
                    timer.as_mut().reset(due);
                }
            }
            tokio::select! {
                biased;
                Some(()) = self.in_flight.next() => {}
                request = self.inbox.recv() => match request {
                    Some(request) => self.accept(request),
                    None => return,
                },
                () = &mut timer, if self.next.is_some() => {}
            }
        }
    }

    fn accept(&mut self, request: Request) {
        match (request, &mut self.next) {
            (Request::Propose(staged, urgency), next) => {
                let round = next.get_or_insert_with(|| Round {
                    proposals: Vec::new(),
                    urgency,
                    since: Instant::now(),
                    drain: None,
                });
                if round.urgency == Urgency::Deferred {
                    round.urgency = urgency;
                }
                round.proposals.push(staged);
            }
            (Request::Flush, Some(round)) => round.urgency = Urgency::Urgent,
            (Request::Drain(guard), Some(round)) => round.drain = Some(guard),
            (Request::Flush | Request::Drain(_), None) => {}
        }
    }

    /// Returns the time at which the next round starts, or `None` if no proposal is held.
    fn due(&self) -> Option<Instant> {
        let round = self.next.as_ref()?;
        if round.is_closed() {
            return Some(round.since);
        }
        Some(match round.urgency {
            Urgency::Urgent => round.since,
            Urgency::Deferred | Urgency::Corked => round.since + DEFER_LIMIT,
        })
    }

    async fn start_round(&mut self) {
        let Some(round) = self.next.take() else { return };
        self.idle.prepare_write(&self.raft).await;
        let (group, containment) = (self.group, self.containment.clone());
        let (mut packed, mut entries) = (Vec::new(), Vec::new());
        let allows_bundles = containment.allows_bundles();
        for staged in round.proposals {
            let footprint = if allows_bundles { staged.footprint } else { None };
            bundle::pack(&mut packed, staged.command, footprint, staged.reply);
        }
        for entry in packed {
            let (command, replies) = entry.encode();
            self.entries.increment(1);
            let (responder, response) = ProgressResponder::complete_only();
            let queued = self.raft.client_write_ff(Proposal(command), Some(responder)).await;
            entries.push((queued.map(|()| response).map_err(|e| e.to_string()), replies));
        }
        let drain = round.drain;
        let respond = async move {
            for (queued, replies) in entries {
                let result = match queued {
                    Ok(response) => entry_result(group, response.await.ok()),
                    Err(reason) => Err(ProposeError::Stopped { group, reason }),
                };
                send_outcomes(group, &containment, result, replies);
            }
            drop(drain);
        };
        self.in_flight.push(respond.boxed());
    }
}

fn send_outcomes(
    group: GroupId,
    containment: &Containment,
    result: EntryResult,
    replies: Vec<oneshot::Sender<Outcome>>,
) {
    let is_bundle = replies.len() > 1;
    let error = match result {
        Ok((index, term, outcomes)) if outcomes.len() == replies.len() => {
            for (reply, applied) in replies.into_iter().zip(outcomes) {
                let applied = if is_bundle && matches!(applied, Applied::Done) {
                    // Another command may have caused the rejection, so the error must permit a retry.
                    let reason = "the write was batched with others and could not be applied; try again".into();
                    Err(ProposeError::Stopped { group, reason })
                } else {
                    containment.outcome(group, applied)
                };
                let _ = reply.send(applied.map(|applied| (index, term, applied)));
            }
            return;
        }
        // The entry had already been applied, so its outcomes are lost.
        Ok(_) => ProposeError::Unknown { group },
        Err(error) => error,
    };
    for reply in replies {
        let _ = reply.send(Err(error.clone()));
    }
}

/// Converts openraft's response, which is `None` if the replica stopped first.
fn entry_result(group: GroupId, response: Option<ClientWriteResult<Mainstem>>) -> EntryResult {
    match response.ok_or(ProposeError::Unknown { group })? {
        Ok(response) => Ok((
            LogIndex::new(response.log_id.index),
            Term::new(response.log_id.leader_id.term),
            response.data,
        )),
        Err(ClientWriteError::ForwardToLeader(forward)) => Err(ProposeError::NotLeader {
            group,
            leader: forward.leader_id.map(ReplicaId::new),
        }),
        // A new leader overwrote the entry in the local log, but other replicas may still commit it.
        Err(ClientWriteError::LogEntryDiscarded(_)) => Err(ProposeError::Unknown { group }),
        Err(other @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_))) => {
            Err(ProposeError::Stopped {
                group,
                reason: other.to_string(),
            })
        }
    }
}
