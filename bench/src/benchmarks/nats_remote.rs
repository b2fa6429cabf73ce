//! JetStream publishes to a stream in the other region, through Mainstem's link and through nats-server's gateways.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::compare::Rounds;
use crate::lab::{Lab, MAINSTEM, millis};
use crate::load::PublishLoad;
use crate::nats::regions::NatsRegions;
use crate::nats::{is_enabled, system_name, unavailable_reason};
use crate::regions::{Gate, MESSAGE_BYTES, measured_round_trip, rows_of};
use crate::report::{Goal, Row, number};

/// Candidate numbers of in-flight messages per publisher. With the round trip of 40 ms, they limit two publishers to
/// 800,000 and 200,000 messages per second. The larger one is first, so that a failed trial cannot disturb a round.
const WINDOWS: [usize; 2] = [16_000, 4_000];
/// Time for the outstanding acks after the trial of a window.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the selected systems. They run side by side, and each is idle during the other's runs.
async fn start(lab: &Lab) -> Result<Vec<(&'static str, NatsRegions)>> {
    let mut systems = Vec::new();
    if lab.includes(MAINSTEM) {
        systems.push((MAINSTEM, NatsRegions::of_mainstem(lab).await?));
    }
    if is_enabled(lab, false) {
        systems.push((system_name(false), NatsRegions::of_nats_server(lab).await?));
    }
    Ok(systems)
}

pub async fn latency(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let systems = start(lab).await?;
    let round_trip = millis(measured_round_trip(&Gate::new(true)).await?);
    let load = &PublishLoad::new(lab, MESSAGE_BYTES, 1);
    let mut rounds = Rounds::default();
    for (system, regions) in &systems {
        rounds.add(system, move |_| regions.publish(load, None));
    }
    let outcome = rounds.run(lab, "ms").await?;
    let added: Vec<f64> = outcome
        .values(MAINSTEM)
        .iter()
        .map(|total| total - round_trip)
        .collect();
    let mut rows = rows_of(lab, name, lab.rounds);
    rows.condition("measured_round_trip", format!("{round_trip:.2} ms"));
    rows.push(name, "ms", &added, None, Some(Goal::ValueAtMost(5.0)), None);
    rows.note("median time to the ack, minus the round trip between the regions");
    outcome.push(&mut rows, &format!("{name}/total"), system_name(false), None, None);
    Ok(rows.done())
}

/// Returns the window with the highest rate. A server may reject or drop messages if the window is too large.
async fn fastest_window(system: &str, regions: &NatsRegions, load: &PublishLoad) -> Result<usize> {
    let mut rates = Vec::new();
    for window in WINDOWS {
        let limit = load.warmup + load.measure + DRAIN_TIMEOUT;
        let trial = tokio::time::timeout(limit, regions.publish(load, Some(window))).await;
        match trial.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(result) => {
                eprintln!("  {system}, window of {window}: {} msg/s", number(result.value));
                rates.push((result.value, window));
            }
            Err(error) => eprintln!("  {system}, window of {window}: {error:#}"),
        }
    }
    let fastest = rates.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
    Ok(fastest.with_context(|| format!("{system} failed with every window"))?.1)
}

pub async fn throughput(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let systems = start(lab).await?;
    let load = &PublishLoad::new(lab, MESSAGE_BYTES, 1);
    let mut rows = rows_of(lab, name, lab.rounds);
    let mut rounds = Rounds::default();
    for (system, regions) in &systems {
        let window = fastest_window(system, regions, load).await?;
        rows.condition(&format!("{system}.window"), format!("{window} messages per publisher"));
        rounds.add(system, move |_| regions.publish(load, Some(window)));
    }
    let outcome = rounds.run(lab, "msg/s").await?;
    outcome.push(&mut rows, name, system_name(false), Some(Goal::RatioAtLeast(1.0)), None);
    if let Some(why) = unavailable_reason(lab, false) {
        rows.note(why);
    }
    outcome.push_cpu(&mut rows, name, system_name(false));
    Ok(rows.done())
}
