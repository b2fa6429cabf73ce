//! The same NATS client against Mainstem's NATS listener and against nats-server with its defaults.

use anyhow::Result;

use super::consume::CLIENTS;
use crate::compare::{Rounds, RunResult};
use crate::lab::Lab;
use crate::load::{PublishLoad, System};
use crate::nats::{Nats, is_enabled, system_name, unavailable_reason};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
const MESSAGE_BYTES: usize = 128;

#[derive(Clone, Copy)]
pub enum Workload {
    Publish,
    Pull,
    Core,
    Request,
}

async fn run(lab: &Lab, system: &Nats, workload: Workload) -> Result<RunResult> {
    match workload {
        Workload::Publish => {
            system
                .publish(
                    lab,
                    &PublishLoad {
                        replicas: NODES as u32,
                        ..PublishLoad::new(lab, MESSAGE_BYTES, 1)
                    },
                )
                .await
        }
        Workload::Pull => {
            let (mut server, messages) = (
                system.start(lab, NODES).await?,
                if lab.quick { 20_000 } else { 200_000 },
            );
            server.fill(&Payloads::new(MESSAGE_BYTES, 0), messages).await?;
            let cpu = server.cpu();
            let rate = server.consume("c", CLIENTS, messages).await?;
            RunResult::new(rate).with_cpu(vec![cpu, server.cpu()], messages)
        }
        Workload::Core => system.start(lab, NODES).await?.core_rate(lab, MESSAGE_BYTES).await,
        Workload::Request => {
            system
                .start(lab, NODES)
                .await?
                .request_latency(lab, MESSAGE_BYTES)
                .await
        }
    }
}

pub async fn compare(lab: &Lab, name: &str, workload: Workload) -> Result<Vec<Row>> {
    let (unit, [target, stretch]) = match workload {
        Workload::Publish => ("msg/s", [2.0, 3.0].map(Goal::RatioAtLeast)),
        Workload::Pull => ("msg/s", [1.5, 3.0].map(Goal::RatioAtLeast)),
        Workload::Core => ("msg/s", [0.7, 1.0].map(Goal::RatioAtLeast)),
        Workload::Request => ("ms", [1.3, 1.0].map(Goal::RatioAtMost)),
    };
    let systems = [
        lab.includes("mainstem").then(Nats::on_mainstem),
        is_enabled(lab, false).then(|| Nats::new(false)),
    ];
    let mut rounds = Rounds::default();
    for system in systems.iter().flatten() {
        rounds.add(system.name(), move |_| run(lab, system, workload));
    }
    let outcome = rounds.run(lab, unit).await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("nodes", NODES);
    rows.condition("message_bytes", MESSAGE_BYTES);
    outcome.push_details(&mut rows);
    outcome.push(&mut rows, name, system_name(false), Some(target), Some(stretch));
    if let Some(why) = unavailable_reason(lab, false) {
        rows.note(why);
    }
    outcome.push_cpu(&mut rows, name, system_name(false));
    Ok(rows.done())
}
