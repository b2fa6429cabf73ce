//! Simulates one stream replicated across three clusters, each with its own catalog, shards and failover state
//! machine.
//!
//! Messages between the clusters are delayed, duplicated, reordered or lost. Under planned and forced promotions, no
//! acknowledged message may be lost, and copies that count as equal must be equal. The design is in
//! `docs/internals/design.md`, and `invariants` lists the checks.
//!
//! `SEED=s` runs one schedule and prints its steps. `SEEDS=n` makes each test search `n` schedules, from `SEED` on if that is set.

mod cluster;
mod driver;
mod healing;
mod injected_bugs;
mod invariants;
mod messages;
mod schedule;
mod takeover;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;

use injected_bugs::Planted;
use schedule::Promotions;
use world::World;

/// Number of schedules in each of the five searches.
const SEEDS: u64 = 2_000;

/// The number of times that each event has occurred.
type EventCounts = BTreeMap<&'static str, u64>;

fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

fn usual_seeds() -> u64 {
    crate::support::seeds(SEEDS as u32).end
}

/// Returns the seeds of search number `part`.
fn seeds(part: u64) -> Range<u64> {
    let first = number_in("SEED");
    let count = number_in("SEEDS").unwrap_or(if first.is_some() { 1 } else { usual_seeds() });
    let first = first.unwrap_or(1) + if count > 1 { part * count } else { 0 };
    first..first + count
}

/// Runs one schedule. The error describes the violated invariant.
fn run(seed: u64, promotions: Promotions, planted: Option<Planted>, is_traced: bool) -> Result<EventCounts, String> {
    let ran = std::panic::catch_unwind(|| {
        let mut world = World::new(seed, promotions, planted, is_traced);
        for _ in 0..world.schedule.steps {
            world.step();
        }
        world.check_all();
        world.heal();
        world.seen
    });
    ran.map_err(|panic| match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(panic) => panic.downcast_ref::<&str>().copied().unwrap_or_default().to_owned(),
    })
}

fn search(promotions: Promotions, part: u64) {
    let seeds = seeds(part);
    let count = seeds.end - seeds.start;
    let (mut seen, mut failed) = (EventCounts::new(), Vec::new());
    for seed in seeds {
        match run(seed, promotions, None, count == 1) {
            Ok(ran) => ran
                .into_iter()
                .for_each(|(what, times)| *seen.entry(what).or_default() += times),
            Err(why) => failed.push(format!("SEED={seed}: {why}")),
        }
    }
    println!("{count} schedules, {promotions:?}: {seen:?}");
    assert!(
        failed.is_empty(),
        "{} schedules fail:\n{}",
        failed.len(),
        failed.join("\n")
    );
    // Other seeds can miss the rarest event, which occurs in about one of a hundred schedules.
    if count < usual_seeds() || number_in("SEED").is_some() {
        return;
    }
    let by_force: &[_] = match promotions {
        Promotions::ByAgreement => &[],
        Promotions::AlsoByForce => &[
            "forced",
            "fenced",
            "rejoined",
            "set aside",
            "taken from aside",
            "other history",
        ],
    };
    let always = [
        "mirrored",
        "granted",
        "handed over",
        "reopened",
        "cancelled",
        "restarted",
        "removed",
        "jumped",
        "batch of another cluster sent again",
        "id of another cluster sent again",
    ];
    for what in always.iter().chain(by_force) {
        assert!(seen.contains_key(what), "no schedule reached this event: {what}");
    }
}

#[test]
fn planned_failover_keeps_a_single_writer_1() {
    search(Promotions::ByAgreement, 0);
}

#[test]
fn planned_failover_keeps_a_single_writer_2() {
    search(Promotions::ByAgreement, 1);
}

#[test]
fn forced_failover_loses_no_messages_1() {
    search(Promotions::AlsoByForce, 0);
}

#[test]
fn forced_failover_loses_no_messages_2() {
    search(Promotions::AlsoByForce, 1);
}

#[test]
fn forced_failover_loses_no_messages_3() {
    search(Promotions::AlsoByForce, 2);
}
