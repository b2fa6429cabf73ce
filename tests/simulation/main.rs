//! Deterministic simulation tests.
//!
//! A whole cluster runs in one process on simulated time, network and disk. The store, the replicas, the transport and,
//! in some scenarios, the control plane are the real code. See `tests/simulation/README.md`.
//!
//! `make test` runs a few seeds and `make torture` runs many. Rerun one seed with
//! `SEED=n cargo test --workspace --test simulation`. `LOUD=1` prints the trace as it is produced, and `DIGESTS=1`
//! prints a digest of each trace for comparison between runs.
//!
//! | Part | In the simulation |
//! |---|---|
//! | Clocks, randomness, `epoll_wait`, fsync | The test binary overrides these libc functions for the simulation thread. |
//! | Network | In-memory byte streams with latency, retransmission, partitions and resets replace TCP. |
//! | Disk | The real store writes real files, in `/dev/shm` if it exists. |
//! | Scheduling | Each node has a Tokio runtime that runs until it is idle. Time then jumps to the next event. |
//!
//! Each seed runs in a fresh process, so that no random state or global counter carries over. The server needs only
//! three hooks: `StoreOptions::threads` opens a store without background threads, `PeerConfig::dial` replaces TCP
//! connections, and `base::blocking` runs blocking work in place or with the simulated time stopped.
//!
//! # Rejected alternatives
//!
//! - A storage trait with an in-memory implementation would have to imitate iterators, column families, snapshots,
//!   range deletions and file ingestion. Crash recovery, the most important code to test, would not run.
//! - A custom `AsyncRuntime` for openraft with Tokio's paused clock would not control `rand`, hash seeds, `std::time`
//!   or `select!`, so every use would need a hook.
//! - Simulating at openraft's network traits would skip the transport: ordering within a session, resending after a
//!   reconnect, and timeouts.
#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

mod cluster;
mod control_plane;
mod env;
mod faults;
mod invariants;
mod node;
mod observe;
mod planted;
mod regions;
mod requests;
mod rng;
mod run;
mod trace;
mod workload;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use invariants::{catalog, consumed, determinism, one_leader};
use mainstem::model::GroupId;
use mainstem::raft::LogRetention;
use parking_lot::Mutex;
use run::simulate;
use world::{Planted, Scenario};

