//! Whole nodes, started as in production: two linked regions, or one cluster with the client libraries.
//!
//! Publishers, workers and an operator use the public gRPC API over the simulated network, while nodes crash, links
//! fail and clocks jump. The invariants are checked against the history that these clients record.

mod api;
mod changing_consumers;
mod checks;
mod clients;
mod containment;
mod damage;
mod faults;
mod history;
mod kafka;
mod lifecycle;
mod mirrored;
mod names;
mod new_consumers;
mod node;
mod operator;
mod protection;
mod recovery;
mod rescue;
mod retention;
mod sessions;
mod shutdown;
pub mod tiering;
mod users;
mod world;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use self::world::World;
use crate::env::host;
use crate::env::net::MS;
use crate::run::{Outcome, simulate};
use crate::{for_each_seed, seeds};

/// The scenario of each seed, starting with seed 1 and repeating. The first five differ. Scenarios with more nodes are
/// rarer, because their seeds cost up to four times as much.
const ROTATION: [&str; 10] = [
    "planned_promotions",
    "forced_promotions",
    "rescued_region",
    "replicated_planned",
    "replicated_forced",
    "forced_promotions",
    "planned_promotions",
    "forced_promotions",
    "rescued_region",
    "forced_promotions",
];
/// CPU time after which a seed counts as stuck.
const CPU_SECONDS_MAX: u64 = if cfg!(debug_assertions) { 600 } else { 60 };

/// The configuration of a simulation of two regions.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Number of nodes in each region.
    nodes: [usize; 2],
    /// Duration of the fault injection phase.
    chaos: Duration,
    /// Enables forced promotions and rejoins.
    forced: bool,
    /// Loses a majority of `eu` halfway through the faults, and rescues its catalog.
    rescue: bool,
    /// The link shares names and users. The seed decides this.
    shared: bool,
    /// The nodes have a Kafka listener.
    kafka: bool,
    /// Injects the faults of a scenario with one cluster.
    session_faults: fn(&mut World, &sessions::Clients) -> crate::invariants::Verdict,
    /// A planted bug: the damaged files have no parity.
    loses_parity: bool,
    /// A planted bug: after a slow ack, the publisher resends the message in a new session.
    forgets_producer: bool,
    /// A planted bug: the acks of mirrored streams do not wait for the standby.
    skips_standby: bool,
    /// A planted bug: with each unused segment, the sweep also deletes the next one.
    sweeps_too_far: bool,
    /// A planted bug: a rewrite deletes the objects that it replaces before its own is stored.
    deletes_before_rewrite: bool,
    phases: fn(&mut World) -> crate::invariants::Verdict,
}

impl Scenario {
    /// Returns the scenario with this name, if it is a scenario with whole nodes.
    pub fn named(name: &str) -> Option<Self> {
        let (nodes, forced, rescue) = match name {
            "planned_promotions" => ([1, 1], false, false),
            "mirrored" | "skipped_standby" | "forced_promotions" => ([1, 1], true, false),
            "rescued_region" => ([3, 1], true, true),
            "replicated_planned" => ([1, 3], false, false),
            "replicated_mirrored" | "replicated_forced" => ([3, 3], true, false),
            "lost_majority" => ([5, 0], false, false),
            "client_sessions"
            | "damaged_files"
            | "lost_parity"
            | "forgotten_producer"
            | "stalled_shutdown"
            | "damaged_log"
            | "damaged_log_without_parity"
            | "kafka_clients"
            | "tiering"
            | "excessive_sweep"
            | "early_deletion"
            | "lost_batch" => ([3, 0], false, false),
            _ => return None,
        };
        Some(Self {
            nodes,
            chaos: Duration::from_secs(20),
            forced,
            rescue,
            shared: false,
            kafka: name == "kafka_clients",
            session_faults: match name {
                "damaged_files" | "lost_parity" => |world, _| world.damage_every_node(),
                "damaged_log" | "damaged_log_without_parity" => World::damage_applied_entries,
                "lost_batch" => World::lose_batch,
                "kafka_clients" => World::use_kafka_with_faults,
                "tiering" | "excessive_sweep" | "early_deletion" => World::offload_with_faults,
                _ => |world, _| world.inject_faults(world.scenario.chaos),
            },
            loses_parity: ["lost_parity", "damaged_log_without_parity"].contains(&name),
            forgets_producer: name == "forgotten_producer",
            skips_standby: name == "skipped_standby",
            sweeps_too_far: name == "excessive_sweep",
            deletes_before_rewrite: name == "early_deletion",
            phases: match name {
                "mirrored" | "replicated_mirrored" | "skipped_standby" => World::run_mirrored,
                "lost_majority" => World::run_recovery,
                "stalled_shutdown" => World::run_stalled_shutdown,
                _ if nodes[1] == 0 => World::run_sessions,
                _ => World::run,
            },
        })
    }
}

