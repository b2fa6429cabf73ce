//! Throughput of asynchronous publishing.

use std::sync::Arc;

use anyhow::Result;

use crate::bare_loop::BareLoop;
use crate::compare::Rounds;
use crate::lab::{BASELINE, Lab};
use crate::load::{PublishLoad, System};
use crate::mainstem::Mainstem;
use crate::nats::{Nats, unavailable_reason};
use crate::payload::Order;
use crate::report::{Goal, Row, Rows};
use crate::storage_limit::StorageLimit;

const UNIT: &str = "msg/s";

/// Random messages of 128 bytes.
pub async fn small(lab: &Lab, name: &str, subjects: usize) -> Result<Vec<Row>> {
    let load = PublishLoad::new(lab, 128, subjects);
    let rivals = [
        Comparison::nats(lab, false, Some(Goal::RatioAtLeast(3.0)), Some(Goal::RatioAtLeast(6.0))),
        Comparison::storage(StorageLimit, None, None),
    ];
    compare(lab, name, &load, &rivals).await
}

/// Random messages of 1 KiB.
pub async fn kibibyte(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let load = PublishLoad::new(lab, 1_024, 1);
    let rivals = [
        Comparison::nats(lab, true, Some(Goal::RatioAtLeast(10.0)), None),
        Comparison::storage(StorageLimit, None, None),
        Comparison::nats(lab, false, None, Some(Goal::RatioAtLeast(1.2))),
        Comparison::storage(BareLoop, Some(Goal::RatioAtLeast(0.4)), None),
    ];
    compare(lab, name, &load, &rivals).await
}

/// Random messages of 128 bytes on three replicas.
pub async fn replicated_small(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let load = replicated(PublishLoad::new(lab, 128, 1));
    let rivals = [
        Comparison::nats(
            lab,
            false,
            Some(Goal::RatioAtLeast(7.0)),
            Some(Goal::RatioAtLeast(10.0)),
        ),
        Comparison::storage(StorageLimit, None, None),
    ];
    compare(lab, name, &load, &rivals).await
}

/// Random messages of 1 KiB on three replicas.
pub async fn replicated_kibibyte(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let load = replicated(PublishLoad::new(lab, 1_024, 1));
    let rivals = [
        Comparison::nats(lab, true, Some(Goal::RatioAtLeast(2.0)), None),
        Comparison::storage(StorageLimit, None, None),
        Comparison::nats(lab, false, Some(Goal::RatioAtLeast(1.7)), Some(Goal::RatioAtLeast(2.2))),
        Comparison::storage(BareLoop, None, None),
    ];
    compare(lab, name, &load, &rivals).await
}

/// Random messages of 128 bytes, retaining only the last one per subject.
pub async fn keeping_one(lab: &Lab, name: &str, order: Order) -> Result<Vec<Row>> {
    let load = PublishLoad {
        max_per_subject: 1,
        order,
        ..PublishLoad::new(lab, 128, 100_000)
    };
    let rivals = [Comparison::nats(lab, false, Some(Goal::RatioAtLeast(3.0)), None)];
    compare(lab, name, &load, &rivals).await
}

fn replicated(load: PublishLoad) -> PublishLoad {
    PublishLoad { replicas: 3, ..load }
}

/// A system that Mainstem is compared with, and the target for that comparison.
struct Comparison {
    system: Box<dyn System>,
    target: Option<Goal>,
    stretch: Option<Goal>,
    /// The reason why the system cannot be measured, if there is one.
    unavailable: Option<String>,
    /// Whether the system has server processes whose CPU time is measured.
    is_server: bool,
}

impl Comparison {
    fn nats(lab: &Lab, sync_always: bool, target: Option<Goal>, stretch: Option<Goal>) -> Self {
        Self {
            system: Box::new(Nats::new(sync_always)),
            target,
            stretch,
            unavailable: unavailable_reason(lab, sync_always),
            is_server: true,
        }
    }

    fn storage(system: impl System + 'static, target: Option<Goal>, stretch: Option<Goal>) -> Self {
        Self {
            system: Box::new(system),
            target,
            stretch,
            unavailable: None,
            is_server: false,
        }
    }
}

/// Runs the load and returns the rows of each comparison.
async fn compare(lab: &Lab, name: &str, load: &PublishLoad, comparisons: &[Comparison]) -> Result<Vec<Row>> {
    // The storage limit matches the bytes per fsync of the binary under test, so the baseline must not record its own.
    let baseline_load = PublishLoad {
        sync_bytes: Arc::default(),
        ..load.clone()
    };
    let mut rounds = Rounds::default();
    for (system, lab) in lab.builds() {
        let load = if system == BASELINE { &baseline_load } else { load };
        rounds.add(system, move |_| Mainstem.publish(lab, load));
    }
    for comparison in comparisons {
        let system = comparison.system.name();
        if lab.includes(system) && comparison.unavailable.is_none() {
            rounds.add(system, move |_| comparison.system.publish(lab, load));
        }
    }
    let outcome = rounds.run(lab, UNIT).await?;

    let mut rows = Rows::new(name, lab.run, lab.conditions());
    for (what, value) in load.conditions() {
        rows.condition(&what, value);
    }
    outcome.push_details(&mut rows);
    for comparison in comparisons {
        let peer = comparison.system.name();
        let row = format!("{name}/{peer}");
        outcome.push(&mut rows, &row, peer, comparison.target, comparison.stretch);
        if let Some(why) = &comparison.unavailable {
            rows.note(why);
        }
        if comparison.is_server {
            outcome.push_cpu(&mut rows, &row, peer);
        }
    }
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}