/// Returns the scenario with this name.
fn scenario(name: &str) -> Scenario {
    // Three replicas of one group.
    let one_group = Scenario {
        nodes: 3,
        groups: vec![(GroupId::new(7), vec![1, 2, 3])],
        retention: LogRetention::default(),
        chaos: Duration::from_secs(15),
        planted: None,
        changes: false,
        moves: false,
        trims: false,
        consumers: false,
        bundles: false,
        failed_syncs: false,
        control_plane: false,
        admin_bursts: false,
        replica_failures: false,
        loses_empty_group: false,
    };
    let short = LogRetention::with_bytes(1);
    let planted = |planted| Scenario {
        planted: Some(planted),
        ..one_group.clone()
    };
    match name {
        "one_group" => one_group,
        "failed_syncs" => Scenario {
            failed_syncs: true,
            ..one_group
        },
        // Two groups on five nodes, with membership changes.
        "changing_groups" => Scenario {
            nodes: 5,
            groups: vec![(GroupId::new(7), vec![1, 2, 3]), (GroupId::new(8), vec![3, 4, 5])],
            changes: true,
            ..one_group
        },
        // Two groups on three nodes, with shard moves between them.
        "moving_shards" => Scenario {
            groups: vec![(GroupId::new(7), vec![1, 2, 3]), (GroupId::new(8), vec![1, 2, 3])],
            moves: true,
            ..one_group
        },
        // Shard moves with no log retention, so that any outage requires a snapshot.
        "short_logs" => Scenario {
            groups: vec![(GroupId::new(7), vec![1, 2, 3]), (GroupId::new(8), vec![1, 2, 3])],
            moves: true,
            retention: short,
            ..one_group
        },
        // Shard moves and membership changes on four nodes.
        "moving_everything" => Scenario {
            nodes: 4,
            groups: vec![(GroupId::new(7), vec![1, 2, 3]), (GroupId::new(8), vec![1, 2, 3])],
            changes: true,
            moves: true,
            chaos: Duration::from_secs(25),
            ..one_group
        },
        // Like `short_logs`, with trims and purges.
        "trimmed_shards" => Scenario {
            trims: true,
            ..scenario("short_logs")
        },
        // Like `short_logs`, with consumers and bundles.
        "consumers" => Scenario {
            consumers: true,
            bundles: true,
            ..scenario("short_logs")
        },
        // Five nodes with the real control plane and catalog.
        "whole_cluster" => Scenario {
            nodes: 5,
            groups: Vec::new(),
            control_plane: true,
            chaos: Duration::from_secs(25),
            ..one_group
        },
        // Like `whole_cluster`, with no log retention.
        "whole_cluster_of_short_logs" => Scenario {
            retention: short,
            ..scenario("whole_cluster")
        },
        // Like `whole_cluster`, with replicas that fail permanently while their nodes keep running.
        "ending_replicas" => Scenario {
            replica_failures: true,
            ..scenario("whole_cluster")
        },
        // No random faults, but a scripted loss of an empty group's quorum.
        "lost_empty_group" => Scenario {
            loses_empty_group: true,
            chaos: Duration::ZERO,
            ..scenario("whole_cluster")
        },
        // A short fault phase, followed by bursts of operator commands while a node is down.
        "orders_at_once" => Scenario {
            admin_bursts: true,
            chaos: Duration::from_secs(5),
            ..scenario("whole_cluster")
        },
        "skipped_sync" => planted(Planted::SkippedSync),
        "trusted_syncs" => Scenario {
            failed_syncs: true,
            ..planted(Planted::TrustedSync)
        },
        "unsynced_votes" => planted(Planted::UnsyncedVotes),
        "learners_count" => Scenario {
            nodes: 5,
            ..planted(Planted::LearnersCount)
        },
        "early_ack" => planted(Planted::EarlyAck),
        "cached_heads" => Scenario {
            trims: true,
            ..planted(Planted::CachedHeads)
        },
        "stale_consumer_state" => Scenario {
            consumers: true,
            ..planted(Planted::StaleConsumerState)
        },
        "ack_moves_next" => Scenario {
            consumers: true,
            ..planted(Planted::AckMovesNext)
        },
        "rash_nodes" => Scenario {
            planted: Some(Planted::UnapprovedDeletions),
            ..scenario("whole_cluster")
        },
        "blind_removals" => Scenario {
            planted: Some(Planted::UncheckedRemovals),
            ..scenario("orders_at_once")
        },
        "hasty_changes" => Scenario {
            planted: Some(Planted::UncheckedChanges),
            ..scenario("orders_at_once")
        },
        other => panic!("unknown scenario {other:?}"),
    }
}

#[test]
fn the_child_process() {
    run::child(scenario);
}

/// Returns the seeds to run: `SEED` if set, otherwise `SEEDS`, which is a count or an inclusive range such as
/// `1001-2000`. The default is the first `usual` seeds. A debug build is ten times slower and runs a tenth of them.
fn seeds(usual: u64) -> Vec<u64> {
    if let Ok(seed) = std::env::var("SEED") {
        return vec![seed.parse().expect("SEED is a number")];
    }
    let usual = if cfg!(debug_assertions) {
        usual.div_ceil(10)
    } else {
        usual
    };
    let range = std::env::var("SEEDS").unwrap_or_else(|_| usual.to_string());
    let (first, last) = range.split_once('-').unwrap_or(("1", &range));
    let parse = |text: &str| text.parse::<u64>().expect("SEEDS is a number or a range FIRST-LAST");
    (parse(first)..=parse(last)).collect()
}

