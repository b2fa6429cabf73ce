//! Replicas that fail permanently while their node keeps running, as after data corruption.
//!
//! The planner replaces each one, possibly on the same node. In that case the old data is deleted before the membership
//! changes.

use std::collections::BTreeSet;

use mainstem::model::{GroupId, ReplicaId};

use crate::env::net::NodeNo;
use crate::invariants::Verdict;
use crate::node::NodeState;
use crate::world::World;

impl World {
    /// Permanently fails one replica of a group that can tolerate it because all its voters are healthy.
    pub fn fail_replica(&mut self) -> Verdict {
        let mut found: Vec<(GroupId, ReplicaId, NodeNo)> = Vec::new();
        for group in self.groups() {
            let leader = self.leader(group).and_then(|no| self.nodes[no - 1].group(group));
            let voters = leader.map(|leader| leader.members().voters).unwrap_or_default();
            if voters.len() >= 3 && voters.iter().all(|voter| self.is_healthy(group, *voter)) {
                let places = voters.iter().filter_map(|id| Some((group, *id, *self.places.get(id)?)));
                found.extend(places);
            }
        }
        found.retain(|(_, _, no)| {
            let run = self.nodes[no - 1].run.as_ref();
            run.is_some_and(|run| run.paused_until <= self.now)
        });
        if found.is_empty() {
            return Ok(());
        }
        let (group, replica, no) = *self.rng.pick(&found);
        let Some(run) = self.nodes[no - 1].run.as_ref() else {
            return Ok(());
        };
        let Some(ended) = run.groups.get(group).filter(|found| found.replica == replica) else {
            return Ok(());
        };
        let entered = run.runtime.enter();
        run.groups.stop_diverged(&ended);
        drop(entered);
        self.cluster.failed.insert(replica);
        self.note(format_args!("{replica} of {group} on n{no} fails permanently"));
        self.slice(no)
    }

    /// Restarts the nodes with failed replicas, as an operator would if a group needs them. The group of a deleted
    /// stream may have lost its quorum after a forced node removal.
    pub fn restart_failed(&mut self) -> Verdict {
        let ended: BTreeSet<NodeNo> = (self.cluster.failed.iter())
            .filter_map(|replica| self.places.get(replica).copied())
            .collect();
        for no in ended {
            if self.nodes[no - 1].run.is_some() {
                self.note(format_args!("n{no} is restarted to recover its failed replicas"));
                self.crash(no, false)?;
                self.start(no)?;
                self.slice(no)?;
            }
        }
        Ok(())
    }

    /// Returns whether a voter is running, or will run once its node restarts.
    fn is_healthy(&self, group: GroupId, voter: ReplicaId) -> bool {
        let Some(node) = self.places.get(&voter).map(|no| &self.nodes[no - 1]) else {
            return false;
        };
        let found = node.group(group).filter(|found| found.replica == voter);
        let is_offline = node.run.is_none() && node.state == NodeState::Member && !self.cluster.failed.contains(&voter);
        found.is_some_and(|found| found.fault().is_none()) || is_offline
    }
}
