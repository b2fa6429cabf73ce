//! A whole cluster: every node has a control plane of its own, and the catalog is theirs. Seen from outside: what it says, who
//! publishes what, which nodes there are; and whether the cluster has come to rest.

use std::collections::BTreeSet;

use mainstem::control::placement::{GroupReport, MetaReport, NodeReport, Reports, plan};
use mainstem::control::view::View;
use mainstem::model::{GroupId, NodeId, ReplicaId, ShardId, TimeUs};
use mainstem::raft::{MetaChange, MetaObserver as _};
use mainstem::storage::{ClusterHints, PeerHint};
use mainstem::wire::internal as pb;
use mainstem::wire::v1::StreamState;
use pb::meta_command::Op;

use super::invariants::{Invariants, Verdict, Violation, broken};
use super::load::{Client, Kind, Late};
use super::net::{MS, NodeNo};
use super::node::{Node, Standing};
use super::plane::{facts, founder};
use super::world::{Due, World};

/// How long the founding may take.
const FOUNDING: u64 = 60_000 * MS;
/// Nothing may happen for so long in a cluster that rests: several rounds of everything that looks for something to do.
const REST: u64 = 4_000 * MS;

/// What is known of a whole cluster.
#[derive(Default)]
pub struct Whole {
    /// The newest catalog that any node has applied.
    pub truth: View,
    revision: u64,
    /// The node that is to be let in.
    joins: Option<pb::JoinNode>,
    /// Streams that were asked for so far.
    pub streams: u64,
    /// Orders come by plan, not by chance.
    pub rushing: bool,
    /// Replicas that have ended for good while their nodes went on.
    pub ended: BTreeSet<ReplicaId>,
}

impl World {
    /// The groups that there are.
    pub fn groups(&self) -> Vec<GroupId> {
        if !self.scene.whole {
            return self.scene.groups.iter().map(|(group, _)| *group).collect();
        }
        let data = self.whole.truth.groups().into_iter().map(|place| place.group);
        std::iter::once(GroupId::META).chain(data).collect()
    }

    /// Takes in what the catalog has sent to a node.
    pub fn hear(&mut self, no: NodeNo) -> Verdict {
        let Some(plane) = self.nodes[no - 1].plane() else {
            return Ok(());
        };
        if let Some(failure) = plane.tasks.failures().borrow().as_ref() {
            return Err(broken("a control plane goes on", format!("node {no}: {failure:?}")));
        }
        let steps = plane.picture.take_changes();
        for changes in steps {
            self.heard(&changes)?;
        }
        Ok(())
    }

