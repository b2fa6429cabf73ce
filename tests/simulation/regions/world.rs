//! The event loop and the phases of a simulation of two regions.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use mainstem::node::Exit;
use tokio::runtime::Runtime;

use super::api::{Api, CLIENT_HOST, Region};
use super::node::{Node, new_runtime};
use super::{Scenario, checks, clients, lifecycle, names, operator, protection, rescue, retention, users};
use crate::env::host::{self, UntilIdle};
use crate::env::net::{MS, Net, NodeNo};
use crate::env::sockets;
use crate::invariants::{Verdict, violation};
use crate::rng::Rng;

/// One-way latency between the regions.
const LINK_LATENCY: u64 = 20 * MS;
/// Simulated time within which each phase must finish.
const PHASE_TIMEOUT: u64 = 180_000 * MS;

pub struct World {
    pub scenario: Scenario,
    pub rng: Rng,
    pub net: Net,
    pub nodes: Vec<Node>,
    pub api: Api,
    /// The runtime of all clients, and the time of its next timer.
    pub clients: Runtime,
    pub clients_deadline: Option<u64>,
}

impl World {
    pub fn new(seed: u64, scenario: Scenario, dir: &Path) -> Self {
        let net = Net::new(Rng::new(seed, 2));
        let mut nodes: Vec<Node> = Vec::new();
        for region in Region::BOTH {
            let founder = nodes.len() + 1;
            for _ in 0..scenario.nodes[region as usize] {
                let no = nodes.len() + 1;
                for distant in nodes.iter().filter(|node| node.region != region) {
                    net.set_latency(no, distant.no, LINK_LATENCY);
                }
                nodes.push(Node::new(
                    no,
                    region,
                    founder,
                    dir.join(format!("node-{no}")),
                    scenario.kafka,
                ));
            }
        }
        let clients = new_runtime();
        let entered = clients.enter();
        let api = Api::new(seed, scenario, &nodes);
        drop(entered);
        Self {
            scenario,
            rng: Rng::new(seed, 1),
            net,
            nodes,
            api,
            clients,
            clients_deadline: None,
        }
    }

    pub fn note(&self, what: std::fmt::Arguments<'_>) {
        self.api.history().note(what);
    }

    pub fn count(&self, event: &'static str) {
        self.api.history().count(event, 1);
    }

    pub fn node(&mut self, no: NodeNo) -> &mut Node {
        &mut self.nodes[no - 1]
    }

    pub fn nodes_of(&self, region: Region) -> Vec<NodeNo> {
        let nodes = self.nodes.iter().filter(|node| node.region == region);
        nodes.map(|node| node.no).collect()
    }

    /// Runs all phases.
    pub fn run(&mut self) -> Verdict {
        self.skew_clocks();
        self.bootstrap()?;
        self.complete("setup", operator::set_up(self.api.clone()))?;
        let mut writers = clients::spawn(&self.api, &self.clients);
        writers.extend(operator::spawn(&self.api, &self.clients));
        writers.extend(retention::spawn(&self.api, &self.clients));
        writers.push(self.clients.spawn(lifecycle::run(self.api.clone())));
        let Scenario { shared, rescue, .. } = self.scenario;
        if shared {
            writers.extend(users::spawn(&self.api, &self.clients));
        }
        // These workloads do not confine their streams to the node that survives a rescue.
        if !rescue {
            writers.push(self.clients.spawn(protection::fail_over(self.api.clone())));
            writers.extend(shared.then(|| self.clients.spawn(names::run(self.api.clone()))));
        }
        self.clients_deadline = Some(host::now());
        self.inject_faults(self.scenario.chaos / 2)?;
        if rescue {
            self.lose_majority_and_rescue()?;
        }
        self.inject_faults(self.scenario.chaos / 2)?;
        self.api.history().is_quiet = true;
        self.heal();
        self.cut_link();
        self.complete("independence check", checks::regions_are_independent(self.api.clone()))?;
        self.heal();
        self.complete("last requests", async move {
            futures_util::future::join_all(writers).await;
            Ok(())
        })?;
        self.complete("convergence check", checks::converge(self.api.clone()))?;
        if shared {
            self.complete("concurrent declarations", names::race(self.api.clone()))?;
            self.complete("comparison of the keys", users::converge(self.api.clone()))?;
            self.cut_link();
        }
        for no in 1..=self.nodes.len() {
            self.crash(no, true, 100 * MS)?;
        }
        if shared {
            self.complete("keys during a partition", users::check_partitioned(self.api.clone()))?;
            self.complete("names during a partition", names::check_partitioned(self.api.clone()))?;
            self.heal();
            self.complete("revocation after a partition", users::converge(self.api.clone()))?;
            self.complete("removal of duplicates", names::converge(self.api.clone()))?;
        }
        self.complete("check after a power failure", checks::converge(self.api.clone()))?;
        if rescue {
            self.complete(
                "removal of quarantined shards",
                rescue::drop_quarantined(self.api.clone()),
            )?;
        } else {
            self.complete("failback", protection::fail_back(self.api.clone()))?;
        }
        if shared {
            self.complete("check of carried grants", users::check_grants(self.api.clone()))?;
        }
        Ok(())
    }

