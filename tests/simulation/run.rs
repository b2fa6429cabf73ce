//! Runs one simulation from a seed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use super::invariants::{Verdict, Violation, violation};
use super::world::{Event, Planted, Scenario, World};
use crate::env::host;
use crate::env::net::MS;
use crate::workload::admin_burst::ROUNDS;
use crate::workload::clients::all_idle;

/// The server's allocator, which is faster than that of libc.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The result of a simulation.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Outcome {
    pub trace: String,
    /// The violated invariant, if any.
    pub violation: Option<String>,
    /// Number of acknowledged messages.
    pub acked: u64,
    /// Simulated seconds.
    pub seconds: u64,
    /// Number of delivered network segments.
    pub delivered: u64,
    /// Number of shard moves.
    pub adoptions: u64,
    /// Number of installed snapshots.
    pub snapshots: u64,
    /// Number of applied bundles, summed over the replicas.
    pub bundles: u64,
    /// Number of message removals that needed another entry.
    pub continued: u64,
    /// Number of events of each kind.
    pub counts: BTreeMap<String, u64>,
}

/// Environment variables that pass the scenario and the result path to the child process.
const SCENARIO: &str = "MAINSTEM_SIMULATION_SCENARIO";
const OUTCOME: &str = "MAINSTEM_SIMULATION_OUTCOME";

/// Returns a new scratch directory, in memory if possible to avoid wearing the disk.
fn scratch_dir() -> PathBuf {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let memory = Path::new("/dev/shm");
    let base = if memory.is_dir() {
        memory.to_owned()
    } else {
        std::env::temp_dir()
    };
    let n = NEXT.fetch_add(1, Ordering::Relaxed);
    base.join(format!("mainstem-test-simulation-{:010}-{n:06}", std::process::id()))
}

/// Simulated time within which the cluster must converge after the faults stop.
const SETTLE_TIMEOUT: u64 = 120_000 * MS;

/// Runs a simulation in a fresh process, so that no random state or global counter carries over.
pub fn simulate(seed: u64, scenario: &'static str) -> Outcome {
    let again = format!("rerun with: SEED={seed} cargo test --workspace --test simulation");
    let dir = scratch_dir();
    std::fs::create_dir_all(&dir).expect("a folder can be made");
    let outcome = dir.join("outcome");
    let child = Command::new(std::env::current_exe().expect("this program has a path"))
        .args(["--exact", "the_child_process", "--nocapture"])
        .env(SCENARIO, format!("{scenario} {seed}"))
        .env(OUTCOME, &outcome)
        .envs(mainstem_harness::bucket::environment(
            crate::regions::tiering::store_address(),
        ))
        .stdout(Stdio::null())
        .status()
        .expect("this program can be run");
    let text = std::fs::read_to_string(&outcome);
    // Cleanup is best effort.
    let _ = std::fs::remove_dir_all(&dir);
    let text =
        text.unwrap_or_else(|_| panic!("the simulation {scenario} with seed {seed} exited with {child}; {again}"));
    serde_json::from_str(&text)
        .unwrap_or_else(|_| panic!("the simulation {scenario} with seed {seed} wrote an invalid result; {again}"))
}

/// Runs the simulation if this is a child process, and does nothing otherwise.
pub fn child(scenario: fn(&str) -> Scenario) {
    let (Ok(what), Some(outcome)) = (std::env::var(SCENARIO), std::env::var_os(OUTCOME)) else {
        return;
    };
    let (name, seed) = what.split_once(' ').expect("a scenario and a seed");
    let seed = seed.parse().expect("a seed is a number");
    let name = name.to_owned();
    let outcome = PathBuf::from(outcome);
    let dir = outcome.parent().expect("the result path has a parent").to_owned();
    // The exporter calibrates its clock, which never ends in simulated time. Recording metrics would only cost time.
    let _ = metrics::set_global_recorder(metrics::NoopRecorder);
    mainstem::frontend::http::Recorder::install();
    // Use a new thread, because this one may already have seeded its random state.
    let thread = std::thread::Builder::new().name("simulation".into()).spawn(move || {
        host::enter(seed);
        crate::trace::print_server_logs();
        match crate::regions::Scenario::named(&name) {
            Some(scenario) => crate::regions::run(seed, scenario, &dir),
            None => run(seed, scenario(&name), &dir),
        }
    });
    let ended = thread
        .expect("a thread can be started")
        .join()
        .expect("the simulation does not panic");
    std::fs::write(outcome, serde_json::to_vec(&ended).unwrap()).expect("the outcome can be written");
}

