//! Checks that shards share fsyncs, on a disk whose fsync takes 5 ms.

use anyhow::Result;

use crate::lab::{Lab, millis};
use crate::load::{PublishLoad, System, settle};
use crate::mainstem::Mainstem;
use crate::report::{Baseline, Goal, Row, Rows, number};

const SYNC_MS: u64 = 5;
const SHARDS: [u32; 3] = [1, 100, 1_000];
/// Subjects in every run. Enough to give each of 1,000 shards some.
const SUBJECTS: usize = 10_000;
/// Minimum throughput ratio, which allows for measurement noise.
const NOISE: f64 = 0.95;

/// Returns one row per shard count, each compared with a single shard.
pub async fn sharing(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rates: [Vec<f64>; SHARDS.len()] = Default::default();
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    let sync = lab.sync_latency_preloaded(SYNC_MS)?;
    rows.condition(
        "sync_latency",
        format!("{:.3} ms (median of fdatasync under the preload library)", millis(sync)),
    );
    for round in 0..lab.rounds {
        for place in 0..SHARDS.len() {
            let which = (round + place) % SHARDS.len();
            let mut load = PublishLoad::new(lab, 128, SUBJECTS);
            load.shards = SHARDS[which];
            load.sync_ms = Some(SYNC_MS);
            settle(lab.scratch()).await?;
            let result = Mainstem.publish(lab, &load).await?;
            eprintln!(
                "  round {}: {:>5} shards {:>12} msg/s",
                round + 1,
                load.shards,
                number(result.rate)
            );
            rates[which].push(result.rate);
            for (what, value) in load.conditions().into_iter().filter(|(what, _)| what != "shards") {
                rows.condition(&what, value);
            }
            for (what, value) in result.details {
                rows.condition(&format!("mainstem-{}.{what}", load.shards), value);
            }
        }
    }
    let alone = format!("{name}-{}", SHARDS[0]);
    for (shards, own) in SHARDS.iter().zip(&rates) {
        let first = *shards == SHARDS[0];
        let against = (!first).then_some(Baseline {
            name: &alone,
            rounds: &rates[0],
        });
        let bar = (!first).then_some(Goal::RatioAtLeast(NOISE));
        rows.push(&format!("{name}-{shards}"), "msg/s", own, against, bar, None);
    }
    Ok(rows.done())
}
