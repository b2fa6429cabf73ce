//! The actions of the planner.

use std::fmt;

use crate::model::{GroupId, NodeId, ReplicaId, ShardId, StreamId};
use crate::wire::internal::v1::{self as pb, ChangeReason, meta_command::Op};

/// A step with its reason; or with the reason why it cannot be done yet.
#[derive(Debug, Clone, PartialEq)]
pub struct Action {
    pub step: Step,
    /// The reason, for display.
    pub why: String,
    /// What must happen first; `None`: the step can be done now.
    pub blocked: Option<String>,
}

/// What to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Start to change a group's replicas: learners on `add`, then one joint change.
    ChangeReplicas {
        group: GroupId,
        epoch: u64,
        add: Vec<NodeId>,
        remove: Vec<ReplicaId>,
        reason: ChangeReason,
        why: String,
    },
    /// Give the change of this epoch up. If the joint change may be under way, the group's leader must show that it is not.
    AbortChange { group: GroupId, epoch: u64, why: String },
    /// Have the leader hand over.
    TransferLeader {
        group: GroupId,
        from: ReplicaId,
        to: ReplicaId,
    },
    /// Start to move a shard to a new group on the same nodes.
    SplitShard {
        stream: StreamId,
        shard: ShardId,
        from: GroupId,
    },
    /// Propose `SealShard` in `from`, and report it.
    SealShard {
        stream: StreamId,
        shard: ShardId,
        move_id: u64,
        from: GroupId,
        to: GroupId,
    },
    /// Propose `UnsealShard` in `group`, and report it: the move was given up.
    UnsealShard {
        stream: StreamId,
        shard: ShardId,
        move_id: u64,
        group: GroupId,
    },
    /// Propose `AdoptShard` in `to`, and report it.
    AdoptShard {
        stream: StreamId,
        shard: ShardId,
        move_id: u64,
        from: GroupId,
        to: GroupId,
        seal: pb::Seal,
    },
    /// The logs of both groups are purged far enough: the move is over.
    FinishMove {
        stream: StreamId,
        shard: ShardId,
        move_id: u64,
    },
    /// Make these replicas of the meta group its voters, and no others.
    SetMetaVoters { epoch: u64, voters: Vec<ReplicaId> },
    /// Assign another replica of the meta group to the node: the current one is damaged.
    ReplaceMetaReplica { node: NodeId, replica: ReplicaId },
    /// Nothing can be done: always blocked. With `no_node`, this stays so until a node is added: none of the present
    /// nodes can take the replica, even after everything under way is finished.
    Hold { group: GroupId, no_node: bool },
}

impl Step {
    /// The group concerned, if there is one.
    pub fn group(&self) -> Option<GroupId> {
        match self {
            Step::ChangeReplicas { group, .. }
            | Step::AbortChange { group, .. }
            | Step::TransferLeader { group, .. }
            | Step::UnsealShard { group, .. }
            | Step::Hold { group, .. } => Some(*group),
            Step::SplitShard { from, .. } | Step::SealShard { from, .. } => Some(*from),
            Step::AdoptShard { to, .. } => Some(*to),
            Step::SetMetaVoters { .. } | Step::ReplaceMetaReplica { .. } => Some(GroupId::META),
            Step::FinishMove { .. } => None,
        }
    }

    /// The command to propose to the meta group; `None`: a data group's leader does the step.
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
            Step::SplitShard { stream, shard, .. } => Some(Op::PlanShardMove(pb::PlanShardMove {
                shard_id: shard.get(),
                stream_id: stream.to_string(),
                reason: ChangeReason::Scale as i32,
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
    /// The step as text for display, with the names of nodes.
    pub fn describe(&self, name: &dyn Fn(NodeId) -> String) -> String {
        match self {
            Step::ChangeReplicas { group, add, remove, .. } => {
                let add: Vec<String> = add.iter().map(|node| name(*node)).collect();
                let added = (!add.is_empty()).then(|| format!("add a replica on {}", add.join(", ")));
                let removed = (!remove.is_empty()).then(|| format!("remove {}", list(remove)));
                let parts: Vec<String> = added.into_iter().chain(removed).collect();
                format!("{group}: {}", parts.join(", "))
            }
            Step::AbortChange { group, .. } => format!("{group}: abort the change under way"),
            Step::TransferLeader { group, from, to } => format!("{group}: hand leadership from {from} to {to}"),
            Step::SplitShard { shard, from, .. } => format!("{shard}: split out of {from}"),
            Step::SealShard { shard, from, .. } => format!("{shard}: seal in {from}"),
            Step::UnsealShard { shard, group, .. } => format!("{shard}: unseal in {group}"),
            Step::AdoptShard { shard, to, .. } => format!("{shard}: adopt in {to}"),
            Step::FinishMove { shard, .. } => format!("{shard}: the move is over"),
            Step::SetMetaVoters { voters, .. } => format!("meta group: let {} vote", list(voters)),
            Step::ReplaceMetaReplica { node, replica } => format!("meta group: replace {replica} on {}", name(*node)),
            Step::Hold { group, .. } => format!("{group}: nothing can be done"),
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
