//! Random membership changes and leadership transfers, driven step by step as the control plane would, across leader
//! changes.

use std::collections::BTreeSet;

use mainstem::model::{GroupId, ReplicaId};
use mainstem::raft::{Members, StartMode};

use crate::env::net::{MS, NodeNo};
use crate::invariants::Verdict;
use crate::node::{Assignment, replica};
use crate::requests;
use crate::requests::{Request, Response};
use crate::world::{Event, Requester, World};

/// A replica that is joining a group, and the replica that it replaces.
#[derive(Debug, Clone, Copy)]
pub struct Swap {
    pub new: ReplicaId,
    pub old: ReplicaId,
}

/// Maximum lag in entries at which a learner counts as caught up.
const LAG_MAX: u64 = 50;

impl World {
    /// Advances each group's membership change and schedules the next step.
    pub fn step_membership(&mut self) -> Verdict {
        let next = self.now + self.rng.range(50, 400) * MS;
        self.at(next, Event::Change);
        for (group, _) in self.scenario.groups.clone() {
            self.step_group(group)?;
        }
        for (old, (group, no)) in self.former.clone() {
            self.clean_up_replica(group, old, no)?;
        }
        Ok(())
    }

    /// Eventually deletes a removed replica's data from its node.
    fn clean_up_replica(&mut self, group: GroupId, old: ReplicaId, no: NodeNo) -> Verdict {
        if self.nodes[no - 1].run.is_none() || self.is_deleting(old) || !(self.quiet || self.rng.one_in(4)) {
            return Ok(());
        }
        self.node(no).assignments.retain(|w| w.replica != old);
        self.note(format_args!("n{no} deletes the data of {old}"));
        self.spawn_on(no, Requester::DeleteReplica(old), |run| {
            requests::delete_replica(run.groups.clone(), group)
        })
    }

    /// Handles a completed deletion. Sometimes the node later tries to restart the replica, as it would with a stale
    /// catalog.
    pub fn on_replica_deleted(&mut self, old: ReplicaId, reply: &Response) {
        self.note(format_args!("{old} is removed: {reply:?}"));
        let (Some(&(group, no)), Response::Done) = (self.former.get(&old), reply) else {
            return;
        };
        self.former.remove(&old);
        self.invariants.one_owner.record_deleted(old);
        if self.rng.one_in(2) {
            let gone = Assignment {
                group,
                replica: old,
                mode: StartMode::Join,
                is_removed: true,
            };
            self.node(no).assignments.insert(0, gone);
        }
    }

    fn step_group(&mut self, group: GroupId) -> Verdict {
        let Some(leader_no) = self.leader(group) else {
            return Ok(());
        };
        let Some(leader) = self.nodes[leader_no - 1].group(group) else {
            return Ok(());
        };
        let members = leader.members();
        if !members.committed || self.now < self.busy.get(&group).copied().unwrap_or(0) {
            return Ok(());
        }
        let swap = match self.swaps.get(&group).copied() {
            // The leader that started the change has failed.
            Some(swap) if members.joint => {
                let wanted = members.voters.iter().copied().filter(|r| *r != swap.old).collect();
                return self.request_change(leader_no, group, Request::ChangeVoters(wanted));
            }
            Some(swap) if members.voters.contains(&swap.new) && !members.contains(swap.old) => {
                self.swaps.remove(&group);
                self.on_replica_removed(group, swap.old);
                return Ok(());
            }
            Some(swap) => swap,
            None if self.quiet => return Ok(()),
            None => return self.begin_change(group, leader_no, leader.replica, &members),
        };
        let report = leader.report();
        let lag = report.replicas.iter().find(|r| r.replica == swap.new).map(|r| r.lag);
        let ask = if !members.contains(swap.new) {
            Request::AddLearner(swap.new)
        } else if members.voters.contains(&swap.new) {
            // The new replica is already a voter.
            return Ok(());
        } else if lag.is_some_and(|lag| lag <= LAG_MAX) {
            let candidate = members.voters.iter().find(|r| **r != swap.old).copied();
            match candidate {
                Some(candidate) if leader.replica == swap.old && !self.rng.one_in(4) => {
                    Request::TransferLeadership(candidate)
                }
                _ => {
                    let wanted: BTreeSet<ReplicaId> = members
                        .voters
                        .iter()
                        .copied()
                        .filter(|r| *r != swap.old)
                        .chain([swap.new])
                        .collect();
                    Request::ChangeVoters(wanted)
                }
            }
        } else {
            return Ok(());
        };
        self.request_change(leader_no, group, ask)
    }

    fn request_change(&mut self, no: NodeNo, group: GroupId, request: Request) -> Verdict {
        let what = format!("{group} {request:?}");
        self.note(format_args!("n{no} receives: {what}"));
        // Do not repeat the request immediately.
        self.busy.insert(group, self.now + 500 * MS);
        self.request(no, group, request, Requester::Change(what)).map(drop)
    }

    fn begin_change(&mut self, group: GroupId, leader_no: NodeNo, leader: ReplicaId, members: &Members) -> Verdict {
        let voters: Vec<ReplicaId> = members.voters.iter().copied().collect();
        if self.rng.one_in(3) {
            let to = *self.rng.pick(&voters);
            if to != leader {
                return self.request_change(leader_no, group, Request::TransferLeadership(to));
            }
            return Ok(());
        }
        // The membership is frozen while shards are moving.
        if self.catalog.has_moves(group) {
            return Ok(());
        }
        // A node gets a new replica of a group only after the old replica's data is deleted.
        let has = |no: NodeNo| {
            self.nodes[no - 1]
                .assignments
                .iter()
                .any(|w| w.group == group && !w.is_removed)
        };
        let had = |no: NodeNo| self.former.values().any(|left| *left == (group, no));
        let free: Vec<NodeNo> = (1..=self.scenario.nodes).filter(|no| !has(*no) && !had(*no)).collect();
        if free.is_empty() || !self.rng.one_in(6) {
            return Ok(());
        }
        let (mut no, mut old) = (*self.rng.pick(&free), *self.rng.pick(&voters));
        if self.scenario.moves && !self.rng.one_in(4) {
            // Prefer the nodes of the other group, because shards move only between groups on the same nodes.
            let others = self.scenario.groups.iter().map(|(other, _)| *other);
            let other = others
                .filter(|other| *other != group)
                .flat_map(|other| self.nodes_of(other));
            let other: BTreeSet<NodeNo> = other.collect();
            let apart = |r: &&ReplicaId| self.places.get(*r).is_some_and(|at| !other.contains(at));
            match (free.iter().find(|no| other.contains(no)), voters.iter().find(apart)) {
                (Some(to), Some(from)) => (no, old) = (*to, *from),
                _ => return Ok(()),
            }
        }
        self.replicas_added += 1;
        let new = replica(group, 10 + self.replicas_added);
        self.place(new, no);
        let wanted = Assignment {
            group,
            replica: new,
            mode: StartMode::Join,
            is_removed: false,
        };
        self.note(format_args!("{group}: replacing {old} with {new} on n{no}"));
        let floor = self.catalog.floor(group);
        let node = self.node(no);
        node.assignments.push(wanted.clone());
        node.start_replica(wanted, floor);
        self.swaps.insert(group, Swap { new, old });
        self.slice(no)
    }

    /// Records that a replica has left its group.
    fn on_replica_removed(&mut self, group: GroupId, old: ReplicaId) {
        self.note(format_args!("{group}: {old} has left"));
        if let Some(no) = self.places.get(&old).copied() {
            self.former.insert(old, (group, no));
        }
    }
}
