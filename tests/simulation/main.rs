//! Deterministic simulation tests.
//!
//! A whole cluster runs in one process on simulated time, network and disk. The store, the replicas, the transport and,
//! in some scenarios, the control plane are the real code. See `docs/internals/testing.md`.
//!
//! `make test` runs a few seeds and `make torture` runs many. Rerun one seed with
//! `SEED=n cargo test --workspace --test simulation`. `LOUD=1` prints the trace as it is produced, and `DIGESTS=1`
//! prints a digest of each trace for comparison between runs.
#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

mod ask;
mod changes;
mod consumers;
mod disk;
mod ends;
mod faults;
mod host;
mod invariants;
mod load;
mod moves;
mod net;
mod node;
mod observe;
mod orders;
mod plane;
mod planted;
mod rng;
mod run;
mod rush;
mod trace;
mod trims;
mod whole;
mod world;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use invariants::{alike, catalog, consumed, one_leader};
use mainstem::model::GroupId;
use mainstem::raft::LogRetention;
use parking_lot::Mutex;
use run::simulate;
use world::{Planted, Scene};

/// Returns the scenario with this name.
fn scene(name: &str) -> Scene {
    // Three replicas of one group.
    let one_group = Scene {
        nodes: 3,
        groups: vec![(GroupId::new(7), vec![1, 2, 3])],
        keep: LogRetention::default(),
        chaos: Duration::from_secs(15),
        planted: None,
        changes: false,
        moves: false,
        trims: false,
        consumers: false,
        failed_syncs: false,
        whole: false,
        rushes: false,
        ends: false,
    };
    let short = LogRetention::with_bytes(1);
    let planted = |planted| Scene {
        planted: Some(planted),
        ..one_group.clone()
    };
    match name {
        "one_group" => one_group,
        "failed_syncs" => Scene {
            failed_syncs: true,
            ..one_group
        },
        // Two groups on five nodes, with membership changes.
        "changing_groups" => Scene {
            nodes: 5,
            groups: vec![(GroupId::new(7), vec![1, 2, 3]), (GroupId::new(8), vec![3, 4, 5])],
            changes: true,
            ..one_group
        },
        // Two groups on three nodes, with shard moves between them.
        "moving_shards" => Scene {
            groups: vec![(GroupId::new(7), vec![1, 2, 3]), (GroupId::new(8), vec![1, 2, 3])],
            moves: true,
            ..one_group
        },
        // Shard moves with no log retention, so that any outage requires a snapshot.
        "short_logs" => Scene {
            groups: vec![(GroupId::new(7), vec![1, 2, 3]), (GroupId::new(8), vec![1, 2, 3])],
            moves: true,
            keep: short,
            ..one_group
        },
        // Shard moves and membership changes on four nodes.
        "moving_everything" => Scene {
            nodes: 4,
            groups: vec![(GroupId::new(7), vec![1, 2, 3]), (GroupId::new(8), vec![1, 2, 3])],
            changes: true,
            moves: true,
            chaos: Duration::from_secs(25),
            ..one_group
        },
        // Like `short_logs`, with trims and purges.
        "trimmed_shards" => Scene {
            trims: true,
            ..scene("short_logs")
        },
        // Like `short_logs`, with consumers.
        "consumers" => Scene {
            consumers: true,
            ..scene("short_logs")
        },
        // Five nodes with the real control plane and catalog.
        "whole_cluster" => Scene {
            nodes: 5,
            groups: Vec::new(),
            whole: true,
            chaos: Duration::from_secs(25),
            ..one_group
        },
        // Like `whole_cluster`, with no log retention.
        "whole_cluster_of_short_logs" => Scene {
            keep: short,
            ..scene("whole_cluster")
        },
        // Like `whole_cluster`, with replicas that fail permanently while their nodes keep running.
        "ending_replicas" => Scene {
            ends: true,
            ..scene("whole_cluster")
        },
        // A short fault phase, followed by bursts of operator commands while a node is down.
        "orders_at_once" => Scene {
            rushes: true,
            chaos: Duration::from_secs(5),
            ..scene("whole_cluster")
        },
        "skipped_sync" => planted(Planted::SkippedSync),
        "trusted_syncs" => Scene {
            failed_syncs: true,
            ..planted(Planted::TrustedSync)
        },
        "unsynced_votes" => planted(Planted::UnsyncedVotes),
        "learners_count" => Scene {
            nodes: 5,
            ..planted(Planted::LearnersCount)
        },
        "early_ack" => planted(Planted::EarlyAck),
        "cached_heads" => Scene {
            trims: true,
            ..planted(Planted::CachedHeads)
        },
        "stale_consumer_state" => Scene {
            consumers: true,
            ..planted(Planted::StaleConsumerState)
        },
        "ack_moves_next" => Scene {
            consumers: true,
            ..planted(Planted::AckMovesNext)
        },
        "rash_nodes" => Scene {
            planted: Some(Planted::RashNodes),
            ..scene("whole_cluster")
        },
        "blind_removals" => Scene {
            planted: Some(Planted::BlindRemovals),
            ..scene("orders_at_once")
        },
        "hasty_changes" => Scene {
            planted: Some(Planted::HastyChanges),
            ..scene("orders_at_once")
        },
        other => panic!("unknown scenario {other:?}"),
    }
}

