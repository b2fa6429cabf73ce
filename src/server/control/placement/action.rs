//! The actions that the placement planner produces.

use std::fmt;

use crate::model::{GroupId, NodeId, ReplicaId, ShardId, StreamId};
use crate::wire::internal::v1::{self as pb, ChangeReason, meta_command::Op};

/// A step that the placement planner wants to take, with the reason for it and any obstacle that blocks it.
#[derive(Debug, Clone, PartialEq)]
pub struct Action {
    pub step: Step,
    /// The reason why the step is needed, as shown to operators.
    pub why: String,
    /// Why the step cannot run yet, or `None` if it can.
    pub blocked: Option<String>,
}

/// An operation that the placement planner can request, such as a membership change or a leadership transfer.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Starts a membership change: adds learners on the nodes in `add`, then changes the voters through joint
    /// consensus.
    ChangeReplicas {
        group: GroupId,
        epoch: u64,
        add: Vec<NodeId>,
        remove: Vec<ReplicaId>,
        reason: ChangeReason,
        why: String,
    },
    /// Aborts the membership change that has this epoch (the group's membership version). If the change has progressed
    /// far enough that the group could be in joint consensus, the group's leader must first prove that it is not.
    AbortChange { group: GroupId, epoch: u64, why: String },
    /// Transfers leadership of the group.
    TransferLeader {
        group: GroupId,
        from: ReplicaId,
        to: ReplicaId,
    },
    /// Starts moving half of a pooled group's shards to a new pooled group on the same nodes.
    SplitGroup { group: GroupId },
    /// Starts moving a shard to a new group on the same nodes.
    SplitShard {
        stream: StreamId,
        shard: ShardId,
        from: GroupId,
        reason: ChangeReason,
    },
    /// Stops writes to a moving shard in its source group `from`, and reports the result to the catalog.
    SealShard {
        stream: StreamId,
        shard: ShardId,
        move_id: u64,
        from: GroupId,
        to: GroupId,
    },
    /// Reopens a shard for writes in `group` after its move was aborted, and reports the result to the catalog.
    UnsealShard {
        stream: StreamId,
        shard: ShardId,
        move_id: u64,
        group: GroupId,
    },
    /// Makes the target group `to` the owner of a moving shard, and reports the result to the catalog.
    AdoptShard {
        stream: StreamId,
        shard: ShardId,
        move_id: u64,
        from: GroupId,
        to: GroupId,
        seal: pb::Seal,
    },
    /// Completes a shard move once both groups have purged the move's entries from their Raft logs.
    FinishMove {
        stream: StreamId,
        shard: ShardId,
        move_id: u64,
    },
    /// Sets the voters of the catalog group.
    SetMetaVoters { epoch: u64, voters: Vec<ReplicaId> },
    /// Assigns a new catalog replica to a node whose current one is damaged.
    ReplaceMetaReplica { node: NodeId, replica: ReplicaId },
    /// Reports a problem with the group that the planner cannot fix now. This step is never executed: it is always
    /// listed as blocked, so that operators see the reason.
    ///
    /// If `no_node` is set, the problem persists until a node is added, because no existing node could host the group's
    /// new replica even after all running membership changes complete.
    Hold { group: GroupId, no_node: bool },
}

impl Step {
    /// Returns the group that the step affects, if any.
    pub fn group(&self) -> Option<GroupId> {
        match self {
            Step::ChangeReplicas { group, .. }
            | Step::AbortChange { group, .. }
            | Step::TransferLeader { group, .. }
            | Step::UnsealShard { group, .. }
            | Step::SplitGroup { group }
            | Step::Hold { group, .. } => Some(*group),
            Step::SplitShard { from, .. } | Step::SealShard { from, .. } => Some(*from),
            Step::AdoptShard { to, .. } => Some(*to),
            Step::SetMetaVoters { .. } | Step::ReplaceMetaReplica { .. } => Some(GroupId::META),
            Step::FinishMove { .. } => None,
        }
    }

