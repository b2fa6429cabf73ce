//! Scenarios in which every node runs the real control plane.
//!
//! Follows the catalog from outside to start and stop nodes and clients, and detects when the cluster has converged.

use std::collections::BTreeSet;

use mainstem::control::placement::{GroupReport, MetaReport, NodeReport, Reports, plan};
use mainstem::control::view::View;
use mainstem::machine::placement::voters_of;
use mainstem::model::{GroupId, NodeId, ReplicaId, ShardId, TimeUs};
use mainstem::raft::{MetaChange, MetaObserver as _};
use mainstem::storage::{ClusterHints, PeerHint};
use mainstem_core::wire::internal as pb;
use mainstem_core::wire::v1::StreamState;
use pb::meta_command::Op;

use super::invariants::{Invariants, Verdict, Violation, violation};
use super::node::{Node, NodeState};
use super::world::{Event, World};
use crate::control_plane::{facts, founder};
use crate::env::net::{MS, NodeNo};
use crate::workload::clients::{Client, Kind, StaleView};

/// Time allowed for bootstrapping the cluster.
const BOOTSTRAP_TIMEOUT: u64 = 60_000 * MS;
/// Time for which a converged cluster must stay idle. Covers several rounds of every control loop.
const IDLE_PERIOD: u64 = 4_000 * MS;

/// The simulation's view of a cluster with a real control plane.
#[derive(Default)]
pub struct ClusterState {
    /// The newest catalog that any node has applied.
    pub catalog: View,
    revision: u64,
    /// The pending request of a joining node.
    joins: Option<pb::JoinNode>,
    /// Number of streams requested so far.
    pub streams: u64,
    /// Whether a command burst is running, which suspends the random commands.
    pub in_burst: bool,
    /// Replicas that have failed permanently while their node kept running.
    pub failed: BTreeSet<ReplicaId>,
    /// Groups that have had at least half of their voters on removed nodes.
    lost: BTreeSet<GroupId>,
    /// The rare situations that have occurred, so that a test can check that its seed still reaches one.
    pub reached: BTreeSet<&'static str>,
}

pub const CATALOG_REPLICA_REPLACED: &str = "a catalog replica is replaced on its own node";

impl ClusterState {
    fn record_lost_groups(&mut self) {
        let is_removed = |voter: &&pb::ReplicaRecord| {
            let node = self.catalog.node(NodeId::new(voter.node_id));
            node.is_some_and(|node| node.state() == pb::NodeState::Removed)
        };
        for group in self.catalog.group_records() {
            let removed = voters_of(&group).filter(is_removed).count();
            if removed > 0 && removed * 2 >= voters_of(&group).count() {
                self.lost.insert(GroupId::new(group.group_id));
            }
        }
    }
}

impl World {
    /// Returns all existing groups.
    pub fn groups(&self) -> Vec<GroupId> {
        if !self.scenario.control_plane {
            return self.scenario.groups.iter().map(|(group, _)| *group).collect();
        }
        let data = self.cluster.catalog.groups().into_iter().map(|place| place.group);
        std::iter::once(GroupId::META).chain(data).collect()
    }

    /// Processes the catalog changes that a node has applied.
    pub fn observe_catalog(&mut self, no: NodeNo) -> Verdict {
        let Some(plane) = self.nodes[no - 1].plane() else {
            return Ok(());
        };
        if let Some(failure) = plane.tasks.failures().borrow().as_ref() {
            return Err(violation(
                "no control plane task fails",
                format!("node {no}: {failure:?}"),
            ));
        }
        let steps = plane.catalog.take_changes();
        for changes in steps {
            self.on_catalog_changes(&changes)?;
        }
        Ok(())
    }