#[test]
fn the_child_process() {
    run::child(scene);
}

/// Returns the seeds to run: `SEED` if set, otherwise the first `SEEDS` or `usual` seeds. A debug build is ten times
/// slower and runs a tenth of `usual`.
fn seeds(usual: u64) -> Vec<u64> {
    if let Ok(seed) = std::env::var("SEED") {
        return vec![seed.parse().expect("SEED is a number")];
    }
    let usual = if cfg!(debug_assertions) {
        usual.div_ceil(10)
    } else {
        usual
    };
    let count = std::env::var("SEEDS").map_or(usual, |n| n.parse().expect("SEEDS is a number"));
    (1..=count).collect()
}

fn end_of(trace: &str) -> String {
    let lines: Vec<&str> = trace.lines().collect();
    lines[lines.len().saturating_sub(60)..].join("\n")
}

/// Runs the seeds in parallel, one per CPU, and asserts that none violates an invariant.
fn expect_good(scene: &'static str, seeds: &[u64]) {
    let begun = Instant::now();
    let (next, totals) = (AtomicUsize::new(0), Mutex::new([0; 6]));
    let at_a_time = std::thread::available_parallelism().map_or(1, |n| n.get());
    std::thread::scope(|threads| {
        for _ in 0..at_a_time {
            threads.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let ended = simulate(*seed, scene);
                    if std::env::var_os("DIGESTS").is_some() {
                        println!("{scene} {seed} {:016x}", trace::digest(&ended.trace));
                    }
                    if let Some(broken) = &ended.broken {
                        let repeats = match first_difference(&ended.trace, &simulate(*seed, scene).trace) {
                            None => "it is reproducible".to_owned(),
                            Some(at) => format!("a second run differs from line {at} on"),
                        };
                        panic!(
                            "{scene}, seed {seed}: {broken}\n{repeats}; rerun with: SEED={seed} cargo test \
                             --workspace --test simulation {scene}\nend of the trace:\n{}",
                            end_of(&ended.trace)
                        );
                    }
                    let all = [
                        ended.acked,
                        ended.seconds,
                        ended.delivered,
                        ended.adoptions,
                        ended.snapshots,
                        ended.continued,
                    ];
                    (totals.lock().iter_mut().zip(all)).for_each(|(total, one)| *total += one);
                }
            });
        }
    });
    let [acked, seconds, delivered, adoptions, snapshots, continued] = *totals.lock();
    // One seed may be uneventful, but several seeds together must exercise the scenario's purpose.
    if seeds.len() > 1 {
        let about = crate::scene(scene);
        let is_short = about.keep != LogRetention::default();
        assert!(acked > 0, "{scene}: nothing was acknowledged");
        assert!(
            adoptions > 0 || !(about.moves || (about.whole && !about.rushes)),
            "{scene}: no shard has moved"
        );
        assert!(snapshots > 0 || !is_short, "{scene}: no snapshot was needed");
        assert!(
            continued > 0 || !about.trims,
            "{scene}: no removal needed a second entry"
        );
    }
    println!(
        "{scene}: {} seeds in {:.1} s; {seconds} simulated seconds, {delivered} segments delivered, {acked} messages \
         acknowledged, {adoptions} shards moved, {snapshots} snapshots installed, {continued} removals continued",
        seeds.len(),
        begun.elapsed().as_secs_f64()
    );
}

