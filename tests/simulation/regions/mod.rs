//! Two linked regions with the real broker, service and gateway.
//!
//! Publishers, workers and an operator use the public gRPC API over the simulated network, while nodes crash, links
//! fail and clocks jump. The invariants are checked against the history that these clients record.

mod api;
mod checks;
mod clients;
mod faults;
mod history;
mod node;
mod operator;
mod planted;
mod rescue;
mod world;

use std::path::Path;
use std::time::Duration;

use self::planted::Planted;
use self::world::World;
use crate::env::host;
use crate::env::net::MS;
use crate::run::Outcome;
use crate::{assert_caught, run_seeds, seeds};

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
    planted: Option<Planted>,
}

impl Scenario {
    /// Returns the scenario with this name, if it is a scenario with two regions.
    pub fn named(name: &str) -> Option<Self> {
        let planned = Self {
            nodes: [1, 1],
            chaos: Duration::from_secs(20),
            forced: false,
            rescue: false,
            planted: None,
        };
        let forced = Self {
            forced: true,
            ..planned
        };
        let replicated = |scenario| Self {
            nodes: [3, 3],
            ..scenario
        };
        if let Some(bug) = Planted::named(name) {
            return Some(Self {
                planted: Some(bug),
                forced: bug.needs_forced_promotions(),
                ..planned
            });
        }
        Some(match name {
            "rescued_region" => Self {
                nodes: [3, 1],
                rescue: true,
                ..forced
            },
            "planned_promotions" => planned,
            "forced_promotions" => forced,
            "replicated_planned" => replicated(planned),
            "replicated_forced" => replicated(forced),
            _ => return None,
        })
    }
}

/// Runs one simulation on the current thread.
pub fn run(seed: u64, scenario: Scenario, dir: &Path) -> Outcome {
    let mut world = World::new(seed, scenario, dir);
    let verdict = world.run();
    world.stop();
    let mut history = world.api.history();
    if let Err(violation) = &verdict {
        history.note(format_args!("BROKEN {violation}"));
    }
    Outcome {
        trace: history.trace.text().to_owned(),
        violation: verdict.err().map(|violation| violation.to_string()),
        acked: history
            .messages
            .values()
            .filter(|message| message.ack.is_some())
            .count() as u64,
        seconds: host::now() / (1_000 * MS),
        delivered: world.net.delivered().0,
        promotions: history.promotions,
        ..Outcome::default()
    }
}

fn assert_passes(scenario: &'static str, seeds: &[u64]) {
    let begun = std::time::Instant::now();
    let [acked, seconds, .., promotions] = run_seeds(scenario, seeds);
    assert!(acked > 0, "{scenario}: nothing was acknowledged");
    assert!(promotions > 0 || seeds.len() == 1, "{scenario}: no mirror was promoted");
    println!(
        "{scenario}: {} seeds in {:.1} s; {seconds} simulated seconds, {acked} messages acknowledged, {promotions} \
         promotions",
        seeds.len(),
        begun.elapsed().as_secs_f64()
    );
}

#[test]
fn planned_promotions() {
    assert_passes("planned_promotions", &seeds(10));
}

#[test]
fn forced_promotions() {
    assert_passes("forced_promotions", &seeds(10));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn replicated_planned() {
    assert_passes("replicated_planned", &seeds(4));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn replicated_forced() {
    assert_passes("replicated_forced", &seeds(4));
}

#[test]
fn rescued_region() {
    assert_passes("rescued_region", &seeds(4));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn grant_without_messages_is_caught() {
    assert_caught("GrantWithoutMessages", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn grant_without_acks_is_caught() {
    assert_caught("GrantWithoutAcks", Some(history::NO_REDELIVERY));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn feed_without_deletions_is_caught() {
    assert_caught("LostDeletions", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn early_trim_is_caught() {
    assert_caught("EarlyTrim", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn feed_without_consumers_is_caught() {
    assert_caught("LostConsumers", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn checkpoint_without_pending_messages_is_caught() {
    assert_caught("LostPending", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn missing_fence_is_caught() {
    assert_caught("NoFencing", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn ignored_divergence_is_caught() {
    assert_caught("IgnoredDivergence", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn trusted_clock_is_caught() {
    assert_caught("TrustedClock", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow in a debug build; run by make torture")]
fn skipped_fsync_is_caught() {
    assert_caught("SkippedSync", None);
}
