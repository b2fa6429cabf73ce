//! The simulation's event loop.
//!
//! Everything runs on one thread. Time stands still while any task can run, and then jumps to the next event: a node's
//! timer, a network delivery, a completed write, a fault or a client request. The seed determines the order of nodes
//! that are ready at the same time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::path::PathBuf;
use std::time::Duration;

use mainstem::machine::GroupOutcome;
use mainstem::model::{GroupId, NodeId, ReplicaId, ShardId};
use mainstem::raft::{Applied, LogRetention, StartMode};

use super::invariants::{Invariants, Verdict, Violation, violation};
use super::node::{Assignment, Node, NodeState, Run, founders, replica};
pub use super::planted::Planted;
use super::rng::Rng;
use super::trace::Trace;
use crate::cluster::ClusterState;
use crate::env::host;
use crate::env::net::{MS, Net, NodeNo};
use crate::requests;
use crate::requests::{Request, Response, Responses};
use crate::workload::clients::{Client, Kind, Next, create_shard};
use crate::workload::consumers::Consumers;
use crate::workload::membership::Swap;
use crate::workload::shard_moves::Catalog;
use crate::workload::trims::Trims;

/// The configuration of a simulation.
#[derive(Debug, Clone)]
pub struct Scenario {
    pub nodes: usize,
    /// Each group with the nodes of its initial voters.
    pub groups: Vec<(GroupId, Vec<NodeNo>)>,
    pub retention: LogRetention,
    /// Duration of the fault injection phase.
    pub chaos: Duration,
    pub planted: Option<Planted>,
    /// Enables membership changes.
    pub changes: bool,
    /// Enables shard moves.
    pub moves: bool,
    /// Enables trims and purges.
    pub trims: bool,
    /// Enables consumers.
    pub consumers: bool,
    /// Lets publishes and consumer commands share log entries.
    pub bundles: bool,
    /// Enables fsync failures, which stop the node.
    pub failed_syncs: bool,
    /// Runs the real control plane, whose catalog determines the groups.
    pub control_plane: bool,
    /// Enables bursts of operator commands while a node is down. Requires `control_plane`.
    pub admin_bursts: bool,
    /// Enables permanent replica failures on running nodes. Requires `control_plane`.
    pub replica_failures: bool,
    /// Whether an empty group finally loses its quorum to a node removal and a failed replica.
    pub loses_empty_group: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    WriteDone(NodeNo, u64),
    Start(NodeNo),
    Resume(NodeNo),
    Flush(NodeNo),
    Client(usize),
    /// A request has timed out.
    Timeout(u64),
    CreateShard(GroupId),
    Fault,
    Change,
    Move,
    Trim,
    Consume,
    Admin,
}

/// The recipient of a response.
#[derive(Debug, Clone)]
pub enum Requester {
    Client(usize),
    Shard(ShardId, GroupId),
    Change(String),
    /// The deletion of a removed replica's data.
    DeleteReplica(ReplicaId),
    /// A step of the shard move with this id.
    Move(ShardId, u64),
    /// The seal of an aborted move.
    StaleSeal(ShardId, u64),
    /// A node's confirmation that it has applied and flushed the seal of a move.
    Flush(ShardId, u64, NodeNo),
    /// An operation on the shard that this group originally owned.
    Trim(ShardId, GroupId),
    /// A consumer's client.
    Consumer(usize),
    /// A graceful shutdown. The node stops once it has transferred its leaderships.
    Stopping(NodeNo),
}

pub struct World {
    pub scenario: Scenario,
    pub now: u64,
    pub rng: Rng,
    pub net: Net,
    pub nodes: Vec<Node>,
    pub places: BTreeMap<ReplicaId, NodeNo>,
    pub events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    pub trace: Trace,
    pub invariants: Invariants,
    pub clients: Vec<Client>,
    pub tokens: u64,
    /// When set, no new faults or client requests start.
    pub quiet: bool,
    responses: Responses,
    in_flight: BTreeMap<u64, (NodeNo, Requester)>,
    last_id: u64,
    pub slices: u64,
    /// Number of installed snapshots.
    pub snapshots: u64,
    /// Number of applied bundles, summed over the replicas.
    pub bundles: u64,
    /// The shards that exist.
    pub shards: BTreeSet<ShardId>,
    pub catalog: Catalog,
    pub swaps: BTreeMap<GroupId, Swap>,
    /// For each group, the time before which no further change is requested.
    pub busy: BTreeMap<GroupId, u64>,
    /// Replicas that have left their group but whose data has not been deleted yet.
    pub former: BTreeMap<ReplicaId, (GroupId, NodeNo)>,
    /// Number of replicas added after the initial ones.
    pub replicas_added: usize,
    pub cluster: ClusterState,
    pub trims: Trims,
    pub consumers: Consumers,
}

