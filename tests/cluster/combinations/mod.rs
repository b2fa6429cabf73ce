//! A model-based test of features in combination. `tests/README.md` describes how to run and extend it.

mod app;
mod case;
mod deployment;
mod events;
mod features;
mod http;
mod kafka;
mod model;
mod stubs;
mod workload;

use std::panic::AssertUnwindSafe;
use std::time::Instant;

use futures_util::FutureExt as _;

use crate::harness::{seed, setting};
use case::{Case, schedule};
use workload::Workload;

async fn run_case(case: Case, seed: u64) {
    let start = Instant::now();
    let mut workload = Workload::start(case, seed).await;
    println!("  {:.1?}: the stream is ready", start.elapsed());
    Box::pin(features::before_event(&mut workload)).await;
    events::run(&mut workload).await;
    println!("  {:.1?}: the event is over", start.elapsed());
    workload.finish().await;
    println!("  {:.1?}: passed", start.elapsed());
}

/// Runs the schedule of the cases with the `required` choices, and continues after a failed case.
async fn run(required: &str) {
    let seed = seed("combinations");
    let cases = schedule(required, seed);
    let mut replays = String::new();
    for (number, &case) in (1..).zip(&cases) {
        if number > setting("CASES", u64::MAX) {
            println!("not run: {case}");
            continue;
        }
        println!("case {number} of {}: {case}", cases.len());
        let outcome = AssertUnwindSafe(Box::pin(run_case(case, seed))).catch_unwind().await;
        if outcome.is_err() {
            replays += &format!("\nmake torture PART=combinations SEED={seed} COMBINATION={case}");
        }
    }
    assert!(replays.is_empty(), "replay the failed cases with:{replays}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by `make torture`"]
async fn every_pair_of_choices() {
    run(&std::env::var("COMBINATION").unwrap_or_default()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_of_a_busy_bucket() {
    run("quorum,bucket,one-shard,unlimited,nats,open,standalone,long-subjects,restore").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_over_a_damaged_batch() {
    run("quorum,limits,one-shard,nearly-full,session,open,standalone,atomic-batches,damaged-disk").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_ack_in_a_reset_work_queue() {
    run("quorum,work-queue,sharded,nearly-full,unary,open,standalone,edits,reset").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_leader_with_tls() {
    run("quorum,counters,one-shard,unlimited,session,closed-tls,leader,advisories,frozen-node").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_http_ack_in_a_recreated_stream() {
    run("quorum,interest,sharded,unlimited,http,closed-tls,standalone,long-subjects,recreation").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_during_decoded_sessions() {
    run("quorum,bucket,sharded,unlimited,stubs,open,standalone,plain,purge").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_of_a_tiered_bucket() {
    run("quorum,bucket,one-shard,unlimited,nats,open,standalone,tiered,restore").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_retries_after_the_loss_of_a_region() {
    run("mirrored,limits,sharded,unlimited,kafka,closed-tls,standalone,protected,plain,region-loss").await;
}
