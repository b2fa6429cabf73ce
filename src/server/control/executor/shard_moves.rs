//! Moves a shard between two Raft groups on the same nodes. The source group *seals* the shard, which stops all writes
//! to it. The target group then *adopts* the shard, which makes that group its owner. No data is copied.
//!
//! Both steps are idempotent and derived from the catalog, so a new leader resumes where the previous one stopped.
//!
//! Reporting the seal to the catalog commits the move. The seal is reported only after every replica of the source
//! group has applied it and flushed its state, so that each node can adopt the shard regardless of what happens to the
//! Raft logs. If a replica does not respond, the catalog aborts the move and the source group *unseals* the shard,
//! which reopens it for writes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;

use super::consistency::ConsistencyChecker;
use super::group_tasks::{ABORT_TIMEOUT, BlockedOperations, GroupTask, POLL_INTERVAL};
use crate::base::blocking::run_blocking;
use crate::catalog::Catalog;
use crate::local::LocalNode;
use crate::machine::GroupOutcome;
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, Sequence, ShardId};
use crate::raft::transport::PeerMethod;
use crate::raft::{Applied, Group, ProposeError};
use crate::reconcile::update_of;
use crate::view::MovingShard;
use crate::wire::internal as pb;
use pb::MoveStep;
use pb::group_command::Op as GroupOp;
use pb::meta_command::Op;

/// Timeouts for a replica to apply its log and to flush its state during a shard move. Publishes to the moving shard
/// are blocked during this time.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The progress that a shard move requires of every replica: to have applied the Raft log up to a given index, or also
/// to have flushed the result to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyncLevel {
    Applied,
    Flushed,
}

/// The reason why a shard move cannot proceed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(super) enum MoveBlocker {
    #[error("another move out of the same group was aborted")]
    OtherMoveAborted,
    #[error("{group} has not formed or has no leader")]
    TargetNotReady { group: GroupId },
    #[error("the source group has already aborted the move")]
    AlreadyAborted,
    #[error("the group no longer exists")]
    GroupDeleted,
    #[error("{node} has not confirmed that its replica of {group} is up to date")]
    Unconfirmed { node: String, group: GroupId },
    #[error("not every replica of {group} has returned its digest")]
    MissingDigest { group: GroupId },
    #[error("the replicas of {group} differ in {shard}")]
    Diverged { group: GroupId, shard: ShardId },
}

/// The moves of a split share one timeout, because neither group can be repaired until all of them have ended.
fn timeout_key(moving: &pb::ShardMove) -> (GroupId, u64) {
    (GroupId::new(moving.to_group), u64::MAX)
}

/// Executes the steps of shard moves on a group's leader.
pub(super) struct ShardMover {
    local: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    blocked: Arc<BlockedOperations>,
    consistency: Arc<ConsistencyChecker>,
}

impl ShardMover {
    pub(super) fn new(
        local: Arc<LocalNode>,
        catalog: Arc<Catalog>,
        blocked: Arc<BlockedOperations>,
        consistency: Arc<ConsistencyChecker>,
    ) -> Self {
        Self {
            local,
            catalog,
            blocked,
            consistency,
        }
    }

