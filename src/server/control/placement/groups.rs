//! Plans replica changes for data groups: replacing lost replicas, scaling, draining nodes, and enforcing placement
//! constraints.
//!
//! A failed replica is replaced on the same node, which preserves the zone spread. Its data must then be deleted before
//! the membership change commits, although other replicas may be missing entries that it has acknowledged. The planner
//! and the node therefore both require that a majority of the voters is caught up without it. If the change is aborted
//! after the deletion, the node keeps reporting the replica as failed, and it is replaced again. A group's only copy is
//! never replaced.

use std::collections::BTreeMap;

use super::{Choice, Planner, Request, Step, VerdictKind, place};
use crate::machine::placement::{GroupShape, ReplicaShape};
use crate::model::{NodeId, ReplicaId};
use crate::wire::internal::v1::{ChangeReason, NodeState};

/// The reason, if any, why a voter must be replaced. Ordered by urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VoterStatus {
    Healthy,
    /// The voter's node does not satisfy the stream's placement constraints.
    Misplaced,
    /// The voter is lagging, and its node does not have enough free space for the snapshot that it needs.
    OutOfSpace,
    /// The voter's node is being drained.
    Drained,
    /// The voter's data is damaged, but the group needs its vote to replace other voters first.
    Needed,
    /// The voter's data is damaged, or its node was removed or has been offline for too long.
    Lost,
}

/// The health of a group's voters.
pub(super) struct GroupHealth<'a> {
    pub group: &'a GroupShape,
    /// Voters in creation order.
    pub voters: Vec<(&'a ReplicaShape, VoterStatus)>,
    pub live: usize,
    pub leader: Option<ReplicaId>,
}

impl GroupHealth<'_> {
    fn count(&self, fate: VoterStatus) -> usize {
        self.voters.iter().filter(|(_, found)| *found == fate).count()
    }

    fn ids(&self, fate: VoterStatus) -> Vec<ReplicaId> {
        let with = self.voters.iter().filter(|(_, found)| *found == fate);
        with.map(|(replica, _)| replica.id).collect()
    }

    /// Returns the reason why the group's membership cannot change now, if any.
    pub fn blocker(&self) -> Option<String> {
        let needed = self.voters.len() / 2 + 1;
        if !self.group.formed {
            Some("the group has not formed yet".into())
        } else if self.live < needed {
            Some(format!("no quorum: {} voters are live, {needed} are needed", self.live))
        } else if self.leader.is_none() {
            Some("the group has no leader".into())
        } else {
            None
        }
    }
}