pub fn shard_of(group: GroupId) -> ShardId {
    ShardId::new(group.get() * 10 + 3)
}

impl World {
    pub fn new(seed: u64, scenario: Scenario, dir: &std::path::Path) -> Self {
        let mut nodes = Vec::new();
        let mut places = BTreeMap::new();
        // With a control plane, the other nodes join later.
        for no in 1..=if scenario.control_plane { 1 } else { scenario.nodes } {
            let path: PathBuf = dir.join(format!("node-{no}"));
            let mut node = Node::new(no, path);
            for (group, voters) in &scenario.groups {
                let replica = replica(*group, no);
                let origin = if voters.contains(&no) {
                    StartMode::Bootstrap(founders(*group, voters))
                } else if scenario.planted == Some(Planted::LearnersCount) {
                    StartMode::Join
                } else {
                    continue;
                };
                places.insert(replica, no);
                node.assignments.push(Assignment {
                    group: *group,
                    replica,
                    mode: origin,
                    is_removed: false,
                });
            }
            nodes.push(node);
        }
        let mut clients = Vec::new();
        for (group, _) in &scenario.groups {
            let shard = shard_of(*group);
            for n in 0..2 {
                clients.push(Client::new(Kind::Producer(group.get() * 10 + n), shard, *group));
            }
            clients.push(Client::new(Kind::Plain, shard, *group));
            clients.push(Client::new(Kind::Reader, shard, *group));
        }
        Self {
            scenario,
            now: 0,
            rng: Rng::new(seed, 1),
            net: Net::new(Rng::new(seed, 2)),
            nodes,
            places,
            events: BinaryHeap::new(),
            trace: Trace::default(),
            invariants: Invariants::default(),
            clients,
            tokens: 0,
            quiet: false,
            responses: Responses::default(),
            in_flight: BTreeMap::new(),
            last_id: 0,
            slices: 0,
            snapshots: 0,
            bundles: 0,
            shards: BTreeSet::new(),
            catalog: Catalog::default(),
            swaps: BTreeMap::new(),
            busy: BTreeMap::new(),
            former: BTreeMap::new(),
            replicas_added: 0,
            cluster: ClusterState::default(),
            trims: Trims::default(),
            consumers: Consumers::default(),
        }
    }

    pub fn note(&mut self, what: std::fmt::Arguments<'_>) {
        self.trace.note(self.now, what);
    }

    pub fn at(&mut self, at: u64, due: Event) {
        self.last_id += 1;
        self.events.push(Reverse((at.max(self.now), self.last_id, due)));
    }

    pub fn node(&mut self, no: NodeNo) -> &mut Node {
        &mut self.nodes[no - 1]
    }

    /// Starts a node unless it is running or is not a member.
    pub fn start(&mut self, no: NodeNo) -> Verdict {
        let (nodes, keep) = (self.scenario.nodes, self.scenario.retention);
        let node = &mut self.nodes[no - 1];
        if node.run.is_some() || node.state != NodeState::Member {
            return Ok(());
        }
        node.start(&self.net, nodes, &self.places, keep, &self.catalog.floors)
            .map_err(|e| violation("a node restarts after a crash", format!("node {no}: {e}")))?;
        let boot = node.boot;
        let mut flush = self.rng.range(300, 3_000) * MS;
        if self.scenario.planted == Some(Planted::LearnersCount) {
            // Delay the flush, so that the planted bug is read from the log.
            flush += 5_000 * MS;
        }
        self.at(self.now + flush, Event::Flush(no));
        self.note(format_args!("n{no} starts, boot {boot}"));
        self.observe_votes(no);
        self.observe_disk(no)?;
        self.slice(no)
    }

