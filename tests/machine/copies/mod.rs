//! A copy, promoted after any entry that it has applied, behaves like a state that the original really had. With
//! mirrored durability, that state includes everything acknowledged.
//!
//! A history has three regions with two shards each. It uses the real state machines, and the server's rules for frames,
//! entries, confirmations, rejoins, backups, sources and successors. The schedule stands in for the network, the timers and
//! the catalog.
//!
//! Keys are compared one by one, so their values can come from different moments.
//!
//! `MACHINE_CASES` sets the number of histories of each kind, and `SEED` selects and traces one.

macro_rules! trace {
    ($($arguments:tt)*) => {
        if std::env::var_os("SEED").is_some() {
            println!($($arguments)*);
        }
    };
}

mod backlog;
mod backup;
mod checks;
mod consumer_histories;
mod edits;
mod expiry;
mod gaps;
mod holds;
mod import;
mod link;
mod model;
mod schedules;
mod sets;
mod shard;
mod sources;
pub mod tier;
mod unversioned_consumers;
mod workload;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use workload::Kind;
use world::World;

fn check_histories(kind: Kind) {
    let seed = std::env::var("SEED").ok().map(|seed| seed.parse::<u64>().unwrap());
    let mut seeds = Vec::from_iter(seed.map_or(crate::support::seeds(50), |seed| seed..seed + 1));
    let run = |seed: u64| match seed % 5 {
        0 => World::new(kind, seed).run_with_recovery(),
        _ => World::new(kind, seed).run(),
    };
    seeds.retain(|seed| catch_unwind(AssertUnwindSafe(|| run(*seed))).is_err());
    assert!(seeds.is_empty(), "these seeds failed: {seeds:?}");
}

#[test]
fn streams() {
    check_histories(Kind::Stream);
}

#[test]
fn buckets() {
    check_histories(Kind::Bucket);
}

#[test]
fn rollups() {
    check_histories(Kind::Rollups);
}

#[test]
fn work_queues() {
    check_histories(Kind::WorkQueue);
}

#[test]
fn interest_streams() {
    check_histories(Kind::Interest);
}

#[test]
fn compacted_topics() {
    check_histories(Kind::Compacted);
}

#[test]
fn schedules_and_ttls() {
    check_histories(Kind::Timed);
}

#[test]
fn growing_topics() {
    check_histories(Kind::Growing);
}

#[test]
fn counters() {
    check_histories(Kind::Counters);
}

#[test]
fn ids_of_a_placeholder_span_several_pages() {
    World::new(Kind::Bucket, 641).run();
}

#[test]
fn schedule_outlives_its_deleted_delivery() {
    World::new(Kind::Timed, 233).run();
}

#[test]
fn purged_message_can_expire_before_the_kept_ones_arrive() {
    World::new(Kind::Stream, 167).run();
}

#[test]
fn backup_has_the_messages_that_a_recovery_brings_back() {
    World::new(Kind::Growing, 350).run_with_recovery();
}
