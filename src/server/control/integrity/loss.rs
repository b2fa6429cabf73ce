//! Deletes a batch that no replica can read, at the same point in every replica's log.

use futures_util::future::join_all;

use super::{Integrity, Op, batch_id};
use crate::base::reason::{self, Reason};
use crate::machine::GroupOutcome;
use crate::model::NodeId;
use crate::raft::{Applied, DROP_LOST_LEVEL};
use crate::wire::{internal as pb, v1};

/// The loss of a batch was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum LossError {
    #[error("accepting a loss requires cluster version 4; run `mainstem cluster upgrade`")]
    OldVersion,
    #[error("there is no shard with the ID {0}")]
    NoShard(u64),
    #[error("nothing was deleted: node {0} is offline or has the alarm `damaged`; start, rebuild or remove it")]
    Unresponsive(NodeId),
    #[error("nothing was deleted: the batch is not damaged on node {0}")]
    NotLost(NodeId),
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
            Self::OldVersion | Self::NoShard(_) | Self::NotLost(_) => reason::BAD_REQUEST,
            Self::Unresponsive(_) | Self::Unsettled => reason::NOT_READY,
            Self::Unconfirmed => reason::OUTCOME_UNKNOWN,
        }
    }
}

impl Integrity {
    /// Deletes the messages of a batch after every replica has confirmed that it cannot read them. Has no effect if no
    /// replica has such a damaged batch, so the request can be repeated.
    pub async fn accept_loss(&self, request: v1::AcceptLossRequest) -> Result<(), LossError> {
        if self.local.view.feature_level() < DROP_LOST_LEVEL {
            return Err(LossError::OldVersion);
        }
        let batch = batch_id(request.shard_id, request.first_sequence);
        let nodes = self.nodes_of(batch.shard);
        let mut replies = Vec::new();
        for (node, reply) in join_all(nodes.clone().into_iter().map(|node| self.fetch(node, batch, u64::MAX))).await {
            replies.push((node, reply.map_err(|_| LossError::Unresponsive(node))?));
        }
        if replies.is_empty() {
            return Err(LossError::NoShard(request.shard_id));
        }
        // A new replica has nothing to compare. It receives the result in its snapshot.
        replies.retain(|(_, reply)| reply.applied > 0 || reply.damaged.is_some() || !reply.record.is_empty());
        let Some((_, first)) = replies.iter().find(|(_, reply)| reply.damaged.is_some()) else {
            return Ok(());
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
                return Err(LossError::NotLost(*node));
            }
            if reply.blocked_index != order.blocked_index || reply.blocked_on_batch != is_blocked {
                return Err(LossError::Unsettled);
            }
        }
        let results = join_all(nodes.into_iter().map(|node| self.call(node, Op::Drop(order)))).await;
        let confirmed = results.into_iter().flatten().filter(|reply| reply.dropped).count();
        let needed = if is_blocked { replies.len() } else { 1 };
        if confirmed < needed {
            return Err(LossError::Unconfirmed);
        }
        tracing::warn!(shard = %batch.shard, sequence = %batch.base, "an operator accepted the loss of a batch");
        Ok(())
    }

    pub(super) async fn serve_drop(&self, order: &pb::DropLostBatchOrder) -> bool {
        let Some(lost) = order.batch else { return false };
        let batch = batch_id(lost.shard_id, lost.base);
        let Some(group) = self.replica_of(batch.shard) else {
            return false;
        };
        let is_dropped = if order.blocked_index > 0 {
            // A log entry would queue behind the entry that is blocked.
            group.containment.drop_before(order.blocked_index, lost).await
        } else {
            let applied = group
                .execute(DROP_LOST_LEVEL, pb::group_command::Op::DropLostBatch(lost))
                .await;
            matches!(applied, Ok((_, Applied::Command(GroupOutcome::Purged(Ok(_))))))
        };
        group.containment.resume();
        is_dropped && matches!(self.inspect(batch).await, Ok(None))
    }
}