    /// Kills a node. If `power` is set, unsynced data may be lost too.
    pub fn crash(&mut self, no: NodeNo, power: bool) -> Verdict {
        if power {
            self.nodes[no - 1].disk.lose_unstored();
        }
        if self.nodes[no - 1].run.is_none() {
            return Ok(());
        }
        if power {
            self.net.power_off(no);
        }
        self.net.close_listener(no);
        if let Some(run) = self.nodes[no - 1].run.take() {
            let node = &mut self.nodes[no - 1];
            let mark = node.disk.checkpoint();
            let half = run.writing && self.rng.one_in(2);
            let store = run.end();
            if half {
                // The write reaches the WAL, but it is not acknowledged and the witness file does not record it.
                store.commit_waiting();
            }
            let Some(store) = std::sync::Arc::into_inner(store) else {
                return Err(violation("a stopped node releases its store", format!("node {no}")));
            };
            drop(store);
            let what = node.disk.crash(&mark, power, &mut self.rng);
            let how = if power { "loses power" } else { "is killed" };
            let cut = if half { ", with an interrupted write" } else { "" };
            self.note(format_args!("n{no} {how}{cut}: {what}"));
        }
        let lost: Vec<u64> = (self.in_flight.iter())
            .filter(|(_, (at, _))| *at == no)
            .map(|(id, _)| *id)
            .collect();
        for id in lost {
            self.on_reply(id, Response::Lost)?;
        }
        Ok(())
    }

    /// Runs the simulation until the time `end`.
    pub fn run_until(&mut self, end: u64) -> Verdict {
        loop {
            let timers = self.nodes.iter().filter_map(|node| {
                let run = node.run.as_ref()?;
                Some(run.deadline?.max(run.paused_until))
            });
            let due = self.events.peek().map(|Reverse((at, ..))| *at);
            let next = timers.chain(due).chain(self.net.next_at()).min();
            let Some(next) = next.filter(|next| *next <= end) else {
                self.now = self.now.max(end);
                host::set_now(self.now);
                return Ok(());
            };
            self.now = self.now.max(next);
            host::set_now(self.now);
            self.step()?;
        }
    }

    fn step(&mut self) -> Verdict {
        self.net.advance(self.now);
        while let Some(Reverse((at, _, due))) = self.events.peek().copied() {
            if at > self.now {
                break;
            }
            self.events.pop();
            self.handle(due)?;
        }
        let now = self.now;
        let timers = self.nodes.iter().filter(|node| {
            let run = node.run.as_ref();
            run.is_some_and(|run| run.deadline.is_some_and(|at| at.max(run.paused_until) <= now))
        });
        let mut ready: BTreeSet<NodeNo> = timers.map(|node| node.no).collect();
        ready.extend(self.net.take_ready());
        let mut rounds = 0;
        while !ready.is_empty() {
            rounds += 1;
            if rounds > 10_000 {
                return Err(violation("time advances", format!("nodes {ready:?} never become idle")));
            }
            let mut order: Vec<NodeNo> = std::mem::take(&mut ready).into_iter().collect();
            self.rng.shuffle(&mut order);
            for no in order {
                self.slice(no)?;
            }
            ready.extend(self.net.take_ready());
        }
        Ok(())
    }