/// Returns the index of the first line in which two traces differ.
fn first_difference(a: &str, b: &str) -> Option<usize> {
    let differ = a.lines().zip(b.lines()).position(|(a, b)| a != b);
    differ.or_else(|| (a != b).then(|| a.lines().count().min(b.lines().count())))
}

#[test]
fn one_group() {
    expect_good("one_group", &seeds(10));
}

#[test]
fn failed_syncs() {
    expect_good("failed_syncs", &seeds(6));
}

#[test]
fn changing_groups() {
    expect_good("changing_groups", &seeds(10));
}

#[test]
fn moving_shards() {
    expect_good("moving_shards", &seeds(4));
}

#[test]
fn short_logs() {
    expect_good("short_logs", &seeds(4));
}

#[test]
fn trimmed_shards() {
    expect_good("trimmed_shards", &seeds(4));
}

#[test]
fn consumers_that_move() {
    expect_good("consumers", &seeds(4));
}

#[test]
fn moving_everything() {
    expect_good("moving_everything", &seeds(4));
}

#[test]
fn whole_cluster() {
    expect_good("whole_cluster", &seeds(8));
}

#[test]
fn whole_cluster_of_short_logs() {
    expect_good("whole_cluster_of_short_logs", &seeds(4));
}

#[test]
fn ending_replicas() {
    expect_good("ending_replicas", &seeds(4));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn orders_at_once() {
    expect_good("orders_at_once", &seeds(4));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let scenes = ["one_group", "changing_groups", "moving_everything", "whole_cluster"];
    // The last two take minutes in a debug build. `make torture` runs them.
    let count = if cfg!(debug_assertions) { 2 } else { scenes.len() };
    for scene in scenes.into_iter().take(count) {
        for seed in seeds(1) {
            let (a, b) = (simulate(seed, scene), simulate(seed, scene));
            if let Some(at) = first_difference(&a.trace, &b.trace) {
                let around = |text: &str| {
                    text.lines()
                        .skip(at.saturating_sub(12))
                        .take(16)
                        .collect::<Vec<_>>()
                        .join("\n")
                };
                panic!(
                    "{scene}, seed {seed}: line {at} differs\n{}\n---\n{}",
                    around(&a.trace),
                    around(&b.trace)
                );
            }
            println!(
                "{scene}, seed {seed}: both runs produced the same {} lines",
                a.trace.lines().count()
            );
        }
    }
}

/// Maximum number of seeds within which a planted bug must be caught.
const CAUGHT_WITHIN: u64 = 40;

/// Asserts that a planted bug is caught by the invariant named `by`, or by any invariant if `by` is `None`.
fn expect_caught(scene: &'static str, by: Option<&str>) {
    for seed in 1..=CAUGHT_WITHIN {
        let Some(broken) = simulate(seed, scene).broken else {
            continue;
        };
        println!("{scene}, seed {seed}, is caught: {broken}");
        if by.is_none_or(|by| broken.starts_with(by)) {
            return;
        }
    }
    panic!("{scene} was not caught within {CAUGHT_WITHIN} seeds");
}

#[test]
fn a_skipped_sync_is_caught() {
    expect_caught("skipped_sync", None);
}

#[test]
fn a_log_that_trusts_what_a_failed_sync_has_left_is_caught() {
    expect_caught("trusted_syncs", None);
}

#[test]
fn a_leader_whose_votes_are_not_on_disk_is_caught() {
    expect_caught("unsynced_votes", Some(one_leader::NAME));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn learners_that_count_as_voters_are_caught() {
    expect_caught("learners_count", None);
}

#[test]
fn an_early_ack_is_caught() {
    expect_caught("early_ack", None);
}

#[test]
fn removals_that_depend_on_what_is_cached_are_caught() {
    expect_caught("cached_heads", Some(alike::NAME));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn a_leader_that_goes_on_with_its_stale_consumer_state_is_caught() {
    expect_caught("stale_consumer_state", Some(consumed::AGAIN));
}

#[test]
fn an_ack_that_moves_a_consumer_past_unsent_messages_is_caught() {
    expect_caught("ack_moves_next", Some(consumed::SKIPPED));
}

#[test]
fn replicas_that_go_without_the_word_of_the_catalog_are_caught() {
    expect_caught("rash_nodes", Some(catalog::NAME));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn removals_without_a_look_at_who_votes_are_caught() {
    expect_caught("blind_removals", Some(rush::NAME));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn changes_without_a_look_at_who_answers_are_caught() {
    expect_caught("hasty_changes", Some(rush::NAME));
}
