//! Handles a batch that no replica can read, at the same point in every replica's log.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::{Integrity, Op, batch_id};
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::base::reason::{self, Reason};
use crate::raft::{Blocked, Group, ResolutionStep};
use crate::storage::BatchId;
use crate::wire::{internal as pb, v1};

/// Time for all replicas to delete a batch, which can include a restart of the replicas.
const DELETION_TIMEOUT: Duration = Duration::from_secs(8);
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The loss of a batch was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum LossError {
    #[error("there is no shard with the ID {0}")]
    NoShard(u64),
    #[error("nothing was deleted: node {0} is offline or has the alarm `damaged`; start, rebuild or remove it")]
    Unresponsive(String),
    #[error("nothing was deleted: the batch is not damaged on node {0}")]
    NotLost(String),
    #[error(
        "nothing was deleted: the replicas wait for a snapshot, at different entries or for another batch; try again"
    )]
    Unsettled,
    #[error("the replicas did not confirm the deletion; try again")]
    Unconfirmed,
}

impl LossError {
    pub fn reason(&self) -> Reason {
        match self {
            Self::NoShard(_) | Self::NotLost(_) => reason::BAD_REQUEST,
            Self::Unresponsive(_) | Self::Unsettled => reason::NOT_READY,
            Self::Unconfirmed => reason::OUTCOME_UNKNOWN,
        }
    }
}

impl Integrity {
    /// Deletes the messages of a batch after every replica has confirmed that it cannot read them. Has no effect if no
    /// replica has such a damaged batch, so the request can be repeated.
    #[boxed]
    pub async fn accept_loss(&self, request: v1::AcceptLossRequest) -> Result<(), LossError> {
        let batch = batch_id(request.shard_id, request.first_sequence);
        let (started, mut is_ordered) = (Instant::now(), false);
        while started.elapsed() < DELETION_TIMEOUT {
            match self.prepare_drop(batch).await {
                Ok(None) => return Ok(()),
                Ok(Some(order)) => {
                    if !std::mem::replace(&mut is_ordered, true) {
                        tracing::warn!(shard = %batch.shard, sequence = %batch.base, "an operator accepted the loss of a batch");
                    }
                    let nodes = self.nodes_of(batch.shard);
                    join_all(nodes.into_iter().map(|node| self.call(node, Op::Drop(order)))).await;
                }
                Err(error) if !is_ordered && !matches!(error, LossError::Unsettled) => return Err(error),
                Err(_) => {}
            }
            sleep(DELETION_POLL_INTERVAL).await;
        }
        Err(if is_ordered {
            LossError::Unconfirmed
        } else {
            LossError::Unsettled
        })
    }

    /// Checks that the batch is lost. Returns `None` if it is not damaged on any replica.
    async fn prepare_drop(&self, batch: BatchId) -> Result<Option<pb::DropLostBatchOrder>, LossError> {
        let nodes = self.nodes_of(batch.shard);
        let mut replies = Vec::new();
        for (node, reply) in join_all(nodes.into_iter().map(|node| self.fetch(node, batch, u64::MAX))).await {
            let reply = reply.map_err(|_| LossError::Unresponsive(self.local.view.node_name(node)))?;
            replies.push((node, reply));
        }
        if replies.is_empty() {
            return Err(LossError::NoShard(batch.shard.get()));
        }
        // A new replica has nothing to compare. It receives the result in its snapshot.
        replies.retain(|(_, reply)| reply.applied > 0 || reply.damaged.is_some() || !reply.record.is_empty());
        let Some((_, first)) = replies.iter().find(|(_, reply)| reply.damaged.is_some()) else {
            return Ok(None);
        };
        // The next repair attempt splits a range that is longer than on another replica.
        let count = |reply: &pb::FetchedBatch| reply.damaged.map(|batch| batch.count);
        if replies
            .iter()
            .any(|(_, reply)| reply.damaged.is_some() && count(reply) != count(first))
        {
            return Err(LossError::Unsettled);
        }
        let order = pb::DropLostBatchOrder {
            batch: first.damaged,
            blocked_index: first.blocked_index,
        };
        let is_blocked = order.blocked_index > 0;
        for (node, reply) in &replies {
            if reply.damaged.is_none() {
                return Err(LossError::NotLost(self.local.view.node_name(*node)));
            }
            if reply.blocked_index != order.blocked_index || reply.blocked_on_batch != is_blocked {
                return Err(LossError::Unsettled);
            }
        }
        Ok(Some(order))
    }

    /// Starts the deletion of a batch. The caller checks the result, and repeats the order if necessary.
    pub(super) async fn serve_drop(&self, order: &pb::DropLostBatchOrder) {
        let Some(lost) = order.batch else { return };
        let batch = batch_id(lost.shard_id, lost.base);
        let Some(group) = self.replica_of(batch.shard) else {
            return;
        };
        let is_current = move |state: &crate::storage::StateDb| {
            let end = batch.base.plus(lost.count.into());
            Ok(!state.split_lost_outline(batch)? && state.batch_end(batch).is_none_or(|own| own >= end))
        };
        if !self.with_state(is_current).await.unwrap_or(false) {
            return;
        }
        if order.blocked_index == 0 {
            let _ = group
                .execute(
                    crate::machine::migrate::DROP_LOST_BATCH_LEVEL,
                    pb::group_command::Op::DropLostBatch(lost),
                )
                .await;
        } else if let Some(at) = group.containment.blocked()
            && (at.index, at.batch) == (order.blocked_index, batch)
            && let Some(step) = at.accept_loss(lost)
        {
            group.containment.take_step(&at, step);
        }
        group.containment.resume();
    }

    /// Polls the replicas of a blocked group, and returns whether the local replica could take a step.
    pub(super) async fn resolve(&self, group: &Group, at: &Blocked) -> bool {
        let Some(step) = self.next_step(group, at).await else {
            return false;
        };
        // A poll is not atomic: a replica that was empty may have received data before the last promise was made.
        if matches!(step, ResolutionStep::Execute(_)) && self.next_step(group, at).await != Some(step) {
            return false;
        }
        group.containment.take_step(at, step)
    }

    async fn next_step(&self, group: &Group, at: &Blocked) -> Option<ResolutionStep> {
        let poll = pb::ResolutionPoll {
            group_id: group.id.get(),
            index: at.index,
        };
        let replicas = self.local.view.group(group.id)?.replicas;
        let polls = replicas.into_iter().map(|(replica, node)| async move {
            let reply = self.call(node, Op::Poll(poll)).await;
            (replica.get(), reply.ok().and_then(|reply| reply.resolution))
        });
        at.next_step(group.replica.get(), &join_all(polls).await)
    }

    pub(super) async fn serve_poll(&self, poll: pb::ResolutionPoll) -> Option<pb::ResolutionStatus> {
        let groups = self.local.groups.clone();
        run_blocking(move || groups.resolution_status(poll)).await.ok()?.ok()
    }
}
