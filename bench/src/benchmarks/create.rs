//! Latency of creating a replicated stream.

use std::time::Instant;

use anyhow::Result;
use mainstem_client::proto::StreamSpec;
use mainstem_client::{Client, Message};

use crate::lab::{Lab, millis};
use crate::load::settle;
use crate::mainstem::Server;
use crate::nats::{NatsServer, unavailable_reason};
use crate::report::{Baseline, Goal, Row, Rows, median, number};

const NODES: usize = 3;

/// Creates a stream and returns the latency in milliseconds. Also checks that the stream accepts a message immediately.
async fn create(client: &Client, name: String, dedicated: bool) -> Result<f64> {
    let spec = StreamSpec {
        name: name.clone(),
        replicas: NODES as u32,
        dedicated,
        ..StreamSpec::default()
    };
    let begin = Instant::now();
    client.create_stream(spec).await?;
    let took = millis(begin.elapsed());
    let message = Message::new(format!("{name}.0"), "the first");
    client.publish(&name, vec![message], None).await?;
    Ok(took)
}

/// Reports three cases: streams in existing pool groups, the first stream of a cluster, and streams with dedicated
/// groups.
pub async fn streams(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (pooled, dedicated) = if lab.quick { (20, 3) } else { (200, 20) };
    let nats_missing = unavailable_reason(lab, false);
    let (mut warm, mut first, mut dedicated_medians, mut nats_medians) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for round in 0..lab.rounds {
        settle(lab.scratch()).await?;
        let server = Server::cluster(lab, NODES, None).await?;
        let client = server.client().await?;
        first.push(create(&client, "first".to_owned(), false).await?);
        let mut times = Vec::new();
        for n in 0..pooled {
            times.push(create(&client, format!("pooled-{n}"), false).await?);
        }
        warm.extend(median(&times));
        let mut times = Vec::new();
        for n in 0..dedicated {
            times.push(create(&client, format!("own-{n}"), true).await?);
        }
        dedicated_medians.extend(median(&times));
        eprintln!(
            "  round {}: {} ms, first stream {} ms, dedicated group {} ms",
            round + 1,
            number(warm[round]),
            number(first[round]),
            number(dedicated_medians[round])
        );
        drop(server);
        if nats_missing.is_none() && lab.includes("nats-default") {
            settle(lab.scratch()).await?;
            let mut nats = NatsServer::start(lab, false, NODES).await?;
            let times: Vec<f64> = nats.create_streams(pooled / 4).await?.into_iter().map(millis).collect();
            nats_medians.extend(median(&times));
        }
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition(
        "streams",
        format!("{pooled} pooled and {dedicated} dedicated per round, created sequentially"),
    );
    let against = Some(Baseline {
        name: "nats-default",
        rounds: &nats_medians,
    });
    let (bar, stretch) = (Some(Goal::ValueBelow(50.0)), Some(Goal::ValueBelow(10.0)));
    rows.push(name, "ms", &warm, against, bar, stretch);
    rows.note("in an existing pool group; median of each round's streams");
    rows.push(&format!("{name}/first"), "ms", &first, None, bar, stretch);
    rows.note("the first stream of a new cluster");
    rows.push(
        &format!("{name}/dedicated"),
        "ms",
        &dedicated_medians,
        None,
        bar,
        stretch,
    );
    rows.note("in a new dedicated group; median of each round's streams");
    Ok(rows.done())
}
