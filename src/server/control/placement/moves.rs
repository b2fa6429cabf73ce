//! Plans shard moves: the next step of each move in progress, and new moves for shards whose stream is dedicated, or
//! needs a different replica count or placement than their pooled group.

use super::{Planner, Step};
use crate::machine::placement::{GroupShape, MoveShape, ReplicaShape};
use crate::model::{GroupId, LogIndex};
use crate::wire::internal::v1::{ChangeReason, MoveStep, NodeState};

/// Maximum number of concurrent shard moves. Each move blocks membership changes in its source and target groups.
const MOVES_MAX: usize = 8;

impl Planner<'_> {
    pub(super) fn plan_moves(&mut self) {
        let view = self.view;
        for moving in &view.moves {
            let why = if moving.record.reason() == ChangeReason::Scale {
                "its stream's settings need a dedicated group".to_string()
            } else {
                format!("moving from {} to {}", moving.from, moving.to)
            };
            let (step, blocked) = self.next_step(moving);
            match blocked {
                Some(blocked) => self.blocked(step, why, blocked),
                None => self.act(step, why),
            }
        }
    }

    fn next_step(&self, moving: &MoveShape) -> (Step, Option<String>) {
        let (stream, shard, move_id) = (moving.stream, moving.shard, moving.record.move_id);
        let (from, to) = (moving.from, moving.to);
        match (moving.step(), &moving.record.seal) {
            (MoveStep::Sealed, Some(seal)) => {
                let step = Step::AdoptShard {
                    stream,
                    shard,
                    move_id,
                    from,
                    to,
                    seal: *seal,
                };
                (step, self.no_leader(to))
            }
            (MoveStep::Adopted, _) => {
                let step = Step::FinishMove { stream, shard, move_id };
                (step, self.unpurged_replica(from).or_else(|| self.unpurged_replica(to)))
            }
            (MoveStep::GivenUp, _) => {
                let step = Step::UnsealShard {
                    stream,
                    shard,
                    move_id,
                    group: from,
                };
                (step, self.no_leader(from))
            }
            (MoveStep::Planned | MoveStep::Sealed | MoveStep::Unspecified, _) => {
                let step = Step::SealShard {
                    stream,
                    shard,
                    move_id,
                    from,
                    to,
                };
                // The shard rejects writes between seal and adoption, so the target group must be ready first.
                let formed = self.view.groups.get(&to).is_some_and(|group| group.formed);
                let blocked = (!formed).then(|| format!("{to} has not formed yet"));
                let blocked = blocked.or_else(|| self.no_leader(to)).or_else(|| self.no_leader(from));
                let blocked = blocked.or_else(|| self.unavailable_replica(self.view.groups.get(&from)?));
                (step, blocked)
            }
        }
    }

    /// Describes a replica of a shard move's source group that is unavailable, if there is one. A shard can move only
    /// if every replica confirms that it has stopped writing the shard. Replicas on removed nodes are exempt.
    pub(super) fn unavailable_replica(&self, group: &GroupShape) -> Option<String> {
        let report = self.reports.groups.get(&group.id);
        let away = |replica: &&ReplicaShape| {
            let runs = self.is_live(replica.node) && !self.reports.is_damaged(replica.node, replica.id);
            let current = report.is_some_and(|report| report.current.contains(&replica.id));
            self.state(replica.node) != NodeState::Removed && !(runs && current)
        };
        let away = group.replicas.iter().find(away)?;
        Some(format!(
            "a shard can leave {} only while all its replicas are available, and the replica on {} is offline or \
             lagging: start the node, or remove it if it is permanently lost",
            group.id,
            self.name(away.node)
        ))
    }

    fn no_leader(&self, group: GroupId) -> Option<String> {
        let led = self.reports.groups.contains_key(&group);
        (!led).then(|| format!("{group} has no leader"))
    }

    /// Describes a live replica that has not yet purged a shard move's entries from its Raft log, if there is one.
    fn unpurged_replica(&self, group: GroupId) -> Option<String> {
        let group = self.view.groups.get(&group)?;
        let floor = LogIndex::new(group.log_floor);
        let late = group.replicas.iter().find(|replica| {
            let report = self.reports.nodes.get(&replica.node);
            let purged = report.and_then(|report| report.purged.get(&group.id));
            // Do not wait for a damaged replica, which never purges its log. It is replaced after the move.
            let goes_on = self.is_live(replica.node) && !self.reports.is_damaged(replica.node, replica.id);
            goes_on && purged.is_none_or(|purged| *purged < floor)
        })?;
        Some(format!(
            "waiting for the log of {} on {} to be purged up to {floor}",
            group.id,
            self.name(late.node)
        ))
    }

    pub(super) fn plan_splits(&mut self) {
        let view = self.view;
        let mut in_progress = view.moves.len();
        for split in &view.splits {
            let Some(group) = view.groups.get(&split.group) else {
                continue;
            };
            let step = Step::SplitShard {
                stream: split.stream,
                shard: split.shard,
                from: split.group,
                reason: ChangeReason::Scale,
            };
            let why = if split.wanted == group.wanted && split.placement == group.placement {
                format!("stream {} is dedicated", split.name)
            } else {
                format!(
                    "stream {} wants {} replicas ({}), its pooled group has {} ({})",
                    split.name,
                    split.wanted,
                    crate::wire::spec::placement_text(split.placement.as_ref()),
                    group.wanted,
                    crate::wire::spec::placement_text(group.placement.as_ref()),
                )
            };
            let changing = group.change.is_some()
                || self.actions.iter().any(|action| {
                    matches!(action.step, Step::ChangeReplicas { .. }) && action.step.group() == Some(group.id)
                });
            let blocked = if changing {
                Some(format!("a replica change is in progress in {}", group.id))
            } else if in_progress >= MOVES_MAX {
                Some(format!("{in_progress} shard moves are already in progress"))
            } else {
                self.health(group).blocker().or_else(|| self.unavailable_replica(group))
            };
            match blocked {
                Some(blocked) => self.blocked(step, why, blocked),
                None => {
                    in_progress += 1;
                    self.has_moves = true;
                    self.busy.insert(group.id);
                    self.act(step, why);
                }
            }
        }
    }
}
