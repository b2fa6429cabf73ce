//! The same NATS client against Mainstem's NATS listener and against nats-server with its defaults.

use anyhow::Result;
use mainstem_client::proto::StreamSpec;

use super::consume::CLIENTS;
use crate::compare::{Rounds, RunResult};
use crate::lab::Lab;
use crate::load::{PublishLoad, System};
use crate::nats::{Nats, STREAM, is_enabled, system_name, unavailable_reason};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};
use crate::variant::Variant;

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
                lab.variant.messages(if lab.quick { 20_000 } else { 200_000 }),
            );
            if lab.variant != Variant::PLAIN
                && let Some(mainstem) = server.as_mainstem()
            {
                // The NATS listener would batch pipelined publishes.
                let spec = StreamSpec {
                    name: STREAM.to_owned(),
                    replicas: NODES as u32,
                    ..StreamSpec::default()
                };
                mainstem.create_as(spec).await?;
                mainstem.fill(STREAM, MESSAGE_BYTES, messages, 1).await?;
            } else {
                server.fill(&Payloads::new(MESSAGE_BYTES, 0), messages).await?;
            }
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
    let mut systems = Vec::new();
    for (name, lab) in lab.builds() {
        systems.push((name, lab, Nats::on_mainstem()));
    }
    if is_enabled(lab, false) {
        systems.push((system_name(false), lab, Nats::new(false)));
    }
    let mut rounds = Rounds::default();
    for (name, lab, system) in &systems {
        rounds.add(name, move |_| run(lab, system, workload));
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
    outcome.push_baseline(&mut rows, name);
    Ok(rows.done())
}