    /// Returns the leader's next task for shards that are moving into or out of its group. Reopening the shard of an
    /// aborted move has priority, because publishes to that shard are blocked until then.
    pub(super) fn next_move_task(&self, group: &Group) -> Option<GroupTask> {
        let moves = self.local.view.moves_of(group.id);
        let leaves = |on: &&MovingShard| on.moving.from_group == group.id.get();
        let given_up = |on: &&MovingShard| leaves(on) && on.moving.step() == MoveStep::GivenUp;
        if let Some(on) = moves.iter().find(given_up) {
            // Abort the group's other moves whose shards are sealed first. Committing the unseal may need a replica
            // that is waiting for a snapshot, and the group cannot send a snapshot while it has a sealed shard whose
            // move is undecided.
            let mut duty = GroupTask::Unseal(on.clone());
            for other in moves.iter().filter(leaves) {
                let Some(handle) = self.local.groups.directory().get(other.shard) else {
                    continue;
                };
                if given_up(&other) {
                    handle.mark_move_aborted(other.moving.move_id);
                } else if other.moving.step() == MoveStep::Planned
                    && handle.target().is_some()
                    && !self.local.is_in_doubt(other)
                {
                    duty = GroupTask::AbortMove(other.clone(), MoveBlocker::OtherMoveAborted);
                }
            }
            return Some(duty);
        }
        moves.into_iter().find_map(|on| {
            let to = GroupId::new(on.moving.to_group);
            match (on.moving.step(), leaves(&&on)) {
                (MoveStep::Planned, true)
                    if self.blocked.is_overdue(timeout_key(&on.moving), ABORT_TIMEOUT)
                        && !self.local.is_in_doubt(&on) =>
                {
                    Some(GroupTask::AbortMove(on, MoveBlocker::OtherMoveAborted))
                }
                // The shard rejects writes between seal and adoption, so the target group must be ready first.
                (MoveStep::Planned, true) if self.can_adopt(to) => Some(GroupTask::Seal(on)),
                // Replicas cannot be replaced during a shard move, so the target group may never become ready. Abort
                // after a timeout.
                (MoveStep::Planned, true) if self.blocked.record(timeout_key(&on.moving), ABORT_TIMEOUT) => {
                    Some(GroupTask::AbortMove(on, MoveBlocker::TargetNotReady { group: to }))
                }
                (MoveStep::Sealed, false) => Some(GroupTask::Adopt(on)),
                (
                    MoveStep::Planned
                    | MoveStep::Sealed
                    | MoveStep::Adopted
                    | MoveStep::GivenUp
                    | MoveStep::Unspecified,
                    _,
                ) => None,
            }
        })
    }

    /// Returns true if the target group of a shard move has formed and has a leader. The target group runs on the same
    /// nodes as the source group, so this node can check its own replica of the target group.
    fn can_adopt(&self, to: GroupId) -> bool {
        let formed = self.local.view.group_record(to).is_some_and(|record| record.formed);
        let led = || {
            self.local
                .groups
                .get(to)
                .is_some_and(|group| group.status().leader.is_some())
        };
        formed && led()
    }

