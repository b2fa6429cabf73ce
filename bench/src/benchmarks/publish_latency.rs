//! Ack latency with one message in flight.

use anyhow::Result;

use crate::compare::Rounds;
use crate::lab::Lab;
use crate::load::PublishLoad;
use crate::mainstem::Mainstem;
use crate::nats::{Nats, is_enabled, unavailable_reason};
use crate::report::{Goal, Row, Rows};

/// Reports the median, whose target is relative to nats-server, and the 99th percentile, which has no target.
pub async fn one_at_a_time(lab: &Lab, name: &str, replicas: u32, target: f64, stretch: f64) -> Result<Vec<Row>> {
    let load = &PublishLoad {
        replicas,
        ..PublishLoad::new(lab, 128, 1)
    };
    let nats = &Nats::new(true);
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        rounds.add(system, move |_| Mainstem::one_at_a_time(lab, load));
    }
    if is_enabled(lab, true) {
        rounds.add("nats-always", move |_| nats.one_at_a_time(lab, load));
    }
    let outcome = rounds.run(lab, "ms").await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    for (what, value) in load.conditions() {
        rows.condition(&what, value);
    }
    rows.condition("window", "one message");
    rows.condition("mainstem.sync", "before each ack");
    rows.condition("mainstem.indexes", "all: subjects, message ids, time");
    rows.condition("nats-always.sync", "always: before each ack");
    let (target, stretch) = (Goal::RatioAtMost(target), Goal::RatioAtMost(stretch));
    outcome.push(&mut rows, name, "nats-always", Some(target), Some(stretch));
    if let Some(why) = unavailable_reason(lab, true) {
        rows.note(why);
    }
    outcome.push_extra(&mut rows, &format!("{name}/p99"), "p99", "nats-always", None);
    outcome.push_cpu(&mut rows, name, "nats-always");
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}