    /// Starts the nodes one at a time, so that their IDs follow their numbers.
    pub fn bootstrap(&mut self) -> Verdict {
        for no in 1..=self.nodes.len() {
            self.start(no);
            let ready = self.node(no).run.as_ref().expect("the node was started").ready.clone();
            self.run_until("bootstrap", || ready.get().is_some())?;
        }
        Ok(())
    }

    fn start(&mut self, no: NodeNo) {
        self.note(format_args!("n{no} starts"));
        self.net.power_on(no);
        self.node(no).start();
    }

    /// Kills a node, and starts it again after `downtime`. If `power` is set, unsynced data may be lost.
    pub fn crash(&mut self, no: NodeNo, power: bool, downtime: u64) -> Verdict {
        let node = &mut self.nodes[no - 1];
        let Some(run) = node.run.take() else { return Ok(()) };
        node.restart_at = Some(host::now() + downtime);
        if power {
            self.net.power_off(no);
        }
        self.net.close_listener(no);
        let checkpoint = run.store.as_ref().map(|_| node.disk.checkpoint());
        let is_interrupted = run.write_done_at.is_some() && self.rng.one_in(2);
        if let (Some(store), Some(checkpoint)) = (run.end(), checkpoint) {
            if is_interrupted {
                store.commit_waiting();
            }
            release(no, store)?;
            node.disk.crash(&checkpoint, power, &mut self.rng);
        }
        self.count(if power { "power failures" } else { "kills" });
        let how = if power { "loses power" } else { "is killed" };
        self.note(format_args!("n{no} {how} for {} ms", downtime / MS));
        Ok(())
    }

    /// Restarts a node whose process has ended, as a supervisor would.
    fn exited(&mut self, no: NodeNo, exit: Exit) -> Verdict {
        self.note(format_args!("n{no} exits: {exit:?}"));
        self.net.close_listener(no);
        let node = &mut self.nodes[no - 1];
        if !(exit == Exit::Done || (exit == Exit::Failed && node.is_damaged)) {
            return Err(violation("a node keeps running", format!("n{no} exited with {exit:?}")));
        }
        node.restart_at = Some(host::now() + 500 * MS);
        let store = node.run.take().and_then(|run| run.end());
        store.map_or(Ok(()), |store| release(no, store))
    }

    /// Stops all nodes.
    pub fn stop(&mut self) {
        for run in self.nodes.iter_mut().filter_map(|node| node.run.take()) {
            drop(run.end());
        }
    }

    /// Runs the simulation until a client task has finished, and returns the task's verdict.
    pub fn complete(&mut self, phase: &str, task: impl Future<Output = Verdict> + Send + 'static) -> Verdict {
        self.note(format_args!("phase: {phase}"));
        let task = self.clients.spawn(task);
        self.clients_deadline = Some(host::now());
        self.run_until(phase, || task.is_finished())?;
        let verdict = futures_util::FutureExt::now_or_never(task).expect("the task has finished");
        verdict.expect("the task does not panic")
    }