fn run(seed: u64, scenario: Scenario, dir: &Path) -> Outcome {
    let mut world = World::new(seed, scenario, dir);
    world.trace.loud = std::env::var_os("LOUD").is_some();
    world.trace.deep = std::env::var_os("DEEP").is_some();
    if world.trace.deep {
        world.net.enable_trace();
    }
    let verdict = run_phases(&mut world);
    if let Err(violation) = &verdict {
        world.note(format_args!("BROKEN {violation}"));
    }
    let ((delivered, bytes), slices) = (world.net.delivered(), world.slices);
    world.note(format_args!("{delivered} segments, {bytes} bytes, {slices} slices"));
    let ended = Outcome {
        trace: world.trace.text().to_owned(),
        violation: verdict.err().map(|violation| violation.to_string()),
        acked: world.invariants.durability.count() as u64,
        seconds: world.now / (1_000 * MS),
        delivered,
        adoptions: world.catalog.adoptions,
        snapshots: world.snapshots,
        bundles: world.bundles,
        continued: world.trims.continued,
        counts: (world.cluster.reached.iter())
            .map(|&event| (event.to_owned(), 1))
            .collect(),
    };
    for node in &mut world.nodes {
        if let Some(run) = node.run.take() {
            drop(run.end());
        }
    }
    ended
}

fn run_phases(world: &mut World) -> Verdict {
    if let Some(Planted::SkippedSync | Planted::UnsyncedVotes) = world.scenario.planted {
        host::skip_one_sync_in(3);
    }
    if world.scenario.planted == Some(Planted::TrustedSync) {
        host::ignore_rewrites();
    }
    if world.scenario.control_plane {
        world.bootstrap()?;
        world.at(world.now, Event::Admin);
    } else {
        for no in 1..=world.scenario.nodes {
            world.start(no)?;
        }
    }
    for (group, _) in world.scenario.groups.clone() {
        world.at(0, Event::CreateShard(group));
    }
    for at in 0..world.clients.len() {
        world.at(50 * MS, Event::Client(at));
    }
    world.run_until(world.now + 1_000 * MS)?;
    if world.scenario.planted == Some(Planted::LearnersCount) {
        world.plant_voters()?;
    }
    world.run_until(world.now + 1_000 * MS)?;
    world.at(world.now, Event::Fault);
    if world.scenario.changes {
        world.at(world.now, Event::Change);
    }
    if world.scenario.moves {
        world.at(world.now, Event::Move);
    }
    if world.scenario.trims {
        world.at(world.now, Event::Trim);
    }
    if world.scenario.consumers {
        world.at(world.now, Event::Consume);
    }
    let end = world.now + u64::try_from(world.scenario.chaos.as_nanos()).unwrap_or(u64::MAX);
    while world.now < end {
        world.run_until(world.now + 1_000 * MS)?;
        world.compare_logs()?;
    }
    settle(world)?;
    let bursts = if world.scenario.admin_bursts { ROUNDS } else { 0 };
    for _ in 0..bursts {
        world.prepare_burst()?;
        settle(world)?;
        world.run_burst()?;
        settle(world)?;
    }
    if world.scenario.loses_empty_group {
        world.lose_empty_group()?;
    }
    world.note(format_args!("final power failure on all nodes"));
    for no in 1..=world.nodes.len() {
        world.crash(no, true)?;
    }
    world.run_until(world.now + 100 * MS)?;
    settle(world)
}

/// Heals all faults, waits until the cluster is idle, and checks the final state.
fn settle(world: &mut World) -> Verdict {
    world.heal()?;
    let begun = world.now;
    let mut was_restarted = false;
    while !(all_idle(&world.clients) && world.all_consumed() && world.is_settled() && world.stays_converged()?) {
        if world.now - begun > SETTLE_TIMEOUT {
            return Err(unsettled(world));
        }
        if !was_restarted && world.now - begun > SETTLE_TIMEOUT / 4 {
            was_restarted = true;
            world.restart_failed()?;
        }
        world.run_until(world.now + 200 * MS)?;
    }
    let took = (world.now - begun) / MS;
    world.note(format_args!("settled after {took} ms"));
    world.compare_logs()?;
    world.compare_states()
}

fn unsettled(world: &World) -> Violation {
    let mut what = Vec::new();
    if world.scenario.control_plane {
        what.extend(world.pending_work());
        let meta = world.cluster.catalog.cluster().and_then(|cluster| cluster.meta);
        what.push(format!("the catalog requests {meta:?}"));
    }
    for group in world.groups() {
        for node in &world.nodes {
            what.push(match node.group(group) {
                Some(found) => format!("node {}: {:?} {:?}", node.no, found.status(), found.members()),
                None => format!("node {}: nothing of {group}", node.no),
            });
        }
    }
    let waiting = world.clients.iter().filter(|c| !c.is_idle()).count();
    violation(
        "the cluster converges",
        format!(
            "{waiting} clients wait; {:?}; {}",
            world.catalog.moving,
            what.join("; ")
        ),
    )
}
