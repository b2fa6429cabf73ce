//! Interprets the responses to publishes that were forwarded to the leader's node, and waits between attempts.

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use super::ingest::Outcome;
use crate::base::RetryClass;
use crate::error::PublishError;
use crate::model::{GroupId, NodeId, ShardId};
use crate::raft::ProposeError;
use crate::raft::transport::CallError;
use crate::relay::codec::outcome_from_pb;
use crate::router::Router;
use crate::wire::internal as pb;

/// The outcome of the batches in one log entry.
pub(crate) enum EntryOutcome {
    Each(Vec<Outcome>),
    All(PublishError),
    /// The leader's node never responded, so all batches of the log entry fail with this error. That node may still
    /// store them.
    NoResponse(PublishError),
    /// The group does not own the shard. Nothing was stored.
    NoShard,
}

/// Interprets the response to batches that were forwarded to the leader's node, and updates the router's record of who
/// leads the group.
pub(crate) fn forwarded_outcome(
    router: &Router,
    node: NodeId,
    group: GroupId,
    answer: Result<Bytes, CallError>,
) -> EntryOutcome {
    let unknown = || EntryOutcome::All(ProposeError::Unknown { group }.into());
    let answer = match answer {
        Ok(answer) => answer,
        Err(e) => {
            let failed = call_failed(router, node, group, &e);
            return match failed.retry_class() {
                RetryClass::MayHaveHappened => EntryOutcome::NoResponse(failed),
                RetryClass::DidNotHappen | RetryClass::CannotWork => EntryOutcome::All(failed),
            };
        }
    };
    match pb::RelayPublished::decode(answer).ok().and_then(|a| a.result) {
        Some(pb::relay_published::Result::Outcomes(outcomes)) => {
            let outcomes = outcomes.outcomes.into_iter();
            let outcomes: Vec<Outcome> = outcomes.map(|o| outcome_from_pb(group, o)).collect();
            // A node that has lost or is transferring leadership may not know the new leader, so try other nodes too.
            if outcomes.iter().all(indicates_no_leader) {
                router.clear_leader_hint(group, node)
            } else {
                router.set_leader_hint(group, node)
            }
            // Each batch has its own outcome. The leader may split the batches across log entries, so it may have
            // stored only some of them before a shard move.
            EntryOutcome::Each(outcomes)
        }
        Some(pb::relay_published::Result::Elsewhere(elsewhere)) => {
            router.learn_leader(group, node, &elsewhere);
            EntryOutcome::All(ProposeError::NotLeader { group, leader: None }.into())
        }
        None => unknown(),
    }
}

/// Returns `true` if the outcome shows that the responding node is not the leader, has stopped or has no quorum.
fn indicates_no_leader(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Err(PublishError::Propose(_)
            | PublishError::NoQuorum { .. }
            | PublishError::Unconfirmed { .. }
            | PublishError::Stopping)
    )
}

/// Converts a failed peer call into the error for its batches.
pub(crate) fn call_failed(router: &Router, node: NodeId, group: GroupId, e: &CallError) -> PublishError {
    router.clear_leader_hint(group, node);
    tracing::debug!(%group, %node, error = %e, "failed to forward a publish");
    match e.retry {
        RetryClass::DidNotHappen => ProposeError::NotLeader { group, leader: None }.into(),
        RetryClass::MayHaveHappened => ProposeError::Unknown { group }.into(),
        RetryClass::CannotWork => ProposeError::Stopped {
            group,
            reason: e.message.clone(),
        }
        .into(),
    }
}

/// Sleeps until `until`. Returns early when the local replica learns of a leader or, during a shard move, when the
/// `target` group owns the shard.
pub(crate) async fn wait_for_route(
    router: &Router,
    shard: ShardId,
    group: GroupId,
    target: Option<GroupId>,
    until: Option<Instant>,
) {
    let wait = tokio::time::sleep_until(until.unwrap_or_else(Instant::now));
    if let Some(target) = target {
        let mut changes = router.view.watch();
        let adopted = async {
            while router.view.owner_of(shard).is_some_and(|owner| owner != target) {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            () = wait => {}
            () = adopted => {}
        }
        return;
    }
    let Some(replica) = router.groups.serving(group) else {
        return wait.await;
    };
    let mut leader = replica.watch_leader();
    let leader_known = async {
        while leader.changed().await.is_ok() {
            if leader.borrow().leader.is_some() {
                return;
            }
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = wait => {}
        () = leader_known => {}
    }
}