    fn on_catalog_changes(&mut self, changes: &[MetaChange]) -> Verdict {
        let revision = changes.iter().find_map(|change| match change {
            MetaChange::Cluster(cluster) => Some(cluster.revision),
            _ => None,
        });
        let Some(revision) = revision.filter(|revision| *revision > self.cluster.revision) else {
            return Ok(());
        };
        self.cluster.revision = revision;
        self.cluster.catalog.changed(changes);
        self.cluster.record_lost_groups();
        for change in changes {
            match change {
                MetaChange::Node(node) => {
                    if node.state() == pb::NodeState::Removed {
                        self.invariants.catalog.node_removed(node.node_id);
                    }
                    let meta = ReplicaId::new(node.meta_replica_id);
                    let no = node.node_id as NodeNo;
                    let is_new = self.places.insert(meta, no).is_none();
                    if is_new && meta.get() != 0 && self.invariants.catalog.has_catalog_replica(node.node_id) {
                        self.cluster.reached.insert(CATALOG_REPLICA_REPLACED);
                    }
                    self.invariants.catalog.node_of_catalog(meta, node.node_id);
                }
                MetaChange::Group(group) => {
                    self.invariants.catalog.group(group)?;
                    for replica in &group.replicas {
                        let id = ReplicaId::new(replica.replica_id);
                        self.places.insert(id, replica.node_id as NodeNo);
                    }
                    if changes.len() < 8 {
                        self.note(format_args!("catalog {revision}: {}", brief(group)));
                    }
                }
                MetaChange::Stream(stream) => self.stream(stream)?,
                _ => {}
            }
        }
        let catalog = &self.cluster.catalog;
        self.invariants.catalog.groups(|group| catalog.group(group).is_some());
        Ok(())
    }

