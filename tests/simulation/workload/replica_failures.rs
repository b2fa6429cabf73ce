//! Replicas that fail permanently while their node keeps running, as after data corruption.
//!
//! The planner replaces each one, possibly on the same node. In that case the old data is deleted before the membership
//! changes.

use std::collections::BTreeSet;

use mainstem::control::Origin;
use mainstem::model::{GroupId, ReplicaId};
use mainstem_core::wire::internal as pb;
use mainstem_core::wire::v1::StreamSpec;
use pb::meta_command::Op;

use super::admin::reply_of;
use crate::env::net::{MS, NodeNo};
use crate::invariants::{Verdict, violation};
use crate::node::NodeState;
use crate::world::World;

const LOST_GROUP: &str = "an empty group without a quorum is deleted";
const STEP_TIMEOUT: u64 = 20_000 * MS;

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
        self.fail(group, replica, no)
    }

    /// Removes the node of one voter of an empty pooled group, and fails another voter. The catalog must delete the group.
    pub fn lose_empty_group(&mut self) -> Verdict {
        let spec = StreamSpec {
            name: "brief".to_owned(),
            replicas: 3,
            ..StreamSpec::default()
        };
        self.call_control("create and remove a stream".to_owned(), |control| async move {
            let streams = control.streams();
            if let Err(error) = streams.create_stream(spec, Origin::default()).await {
                return reply_of::<()>(Err(error));
            }
            let any_revision = (String::new(), None);
            reply_of(
                streams
                    .remove_stream("default", "brief", Some(0), any_revision, Origin::default())
                    .await,
            )
        })?;
        let is_empty = |group: &pb::GroupRecord| group.pooled && group.shards == 0 && group.replicas.len() == 3;
        self.run_until(self.now + STEP_TIMEOUT / 2)?;
        let empty = self
            .cluster
            .catalog
            .group_records()
            .into_iter()
            .find(|group| is_empty(group));
        let empty = empty.ok_or_else(|| violation(LOST_GROUP, "no group is empty".to_owned()))?;
        let group = GroupId::new(empty.group_id);
        let (removed, failed) = (&empty.replicas[0], &empty.replicas[1]);
        self.crash(removed.node_id as NodeNo, false)?;
        self.fail(group, ReplicaId::new(failed.replica_id), failed.node_id as NodeNo)?;
        let remove = pb::RemoveNode {
            node_id: removed.node_id,
            force: true,
            ..pb::RemoveNode::default()
        };
        let end = self.now + STEP_TIMEOUT;
        while self.cluster.catalog.group(group).is_some() {
            if self.now > end {
                return Err(violation(LOST_GROUP, format!("{group} still exists")));
            }
            self.propose(format!("{remove:?}"), Op::RemoveNode(remove.clone()))?;
            self.run_until(self.now + 1_000 * MS)?;
            self.reconcile_nodes()?;
        }
        Ok(())
    }

    fn fail(&mut self, group: GroupId, replica: ReplicaId, no: NodeNo) -> Verdict {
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