/// Runs one simulation on the current thread.
pub fn run(seed: u64, scenario: Scenario, dir: &Path) -> Outcome {
    host::limit_cpu_time(CPU_SECONDS_MAX);
    // The period is coprime with that of the rotation, so every scenario runs with both kinds of link.
    let has_link = scenario.nodes[1] > 0;
    let shared = has_link && seed % 7 < 3;
    let mut world = World::new(seed, Scenario { shared, ..scenario }, dir);
    let verdict = (scenario.phases)(&mut world);
    world.stop();
    let mut history = world.api.history();
    if let Err(violation) = &verdict {
        history.note(format_args!("BROKEN {violation}"));
    }
    let acked = history.messages.values().filter(|message| message.acked_at.is_some());
    let acked = acked.count() as u64;
    history.count("acknowledged messages", acked);
    history.count("simulated seconds", host::now() / (1_000 * MS));
    Outcome {
        trace: history.trace.text().to_owned(),
        violation: verdict.err().map(|violation| violation.to_string()),
        counts: (history.counts.iter())
            .map(|(event, n)| ((*event).to_owned(), *n))
            .collect(),
        ..Outcome::default()
    }
}

/// Runs each seed in its scenario of the rotation, or in `SCENARIO` if that is set. Continues after a violation.
#[test]
fn all_scenarios() {
    let (seeds, started) = (seeds(50), Instant::now());
    let only = std::env::var("SCENARIO").ok().map(|name| {
        let known = ROTATION.into_iter().find(|known| *known == name);
        known.expect("SCENARIO names a scenario with two regions")
    });
    let (totals, failed) = (Mutex::new(BTreeMap::<String, u64>::new()), Mutex::new(Vec::new()));
    for_each_seed(&seeds, |seed| {
        let scenario = only.unwrap_or(ROTATION[(seed as usize + ROTATION.len() - 1) % ROTATION.len()]);
        let mut outcome = std::panic::catch_unwind(|| simulate(seed, scenario)).unwrap_or_else(|_| Outcome {
            violation: Some("the simulation panicked or exceeded its CPU time".to_owned()),
            ..Outcome::default()
        });
        if let Some(violation) = outcome.violation {
            let profile = if cfg!(debug_assertions) { "" } else { " --release" };
            println!(
                "FAILED seed {seed}: {}; rerun with: SEED={seed} SCENARIO={scenario} LOUD=1 cargo test{profile} \
                 --workspace --test simulation all_scenarios",
                violation.replace('\n', " ")
            );
            failed.lock().push(seed);
        }
        outcome.counts.insert(format!("seeds of {scenario}"), 1);
        for (event, n) in outcome.counts {
            *totals.lock().entry(event).or_default() += n;
        }
    });
    let (totals, failed) = (totals.into_inner(), failed.into_inner());
    println!(
        "{} seeds in {:.0?}, {} failed",
        seeds.len(),
        started.elapsed(),
        failed.len()
    );
    totals.iter().for_each(|(event, n)| println!("{n:>10} {event}"));
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    // One seed may be uneventful, but a run of every scenario must exercise their purposes.
    if only.is_none() && seeds.len() >= 5 {
        for event in [
            "deliveries",
            "planned promotions",
            "forced promotions",
            "rescues",
            "streams created",
            "concurrent declarations",
            "revocations",
            "region failbacks",
        ] {
            assert!(totals.contains_key(event), "there were no {event}");
        }
    }
}

#[test]
fn mirrored() {
    crate::run_seeds("mirrored", &seeds(20));
}

#[test]
fn replicated_mirrored() {
    crate::run_seeds("replicated_mirrored", &seeds(5));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn ack_without_standby_is_caught() {
    crate::assert_caught("skipped_standby", Some(mirrored::NO_LOSS));
}

#[test]
fn kafka_clients() {
    crate::run_seeds("kafka_clients", &seeds(10));
}

#[test]
fn lost_majority() {
    crate::run_seeds("lost_majority", &seeds(10));
}

#[test]
fn tiering() {
    crate::run_seeds("tiering", &seeds(10));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn deletion_of_a_needed_object_is_caught() {
    crate::assert_caught("excessive_sweep", Some(tiering::INTACT));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn deletion_before_a_rewrite_is_caught() {
    crate::assert_caught("early_deletion", Some(tiering::INTACT));
}
