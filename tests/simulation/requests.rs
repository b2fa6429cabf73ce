//! Requests that the simulation sends to a node: proposals, reads and membership changes. Each runs as a task on the
//! node and pushes its response to a shared queue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstem::base::RetryClass;
use mainstem::machine::GroupOutcome;
use mainstem::model::{GroupId, LogIndex, ReplicaId, Sequence, ShardId};
use mainstem::raft::{Applied, Footprint, Group, Groups, Pending, ProposeError, Urgency};
use mainstem_core::wire::internal::{self as pb, group_command::Op};
use mainstem_core::wire::v1::RetentionPolicy;
use parking_lot::Mutex;
use prost::Message as _;

use super::invariants::log_matching::Leader;

#[derive(Debug, Clone)]
pub enum Request {
    Propose(Bytes),
    /// Like `Propose`, but the command may become part of a bundle.
    Stage(Bytes),
    /// A planted bug: like `Propose`, but responds as soon as the leader has queued the entry.
    ProposeWithEarlyAck(Bytes),
    Read(ShardId),
    AddLearner(ReplicaId),
    ChangeVoters(BTreeSet<ReplicaId>),
    TransferLeadership(ReplicaId),
    /// Waits until this index is applied, then flushes.
    Flush(LogIndex),
}

#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    /// The entry's index, its leader, and the result of applying it.
    Applied(u64, Leader, Applied),
    /// Acknowledged before commit, so the position is unknown.
    Early,
    Tail(Sequence),
    Done,
    Failed(RetryClass, Option<ReplicaId>, String),
    /// The node crashed or did not respond in time.
    Lost,
}

impl Response {
    pub fn brief(&self) -> String {
        match self {
            Response::Applied(index, term, Applied::Command(GroupOutcome::Published(items))) => {
                format!("#{index} of term {}, {} items", term.0, items.len())
            }
            other => format!("{other:?}"),
        }
    }
}

pub type Responses = Arc<Mutex<Vec<(u64, Response)>>>;

/// Timeout for a leadership transfer or a flush.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Executes a request and pushes the response to `responses` under `id`.
pub async fn serve(id: u64, group: Group, groups: Arc<Groups>, request: Request, responses: Responses) {
    let reply = execute(&group, &groups, request).await;
    responses.lock().push((id, reply));
}

async fn execute(group: &Group, groups: &Groups, request: Request) -> Response {
    match request {
        Request::Propose(command) => outcome(group, group.propose(command).await)
            .await
            .unwrap_or_else(proposal_failed),
        Request::Stage(command) => outcome(group, stage(group, command).await)
            .await
            .unwrap_or_else(proposal_failed),
        Request::ProposeWithEarlyAck(command) => {
            if !group.status().is_leader {
                return Response::Failed(RetryClass::DidNotHappen, group.status().leader, "not the leader".into());
            }
            match group.propose(command).await {
                Ok(_) => Response::Early,
                Err(e) => Response::Failed(e.retry_class(), None, e.to_string()),
            }
        }
        Request::Read(shard) => read(group, groups, shard).await.unwrap_or_else(failed),
        Request::AddLearner(replica) => done(group.add_learner(replica).await),
        Request::ChangeVoters(voters) => done(group.change_membership(voters).await),
        Request::Flush(index) => flush(group, groups, index).await,
        Request::TransferLeadership(to) => done(group.transfer_leader(to, TIMEOUT).await),
    }
}

/// Mirrors the flush step of the control plane's shard move executor.
async fn flush(group: &Group, groups: &Groups, index: LogIndex) -> Response {
    if !group.wait_applied(index, TIMEOUT).await {
        return failed("the index has not been applied");
    }
    match groups.state().flush() {
        Ok(()) if groups.state().durable_applied(group.id) >= Some(index) => Response::Done,
        Ok(()) => failed("the index has not been flushed"),
        Err(e) => failed(e),
    }
}

/// Deletes the data of a removed replica.
pub async fn delete_replica(groups: Arc<Groups>, group: GroupId) -> Response {
    match groups.delete_replica(group).await {
        Ok(()) => Response::Done,
        Err(e) => failed(e),
    }
}

/// Mirrors the broker's linearizable lookup, except that the request is not forwarded to the leader.
async fn read(group: &Group, groups: &Groups, shard: ShardId) -> Result<Response, String> {
    let shared = groups.directory().get(shard).ok_or("there is no such shard here")?;
    let mut group = group.clone();
    if shared.came_from(group.id) {
        group = groups.get(shared.group()).ok_or("its group has no replica here")?;
    }
    for _ in 0..4 {
        group.read_barrier().await.map_err(|e| e.to_string())?;
        // If the shard has moved on, repeat the barrier in its new group.
        let Some(next) = shared.moved_to(group.id) else {
            return Ok(Response::Tail(shared.positions().tail));
        };
        group = groups.get(next).ok_or("the next group has no replica here")?;
    }
    Err("the shard keeps moving between groups".into())
}

/// A node runs until it is idle after each request, so urgent proposals rarely share a round. Consumer commands and
/// publishes without a producer are therefore deferred.
async fn stage(group: &Group, command: Bytes) -> Result<Pending, ProposeError> {
    let pb::GroupCommand { feature_level, op } = pb::GroupCommand::decode(command.clone()).unwrap();
    match op {
        Some(Op::Publish(publish)) => {
            let footprint = Footprint::of_publish(ShardId::new(publish.shard_id), 1);
            let footprint = Some(footprint.with_retention(Some(RetentionPolicy::Limits)));
            let has_producer = publish.items.iter().any(|item| item.producer.is_some());
            let urgency = if has_producer {
                Urgency::Urgent
            } else {
                Urgency::Deferred
            };
            group.stage(command, footprint, urgency).await
        }
        Some(op @ Op::Consume(_)) => group.submit_deferred(feature_level, op).await,
        _ => group.propose(command).await,
    }
}

async fn outcome(group: &Group, queued: Result<Pending, ProposeError>) -> Result<Response, ProposeError> {
    let (index, term, applied) = queued?.wait().await?;
    let by = group.log().id_at(index.get()).map_or(0, |id| id.leader_id.node_id);
    Ok(Response::Applied(index.get(), (term.get(), by), applied))
}

fn proposal_failed(error: ProposeError) -> Response {
    let leader = match &error {
        ProposeError::NotLeader { leader, .. } => *leader,
        ProposeError::Stopped { .. } | ProposeError::Unknown { .. } | ProposeError::Damaged(_) => None,
    };
    Response::Failed(error.retry_class(), leader, error.to_string())
}

fn failed(why: impl ToString) -> Response {
    Response::Failed(RetryClass::MayHaveHappened, None, why.to_string())
}

fn done<T>(result: Result<T, mainstem::raft::ChangeError>) -> Response {
    match result {
        Ok(_) => Response::Done,
        Err(e) => Response::Failed(e.retry_class(), None, e.to_string()),
    }
}
