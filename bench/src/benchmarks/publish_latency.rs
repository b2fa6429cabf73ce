//! Ack latency with one message in flight.

use anyhow::Result;

use crate::lab::Lab;
use crate::load::{PublishLoad, settle};
use crate::mainstem::Mainstem;
use crate::nats::{Nats, unavailable_reason};
use crate::report::{Baseline, Goal, Row, Rows, number};

/// Reports the median, whose target is relative to nats-server, and the 99th percentile, which has no target.
pub async fn one_at_a_time(lab: &Lab, name: &str, replicas: u32, stretch: f64) -> Result<Vec<Row>> {
    let load = PublishLoad {
        replicas,
        ..PublishLoad::new(lab, 128, 1)
    };
    let nats = Nats::new(true);
    let nats_missing = unavailable_reason(lab, true);
    // Latencies in milliseconds, indexed as [Mainstem, nats-server].
    let mut p50: [Vec<f64>; 2] = Default::default();
    let mut p99: [Vec<f64>; 2] = Default::default();
    for round in 0..lab.rounds {
        for place in 0..2 {
            let which = (round + place) % 2;
            let system = ["mainstem", "nats-always"][which];
            if !lab.includes(system) || (which == 1 && nats_missing.is_some()) {
                continue;
            }
            settle(lab.scratch()).await?;
            let times = match which {
                0 => Mainstem::one_at_a_time(lab, &load).await?,
                _ => nats.one_at_a_time(lab, &load).await?,
            };
            let millis = |quantile| times.value_at_quantile(quantile) as f64 / 1e3;
            p50[which].push(millis(0.5));
            p99[which].push(millis(0.99));
            eprintln!(
                "  round {}: {system:<12} p50 {} ms, p99 {} ms",
                round + 1,
                number(millis(0.5)),
                number(millis(0.99))
            );
        }
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    for (what, value) in load.conditions() {
        rows.condition(&what, value);
    }
    rows.condition("window", "one message");
    rows.condition("mainstem.sync", "before each ack");
    rows.condition("mainstem.indexes", "all: subjects, message ids, time");
    rows.condition("nats-always.sync", "always: before each ack");
    let against = |rounds| {
        Some(Baseline {
            name: "nats-always",
            rounds,
        })
    };
    rows.push(
        name,
        "ms",
        &p50[0],
        against(&p50[1]),
        Some(Goal::RatioAtMost(1.0)),
        Some(Goal::RatioAtMost(stretch)),
    );
    if let Some(why) = nats_missing {
        rows.note(why);
    }
    rows.push(&format!("{name}/p99"), "ms", &p99[0], against(&p99[1]), None, None);
    Ok(rows.done())
}
