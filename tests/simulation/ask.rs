//! Requests that the simulation sends to a node: proposals, reads and membership changes. Each runs as a task on the
//! node and pushes its response to a shared queue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstem::base::RetryClass;
use mainstem::machine::GroupOutcome;
use mainstem::model::{GroupId, LogIndex, ReplicaId, Sequence, ShardId};
use mainstem::raft::{Applied, Group, Groups, ProposeError};
use parking_lot::Mutex;

use super::invariants::log_matching::Leader;

#[derive(Debug, Clone)]
pub enum Ask {
    Propose(Bytes),
    /// A planted bug: like `Propose`, but responds as soon as the leader has queued the entry.
    ProposeCarelessly(Bytes),
    Read(ShardId),
    AddLearner(ReplicaId),
    Change(BTreeSet<ReplicaId>),
    HandOver(ReplicaId),
    /// Waits until this index is applied, then flushes.
    Flush(LogIndex),
}

#[derive(Debug, Clone, PartialEq)]
pub enum AskResult {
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

impl AskResult {
    pub fn brief(&self) -> String {
        match self {
            AskResult::Applied(index, term, Applied::Command(GroupOutcome::Published(items))) => {
                format!("#{index} of term {}, {} items", term.0, items.len())
            }
            other => format!("{other:?}"),
        }
    }
}

pub type Answers = Arc<Mutex<Vec<(u64, AskResult)>>>;

/// Timeout for a leadership transfer or a flush.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Executes a request and pushes the response to `responses` under `id`.
pub async fn serve(id: u64, group: Group, groups: Arc<Groups>, ask: Ask, answers: Answers) {
    let reply = answer(&group, &groups, ask).await;
    answers.lock().push((id, reply));
}

async fn answer(group: &Group, groups: &Groups, ask: Ask) -> AskResult {
    match ask {
        Ask::Propose(command) => match propose(group, command).await {
            Ok((index, term, applied)) => AskResult::Applied(index, term, applied),
            Err(e) => {
                let leader = match &e {
                    ProposeError::NotLeader { leader, .. } => *leader,
                    ProposeError::Stopped { .. } | ProposeError::Unknown { .. } => None,
                };
                AskResult::Failed(e.retry_class(), leader, e.to_string())
            }
        },
        Ask::ProposeCarelessly(command) => {
            if !group.status().is_leader {
                return AskResult::Failed(RetryClass::DidNotHappen, group.status().leader, "not the leader".into());
            }
            match group.propose(command).await {
                Ok(_) => AskResult::Early,
                Err(e) => AskResult::Failed(e.retry_class(), None, e.to_string()),
            }
        }
        Ask::Read(shard) => read(group, groups, shard).await.unwrap_or_else(failed),
        Ask::AddLearner(replica) => done(group.add_learner(replica).await),
        Ask::Change(voters) => done(group.change_membership(voters).await),
        Ask::Flush(index) => flush(group, groups, index).await,
        Ask::HandOver(to) => done(group.transfer_leader(to, TIMEOUT).await),
    }
}

/// Mirrors the flush step of the control plane's shard move executor.
async fn flush(group: &Group, groups: &Groups, index: LogIndex) -> AskResult {
    if !group.wait_applied(index, TIMEOUT).await {
        return failed("the index has not been applied");
    }
    match groups.state().flush() {
        Ok(()) if groups.state().durable_applied(group.id) >= Some(index) => AskResult::Done,
        Ok(()) => failed("the index has not been flushed"),
        Err(e) => failed(e),
    }
}

/// Deletes the data of a removed replica.
pub async fn clear_out(groups: Arc<Groups>, group: GroupId) -> AskResult {
    match groups.clear_out(group).await {
        Ok(()) => AskResult::Done,
        Err(e) => failed(e),
    }
}

/// Mirrors the broker's linearizable lookup, except that the request is not forwarded to the leader.
async fn read(group: &Group, groups: &Groups, shard: ShardId) -> Result<AskResult, String> {
    let shared = groups.directory().get(shard).ok_or("there is no such shard here")?;
    let mut group = group.clone();
    if shared.came_from(group.id) {
        group = groups.get(shared.group()).ok_or("its group has no replica here")?;
    }
    for _ in 0..4 {
        group.read_barrier().await.map_err(|e| e.to_string())?;
        // If the shard has moved on, repeat the barrier in its new group.
        let Some(next) = shared.went_on_from(group.id) else {
            return Ok(AskResult::Tail(shared.positions().tail));
        };
        group = groups.get(next).ok_or("the next group has no replica here")?;
    }
    Err("the shard keeps moving between groups".into())
}

async fn propose(group: &Group, command: Bytes) -> Result<(u64, Leader, Applied), ProposeError> {
    let (index, term, applied) = group.propose(command).await?.wait().await?;
    let by = group.log().id_at(index.get()).map_or(0, |id| id.leader_id.node_id);
    Ok((index.get(), (term.get(), by), applied))
}

fn failed(why: impl ToString) -> AskResult {
    AskResult::Failed(RetryClass::MayHaveHappened, None, why.to_string())
}

fn done<T>(result: Result<T, mainstem::raft::ChangeError>) -> AskResult {
    match result {
        Ok(_) => AskResult::Done,
        Err(e) => AskResult::Failed(e.retry_class(), None, e.to_string()),
    }
}
