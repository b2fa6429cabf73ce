//! The invariants of a converged cluster.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::machine::placement::ClusterShape;
use mainstem::model::{GroupId, NodeId};
use mainstem_core::wire::internal::v1::{self as pb, NodeState};

use super::{REPLACE_AFTER_S, World};

impl World {
    /// Runs until the planner has no more work and stays idle.
    pub fn settle(&mut self) -> Result<(), String> {
        self.done.clear();
        let mut quiet = 0;
        for _ in 0..600 {
            let ready = self.tick()?;
            let is_changing = self.machine.groups().any(|group| {
                group.change.is_some()
                    && self
                        .rafts
                        .get(&GroupId::new(group.group_id))
                        .is_some_and(|r| r.leader.is_some())
            });
            let moving = self
                .machine
                .shape()
                .moves
                .iter()
                .any(|moving| self.led(moving.from) && self.led(moving.to));
            quiet = if ready == 0 && !is_changing && !moving {
                quiet + 1
            } else {
                0
            };
            // Wait for longer than `replace_after`, so that no timeout can trigger more work.
            if quiet > REPLACE_AFTER_S as usize + 5 {
                return Ok(());
            }
        }
        let left: Vec<String> = self.plan().iter().map(|action| action.to_string()).collect();
        let changes: Vec<_> = self
            .machine
            .groups()
            .filter_map(|group| group.change.as_ref())
            .collect();
        Err(format!(
            "not settled after 600 s: {}\nin progress: {changes:?}\ndone: {:?}",
            left.join("\n"),
            self.done
        ))
    }

    /// Returns the nodes that may take replicas of a group.
    fn usable(&self, group: &pb::GroupRecord) -> Vec<u64> {
        let shape = self.machine.shape();
        let fits = |node: &&std::sync::Arc<pb::NodeRecord>| {
            let node_shape = &shape.nodes[&NodeId::new(node.node_id)];
            node.state() == NodeState::Active
                && self.is_up(node.node_id)
                && node_shape.allowed_by(group.placement.as_ref()).is_ok()
        };
        let nodes = self.machine.present_nodes().filter(fits);
        nodes.map(|node| node.node_id).collect()
    }

    /// Returns whether a node is in maintenance and may keep its replica of a group.
    fn keeps(&self, group: &pb::GroupRecord, node: u64) -> bool {
        let shape = self.machine.shape();
        let node = &shape.nodes[&NodeId::new(node)];
        node.leaders_only && node.allowed_by(group.placement.as_ref()).is_ok()
    }

    /// Checks the invariants of a converged cluster.
    pub fn check_converged(&self) -> Result<(), String> {
        let shape: ClusterShape = self.machine.shape();
        let zone = |node: u64| shape.nodes[&NodeId::new(node)].zone.clone();
        for group in self.machine.groups() {
            let id = GroupId::new(group.group_id);
            let Some(raft) = self.rafts.get(&id).filter(|raft| raft.leader.is_some()) else {
                continue;
            };
            let usable = self.usable(group);
            let on: Vec<u64> = group.replicas.iter().map(|replica| replica.node_id).collect();
            let wanted = group.replica_count as usize;
            let fail = |what: &str| {
                let plan: String = self.plan().iter().map(|action| format!("\n{action}")).collect();
                Err(format!(
                    "{id} on {on:?} of {usable:?}, wanted {wanted}: {what}; planned:{plan}"
                ))
            };
            if raft.voters != group.replicas.iter().map(|replica| replica.replica_id).collect() {
                return fail("the catalog's voters differ from the group's");
            }
            if on.iter().collect::<BTreeSet<_>>().len() != on.len() {
                return fail("two replicas on a node");
            }
            if usable.len() >= wanted {
                if on.len() != wanted {
                    return fail("wrong number of replicas");
                }
                if on
                    .iter()
                    .any(|node| !usable.contains(node) && !self.keeps(group, *node))
                {
                    return fail("a replica on a node that is drained, gone or not allowed");
                }
            }
            if on.iter().any(|node| self.keeps(group, *node)) {
                continue;
            }
            let count = |z: &str, on: &[u64]| on.iter().filter(|node| zone(**node) == z).count();
            for node in on.iter().filter(|node| usable.contains(node)) {
                let others: Vec<u64> = on.iter().copied().filter(|other| other != node).collect();
                let better = usable
                    .iter()
                    .find(|to| !on.contains(to) && count(&zone(**to), &others) < count(&zone(*node), &others));
                if let Some(to) = better {
                    return fail(&format!("n{node} shares its zone, n{to} would not"));
                }
            }
        }
        self.check_leaders(&shape)?;
        self.check_splits(&shape)
    }

    fn check_leaders(&self, shape: &ClusterShape) -> Result<(), String> {
        let mut leads: BTreeMap<u64, u32> = BTreeMap::new();
        let mut could: Vec<(u64, u64, GroupId)> = vec![];
        for group in self.machine.groups() {
            let id = GroupId::new(group.group_id);
            let Some(leader) = self.rafts.get(&id).and_then(|raft| raft.leader) else {
                continue;
            };
            let node = self.node_of(group, leader).unwrap();
            *leads.entry(node).or_default() += 1;
            let free = group.change.is_none() && shape.moves_of(id).next().is_none();
            for other in group.replicas.iter().filter(|replica| self.is_up(replica.node_id)) {
                if free && other.replica_id != leader {
                    could.push((node, other.node_id, id));
                }
            }
        }
        let count = |node: u64| leads.get(&node).copied().unwrap_or(0);
        let active = |node: u64| shape.nodes[&NodeId::new(node)].state == NodeState::Active;
        for (from, to, group) in could {
            if !active(to) {
                continue;
            }
            if !active(from) {
                return Err(format!("n{from} is drained and still leads {group}, n{to} could"));
            }
            if count(from) > count(to) + 1 {
                return Err(format!(
                    "n{from} leads {}, n{to} {}: {group} could move",
                    count(from),
                    count(to)
                ));
            }
        }
        Ok(())
    }

    fn check_splits(&self, shape: &ClusterShape) -> Result<(), String> {
        let healthy = |group: &GroupId| {
            let record = self.machine.group(*group).unwrap();
            self.led(*group) && record.replicas.iter().all(|replica| self.can_seal(replica))
        };
        match shape.splits.iter().find(|split| healthy(&split.group)) {
            Some(split) => Err(format!(
                "{} of {} is still in its pooled group",
                split.shard, split.name
            )),
            None => Ok(()),
        }
    }
}
