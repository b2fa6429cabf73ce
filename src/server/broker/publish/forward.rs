//! Forwards a round to the leader's node, interprets the responses, and waits between attempts.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use super::ingest::Outcome;
use super::queue::{Entry, Ticket};
use crate::base::RetryClass;
use crate::error::PublishError;
use crate::model::{GroupId, NodeId, ShardId};
use crate::raft::ProposeError;
use crate::raft::transport::{CallError, PeerMethod, Peers};
use crate::relay::codec::outcome_from_pb;
use crate::router::Router;
use crate::wire::internal as pb;

/// Time to wait for the response to a forwarded entry. After that, its batches are resent or fail with an unknown
/// outcome.
pub(super) const RELAY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time to wait for a round to be written to the peer connection.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The send timeout for a connection that is known to be down. It is shorter, because other batches wait behind the
/// round.
const DISCONNECTED_SEND_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of entries in one call.
pub(crate) const BUNDLE_CALLS_MAX: usize = 128;
/// A larger entry has its own call.
const SMALL_BYTES: usize = 8 << 10;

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

/// Encodes a round as calls. Small entries share a call, and precede the large ones.
fn calls_of(entries: Vec<Entry>, group: GroupId, feature_level: u32) -> Vec<(Bytes, Vec<Ticket>)> {
    let (mut small, mut calls) = (Vec::new(), Vec::new());
    for entry in entries {
        let call = pb::RelayPublish {
            group_id: group.get(),
            shard_id: entry.shard.get(),
            items: entry.items,
            feature_level,
            within_us: entry.within_us,
            bundle: Vec::new(),
        };
        let payload = Bytes::from(call.encode_to_vec());
        if payload.len() <= SMALL_BYTES {
            small.push((payload, entry.ticket));
        } else {
            calls.push((payload, vec![entry.ticket]));
        }
    }
    while !small.is_empty() {
        let (bundle, tickets): (Vec<_>, Vec<_>) = small.drain(small.len().saturating_sub(BUNDLE_CALLS_MAX)..).unzip();
        let call = pb::RelayPublish {
            bundle,
            ..Default::default()
        };
        let payload = if let [only] = &call.bundle[..] {
            only.clone()
        } else {
            call.encode_to_vec().into()
        };
        calls.insert(0, (payload, tickets));
    }
    calls
}

/// Sends a round to `node`. Returns a future that passes the outcomes to the queues.
pub(super) async fn forward(
    router: Arc<Router>,
    peers: &Peers,
    node: NodeId,
    group: GroupId,
    entries: Vec<Entry>,
) -> BoxFuture<'static, ()> {
    let timeout = if router.is_disconnected(node) {
        DISCONNECTED_SEND_TIMEOUT
    } else {
        SEND_TIMEOUT
    };
    let (deadline, mut sent) = (Instant::now() + timeout, Vec::new());
    for (payload, tickets) in calls_of(entries, group, router.view.feature_level()) {
        let sending = peers.begin_call(node, PeerMethod::Publish, payload, RELAY_TIMEOUT);
        let late = |_| Err(CallError::not_sent("the publish was not sent in time"));
        match tokio::time::timeout_at(deadline, sending).await.unwrap_or_else(late) {
            Ok(call) => {
                tickets.iter().for_each(|ticket| ticket.sent(None));
                sent.push((call, tickets));
            }
            Err(error) => {
                let error = call_failed(&router, node, group, &error);
                tickets
                    .into_iter()
                    .for_each(|ticket| ticket.failed_to_send(error.clone()));
            }
        }
    }
    Box::pin(async move {
        for (call, tickets) in sent {
            let responses = call.response().await.map(|raw| match tickets.len() {
                1 => vec![raw],
                _ => pb::RelayPublishedBundle::decode(raw).unwrap_or_default().responses,
            });
            for (index, ticket) in tickets.into_iter().enumerate() {
                // A missing response is an unknown outcome.
                let response = responses
                    .as_ref()
                    .map(|all| all.get(index).cloned().unwrap_or_default());
                ticket.complete(forwarded_outcome(&router, node, group, response));
            }
        }
    })
}

/// Interprets the response to batches that were forwarded to the leader's node, and updates the router's record of who
/// leads the group.
fn forwarded_outcome(router: &Router, node: NodeId, group: GroupId, answer: Result<Bytes, &CallError>) -> EntryOutcome {
    let unknown = || EntryOutcome::All(ProposeError::Unknown { group }.into());
    let answer = match answer {
        Ok(answer) => answer,
        Err(e) => {
            let failed = call_failed(router, node, group, e);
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
fn call_failed(router: &Router, node: NodeId, group: GroupId, e: &CallError) -> PublishError {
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
    router: Arc<Router>,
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