    pub fn run_until(&mut self, phase: &str, is_done: impl Fn() -> bool) -> Verdict {
        let end = host::now() + PHASE_TIMEOUT;
        while !is_done() {
            if host::now() > end {
                return Err(violation(checks::CONVERGENCE, format!("the phase {phase:?} timed out")));
            }
            self.run_for(20 * MS)?;
        }
        Ok(())
    }

    pub fn run_for(&mut self, duration: u64) -> Verdict {
        let end = host::now() + duration;
        while host::now() < end {
            let timers = self.nodes.iter().filter_map(next_at);
            let timers = timers.chain(self.clients_deadline).chain(self.net.next_at());
            host::set_now(timers.fold(end, u64::min).max(host::now()));
            self.step()?;
        }
        Ok(())
    }

    /// Runs everything that is ready at the current time, in random order.
    fn step(&mut self) -> Verdict {
        let now = host::now();
        self.net.advance(now);
        let due = self
            .nodes
            .iter()
            .filter(|node| next_at(node).is_some_and(|at| at <= now));
        let mut ready: BTreeSet<NodeNo> = due.map(|node| node.no).collect();
        ready.extend(self.clients_deadline.filter(|at| *at <= now).map(|_| CLIENT_HOST));
        ready.extend(self.net.take_ready());
        while !ready.is_empty() {
            let mut order: Vec<NodeNo> = ready.into_iter().collect();
            self.rng.shuffle(&mut order);
            for no in order {
                if no == CLIENT_HOST {
                    host::set_wall_offset_ms(0);
                    sockets::run_as(&self.net, no);
                    self.clients_deadline = self.clients.block_on(UntilIdle);
                } else {
                    self.slice(no)?;
                }
            }
            ready = self.net.take_ready();
        }
        self.api.history().violation.take().map_or(Ok(()), Err)
    }

    /// Completes a node's disk operations that are due, and runs the node until it is idle.
    fn slice(&mut self, no: NodeNo) -> Verdict {
        let now = host::now();
        if self.node(no).restart_at.is_some_and(|at| at <= now) {
            self.start(no);
        }
        let node = &mut self.nodes[no - 1];
        let Some(run) = node.run.as_mut() else { return Ok(()) };
        if run.paused_until > now {
            // Handle the network events when the pause ends.
            run.deadline = Some(now);
            return Ok(());
        }
        host::set_wall_offset_ms(node.wall_offset_ms);
        sockets::run_as(&self.net, no);
        let is_flush_due = run.flush_at <= now;
        if is_flush_due {
            run.flush_at = now + self.rng.range(2_000, 15_000) * MS;
        }
        if let Some(store) = &run.store {
            let _entered = run.runtime.enter();
            if run.write_done_at.take_if(|at| *at <= now).is_some() {
                node.disk.commit(store);
            }
            // A failed flush poisons the store, which stops the node.
            if is_flush_due && store.state().flush().is_ok() {
                store.update_parity();
            }
        }
        run.deadline = run.runtime.block_on(UntilIdle);
        if run.has_opened_store() {
            node.disk.opened();
        }
        if run.write_done_at.is_none() && run.store.as_ref().is_some_and(|store| store.has_waiting()) {
            let micros_max = if self.rng.one_in(30) { 30_000 } else { 500 };
            run.write_done_at = Some(now + self.rng.range(50, micros_max) * 1_000);
        }
        run.exit().map_or(Ok(()), |exit| self.exited(no, exit))
    }
}

fn release(no: NodeNo, store: Arc<mainstem::storage::Store>) -> Verdict {
    let released = Arc::into_inner(store).map(drop);
    released.ok_or_else(|| violation("a stopped node releases its store", format!("n{no}")))
}

fn next_at(node: &Node) -> Option<u64> {
    node.run.as_ref().map(|run| run.next_at()).or(node.restart_at)
}