impl Planner<'_> {
    pub(super) fn health<'g>(&self, group: &'g GroupShape) -> GroupHealth<'g> {
        let mut live = 0;
        let mut voters: Vec<_> = group
            .voters()
            .map(|replica| {
                let damaged = self.reports.is_damaged(replica.node, replica.id);
                live += usize::from(self.is_live(replica.node) && !damaged);
                let lost = damaged || self.is_lost(replica.node);
                let status = match self.nodes.get(&replica.node) {
                    None => VoterStatus::Lost,
                    Some(_) if lost => VoterStatus::Lost,
                    Some(node) if node.state == NodeState::Draining && !node.leaders_only => VoterStatus::Drained,
                    Some(_) if self.is_out_of_space(group, replica) => VoterStatus::OutOfSpace,
                    Some(node) if node.allowed_by(group.placement.as_ref()).is_err() => VoterStatus::Misplaced,
                    Some(_) => VoterStatus::Healthy,
                };
                (replica, status)
            })
            .collect();
        let report = self.reports.groups.get(&group.id);
        let is_current = |replica: &ReplicaShape| {
            let is_there = self.is_live(replica.node) && !self.is_lost(replica.node);
            is_there && report.is_some_and(|report| report.current.contains(&replica.id))
        };
        let quorum = voters.len() / 2 + 1;
        let current = voters.iter_mut().filter(|(replica, _)| is_current(replica));
        let (damaged, intact): (Vec<_>, Vec<_>) = current.partition(|(_, status)| *status == VoterStatus::Lost);
        if !intact.is_empty() {
            for (_, status) in damaged.into_iter().take(quorum.saturating_sub(intact.len())) {
                *status = VoterStatus::Needed;
                live += 1;
            }
        }
        let leader = report.map(|report| report.leader);
        GroupHealth {
            group,
            voters,
            live,
            leader: leader.filter(|leader| group.voters().any(|replica| replica.id == *leader)),
        }
    }

    /// Returns true if a voter cannot catch up because its node rejected a snapshot that does not fit. Never true for a
    /// node in maintenance, whose replicas are not rebuilt elsewhere.
    fn is_out_of_space(&self, group: &GroupShape, replica: &ReplicaShape) -> bool {
        let node = self.reports.nodes.get(&replica.node);
        let leader = self.reports.groups.get(&group.id);
        self.is_active(replica.node)
            && node.is_some_and(|report| report.no_space_for.contains(&group.id))
            && leader.is_some_and(|report| !report.current.contains(&replica.id))
    }

    pub(super) fn plan_groups(&mut self) {
        let view = self.view;
        for group in view.groups.values() {
            self.abort_if_stuck(group);
            self.report_maintenance_hold(group);
        }
        // Plan repairs for all groups before any scaling or relocation, because each node allows only a few concurrent
        // replica moves.
        let passes: [fn(&mut Self, &GroupHealth<'_>) -> bool; 3] = [Self::heal, Self::scale, Self::relocate];
        for pass in passes {
            for group in view.groups.values() {
                if self.is_handled(group.id) {
                    continue;
                }
                let health = self.health(group);
                let before = self.actions.len();
                if pass(self, &health) {
                    let ready = self.actions[before..].iter().any(|action| action.blocked.is_none());
                    if ready {
                        self.busy.insert(group.id)
                    } else {
                        self.held.insert(group.id)
                    };
                }
            }
        }
    }

    /// Aborts a membership change whose new replicas can never catch up.
    fn abort_if_stuck(&mut self, group: &GroupShape) {
        let Some(change) = &group.change else { return };
        let hopeless = change.add.iter().filter_map(|id| group.replica(*id)).find(|replica| {
            let lost = self.gone.contains(&replica.node) || self.reports.is_damaged(replica.node, replica.id);
            let lacks_room = !replica.caught_up && self.reports.is_out_of_space(replica.node, group.id);
            lost || lacks_room || self.state(replica.node) != NodeState::Active
        });
        let Some(replica) = hopeless else { return };
        let why = format!("{} can no longer host {}", self.name(replica.node), replica.id);
        if change.ready {
            // All learners have caught up, so the leader may be executing the change. Wait for the result.
            let group = group.id;
            let step = Step::Hold { group, no_node: false };
            self.blocked(step, why, "the joint change may be in progress".into());
            return;
        }
        let step = Step::AbortChange {
            group: group.id,
            epoch: group.epoch,
            why: why.clone(),
        };
        self.act(step, why);
    }

    /// Reports that a voter on an offline node is not being replaced because that node is in maintenance.
    fn report_maintenance_hold(&mut self, group: &GroupShape) {
        let is_away = |node: NodeId| self.gone.contains(&node) && self.in_maintenance(node);
        let Some(replica) = group.voters().find(|replica| is_away(replica.node)) else {
            return;
        };
        let node = self.name(replica.node);
        let why = format!("{} on {node} is offline", replica.id);
        let blocked =
            format!("{node} is in maintenance: its replicas are rebuilt elsewhere only after it is undrained");
        let step = Step::Hold {
            group: group.id,
            no_node: false,
        };
        self.blocked(step, why, blocked);
    }

    /// Plans replacements for a group's lost replicas. Returns true if an action was planned or reported as blocked, in
    /// which case the planner considers no other replica change for the group.
    fn heal(&mut self, health: &GroupHealth<'_>) -> bool {
        if health.count(VoterStatus::Lost) == 0 {
            return false;
        }
        let group = health.group;
        let wanted = group.wanted as usize;
        let mut lost: Vec<&ReplicaShape> = Vec::new();
        for (replica, fate) in &health.voters {
            if *fate == VoterStatus::Lost {
                lost.push(replica);
            }
        }
        let remain = health.voters.len() - lost.len();
        let names: Vec<String> = lost
            .iter()
            .map(|r| format!("{} on {}", r.id, self.name(r.node)))
            .collect();
        let why = format!("{} lost: {}", lost.len(), names.join(", "));
        let needed = wanted.saturating_sub(remain);
        let full = self.excluded(group);
        // Replace a damaged replica on the same node, which preserves the zone spread.
        let mut add: Vec<NodeId> = lost
            .iter()
            .map(|replica| replica.node)
            .filter(|node| self.is_active(*node) && !full.contains_key(node))
            .filter(|node| self.nodes[node].allowed_by(group.placement.as_ref()).is_ok())
            .take(needed)
            .collect();
        let stay = health.voters.iter().filter(|(_, fate)| *fate != VoterStatus::Lost);
        let mut holding: Vec<NodeId> = stay.map(|(replica, _)| replica.node).collect();
        holding.extend(&add);
        let choice = place(
            &self.nodes,
            &Request {
                replicas: (needed - add.len()) as u32,
                holding,
                placement: group.placement.as_ref(),
                exclude: full,
                ..Request::default()
            },
        );
        add.extend(&choice.nodes);
        // Never shrink the voter set during repair. A lost replica remains a voter until it has a replacement.
        let removable = match needed {
            0 => lost.len(),
            _ => add.len() + health.voters.len().saturating_sub(wanted),
        };
        // Sort the replicas that are replaced on the same node first, because they must be among those removed.
        lost.sort_by_key(|replica| !add.contains(&replica.node));
        let remove: Vec<ReplicaId> = lost.iter().take(removable).map(|replica| replica.id).collect();
        // Replacing a replica on the same node deletes its data first, so a majority must be caught up without it.
        let (complete, voters) = (self.caught_up_voters(health), health.voters.len());
        let makes_room = lost.iter().any(|replica| add.contains(&replica.node));
        if makes_room && complete * 2 <= voters && health.blocker().is_none() {
            let blocked = format!("only {complete} of {voters} voters are caught up without it, so its data is kept");
            self.hold(health, why, blocked);
            return true;
        }
        self.change(health, add, remove, ChangeReason::Heal, why, Some(choice))
    }

    /// Returns the number of voters that are not lost and that the leader reports as caught up.
    fn caught_up_voters(&self, health: &GroupHealth<'_>) -> usize {
        let report = self.reports.groups.get(&health.group.id);
        let has = |id: &ReplicaId| report.is_some_and(|report| report.current.contains(id));
        let stay = health.voters.iter().filter(|(_, fate)| *fate != VoterStatus::Lost);
        stay.filter(|(replica, _)| has(&replica.id)).count()
    }

    /// Plans to add or remove replicas to reach the requested count. Returns true if an action was planned or reported
    /// as blocked.
    fn scale(&mut self, health: &GroupHealth<'_>) -> bool {
        let (now, wanted) = (health.voters.len(), health.group.wanted as usize);
        if now == 0 || wanted == 0 || now == wanted {
            return false;
        }
        // Shards that keep their replica count leave first, so that they neither gain nor lose a replica.
        let mut leaving = self.view.splits.iter().filter(|split| split.group == health.group.id);
        if health.group.pooled && leaving.any(|split| split.wanted as usize == now) {
            return false;
        }
        let why = format!("has {now} replicas, needs {wanted}");
        if now < wanted {
            let mut exclude = self.excluded(health.group);
            exclude.extend(self.without_headroom(health.group));
            let choice = place(
                &self.nodes,
                &Request {
                    replicas: (wanted - now) as u32,
                    holding: health.group.nodes_after().collect(),
                    placement: health.group.placement.as_ref(),
                    exclude,
                    ..Request::default()
                },
            );
            let add = choice.nodes.clone();
            return self.change(health, add, Vec::new(), ChangeReason::Scale, why, Some(choice));
        }
        let remove = self.surplus(health, now - wanted);
        self.change(health, Vec::new(), remove, ChangeReason::Scale, why, None)
    }

    /// Returns true if a voter's node is live and the group's leader reports the voter as caught up. Node liveness
    /// alone is not enough, because the leader notices a failed voter before its node is considered offline.
    fn is_sound(&self, health: &GroupHealth<'_>, replica: &ReplicaShape) -> bool {
        let report = self.reports.groups.get(&health.group.id);
        self.is_live(replica.node) && report.is_none_or(|report| report.current.contains(&replica.id))
    }

    /// Chooses `count` voters to remove. Prefers voters that must be replaced anyway, then voters that are lagging,
    /// share a zone, or are on a heavily loaded node.
    fn surplus(&self, health: &GroupHealth<'_>, count: usize) -> Vec<ReplicaId> {
        let mut left: Vec<(&ReplicaShape, VoterStatus)> = health.voters.clone();
        let mut remove = Vec::new();
        for _ in 0..count {
            let mut in_zone: BTreeMap<&str, u32> = BTreeMap::new();
            for (replica, _) in &left {
                let zone = self.nodes.get(&replica.node).map_or("", |node| node.zone.as_str());
                *in_zone.entry(zone).or_default() += 1;
            }
            // Remove a healthy voter only if the remaining healthy voters still form a quorum.
            let sound = left.iter().filter(|(replica, _)| self.is_sound(health, replica));
            let spares_sound = sound.count() > left.len().saturating_sub(1) / 2 + 1;
            let worst = left.iter().enumerate().max_by_key(|(_, (replica, fate))| {
                let node = self.nodes.get(&replica.node);
                let zone = node.map_or("", |node| node.zone.as_str());
                (
                    !spares_sound && !self.is_sound(health, replica),
                    *fate,
                    !self.is_live(replica.node),
                    !self.is_sound(health, replica),
                    // Prefer to remove a replica on a node in maintenance, which cannot lead. Keeping it could make the
                    // planner transfer leadership back and forth indefinitely.
                    self.in_maintenance(replica.node),
                    in_zone.get(zone).copied(),
                    node.map(|node| node.replicas),
                    Some(replica.id) != health.leader,
                    replica.id,
                )
            });
            let Some((at, _)) = worst else { break };
            remove.push(left.swap_remove(at).0.id);
        }
        remove
    }

    /// Plans to move replicas off nodes that are drained, have no space for a snapshot, or violate the placement
    /// constraints. Returns true if an action was planned or reported as blocked.
    fn relocate(&mut self, health: &GroupHealth<'_>) -> bool {
        let (fate, reason, cause) = if health.count(VoterStatus::Drained) > 0 {
            (VoterStatus::Drained, ChangeReason::Drain, "is drained")
        } else if health.count(VoterStatus::OutOfSpace) > 0 {
            (
                VoterStatus::OutOfSpace,
                ChangeReason::Move,
                "has no space for a snapshot",
            )
        } else if health.count(VoterStatus::Misplaced) > 0 {
            (
                VoterStatus::Misplaced,
                ChangeReason::Move,
                "does not satisfy the stream's placement",
            )
        } else {
            return false;
        };
        let going = health.ids(fate);
        let names: Vec<String> = health
            .voters
            .iter()
            .filter(|(_, found)| *found == fate)
            .map(|(replica, _)| self.name(replica.node))
            .collect();
        let why = format!("{} {cause}", names.join(", "));
        let full = self.nodes_at_move_limit();
        // The node that the replica leaves must also be below its limit of concurrent moves.
        let free = health
            .voters
            .iter()
            .filter(|(replica, found)| *found == fate && !full.contains_key(&replica.node))
            .count();
        if free == 0 {
            let blocked = "the node has reached its limit of concurrent replica moves".to_string();
            self.hold(health, why, blocked);
            return true;
        }
        let leaving: Vec<ReplicaId> = going
            .into_iter()
            .filter(|id| {
                let node = health.group.replica(*id).map(|replica| replica.node);
                node.is_some_and(|node| !full.contains_key(&node))
            })
            .collect();
        let holding = health
            .voters
            .iter()
            .filter(|(replica, _)| !leaving.contains(&replica.id))
            .map(|(replica, _)| replica.node)
            .collect();
        let mut exclude = self.excluded(health.group);
        for id in &leaving {
            if let Some(replica) = health.group.replica(*id) {
                exclude.insert(replica.node, "the replica is moving away from it".into());
            }
        }
        let choice = place(
            &self.nodes,
            &Request {
                replicas: leaving.len() as u32,
                holding,
                placement: health.group.placement.as_ref(),
                exclude,
                ..Request::default()
            },
        );
        let remove = leaving.into_iter().take(choice.nodes.len()).collect();
        self.change(health, choice.nodes.clone(), remove, reason, why, Some(choice))
    }

    fn hold(&mut self, health: &GroupHealth<'_>, why: String, blocked: String) {
        let group = health.group.id;
        self.blocked(Step::Hold { group, no_node: false }, why, blocked);
    }

    /// Returns true if no node could host the group's new replica even after all running membership changes complete.
    fn is_final(&self, group: &GroupShape, choice: &Choice) -> bool {
        let for_now = self.temporarily_excluded(group);
        let mut verdicts = choice.verdicts.iter();
        !verdicts.any(|v| matches!(v.kind, VerdictKind::Excluded { .. }) && for_now.contains_key(&v.node))
    }

    /// Plans a membership change, or reports why it is blocked. Always returns true, so that callers can report the
    /// group as handled.
    ///
    /// A leader is not removed directly. Either it transfers leadership first, or its replacement is added first. If
    /// the leader is the only voter, the joint-consensus change itself moves leadership.
    pub(super) fn change(
        &mut self,
        health: &GroupHealth<'_>,
        add: Vec<NodeId>,
        mut remove: Vec<ReplicaId>,
        reason: ChangeReason,
        why: String,
        choice: Option<Choice>,
    ) -> bool {
        if let Some(obstacle) = health.blocker() {
            self.hold(health, why, obstacle);
            return true;
        }
        if let Some(leader) = health.leader.filter(|leader| remove.contains(leader)) {
            // When a leader's replica moves only for balance, do not transfer leadership first, because leader
            // balancing would revert the transfer. Add the new replica now, and remove the surplus replica later.
            let successor = if reason == ChangeReason::Balance {
                None
            } else {
                self.any_successor(health.group, leader, &remove)
            };
            match successor {
                Some(to) => {
                    let group = health.group.id;
                    let from = leader;
                    self.move_leader(health.group, from, to);
                    self.act(Step::TransferLeader { group, from, to }, why);
                    self.has_moves = true;
                    return true;
                }
                // Replace the only voter in one joint-consensus change. Adding the new voter first would leave two
                // voters, and the failure of either would stop the group.
                None if health.voters.len() == 1 && !add.is_empty() => {}
                None => remove.retain(|id| *id != leader),
            }
        }
        if add.is_empty() && remove.is_empty() {
            let (blocked, no_node) = match &choice {
                None => ("no other voter can lead".to_string(), false),
                Some(choice) => (
                    format!("no node can take it:\n{choice}"),
                    self.is_final(health.group, choice),
                ),
            };
            let group = health.group.id;
            self.blocked(Step::Hold { group, no_node }, why, blocked);
            return true;
        }
        // The live voters must still form a majority after the change.
        let removed_live = remove
            .iter()
            .filter_map(|id| health.group.replica(*id))
            .filter(|replica| self.is_live(replica.node) && !self.reports.is_damaged(replica.node, replica.id))
            .count();
        let after = health.voters.len() + add.len() - remove.len();
        let live_after = health.live + add.len() - removed_live;
        if live_after < after / 2 + 1 {
            let blocked = format!("{live_after} of {after} voters would be live");
            self.hold(health, why, blocked);
            return true;
        }
        for node in &add {
            *self.moving.entry(*node).or_default() += 1;
            if let Some(node) = self.nodes.get_mut(node) {
                node.replicas += 1;
            }
        }
        for replica in remove.iter().filter_map(|id| health.group.replica(*id)) {
            *self.moving.entry(replica.node).or_default() += 1;
            if let Some(node) = self.nodes.get_mut(&replica.node) {
                node.replicas = node.replicas.saturating_sub(1);
            }
        }
        self.has_moves = true;
        let step = Step::ChangeReplicas {
            group: health.group.id,
            epoch: health.group.epoch,
            add,
            remove,
            reason,
            why: why.clone(),
        };
        self.act(step, why);
        true
    }
}
