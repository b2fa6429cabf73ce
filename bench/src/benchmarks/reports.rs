//! Latency of health checks and cluster reports as the number of shards grows.

use std::time::Instant;

use anyhow::Result;
use mainstem_client::proto::Limits;

use crate::lab::{Lab, millis};
use crate::mainstem::Server;
use crate::report::{Baseline, Goal, Row, Rows, median};

const SHARDS_OF_A_STREAM: u32 = 1_000;
const TIMES: usize = 5;

/// Returns the median latency of a health check and of a full report, in milliseconds.
async fn measure(server: &Server) -> Result<(f64, f64)> {
    let client = server.client().await?;
    let (mut health, mut report) = (Vec::new(), Vec::new());
    for _ in 0..TIMES {
        let begin = Instant::now();
        client.cluster_health().await?;
        health.push(millis(begin.elapsed()));
        let begin = Instant::now();
        client.cluster_report(None, Vec::new()).await?;
        report.push(millis(begin.elapsed()));
    }
    Ok((median(&health).unwrap_or_default(), median(&report).unwrap_or_default()))
}

/// Measures with a tenth of the shards, and then with all of them.
pub async fn by_size(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let streams = if lab.quick { 10 } else { 100 };
    let server = Server::start(lab, None).await?;
    let mut results = Vec::new();
    for n in 1..=streams {
        server
            .create(&format!("s{n}"), SHARDS_OF_A_STREAM, Limits::default())
            .await?;
        if n == streams / 10 || n == streams {
            results.push(measure(&server).await?);
        }
    }
    let (few, all) = (results[0], results[1]);
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("shards", streams * SHARDS_OF_A_STREAM);
    rows.condition("nodes", 1);
    let against = |rounds| Baseline {
        name: "a tenth of the shards",
        rounds,
    };
    let (few_health, few_report) = ([few.0], [few.1]);
    rows.push(
        name,
        "ms",
        &[all.0],
        Some(against(&few_health)),
        Some(Goal::ValueBelow(1000.0)),
        None,
    );
    rows.note("`cluster health`, the median of 5");
    let bar = Some(Goal::RatioAtMost(13.0));
    rows.push(
        &format!("{name}/report"),
        "ms",
        &[all.1],
        Some(against(&few_report)),
        bar,
        None,
    );
    rows.note("`cluster report` with every shard, the median of 5: linear");
    Ok(rows.done())
}