    /// Runs a node until it is idle, then checks the invariants.
    pub fn slice(&mut self, no: NodeNo) -> Verdict {
        let _span = tracing::info_span!("node", no).entered();
        let now = self.now;
        let Some(run) = self.nodes[no - 1].run.as_mut() else {
            return Ok(());
        };
        if run.paused_until > now {
            return Ok(());
        }
        run.slice();
        self.slices += 1;
        if self.trace.deep {
            let (deadline, drawn) = (run.deadline.unwrap_or(0), host::drawn());
            self.trace.note(
                now,
                format_args!("  n{no} until {deadline}, {drawn} random bytes so far"),
            );
            for what in self.net.take_trace() {
                self.trace.note(now, format_args!("  {what}"));
            }
        }
        let failures = std::mem::take(&mut *run.failures.lock());
        if let Some(failure) = failures.first() {
            return Err(violation("a replica starts", format!("node {no}: {failure}")));
        }
        if let Some(poison) = run.store.poisoned().borrow().as_ref() {
            return Err(violation("a store is not poisoned", format!("node {no}: {poison:?}")));
        }
        if !run.writing && run.store.has_waiting() {
            run.writing = true;
            let slow = run.slow_until > now;
            let takes = match self.rng.range(0, 30) {
                _ if slow => self.rng.range(50, 400) * MS,
                0 => self.rng.range(5, 30) * MS,
                _ => self.rng.range(50, 500) * 1_000,
            };
            let boot = self.nodes[no - 1].boot;
            self.at(now + takes, Event::WriteDone(no, boot));
        }
        self.observe(no)?;
        self.observe_catalog(no)?;
        let responses = std::mem::take(&mut *self.responses.lock());
        for (id, reply) in responses {
            self.on_reply(id, reply)?;
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Verdict {
        match event {
            Event::WriteDone(no, boot) => self.write_done(no, boot),
            Event::Start(no) => self.start(no),
            Event::Resume(no) => self.slice(no),
            Event::Flush(no) => {
                let node = &self.nodes[no - 1];
                if let Some(run) = &node.run {
                    let entered = run.runtime.enter();
                    run.store
                        .state()
                        .flush()
                        .map_err(|e| violation("state is flushed", e.to_string()))?;
                    drop(entered);
                    self.note(format_args!("n{no} has flushed"));
                    let at = self.now + self.rng.range(500, 4_000) * MS;
                    self.at(at, Event::Flush(no));
                    return self.slice(no);
                }
                Ok(())
            }
            Event::Client(at) => self.client(at),
            Event::Timeout(id) => self.on_reply(id, Response::Lost),
            Event::CreateShard(group) => self.ensure_shard(group),
            Event::Fault => self.fault(),
            Event::Change => self.step_membership(),
            Event::Move => self.move_shards(),
            Event::Trim => self.step_trims(),
            Event::Consume => self.step_consumers(),
            Event::Admin => self.step_admin(),
        }
    }

    fn write_done(&mut self, no: NodeNo, boot: u64) -> Verdict {
        let now = self.now;
        let node = &mut self.nodes[no - 1];
        if node.boot != boot {
            return Ok(());
        }
        let Some(run) = node.run.as_mut() else { return Ok(()) };
        if run.paused_until > now {
            let at = run.paused_until;
            self.at(at, Event::WriteDone(no, boot));
            return Ok(());
        }
        run.writing = false;
        let entered = run.runtime.enter();
        let fails = std::mem::take(&mut run.sync_fails);
        host::fail_next_sync(fails);
        let synced = node.disk.commit(&run.store);
        drop(entered);
        if fails && !host::fail_next_sync(false) {
            self.note(format_args!("a sync of n{no} fails"));
            return self.crash_and_restart(no, false);
        }
        // With the planted skipped fsyncs, the test must catch the consequences instead of the missing votes.
        if synced || self.scenario.planted == Some(Planted::SkippedSync) {
            self.observe_votes(no);
            self.observe_disk(no)?;
        }
        self.slice(no)
    }

    /// Sends a request to a node and returns its id. Returns `None` if the node is down or has no replica of the group.
    pub fn request(
        &mut self,
        no: NodeNo,
        group: GroupId,
        ask: Request,
        requester: Requester,
    ) -> Result<Option<u64>, Violation> {
        let node = &self.nodes[no - 1];
        let (Some(run), Some(found)) = (&node.run, node.group(group)) else {
            return Ok(None);
        };
        self.last_id += 1;
        let id = self.last_id;
        let acks_early = self.scenario.planted == Some(Planted::EarlyAck);
        let ask = match ask {
            Request::Propose(command) if acks_early && matches!(requester, Requester::Client(_)) => {
                Request::ProposeWithEarlyAck(command)
            }
            Request::Propose(command) if self.scenario.bundles => Request::Stage(command),
            other => other,
        };
        run.runtime.spawn(requests::serve(
            id,
            found,
            run.groups.clone(),
            ask,
            self.responses.clone(),
        ));
        self.in_flight.insert(id, (no, requester));
        self.at(self.now + 3_000 * MS, Event::Timeout(id));
        self.slice(no)?;
        Ok(Some(id))
    }

    /// Spawns `work` on a running node, without a timeout.
    pub fn spawn_on<W>(&mut self, no: NodeNo, requester: Requester, work: impl FnOnce(&Run) -> W) -> Verdict
    where
        W: Future<Output = Response> + Send + 'static,
    {
        let Some(run) = &self.nodes[no - 1].run else {
            return Ok(());
        };
        self.last_id += 1;
        let (id, work, answers) = (self.last_id, work(run), self.responses.clone());
        run.runtime.spawn(async move {
            let reply = work.await;
            answers.lock().push((id, reply));
        });
        self.in_flight.insert(id, (no, requester));
        self.slice(no)
    }

    /// Returns whether the replica's data is being deleted.
    pub fn is_deleting(&self, old: ReplicaId) -> bool {
        let is_deletion =
            |requester: &Requester| matches!(requester, Requester::DeleteReplica(replica) if *replica == old);
        self.in_flight.values().any(|(_, requester)| is_deletion(requester))
    }

    /// Delivers a response to its requester, unless the request has already timed out.
    fn on_reply(&mut self, id: u64, reply: Response) -> Verdict {
        let Some((no, requester)) = self.in_flight.remove(&id) else {
            return Ok(());
        };
        match requester {
            Requester::Client(at) => {
                let places = &self.places;
                let client = &mut self.clients[at];
                let before = self.invariants.durability.count();
                let nodes = self.nodes.len();
                let place = |r: ReplicaId| places.get(&r).copied();
                let next = client.on_reply(&reply, place, nodes, &mut self.rng, &mut self.invariants)?;
                if self.invariants.durability.count() > before {
                    self.note(format_args!("c{at} acked by n{no}: {}", reply.brief()));
                }
                let wait = match next {
                    Next::Wait(wait) => wait,
                    Next::LookUp(wait) => {
                        self.look_up(at);
                        wait
                    }
                };
                // Slow each client down, because scenarios with a control plane have more clients.
                let wait = if self.scenario.control_plane { 8 * wait } else { wait };
                self.at(self.now + wait, Event::Client(at));
            }
            Requester::Shard(shard, group) => {
                if matches!(
                    reply,
                    Response::Applied(_, _, Applied::Command(GroupOutcome::Created { .. }))
                ) {
                    self.shards.insert(shard);
                    self.catalog.owners.entry(shard).or_insert(group);
                    self.note(format_args!("{shard} was created"));
                } else {
                    self.at(self.now + 20 * MS, Event::CreateShard(group));
                }
            }
            Requester::DeleteReplica(replica) => self.on_replica_deleted(replica, &reply),
            Requester::Move(shard, id) => self.on_move_reply(shard, id, &reply)?,
            Requester::StaleSeal(shard, id) => self.on_stale_seal_reply(shard, id, &reply)?,
            Requester::Flush(shard, id, no) => self.on_flush_reply(shard, id, no, &reply),
            Requester::Trim(shard, group) => self.on_trim_reply(shard, group, &reply)?,
            Requester::Consumer(at) => self.on_consumer_response(at, &reply)?,
            Requester::Stopping(no) if reply == Response::Done => self.crash_and_restart(no, false)?,
            Requester::Stopping(_) => {}
            Requester::Change(what) => self.note(format_args!("{what}: {}", reply.brief())),
        }
        Ok(())
    }

    /// Updates the group in which a client expects its shard.
    fn look_up(&mut self, at: usize) {
        let client = &mut self.clients[at];
        let owner = self.catalog.owners.get(&client.shard).copied();
        if let Some(owner) = owner.filter(|owner| *owner != client.group) {
            client.group = owner;
            self.note(format_args!("c{at} follows its shard to {owner}"));
        }
    }

    fn client(&mut self, at: usize) -> Verdict {
        let now_us = 1_750_000_000_000_000 + self.now / 1_000;
        let begin = !self.quiet;
        self.check_name_reuse(at);
        let client = &mut self.clients[at];
        if client.waiting.is_some() || client.retired {
            return Ok(());
        }
        let asked = client.next_request(&mut self.tokens, &mut self.rng, &self.invariants, now_us, begin);
        let (target, group) = (client.target, client.group);
        let Some(ask) = asked else {
            self.at(self.now + 100 * MS, Event::Client(at));
            return Ok(());
        };
        // Set this first, because the response may arrive immediately.
        self.clients[at].waiting = Some(0);
        if self.request(target, group, ask, Requester::Client(at))?.is_none() {
            self.clients[at].waiting = None;
            self.clients[at].target = self.rng.range(1, self.nodes.len() as u64 + 1) as NodeNo;
            if self.scenario.control_plane {
                // The group may have been deleted.
                self.look_up(at);
            }
            let wait = self.rng.range(1, 30) * MS;
            self.at(self.now + wait, Event::Client(at));
        }
        Ok(())
    }

    /// Proposes the creation of the group's shard, and retries until it succeeds.
    fn ensure_shard(&mut self, group: GroupId) -> Verdict {
        let shard = shard_of(group);
        let leader = self.leader(group);
        let target = leader.unwrap_or_else(|| self.rng.range(1, self.scenario.nodes as u64 + 1) as NodeNo);
        let ask = Request::Propose(create_shard(shard));
        if self
            .request(target, group, ask, Requester::Shard(shard, group))?
            .is_none()
        {
            self.at(self.now + 20 * MS, Event::CreateShard(group));
        }
        Ok(())
    }

    /// Records a replica's location in every running node's peer map.
    pub fn place(&mut self, replica: ReplicaId, no: NodeNo) {
        self.places.insert(replica, no);
        for node in &self.nodes {
            if let Some(run) = &node.run {
                run.map.set_replica(replica, NodeId::new(no as u64));
            }
        }
    }
}
