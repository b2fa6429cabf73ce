//! Checks that shards share fsyncs, on a disk whose fsync takes 5 ms.

use anyhow::Result;

use crate::compare::Rounds;
use crate::lab::{BASELINE, Lab, MAINSTEM, millis};
use crate::load::{PublishLoad, System};
use crate::mainstem::Mainstem;
use crate::report::{Baseline, Goal, Row, Rows};

const SYNC_MS: u64 = 5;
const SHARDS: [u32; 3] = [1, 100, 1_000];
/// Subjects in every run. Enough to give each of 1,000 shards some.
const SUBJECTS: usize = 10_000;
/// Minimum throughput ratio, which allows for measurement noise.
const NOISE: f64 = 0.95;

/// Returns the rows of each shard count, compared with a single shard.
pub async fn sharing(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    let sync = lab.sync_latency_preloaded(SYNC_MS)?;
    rows.condition(
        "sync_latency",
        format!("{:.3} ms (median of fdatasync under the preload library)", millis(sync)),
    );
    let loads = SHARDS.map(|shards| PublishLoad {
        shards,
        sync_ms: Some(SYNC_MS),
        ..PublishLoad::new(lab, 128, SUBJECTS)
    });
    let mut rounds = Rounds::default();
    for load in &loads {
        for (system, lab) in lab.builds() {
            rounds.add(&format!("{system}-{}", load.shards), move |_| {
                Mainstem.publish(lab, load)
            });
        }
    }
    let outcome = rounds.run(lab, "msg/s").await?;
    for (what, value) in loads[0].conditions().into_iter().filter(|(what, _)| what != "shards") {
        rows.condition(&what, value);
    }
    outcome.push_details(&mut rows);
    let system = |shards: u32| format!("{MAINSTEM}-{shards}");
    let rates = SHARDS.map(|shards| outcome.values(&system(shards)));
    let alone = format!("{name}-{}", SHARDS[0]);
    for (shards, own) in SHARDS.iter().zip(&rates) {
        let first = *shards == SHARDS[0];
        let against = (!first).then_some(Baseline {
            name: &alone,
            rounds: &rates[0],
        });
        let bar = (!first).then_some(Goal::RatioAtLeast(NOISE));
        let row = format!("{name}-{shards}");
        rows.push(&row, "msg/s", own, against, bar, None);
        outcome.push_cpu_of(&mut rows, &row, &system(*shards), &system(SHARDS[0]));
        outcome.push_baseline_of(&mut rows, &row, &system(*shards), &format!("{BASELINE}-{shards}"));
    }
    Ok(rows.done())
}