    /// Returns the catalog command for this step, or `None` if the step is not executed through the catalog.
    pub fn command(&self) -> Option<Op> {
        match self {
            Step::ChangeReplicas {
                group,
                epoch,
                add,
                remove,
                reason,
                why,
            } => Some(Op::PlanReplicaChange(pb::PlanReplicaChange {
                group_id: group.get(),
                base_epoch: *epoch,
                add_nodes: add.iter().map(|node| node.get()).collect(),
                remove_replicas: remove.iter().map(|replica| replica.get()).collect(),
                reason: *reason as i32,
                why: why.clone(),
            })),
            Step::AbortChange { group, epoch, why } => Some(Op::AbortChange(pb::AbortChange {
                group_id: group.get(),
                epoch: *epoch,
                membership: None,
                why: why.clone(),
            })),
            Step::SplitGroup { group } => Some(Op::SplitGroup(pb::SplitGroup { group_id: group.get() })),
            Step::SplitShard {
                stream, shard, reason, ..
            } => Some(Op::PlanShardMove(pb::PlanShardMove {
                shard_id: shard.get(),
                stream_id: stream.to_string(),
                reason: *reason as i32,
            })),
            Step::FinishMove { stream, shard, move_id } => Some(Op::ShardMoveDone(pb::ShardMoveDone {
                shard_id: shard.get(),
                stream_id: stream.to_string(),
                move_id: *move_id,
            })),
            Step::SetMetaVoters { epoch, voters } => Some(Op::SetMetaVoters(pb::SetMetaVoters {
                base_epoch: *epoch,
                voters: voters.iter().map(|replica| replica.get()).collect(),
            })),
            Step::ReplaceMetaReplica { node, replica } => Some(Op::ReplaceMetaReplica(pb::ReplaceMetaReplica {
                node_id: node.get(),
                replica_id: replica.get(),
                ..pb::ReplaceMetaReplica::default()
            })),
            Step::TransferLeader { .. }
            | Step::SealShard { .. }
            | Step::UnsealShard { .. }
            | Step::AdoptShard { .. }
            | Step::Hold { .. } => None,
        }
    }
}

fn list<T: fmt::Display>(items: &[T]) -> String {
    items.iter().map(T::to_string).collect::<Vec<_>>().join(", ")
}

impl Step {
    /// Formats the step for display, using `name` to resolve node names.
    pub fn describe(&self, name: &dyn Fn(NodeId) -> String) -> String {
        match self {
            Step::ChangeReplicas { group, add, remove, .. } => {
                let add: Vec<String> = add.iter().map(|node| name(*node)).collect();
                let added = (!add.is_empty()).then(|| format!("add a replica on {}", add.join(", ")));
                let removed = (!remove.is_empty()).then(|| format!("remove {}", list(remove)));
                let parts: Vec<String> = added.into_iter().chain(removed).collect();
                format!("{group}: {}", parts.join(", "))
            }
            Step::AbortChange { group, .. } => format!("{group}: abort the change in progress"),
            Step::TransferLeader { group, from, to } => format!("{group}: hand leadership from {from} to {to}"),
            Step::SplitGroup { group } => format!("{group}: split in two"),
            Step::SplitShard { shard, from, .. } => format!("{shard}: split out of {from}"),
            Step::SealShard { shard, from, .. } => format!("{shard}: seal in {from}"),
            Step::UnsealShard { shard, group, .. } => format!("{shard}: unseal in {group}"),
            Step::AdoptShard { shard, to, .. } => format!("{shard}: adopt in {to}"),
            Step::FinishMove { shard, .. } => format!("{shard}: finish the move"),
            Step::SetMetaVoters { voters, .. } => format!("catalog: set the voters to {}", list(voters)),
            Step::ReplaceMetaReplica { node, replica } => format!("catalog: replace {replica} on {}", name(*node)),
            Step::Hold { group, .. } => format!("{group}: the next step"),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(&|node| node.to_string()))
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.step, self.why)?;
        match &self.blocked {
            Some(blocked) => write!(f, " [blocked: {blocked}]"),
            None => Ok(()),
        }
    }
}
