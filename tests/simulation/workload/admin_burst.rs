//! A burst of operator commands right after a node has died: streams are scaled down, and nodes are drained and
//! removed.
//!
//! Every group that still had a quorum must stay available, even if the commands assumed that the dead node was alive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mainstem::control::Origin;
use mainstem::model::{GroupId, ReplicaId};
use mainstem_core::wire::internal as pb;
use mainstem_core::wire::v1::{StreamSpec, StreamState};
use pb::meta_command::Op;
use prost::Message as _;

use super::admin::reply_of;
use crate::env::net::{MS, NodeNo};
use crate::invariants::{Verdict, violation};
use crate::requests::Request;
use crate::world::{Planted, Requester, World};

pub const NAME: &str = "a group with a surviving quorum stays available";
pub const ROUNDS: u64 = 2;
/// Minimum number of streams.
const STREAMS: usize = 3;
/// Time allowed for the commands, including replanned changes, elections and removals that wait for each other.
const BURST_TIMEOUT: u64 = 25_000 * MS;
/// A leader counts as available if a quorum has responded within this time.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// Restores the scenario's node count, and creates streams that can tolerate the loss of a replica.
    pub fn prepare_burst(&mut self) -> Verdict {
        let end = self.now + BURST_TIMEOUT;
        loop {
            self.reconcile_nodes()?;
            let nodes = self.cluster.catalog.nodes();
            let present = nodes.iter().filter(|node| node.state() != pb::NodeState::Removed);
            if let Some(node) = present.clone().find(|node| node.state() == pb::NodeState::Draining) {
                self.undrain(node.node_id)?;
            } else if present.count() >= self.scenario.nodes {
                break;
            } else {
                self.join_node()?;
            }
            if self.now > end {
                return Err(violation("nodes can join", format!("{nodes:?}")));
            }
            self.run_until(self.now + 500 * MS)?;
        }
        for n in self.cluster.catalog.live_streams()..STREAMS {
            self.cluster.streams += 1;
            let spec = StreamSpec {
                name: format!("stream-{}", self.cluster.streams),
                replicas: 3,
                dedicated: n % 2 == 0,
                ..StreamSpec::default()
            };
            self.call_control(format!("create {}", spec.name), |control| async move {
                reply_of(control.streams().create_stream(spec, Origin::default()).await)
            })?;
        }
        self.run_until(self.now + 2_000 * MS)?;
        self.edit_all(3)
    }

    /// Sets the replica count of every stream.
    fn edit_all(&mut self, replicas: u32) -> Verdict {
        for stream in self.cluster.catalog.all_streams() {
            if stream.state != StreamState::Active || stream.spec.replicas == replicas {
                continue;
            }
            let spec = StreamSpec {
                replicas,
                ..stream.spec.clone()
            };
            self.call_control(format!("{replicas} replicas for {}", spec.name), |control| async move {
                let paths = ["replicas".to_owned()];
                reply_of(
                    control
                        .streams()
                        .update_stream(spec, &paths, ("", None), Origin::default())
                        .await,
                )
            })?;
        }
        Ok(())
    }

    /// Kills a node of an idle cluster and issues the commands. The node stays down until they have finished.
    pub fn run_burst(&mut self) -> Verdict {
        // Clients keep running, but no other faults are injected.
        (self.quiet, self.cluster.in_burst) = (false, true);
        let held = self.holders();
        let mut nodes: Vec<NodeNo> = self
            .nodes
            .iter()
            .filter(|node| node.run.is_some())
            .map(|node| node.no)
            .collect();
        self.rng.shuffle(&mut nodes);
        let Some(dead) = nodes.pop() else { return Ok(()) };
        self.crash(dead, false)?;
        if self.rng.one_in(4) {
            // Give the cluster time to notice the dead node.
            self.run_until(self.now + 4_000 * MS)?;
        }
        if self.rng.one_in(3) {
            let node_id = nodes[0] as u64;
            let drain = pb::DrainNode {
                node_id,
                leaders_only: false,
            };
            self.propose(format!("{drain:?}"), Op::DrainNode(drain))?;
        }
        self.edit_all(2)?;
        let removed = self.rng.range(0, 4) as usize;
        for no in nodes.into_iter().take(removed) {
            self.remove(no as u64)?;
        }
        let end = self.now + BURST_TIMEOUT;
        while self.now < end {
            self.run_until(self.now + 50 * MS)?;
            self.reconcile_nodes()?;
            if self.scenario.planted == Some(Planted::UncheckedChanges) {
                self.make_changes_at_once()?;
            }
        }
        self.note(format_args!("the burst has finished"));
        for (group, nodes) in held {
            let left = nodes.iter().filter(|no| **no != dead).count();
            let serves = |no: &NodeNo| {
                let found = self.nodes[no - 1].group(group);
                found.is_some_and(|found| found.has_quorum(QUORUM_TIMEOUT))
            };
            let is_there = group == GroupId::META || self.cluster.catalog.group(group).is_some();
            if is_there && left * 2 > nodes.len() && !(1..=self.nodes.len()).any(|no| serves(&no)) {
                let record = self.cluster.catalog.group_record(group);
                let what = format!("{group} was on {nodes:?} and has no leader since n{dead} died: {record:?}");
                return Err(violation(NAME, what));
            }
        }
        Ok(())
    }

    /// Returns the nodes of the catalog's voters and of every group that has shards.
    fn holders(&self) -> BTreeMap<GroupId, BTreeSet<NodeNo>> {
        let records = self.cluster.catalog.group_records().into_iter();
        let held = records.filter(|record| record.shards > 0).map(|record| {
            let nodes = record.replicas.iter().map(|replica| replica.node_id as NodeNo);
            (GroupId::new(record.group_id), nodes.collect())
        });
        let voters = self.voters_of(GroupId::META);
        let catalog = voters.iter().filter_map(|voter| self.places.get(voter).copied());
        held.chain([(GroupId::META, catalog.collect())]).collect()
    }

    fn remove(&mut self, node_id: u64) -> Verdict {
        let remove = pb::RemoveNode {
            node_id,
            force: true,
            ..pb::RemoveNode::default()
        };
        let what = format!("remove n{node_id}");
        if self.scenario.planted != Some(Planted::UncheckedRemovals) {
            return self.propose(what, Op::RemoveNode(remove));
        }
        // Planted bug: propose directly, skipping the leader's check of the actual voters.
        let command = pb::MetaCommand {
            window_us: 0,
            time_us: 1_750_000_000_000_000 + self.now / 1_000,
            op: Some(Op::RemoveNode(remove)),
            ..pb::MetaCommand::default()
        };
        let command = pb::GroupCommand {
            feature_level: 1,
            op: Some(pb::group_command::Op::Meta(command)),
        };
        let Some(leader) = self.leader(GroupId::META) else {
            return Ok(());
        };
        let ask = Request::Propose(command.encode_to_vec().into());
        self.request(leader, GroupId::META, ask, Requester::Change(what))
            .map(drop)
    }

    /// Planted bug: leaders apply pending changes without checking which replicas respond.
    fn make_changes_at_once(&mut self) -> Verdict {
        for record in self.cluster.catalog.group_records() {
            let group = GroupId::new(record.group_id);
            let Some(change) = record.change.as_ref().filter(|change| change.ready) else {
                continue;
            };
            let stays = record.replicas.iter().map(|replica| replica.replica_id);
            let stays = stays.filter(|id| !change.remove.contains(id)).map(ReplicaId::new);
            let voters: BTreeSet<ReplicaId> = stays.collect();
            let Some(leader) = self
                .leader(group)
                .filter(|_| self.voters_of(group).len() != voters.len())
            else {
                continue;
            };
            let requester = Requester::Change(format!("set the voters of {group} to {voters:?} unchecked"));
            self.request(leader, group, Request::ChangeVoters(voters), requester)?;
        }
        Ok(())
    }
}
