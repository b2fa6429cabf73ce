//! Runs one simulation from a seed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use super::host;
use super::invariants::{Verdict, Violation, broken};
use super::load::all_idle;
use super::net::MS;
use super::rush::ROUNDS;
use super::world::{Due, Planted, Scene, World};

/// The result of a simulation.
pub struct Ended {
    pub trace: String,
    /// The violated invariant, if any.
    pub broken: Option<String>,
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
    /// Number of message removals that needed another entry.
    pub continued: u64,
}

/// Environment variables that pass the scenario and the result path to the child process.
const SCENE: &str = "MAINSTEM_SIMULATION_SCENE";
const OUTCOME: &str = "MAINSTEM_SIMULATION_OUTCOME";

/// Returns a new scratch directory, in memory if possible to avoid wearing the disk.
fn place() -> PathBuf {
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
const SETTLE: u64 = 120_000 * MS;

/// Runs a simulation in a fresh process, so that no random state or global counter carries over.
pub fn simulate(seed: u64, scene: &'static str) -> Ended {
    let again = format!("rerun with: SEED={seed} cargo test --workspace --test simulation");
    let dir = place();
    std::fs::create_dir_all(&dir).expect("a folder can be made");
    let outcome = dir.join("outcome");
    let child = Command::new(std::env::current_exe().expect("this program has a path"))
        .args(["--exact", "the_child_process", "--nocapture"])
        .env(SCENE, format!("{scene} {seed}"))
        .env(OUTCOME, &outcome)
        .stdout(Stdio::null())
        .status()
        .expect("this program can be run");
    let text = std::fs::read_to_string(&outcome);
    // Cleanup is best effort.
    let _ = std::fs::remove_dir_all(&dir);
    let text = text.unwrap_or_else(|_| panic!("the simulation {scene} with seed {seed} exited with {child}; {again}"));
    parse(&text).unwrap_or_else(|| panic!("the simulation {scene} with seed {seed} wrote an invalid result; {again}"))
}

/// Parses a result file: one line of statistics, one line with the violation if any, then the trace.
fn parse(text: &str) -> Option<Ended> {
    let (figures, rest) = text.split_once('\n')?;
    let (broken, trace) = rest.split_once('\n')?;
    let mut figures = figures.split(' ').map(|n| n.parse::<u64>().ok());
    Some(Ended {
        acked: figures.next()??,
        seconds: figures.next()??,
        delivered: figures.next()??,
        adoptions: figures.next()??,
        snapshots: figures.next()??,
        continued: figures.next()??,
        broken: (!broken.is_empty()).then(|| broken.to_owned()),
        trace: trace.to_owned(),
    })
}

/// Runs the simulation if this is a child process, and does nothing otherwise.
pub fn child(scene: impl Fn(&str) -> Scene) {
    let (Ok(what), Some(outcome)) = (std::env::var(SCENE), std::env::var_os(OUTCOME)) else {
        return;
    };
    let (name, seed) = what.split_once(' ').expect("a scenario and a seed");
    let (scene, seed) = (scene(name), seed.parse().expect("a seed is a number"));
    let outcome = PathBuf::from(outcome);
    let dir = outcome.parent().expect("the result path has a parent").to_owned();
    // Use a new thread, because this one may already have seeded its random state.
    let thread = std::thread::Builder::new().name("simulation".into()).spawn(move || {
        host::enter(seed);
        run(seed, scene, &dir)
    });
    let ended = thread
        .expect("a thread can be started")
        .join()
        .expect("the simulation does not panic");
    let figures = format!(
        "{} {} {} {} {} {}",
        ended.acked, ended.seconds, ended.delivered, ended.adoptions, ended.snapshots, ended.continued
    );
    let broken = ended.broken.unwrap_or_default().replace('\n', " ");
    std::fs::write(outcome, format!("{figures}\n{broken}\n{}", ended.trace)).expect("the outcome can be written");
}

fn run(seed: u64, scene: Scene, dir: &Path) -> Ended {
    let mut world = World::new(seed, scene, dir);
    world.trace.loud = std::env::var_os("LOUD").is_some();
    world.trace.deep = std::env::var_os("DEEP").is_some();
    if world.trace.deep {
        world.net.tell();
    }
    let verdict = story(&mut world);
    if let Err(violation) = &verdict {
        world.note(format_args!("BROKEN {violation}"));
    }
    let ((delivered, bytes), slices) = (world.net.delivered(), world.slices);
    world.note(format_args!("{delivered} segments, {bytes} bytes, {slices} slices"));
    let ended = Ended {
        trace: world.trace.text().to_owned(),
        broken: verdict.err().map(|violation| violation.to_string()),
        acked: world.invariants.acked_stays.count() as u64,
        seconds: world.now / (1_000 * MS),
        delivered,
        adoptions: world.catalog.adoptions,
        snapshots: world.snapshots,
        continued: world.trims.continued,
    };
    for node in &mut world.nodes {
        if let Some(run) = node.run.take() {
            drop(run.end());
        }
    }
    ended
}

fn story(world: &mut World) -> Verdict {
    if let Some(Planted::SkippedSync | Planted::UnsyncedVotes) = world.scene.planted {
        host::skip_one_sync_in(3);
    }
    if world.scene.planted == Some(Planted::TrustedSync) {
        host::store_nothing_again();
    }
    if world.scene.whole {
        world.found()?;
        world.at(world.now, Due::Order);
    } else {
        for no in 1..=world.scene.nodes {
            world.start(no)?;
        }
    }
    for (group, _) in world.scene.groups.clone() {
        world.at(0, Due::Make(group));
    }
    for at in 0..world.clients.len() {
        world.at(50 * MS, Due::Client(at));
    }
    world.run_until(world.now + 1_000 * MS)?;
    if world.scene.planted == Some(Planted::LearnersCount) {
        world.plant_voters()?;
    }
    world.run_until(world.now + 1_000 * MS)?;
    world.at(world.now, Due::Fault);
    if world.scene.changes {
        world.at(world.now, Due::Change);
    }
    if world.scene.moves {
        world.at(world.now, Due::Move);
    }
    if world.scene.trims {
        world.at(world.now, Due::Trim);
    }
    if world.scene.consumers {
        world.at(world.now, Due::Consume);
    }
    let end = world.now + u64::try_from(world.scene.chaos.as_nanos()).unwrap_or(u64::MAX);
    while world.now < end {
        world.run_until(world.now + 1_000 * MS)?;
        world.compare_logs()?;
    }
    settle(world)?;
    let rushes = if world.scene.rushes { ROUNDS } else { 0 };
    for _ in 0..rushes {
        world.gather()?;
        settle(world)?;
        world.rush()?;
        settle(world)?;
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
    world.calm()?;
    let begun = world.now;
    let mut was_restarted = false;
    while !(all_idle(&world.clients) && world.all_consumed() && world.is_settled() && world.rests()?) {
        if world.now - begun > SETTLE {
            return Err(unsettled(world));
        }
        if !was_restarted && world.now - begun > SETTLE / 4 {
            was_restarted = true;
            world.restart_ended()?;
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
    if world.scene.whole {
        what.extend(world.unrest());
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
    broken(
        "the cluster converges",
        format!(
            "{waiting} clients wait; {:?}; {}",
            world.catalog.moving,
            what.join("; ")
        ),
    )
}