    /// Handles a new version of a stream's record. Clients start and stop with the stream.
    fn stream(&mut self, stream: &pb::StreamRecord) -> Verdict {
        let Invariants {
            catalog,
            seal_before_adopt,
            ..
        } = &mut self.invariants;
        catalog.stream(stream, seal_before_adopt)?;
        for place in &stream.shards {
            let (shard, group) = (ShardId::new(place.shard_id), GroupId::new(place.group_id));
            let former = self.catalog.owners.insert(shard, group);
            self.catalog.adoptions += u64::from(former.is_some_and(|former| former != group));
            if stream.state() == StreamState::Active && self.shards.insert(shard) {
                self.note(format_args!("{shard} was created in {group}"));
                let first = self.clients.len() as u64 * 10;
                for kind in [Kind::Producer(first), Kind::Plain, Kind::Reader] {
                    self.clients
                        .push(Client::new(kind, shard, group).with_revision(stream.revision));
                    self.at(self.now, Event::Client(self.clients.len() - 1));
                }
            }
            if stream.state() == StreamState::Removed && self.shards.remove(&shard) {
                self.note(format_args!("{shard} is removed"));
                let late = StaleView {
                    stream_id: stream.stream_id.clone(),
                    name: stream.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default(),
                    must_reject: false,
                };
                for client in self.clients.iter_mut().filter(|client| client.shard == shard) {
                    // Shards are closed only once every node's version supports that.
                    if client.kind == Kind::Plain && stream.publish_revision > 0 {
                        client.set_stale(late.clone());
                    } else {
                        client.retire();
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the node that claims leadership in the latest term.
    pub fn leader(&self, group: GroupId) -> Option<NodeNo> {
        let claims = self.nodes.iter().filter_map(|node| {
            let status = node.group(group)?.status();
            status.is_leader.then_some((status.term, node.no))
        });
        claims.max().map(|(_, no)| no)
    }

    /// For a client with a stale view, records whether its shard must reject the next publish because another stream
    /// has taken the name. The guarantees exempt a group that lost its quorum to forced node removals: the catalog does
    /// not wait for that group, and the removed nodes may still be running.
    pub fn check_name_reuse(&mut self, at: usize) {
        let Some(late) = self.clients[at].stale().cloned() else {
            return;
        };
        let now = self.cluster.catalog.stream("default", &late.name);
        let is_replaced =
            now.is_some_and(|now| now.state == StreamState::Active && now.id.to_string() != late.stream_id);
        let must_reject = is_replaced && !self.cluster.lost.contains(&self.clients[at].group);
        self.clients[at].set_stale(StaleView { must_reject, ..late });
    }

    /// Bootstraps the cluster on the first node and joins the others one at a time.
    pub fn bootstrap(&mut self) -> Verdict {
        self.store_hints(1, &founder());
        self.start(1)?;
        let end = self.now + BOOTSTRAP_TIMEOUT;
        while self.nodes.iter().filter(|node| node.run.is_some()).count() < self.scenario.nodes {
            if self.now > end {
                return Err(violation(
                    "the cluster bootstraps",
                    format!("{:?}", self.cluster.catalog.nodes()),
                ));
            }
            if self.cluster.catalog.cluster().is_some() {
                self.join_node()?;
            }
            self.run_until(self.now + 500 * MS)?;
            self.reconcile_nodes()?;
        }
        Ok(())
    }

    /// Stores a node's cluster hints before it starts, creating its store if necessary.
    fn store_hints(&mut self, no: NodeNo, hints: &ClusterHints) {
        let node = self.node(no);
        drop(node.open().expect("a store can be opened"));
        hints.store(node.disk.dir()).expect("the cluster hints can be written");
    }

    /// Requests that a new node joins, or repeats the pending request.
    pub fn join_node(&mut self) -> Verdict {
        if self.cluster.joins.is_none() {
            let no = self.nodes.len() + 1;
            let dir = self.nodes[0].disk.dir().with_file_name(format!("node-{no}"));
            let mut node = Node::new(no, dir);
            node.state = NodeState::Joining;
            let store = node.open().expect("a new store can be made");
            self.cluster.joins = Some(facts(&store).join_node());
            self.nodes.push(node);
        }
        match self.cluster.joins.clone() {
            Some(join) => self.propose(format!("join n{}", join.node_id), Op::JoinNode(join)),
            None => Ok(()),
        }
    }

    /// Starts the nodes that have joined and stops those that were removed.
    pub fn reconcile_nodes(&mut self) -> Verdict {
        for record in self.cluster.catalog.nodes() {
            let no = record.node_id as NodeNo;
            let is_removed = record.state() == pb::NodeState::Removed;
            match self.nodes[no - 1].state {
                NodeState::Joining => {
                    let hints = self.hints(&record);
                    self.store_hints(no, &hints);
                    self.cluster.joins = None;
                    self.node(no).state = NodeState::Member;
                    self.start(no)?;
                }
                // A removed node may keep running for a while.
                NodeState::Member if is_removed && (self.quiet || self.rng.one_in(3)) => {
                    self.note(format_args!("n{no} was removed"));
                    self.crash(no, false)?;
                    self.node(no).state = NodeState::Removed;
                }
                NodeState::Member | NodeState::Removed => {}
            }
        }
        Ok(())
    }

    /// Returns the cluster hints for a joining node.
    fn hints(&self, node: &pb::NodeRecord) -> ClusterHints {
        let others = self.cluster.catalog.nodes().into_iter();
        let others = others.filter(|other| other.state() != pb::NodeState::Removed);
        ClusterHints {
            founder: false,
            meta_replica: ReplicaId::new(node.meta_replica_id),
            peers: others
                .map(|other| PeerHint {
                    node: NodeId::new(other.node_id),
                    address: other.peer_address,
                    meta_replica: Some(ReplicaId::new(other.meta_replica_id)),
                    seen: None,
                })
                .collect(),
        }
    }

    /// Returns the reason why the cluster has not converged, if it has not.
    pub fn pending_work(&self) -> Option<String> {
        let catalog = &self.cluster.catalog;
        for record in catalog.nodes() {
            let node = &self.nodes[record.node_id as NodeNo - 1];
            if node.run.is_some() != (record.state() != pb::NodeState::Removed) {
                return Some(format!("whether n{} is running does not match the catalog", node.no));
            }
        }
        let shape = catalog.shape().unwrap_or_default();
        for node in &self.nodes {
            let plane = node.plane();
            if plane.is_some_and(|plane| plane.catalog.view.shape().as_ref() != Some(&shape)) {
                return Some(format!("n{} has a different catalog", node.no));
            }
        }
        for stream in catalog.all_streams() {
            let wanted = stream.spec.replicas as usize;
            let has = |group| catalog.group(group).is_some_and(|place| place.replicas.len() == wanted);
            if stream.state != StreamState::Active || !stream.shards.iter().all(|place| has(place.group)) {
                let (name, shards) = (&stream.spec.name, &stream.shards);
                return Some(format!("{name}, {wanted} wanted, is {:?}: {shards:?}", stream.state));
            }
        }
        let changing = catalog
            .group_records()
            .into_iter()
            .find(|record| !self.is_group_stable(record));
        if let Some(record) = changing {
            return Some(brief(&record));
        }
        let now = TimeUs::new(1 + self.now / 1_000);
        let actions = plan(&shape, &self.reports(now), now);
        actions.first().map(|action| format!("still planned: {action}"))
    }

    /// Returns whether the group has a leader and all its replicas are voters on distinct active nodes.
    fn is_group_stable(&self, record: &pb::GroupRecord) -> bool {
        let group = GroupId::new(record.group_id);
        let is_active = |node: &u64| {
            let node = self.cluster.catalog.node(NodeId::new(*node));
            node.is_some_and(|node| node.state() == pb::NodeState::Active)
        };
        let nodes: BTreeSet<u64> = record.replicas.iter().map(|replica| replica.node_id).collect();
        let ids = record.replicas.iter().map(|replica| ReplicaId::new(replica.replica_id));
        let ids: BTreeSet<ReplicaId> = ids.collect();
        let leader = self.leader(group).and_then(|no| self.nodes[no - 1].group(group));
        record.formed
            && record.change.is_none()
            && record.removed.is_empty()
            && self.cluster.catalog.moves_of(group).is_empty()
            && nodes.len() == record.replicas.len()
            && nodes.iter().all(is_active)
            && leader.is_some_and(|leader| {
                let members = leader.members();
                members.voters == ids && members.learners.is_empty()
            })
    }

    /// Returns the reports that the nodes would send to the planner.
    fn reports(&self, now: TimeUs) -> Reports {
        let mut reports = Reports::default();
        for node in &self.nodes {
            let Some(run) = &node.run else { continue };
            let shards = run.groups.directory().all();
            let report = NodeReport {
                last_seen: now,
                bytes: shards.iter().map(|shard| shard.positions().bytes).sum(),
                ..NodeReport::default()
            };
            reports.nodes.insert(NodeId::new(node.no as u64), report);
            for group in run.groups.all().into_iter().filter(|group| group.is_leader()) {
                let members = group.members();
                let current = members.voters.union(&members.learners).copied().collect();
                if group.id == GroupId::META {
                    reports.meta = MetaReport {
                        leader: Some(group.replica),
                        voters: members.voters,
                        current,
                    };
                } else {
                    let leader = group.replica;
                    reports.groups.insert(group.id, GroupReport { leader, current });
                }
            }
        }
        reports
    }

    /// Returns whether the cluster has converged and stays idle, with no catalog proposals and no leader changes.
    pub fn stays_converged(&mut self) -> Result<bool, Violation> {
        if !self.scenario.control_plane {
            return Ok(true);
        }
        if self.pending_work().is_some() {
            return Ok(false);
        }
        let snapshot = |world: &Self| {
            let leaders = world.groups().into_iter().map(|group| (group, world.leader(group)));
            let leaders: Vec<_> = leaders.collect();
            let (_, meta) = leaders[0];
            let meta = meta.and_then(|no| world.nodes[no - 1].group(GroupId::META));
            (meta.map(|meta| meta.status()), leaders)
        };
        let before = snapshot(self);
        self.run_until(self.now + IDLE_PERIOD)?;
        Ok(snapshot(self) == before && self.pending_work().is_none())
    }
}

fn brief(record: &pb::GroupRecord) -> String {
    let of = |replicas: &[pb::ReplicaRecord]| {
        let all = replicas
            .iter()
            .map(|replica| format!("r{} on n{}", replica.replica_id, replica.node_id));
        all.collect::<Vec<_>>().join(", ")
    };
    let (id, replicas, removed) = (record.group_id, of(&record.replicas), of(&record.removed));
    let change = record.change.as_ref();
    let change = change.map(|change| {
        format!(
            "; adding {:?}, removing {:?}: {}",
            change.add, change.remove, change.why
        )
    });
    format!(
        "g{id} has {replicas}; removed: [{removed}]{}",
        change.unwrap_or_default()
    )
}
