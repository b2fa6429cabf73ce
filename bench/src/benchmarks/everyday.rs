//! Many streams and one message at a time, over the NATS protocol.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::compare::{Outcome, Rounds, RunResult};
use crate::lab::{BASELINE, Lab, MAINSTEM};
use crate::nats::everyday::{MESSAGE_BYTES, Streams};
use crate::nats::{NatsServer, is_enabled, unavailable_reason};
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
const NATS: &str = "nats-default";
const PER_MESSAGE: &str = "per msg";
/// Messages per second over all streams.
const RATE: u32 = 200;
/// The age limit and the deduplication window.
const EXPIRY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Load {
    Workers { rate: u32 },
    Synchronous { publishers: usize },
}

fn streams(lab: &Lab, prefix: &'static str, count: usize) -> Streams {
    Streams {
        prefix,
        count: if lab.quick { count / 5 } else { count },
        ..Streams::default()
    }
}

fn rows(lab: &Lab, name: &str, streams: Streams) -> Rows {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("streams", streams.count);
    rows.condition("message_bytes", MESSAGE_BYTES);
    rows.condition("clients", "async-nats, connected to random nodes");
    rows
}

async fn run(lab: &Lab, mut server: NatsServer, streams: Streams, load: Load) -> Result<RunResult> {
    server.create_all(streams).await?;
    match load {
        Load::Workers { rate } => server.publish_to_workers(lab, streams, rate).await,
        Load::Synchronous { publishers } => server.publish_synchronously(lab, streams, publishers).await,
    }
}

/// Each run has a new cluster, because an idle cluster with this many streams would disturb the measured system.
async fn compare(lab: &Lab, streams: Streams, load: Load, with_nats: bool) -> Result<Outcome> {
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| async move {
            run(lab, NatsServer::mainstem(lab, NODES).await?, streams, load).await
        });
    }
    if with_nats && is_enabled(lab, false) {
        rounds.add(NATS, move |_| async move {
            run(lab, NatsServer::start(lab, false, NODES).await?, streams, load).await
        });
    }
    rounds.run(lab, "msg/s").await
}

fn push_costs(outcome: &Outcome, rows: &mut Rows, name: &str) {
    for metric in ["entries", "fsyncs"] {
        outcome.push_metric(rows, name, metric, PER_MESSAGE, None);
    }
    outcome.push_baseline(rows, name);
}

/// Measures the CPU time to publish, deliver and acknowledge a message at a low rate.
pub async fn workers(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let streams = streams(lab, "s", 100);
    let outcome = compare(lab, streams, Load::Workers { rate: RATE }, true).await?;
    let mut rows = rows(lab, name, streams);
    rows.condition("load", format!("{RATE} msg/s in total, and one worker per stream"));
    outcome.push_cpu(&mut rows, name, NATS);
    rows.target(Goal::RatioAtMost(0.65), Some(Goal::RatioAtMost(0.5)));
    if let Some(why) = unavailable_reason(lab, false) {
        rows.note(why);
    }
    outcome.push_metric_of(&mut rows, &format!("{name}/{NATS}"), "delivery", "ms", [MAINSTEM, NATS]);
    rows.target(Goal::RatioAtMost(1.3), Some(Goal::RatioAtMost(1.0)));
    outcome.push_metric(&mut rows, name, "delivery", "ms", None);
    push_costs(&outcome, &mut rows, name);
    Ok(rows.done())
}

/// Counts the refusals of memory budgets while many pull workers are active.
pub async fn busy_workers(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (streams, rate) = (streams(lab, "s", 400), if lab.quick { RATE } else { 4_000 });
    let outcome = compare(lab, streams, Load::Workers { rate }, false).await?;
    let mut rows = rows(lab, name, streams);
    rows.condition("load", format!("{rate} msg/s in total, and one worker per stream"));
    outcome.push_metric(&mut rows, name, "refusals", PER_MESSAGE, Some(Goal::ValueAtMost(0.0)));
    outcome.push_metric(&mut rows, name, "delivery", "ms", None);
    outcome.push_cpu(&mut rows, name, NATS);
    push_costs(&outcome, &mut rows, name);
    Ok(rows.done())
}

/// Measures the total rate of two synchronous publishers per stream.
pub async fn synchronous(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let streams = streams(lab, "s", 100);
    let publishers = 2 * streams.count;
    let outcome = compare(lab, streams, Load::Synchronous { publishers }, true).await?;
    let mut rows = rows(lab, name, streams);
    rows.condition("publishers", publishers);
    let [target, stretch] = [1.7, 2.5].map(Goal::RatioAtLeast);
    outcome.push(&mut rows, name, NATS, Some(target), Some(stretch));
    if let Some(why) = unavailable_reason(lab, false) {
        rows.note(why);
    }
    outcome.push_cpu(&mut rows, name, NATS);
    push_costs(&outcome, &mut rows, name);
    Ok(rows.done())
}

/// Compares the fsyncs per message with an age limit, with message IDs, and with neither.
pub async fn expiry(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    // Within the warm-up, expiry must start for this run's messages and end for those of the previous run.
    let mut lab = lab.clone();
    lab.warmup = lab.warmup.max(EXPIRY * 3 / 2);
    let lab = &lab;
    let [plain, mut age, mut ids] = ["plain", "age", "ids"].map(|prefix| streams(lab, prefix, 100));
    (age.max_age, ids.id_window) = (EXPIRY, EXPIRY);
    let mut servers = Vec::new();
    for (system, lab) in lab.builds() {
        let mut server = NatsServer::mainstem(lab, NODES).await?;
        for streams in [plain, age, ids] {
            server.create_all(streams).await?;
        }
        servers.push((system, server));
    }
    let label = |system: &str, streams: Streams| format!("{system}-{}", streams.prefix);
    let mut rounds = Rounds::default();
    for streams in [plain, age, ids] {
        for (system, server) in &servers {
            rounds.add(&label(system, streams), move |_| async move {
                Ok(server.publish_paced(lab, streams, RATE, Instant::now()).await?.0)
            });
        }
    }
    let outcome = rounds.run(lab, "msg/s").await?;
    let mut rows = rows(lab, name, plain);
    rows.condition("load", format!("{RATE} msg/s in total, with expiry after {EXPIRY:?}"));
    for streams in [age, ids] {
        let row = format!("{name}/{}", streams.prefix);
        let (own, without, baseline) = (
            label(MAINSTEM, streams),
            label(MAINSTEM, plain),
            label(BASELINE, streams),
        );
        outcome.push_metric_of(&mut rows, &row, "fsyncs", PER_MESSAGE, [&own, &without]);
        rows.target(Goal::RatioAtMost(1.1), None);
        outcome.push_metric_of(&mut rows, &row, "entries", PER_MESSAGE, [&own, &without]);
        outcome.push_cpu_of(&mut rows, &row, &own, &without);
        if outcome.has(&baseline) {
            let row = format!("{row}/{BASELINE}");
            outcome.push_metric_of(&mut rows, &row, "fsyncs", PER_MESSAGE, [&own, &baseline]);
            outcome.push_cpu_of(&mut rows, &row, &own, &baseline);
        }
    }
    Ok(rows.done())
}