/// Calls `run` for each seed, on one thread per CPU. If it panics, the remaining seeds run before the test fails.
fn for_each_seed(seeds: &[u64], run: impl Fn(u64) + Sync) {
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|threads| {
        for _ in 0..std::thread::available_parallelism().map_or(1, |n| n.get()) {
            threads.spawn(|| {
                while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if catch_unwind(AssertUnwindSafe(|| run(seed))).is_err() {
                        failed.lock().push(seed);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

fn last_lines(trace: &str) -> String {
    let lines: Vec<&str> = trace.lines().collect();
    lines[lines.len().saturating_sub(60)..].join("\n")
}

/// Scenarios that run every seed twice, to check that the simulation is deterministic. The larger ones would take
/// minutes in a debug build.
const REPLAYED: &[&str] = if cfg!(debug_assertions) {
    &["one_group"]
} else {
    &[
        "one_group",
        "changing_groups",
        "moving_everything",
        "whole_cluster",
        "client_sessions",
    ]
};

/// Runs the seeds in parallel, and asserts that none violates an invariant. Returns the sums of the outcomes'
/// statistics.
fn run_seeds(scenario: &'static str, seeds: &[u64]) -> [u64; 7] {
    let totals = Mutex::new([0; 7]);
    for_each_seed(seeds, |seed| {
        let outcome = simulate(seed, scenario);
        if std::env::var_os("DIGESTS").is_some() {
            println!("{scenario} {seed} {:016x}", trace::digest(&outcome.trace));
        }
        if let Some(broken) = &outcome.violation {
            let repeats = match first_difference(&outcome.trace, &simulate(seed, scenario).trace) {
                None => "it is reproducible".to_owned(),
                Some(at) => format!("a second run differs from line {at} on"),
            };
            panic!(
                "{scenario}, seed {seed}: {broken}\n{repeats}; rerun with: SEED={seed} cargo test --workspace --test \
                 simulation {scenario}\nend of the trace:\n{}",
                last_lines(&outcome.trace)
            );
        }
        if REPLAYED.contains(&scenario) {
            assert_reproducible(scenario, seed, &outcome.trace);
        }
        let all = [
            outcome.acked,
            outcome.seconds,
            outcome.delivered,
            outcome.adoptions,
            outcome.snapshots,
            outcome.continued,
            outcome.bundles,
        ];
        (totals.lock().iter_mut().zip(all)).for_each(|(total, one)| *total += one);
    });
    totals.into_inner()
}

/// Runs the seeds of a scenario with one cluster.
fn assert_passes(scenario: &'static str, seeds: &[u64]) {
    let begun = Instant::now();
    let [acked, seconds, delivered, adoptions, snapshots, continued, bundles] = run_seeds(scenario, seeds);
    let about = crate::scenario(scenario);
    assert!(bundles > 0 || !about.bundles, "{scenario}: no bundle was applied");
    // One seed may be uneventful, but several seeds together must exercise the scenario's purpose.
    if seeds.len() > 1 {
        let is_short = about.retention != LogRetention::default();
        assert!(acked > 0, "{scenario}: nothing was acknowledged");
        assert!(
            adoptions > 0 || !(about.moves || (about.control_plane && !about.admin_bursts)),
            "{scenario}: no shard has moved"
        );
        assert!(snapshots > 0 || !is_short, "{scenario}: no snapshot was needed");
        assert!(
            continued > 0 || !about.trims,
            "{scenario}: no removal needed a second entry"
        );
    }
    println!(
        "{scenario}: {} seeds in {:.1} s; {seconds} simulated seconds, {delivered} segments delivered, {acked} messages \
         acknowledged, {adoptions} shards moved, {snapshots} snapshots installed, {continued} removals continued, \
         {bundles} bundles applied",
        seeds.len(),
        begun.elapsed().as_secs_f64()
    );
}

/// Returns the index of the first line in which two traces differ.
fn first_difference(a: &str, b: &str) -> Option<usize> {
    let differ = a.lines().zip(b.lines()).position(|(a, b)| a != b);
    differ.or_else(|| (a != b).then(|| a.lines().count().min(b.lines().count())))
}

/// Runs a seed again, and asserts that it produces the trace of its first run.
fn assert_reproducible(scenario: &'static str, seed: u64, first: &str) {
    let second = simulate(seed, scenario).trace;
    if let Some(at) = first_difference(first, &second) {
        let around = |trace: &str| {
            let lines: Vec<&str> = trace.lines().skip(at.saturating_sub(12)).take(16).collect();
            lines.join("\n")
        };
        panic!(
            "{scenario}, seed {seed}: line {at} differs between two runs\n{}\n---\n{}",
            around(first),
            around(&second)
        );
    }
}

#[test]
fn one_group() {
    assert_passes("one_group", &seeds(10));
}

#[test]
fn failed_syncs() {
    assert_passes("failed_syncs", &seeds(6));
}

#[test]
fn changing_groups() {
    assert_passes("changing_groups", &seeds(10));
}

#[test]
fn moving_shards() {
    assert_passes("moving_shards", &seeds(4));
}

#[test]
fn short_logs() {
    assert_passes("short_logs", &seeds(4));
}

#[test]
fn trimmed_shards() {
    assert_passes("trimmed_shards", &seeds(4));
}

#[test]
fn consumers_that_move() {
    assert_passes("consumers", &seeds(4));
}

#[test]
fn moving_everything() {
    assert_passes("moving_everything", &seeds(4));
}

#[test]
fn whole_cluster() {
    // A debug build runs several of these seeds, which enables the checks that messages were published and shards moved.
    assert_passes("whole_cluster", &seeds(24));
}

#[test]
fn whole_cluster_of_short_logs() {
    assert_passes("whole_cluster_of_short_logs", &seeds(4));
}

#[test]
fn ending_replicas() {
    assert_passes("ending_replicas", &seeds(4));
}

/// Any change to the server or its libraries can change what a seed does, so this test searches for one.
#[test]
fn cluster_converges_after_a_catalog_replica_is_replaced() {
    let reaches_replacement = |seed| {
        let outcome = simulate(seed, "ending_replicas");
        assert_eq!(outcome.violation, None, "seed {seed}\n{}", last_lines(&outcome.trace));
        outcome.counts.contains_key(cluster::CATALOG_REPLICA_REPLACED)
    };
    assert!((1..=CAUGHT_WITHIN).any(reaches_replacement));
}

#[test]
fn lost_empty_group() {
    run_seeds("lost_empty_group", &seeds(4));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn orders_at_once() {
    assert_passes("orders_at_once", &seeds(4));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn two_regions_are_reproducible() {
    let scenario = "forced_promotions";
    for_each_seed(&seeds(1), |seed| {
        assert_reproducible(scenario, seed, &simulate(seed, scenario).trace);
    });
}

#[test]
fn client_sessions() {
    run_seeds("client_sessions", &seeds(10));
}

#[test]
fn shutdown_interrupts_the_check_for_inactive_consumers() {
    run_seeds("stalled_shutdown", &seeds(1));
}

#[test]
fn damaged_files() {
    run_seeds("damaged_files", &seeds(10));
}

#[test]
fn damaged_log() {
    run_seeds("damaged_log", &seeds(10));
}

#[test]
fn lost_batch() {
    run_seeds("lost_batch", &seeds(10));
}

/// Maximum number of seeds within which a planted bug must be caught.
const CAUGHT_WITHIN: u64 = 40;

/// Asserts that a planted bug is caught by the invariant named `by`, or by any invariant if `by` is `None`.
fn assert_caught(scenario: &'static str, by: Option<&str>) {
    for seed in 1..=CAUGHT_WITHIN {
        let Some(broken) = simulate(seed, scenario).violation else {
            continue;
        };
        println!("{scenario}, seed {seed}, is caught: {broken}");
        if by.is_none_or(|by| broken.starts_with(by)) {
            return;
        }
    }
    panic!("{scenario} was not caught within {CAUGHT_WITHIN} seeds");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn missing_repair_is_caught() {
    assert_caught("damaged_log_without_parity", None);
    assert_caught("lost_parity", None);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn resending_in_a_new_session_is_caught() {
    assert_caught("forgotten_producer", Some("a publisher's messages are stored once"));
}

#[test]
fn skipped_fsync_is_caught() {
    assert_caught("skipped_sync", None);
}

#[test]
fn trusting_data_after_failed_fsync_is_caught() {
    assert_caught("trusted_syncs", None);
}

#[test]
fn leader_with_unsynced_votes_is_caught() {
    assert_caught("unsynced_votes", Some(one_leader::NAME));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn counting_learners_as_voters_is_caught() {
    assert_caught("learners_count", None);
}

#[test]
fn early_ack_is_caught() {
    assert_caught("early_ack", None);
}

#[test]
fn cache_dependent_removal_is_caught() {
    assert_caught("cached_heads", Some(determinism::NAME));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn stale_consumer_state_on_leader_is_caught() {
    assert_caught("stale_consumer_state", Some(consumed::NO_REDELIVERY));
}

#[test]
fn ack_that_skips_undelivered_messages_is_caught() {
    assert_caught("ack_moves_next", Some(consumed::NO_SKIP));
}

#[test]
fn replica_deletion_without_catalog_approval_is_caught() {
    assert_caught("rash_nodes", Some(catalog::NAME));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn node_removal_without_voter_check_is_caught() {
    assert_caught("blind_removals", Some(workload::admin_burst::NAME));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes minutes in a debug build; run by make torture")]
fn membership_change_without_liveness_check_is_caught() {
    assert_caught("hasty_changes", Some(workload::admin_burst::NAME));
}