    /// Stops writes to a moving shard in its source group, if the catalog still requests the move and every replica is
    /// available.
    pub(super) async fn seal_shard(&self, group: &Group, on: &MovingShard) -> Result<(), ProposeError> {
        if self.catalog.barrier().await.is_err() || !self.local.view.moves_of(group.id).contains(on) {
            return Ok(());
        }
        // Check the replicas before sealing, so that publishes are not blocked by an offline replica. Flushing now also
        // shortens the flush after the seal.
        let here = group.status().last_applied.unwrap_or_default();
        let steps = [(here, SyncLevel::Applied), (here, SyncLevel::Flushed)];
        let ready = match self.sync_all_replicas(group, &steps).await {
            // Compare the replicas first, because a diverged replica would fail to adopt the shard and then stop.
            Ok(()) => self.consistency.check_shard_consistent(group, on.shard).await?,
            Err(why) => Err(why),
        };
        if let Err(why) = ready {
            let handle = self.local.groups.directory().get(on.shard);
            let sealed = handle.is_some_and(|handle| handle.target().is_some());
            // If a previous leader has already sealed the shard, publishes are blocked, so abort immediately.
            if sealed || self.blocked.record(timeout_key(&on.moving), ABORT_TIMEOUT) {
                self.request_move_abort(group, on, why).await;
            } else {
                tracing::info!(shard = %on.shard, group = %group.id, why = why.to_string(), "cannot seal the shard yet");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            return Ok(());
        }
        let seal = pb::SealShard {
            shard_id: on.shard.get(),
            to_group: on.moving.to_group,
            move_id: on.moving.move_id,
        };
        let (index, applied) = group
            .execute(self.local.view.feature_level(), GroupOp::SealShard(seal))
            .await?;
        let applied = match applied {
            // The shard may have been adopted before a rescue rolled the catalog back. The target group then confirms
            // the adoption without checking the seal, so a placeholder is enough.
            Applied::Command(GroupOutcome::NoShard) if self.local.is_in_doubt(on) => {
                Applied::Command(match self.local.is_adopted(on) {
                    Some(true) => GroupOutcome::Sealed {
                        tail: Sequence::FIRST,
                        digest: 0,
                        existed: true,
                    },
                    Some(false) => GroupOutcome::NoShard,
                    None => return Ok(()),
                })
            }
            applied @ (Applied::Done | Applied::Command(_)) => applied,
        };
        match applied {
            Applied::Command(GroupOutcome::Sealed { tail, digest, .. }) => {
                let seal = pb::Seal {
                    index: index.get(),
                    tail: tail.get(),
                    digest,
                };
                if let Err(why) = self.sync_all_replicas(group, &[(index, SyncLevel::Flushed)]).await {
                    self.request_move_abort(group, on, why).await;
                    return Ok(());
                }
                tracing::info!(shard = %on.shard, group = %group.id, to = on.moving.to_group, %tail, "sealed a shard for a move");
                self.blocked.clear(timeout_key(&on.moving));
                let sealed = pb::ShardSealed {
                    shard_id: on.shard.get(),
                    stream_id: on.stream.clone(),
                    move_id: on.moving.move_id,
                    seal: Some(seal),
                };
                self.catalog
                    .try_propose("reporting a sealed shard", Op::ShardSealed(sealed))
                    .await;
            }
            // The shard was deleted with its stream.
            Applied::Command(GroupOutcome::NoShard) => self.finish_move_abort(on, "the shard was removed").await,
            // The source group has already aborted this move. The catalog may not know that if a rescue rolled it back.
            Applied::Command(GroupOutcome::Unsealed) => {
                self.request_move_abort(group, on, MoveBlocker::AlreadyAborted).await
            }
            other @ (Applied::Done | Applied::Command(_)) => {
                tracing::error!(shard = %on.shard, group = %group.id, ?other, "cannot seal the shard")
            }
        }
        Ok(())
    }

    /// Asks the catalog to abort the move, so that the shard stays in its source group.
    pub(super) async fn request_move_abort(&self, group: &Group, on: &MovingShard, why: MoveBlocker) {
        let why = why.to_string();
        if self.local.is_in_doubt(on) {
            tracing::info!(shard = %on.shard, why, "a shard move from before the rescue is blocked: remove the lost nodes");
            return tokio::time::sleep(POLL_INTERVAL).await;
        }
        tracing::warn!(shard = %on.shard, group = %group.id, to = on.moving.to_group, why, "aborting the shard move");
        let up = pb::GiveUpShardMove {
            shard_id: on.shard.get(),
            stream_id: on.stream.clone(),
            move_id: on.moving.move_id,
            why,
        };
        if !self
            .catalog
            .try_propose("aborting a shard move", Op::GiveUpShardMove(up))
            .await
        {
            // The catalog has no leader or rejected the command.
            tokio::time::sleep(POLL_INTERVAL).await
        }
    }

    /// Reopens a shard for writes in its source group after the catalog has aborted its move.
    pub(super) async fn unseal_shard(&self, group: &Group, on: &MovingShard) -> Result<(), ProposeError> {
        let unseal = pb::UnsealShard {
            shard_id: on.shard.get(),
            move_id: on.moving.move_id,
            update: self.recovery_update(on),
        };
        let (_, applied) = group
            .execute(self.local.view.feature_level(), GroupOp::UnsealShard(unseal))
            .await?;
        match applied {
            Applied::Command(GroupOutcome::Unsealed | GroupOutcome::NoShard) => {
                self.finish_move_abort(on, "the source group has unsealed the shard")
                    .await;
            }
            other @ (Applied::Done | Applied::Command(_)) => {
                tracing::error!(shard = %on.shard, group = %group.id, ?other, "cannot unseal the shard")
            }
        }
        Ok(())
    }

    /// Returns the update that a shard could not apply if it was sealed during its recovery.
    fn recovery_update(&self, on: &MovingShard) -> Option<pb::UpdateShard> {
        let stream = self.local.view.stream_of(on.shard)?;
        let place = stream.all_shards().find(|place| place.shard == on.shard)?;
        (place.recovery_mark != 0).then(|| update_of(&stream, place))
    }

    async fn finish_move_abort(&self, on: &MovingShard, why: &str) {
        let abort = pb::AbortShardMove {
            shard_id: on.shard.get(),
            stream_id: on.stream.clone(),
            move_id: on.moving.move_id,
            why: why.into(),
        };
        self.catalog
            .try_propose("reporting an aborted shard move", Op::AbortShardMove(abort))
            .await;
    }

    /// Waits until every replica of the group has applied or flushed its log up to each index in `steps`, in order.
    /// Skips replicas on removed nodes, which never run again.
    async fn sync_all_replicas(&self, group: &Group, steps: &[(LogIndex, SyncLevel)]) -> Result<(), MoveBlocker> {
        let record = self
            .local
            .view
            .group_record(group.id)
            .ok_or(MoveBlocker::GroupDeleted)?;
        let comes_back = |replica: &&pb::ReplicaRecord| {
            let node = self.local.view.node(NodeId::new(replica.node_id));
            node.is_none_or(|node| node.state() != pb::NodeState::Removed)
        };
        for (index, ask) in steps {
            let answers = record.replicas.iter().filter(comes_back).map(|replica| async move {
                let order = pb::FlushOrder {
                    group_id: group.id.get(),
                    replica_id: replica.replica_id,
                    index: index.get(),
                    only_applied: *ask == SyncLevel::Applied,
                };
                let node = NodeId::new(replica.node_id);
                if self.request_flush(node, order).await {
                    Ok(())
                } else {
                    let node = self.local.view.node_name(node);
                    Err(MoveBlocker::Unconfirmed { node, group: group.id })
                }
            });
            join_all(answers).await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    async fn request_flush(&self, node: NodeId, order: pb::FlushOrder) -> bool {
        let Some(peers) = self.local.peers_for(node) else {
            return self.flush(&order).await;
        };
        let ping = pb::NodePing {
            flush: Some(order),
            ..pb::NodePing::default()
        };
        let answer = peers
            .call(node, PeerMethod::NodePing, ping.encode_to_vec().into(), FLUSH_TIMEOUT)
            .await;
        let pong = answer.ok().and_then(|raw| pb::NodePong::decode(raw).ok());
        pong.is_some_and(|pong| pong.flushed)
    }

    /// Waits until the local replica has applied its log up to the requested index, and flushes its state to disk if
    /// requested. Returns false if the replica is missing or has failed.
    pub(super) async fn flush(&self, order: &pb::FlushOrder) -> bool {
        let (id, index) = (GroupId::new(order.group_id), LogIndex::new(order.index));
        let replica = ReplicaId::new(order.replica_id);
        let Some(group) = self.local.groups.get(id).filter(|group| group.replica == replica) else {
            return false;
        };
        if !group.wait_applied(index, APPLY_TIMEOUT).await {
            return false;
        }
        if order.only_applied {
            return true;
        }
        let state = self.local.groups.state().clone();
        let flushed = move || {
            if state.durable_applied(id) < Some(index) {
                state.flush()?;
            }
            Ok::<_, crate::storage::StorageError>(state.durable_applied(id) >= Some(index))
        };
        run_blocking(flushed).await.is_ok_and(|done| done.unwrap_or(false))
    }

    /// Makes the target group the owner of a moving shard whose source group has stopped writing it. A read barrier on
    /// the catalog confirms the move first, so that a leader with a stale catalog cannot take over a shard that has
    /// since moved again.
    pub(super) async fn adopt_shard(&self, group: &Group, on: &MovingShard) -> Result<(), ProposeError> {
        if self.catalog.barrier().await.is_err() || !self.local.view.moves_of(group.id).contains(on) {
            return Ok(());
        }
        let adopt = pb::AdoptShard {
            shard_id: on.shard.get(),
            from_group: on.moving.from_group,
            move_id: on.moving.move_id,
            seal: on.moving.seal,
            update: self.recovery_update(on),
        };
        let (index, applied) = group
            .execute(self.local.view.feature_level(), GroupOp::AdoptShard(adopt))
            .await?;
        match applied {
            Applied::Command(GroupOutcome::Adopted { tail, .. }) => {
                tracing::info!(shard = %on.shard, group = %group.id, from = on.moving.from_group, %tail, "adopted a moved shard");
                let adopted = pb::ShardAdopted {
                    shard_id: on.shard.get(),
                    stream_id: on.stream.clone(),
                    move_id: on.moving.move_id,
                    index: index.get(),
                };
                self.catalog
                    .try_propose("reporting an adopted shard", Op::ShardAdopted(adopted))
                    .await;
            }
            other @ (Applied::Done | Applied::Command(_)) => {
                tracing::error!(shard = %on.shard, group = %group.id, ?other, "cannot adopt the shard")
            }
        }
        Ok(())
    }
}