    fn heard(&mut self, changes: &[MetaChange]) -> Verdict {
        let revision = changes.iter().find_map(|change| match change {
            MetaChange::Cluster(cluster) => Some(cluster.revision),
            _ => None,
        });
        let Some(revision) = revision.filter(|revision| *revision > self.whole.revision) else {
            return Ok(());
        };
        self.whole.revision = revision;
        self.whole.truth.changed(changes);
        for change in changes {
            match change {
                MetaChange::Node(node) => {
                    if node.state() == pb::NodeState::Removed {
                        self.invariants.catalog.node_removed(node.node_id);
                    }
                    let meta = ReplicaId::new(node.meta_replica_id);
                    self.places.insert(meta, node.node_id as NodeNo);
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
        let truth = &self.whole.truth;
        self.invariants.catalog.groups(|group| truth.group(group).is_some());
        Ok(())
    }

    /// A version of a stream's record: whoever publishes to it, or reads it, comes and goes with it.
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
            if stream.state() == StreamState::Active && self.made.insert(shard) {
                self.note(format_args!("{shard} is there, in {group}"));
                let first = self.clients.len() as u64 * 10;
                for kind in [Kind::Producer(first), Kind::Plain, Kind::Reader] {
                    self.clients
                        .push(Client::new(kind, shard, group).of_revision(stream.revision));
                    self.at(self.now, Due::Client(self.clients.len() - 1));
                }
            }
            if stream.state() == StreamState::Removed && self.made.remove(&shard) {
                self.note(format_args!("{shard} is removed"));
                let late = Late {
                    stream_id: stream.stream_id.clone(),
                    name: stream.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default(),
                    is_replaced: false,
                };
                for client in self.clients.iter_mut().filter(|client| client.shard == shard) {
                    // Before every node knows what a closed shard is, none is closed.
                    match client.kind == Kind::Plain && stream.publish_revision > 0 {
                        true => client.fall_behind(late.clone()),
                        false => client.retire(),
                    }
                }
            }
        }
        Ok(())
    }

    /// A node that says it leads, of the latest term.
    pub fn leader(&self, group: GroupId) -> Option<NodeNo> {
        let claims = self.nodes.iter().filter_map(|node| {
            let status = node.group(group)?.status();
            status.is_leader.then_some((status.term, node.no))
        });
        claims.max().map(|(_, no)| no)
    }

    /// For a client that goes by an old view: whether another stream has the name of the one that it knows.
    pub fn look_at_name(&mut self, at: usize) {
        let Some(late) = self.clients[at].late().cloned() else {
            return;
        };
        let now = self.whole.truth.stream("default", &late.name);
        let is_replaced =
            now.is_some_and(|now| now.state == StreamState::Active && now.id.to_string() != late.stream_id);
        self.clients[at].fall_behind(Late { is_replaced, ..late });
    }

    /// The first node founds the cluster, the others are let in one after the other.
    pub fn found(&mut self) -> Verdict {
        self.note_cluster(1, &founder());
        self.start(1)?;
        let end = self.now + FOUNDING;
        while self.nodes.iter().filter(|node| node.run.is_some()).count() < self.scene.nodes {
            if self.now > end {
                return Err(broken("a cluster begins", format!("{:?}", self.whole.truth.nodes())));
            }
            if self.whole.truth.cluster().is_some() {
                self.enter()?;
            }
            self.run_until(self.now + 500 * MS)?;
            self.see_to_nodes()?;
        }
        Ok(())
    }

    /// Writes down what a node knows of its cluster before it hears of it. Its store is made, if it is new.
    fn note_cluster(&mut self, no: NodeNo, hints: &ClusterHints) {
        let node = self.node(no);
        drop(node.open().expect("a store can be opened"));
        hints.store(node.disk.dir()).expect("what is known can be written");
    }

    /// Has a new node let in; the one that was to be, if it is not yet.
    pub fn enter(&mut self) -> Verdict {
        if self.whole.joins.is_none() {
            let no = self.nodes.len() + 1;
            let dir = self.nodes[0].disk.dir().with_file_name(format!("node-{no}"));
            let mut node = Node::new(no, dir);
            node.standing = Standing::Outside;
            let store = node.open().expect("a new store can be made");
            self.whole.joins = Some(facts(&store).join_node());
            self.nodes.push(node);
        }
        match self.whole.joins.clone() {
            Some(join) => self.propose(format!("let n{} in", join.node_id), Op::JoinNode(join)),
            None => Ok(()),
        }
    }

    /// Nodes that were let in are started, those that were removed end.
    pub fn see_to_nodes(&mut self) -> Verdict {
        for record in self.whole.truth.nodes() {
            let no = record.node_id as NodeNo;
            let is_removed = record.state() == pb::NodeState::Removed;
            match self.nodes[no - 1].standing {
                Standing::Outside => {
                    let hints = self.hints(&record);
                    self.note_cluster(no, &hints);
                    self.whole.joins = None;
                    self.node(no).standing = Standing::Member;
                    self.start(no)?;
                }
                // It may go on for a while.
                Standing::Member if is_removed && (self.quiet || self.rng.one_in(3)) => {
                    self.note(format_args!("n{no} was removed"));
                    self.crash(no, false)?;
                    self.node(no).standing = Standing::Removed;
                }
                Standing::Member | Standing::Removed => {}
            }
        }
        Ok(())
    }

    /// What a node is told that is let in.
    fn hints(&self, node: &pb::NodeRecord) -> ClusterHints {
        let others = self.whole.truth.nodes().into_iter();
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

    /// Why a whole cluster has not come to rest.
    pub fn unrest(&self) -> Option<String> {
        let truth = &self.whole.truth;
        for record in truth.nodes() {
            let node = &self.nodes[record.node_id as NodeNo - 1];
            if node.run.is_some() != (record.state() != pb::NodeState::Removed) {
                return Some(format!("n{} runs, or not", node.no));
            }
        }
        let shape = truth.shape().unwrap_or_default();
        for node in &self.nodes {
            let plane = node.plane();
            if plane.is_some_and(|plane| plane.picture.view.shape().as_ref() != Some(&shape)) {
                return Some(format!("n{} has another catalog", node.no));
            }
        }
        for stream in truth.all_streams() {
            let wanted = stream.spec.replicas as usize;
            let has = |group| truth.group(group).is_some_and(|place| place.replicas.len() == wanted);
            if stream.state != StreamState::Active || !stream.shards.iter().all(|place| has(place.group)) {
                let (name, shards) = (&stream.spec.name, &stream.shards);
                return Some(format!("{name}, {wanted} wanted, is {:?}: {shards:?}", stream.state));
            }
        }
        let changing = truth
            .group_records()
            .into_iter()
            .find(|record| !self.is_at_rest(record));
        if let Some(record) = changing {
            return Some(brief(&record));
        }
        let now = TimeUs::new(1 + self.now / 1_000);
        let actions = plan(&shape, &self.reports(now), now);
        actions.first().map(|action| format!("still planned: {action}"))
    }

    /// Whether a group's replicas are all there, on nodes of their own that are there to stay, and led.
    fn is_at_rest(&self, record: &pb::GroupRecord) -> bool {
        let group = GroupId::new(record.group_id);
        let is_active = |node: &u64| {
            let node = self.whole.truth.node(NodeId::new(*node));
            node.is_some_and(|node| node.state() == pb::NodeState::Active)
        };
        let nodes: BTreeSet<u64> = record.replicas.iter().map(|replica| replica.node_id).collect();
        let ids = record.replicas.iter().map(|replica| ReplicaId::new(replica.replica_id));
        let ids: BTreeSet<ReplicaId> = ids.collect();
        let leader = self.leader(group).and_then(|no| self.nodes[no - 1].group(group));
        record.formed
            && record.change.is_none()
            && record.removed.is_empty()
            && self.whole.truth.moves_of(group).is_empty()
            && nodes.len() == record.replicas.len()
            && nodes.iter().all(is_active)
            && leader.is_some_and(|leader| {
                let members = leader.members();
                members.voters == ids && members.learners.is_empty()
            })
    }

    /// What the nodes would tell the planner now.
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
            for group in run.groups.all().into_iter().filter(|group| group.leads()) {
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

    /// Whether a whole cluster has come to rest, and stays so: nobody proposes anything to the catalog, and no group gets
    /// another leader.
    pub fn rests(&mut self) -> Result<bool, Violation> {
        if !self.scene.whole {
            return Ok(true);
        }
        if self.unrest().is_some() {
            return Ok(false);
        }
        let picture = |world: &Self| {
            let leaders = world.groups().into_iter().map(|group| (group, world.leader(group)));
            let leaders: Vec<_> = leaders.collect();
            let (_, meta) = leaders[0];
            let meta = meta.and_then(|no| world.nodes[no - 1].group(GroupId::META));
            (meta.map(|meta| meta.status()), leaders)
        };
        let before = picture(self);
        self.run_until(self.now + REST)?;
        Ok(picture(self) == before && self.unrest().is_none())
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
    let change = change.map(|change| format!("; {:?} come, {:?} go: {}", change.add, change.remove, change.why));
    format!("g{id} has {replicas}; gone: [{removed}]{}", change.unwrap_or_default())
}
