//! The cost of the background scrubber while a pass is running.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mainstem_client::proto::Limits;
use tokio::time::sleep;

use crate::lab::Lab;
use crate::load::settle;
use crate::mainstem::{PUBLISHERS, STREAM, Server};
use crate::payload::Payloads;
use crate::report::{Baseline, Goal, Row, Rows};

const MESSAGE_BYTES: usize = 128;
/// The stream that exists before the pass begins.
const SCRUBBED: &str = "scrubbed";
const IDLE_WINDOW: Duration = Duration::from_secs(2);
const PASS_START_TIMEOUT: Duration = Duration::from_secs(60);

/// The stored data, of which there must be enough for a pass to outlast all rounds.
struct Data {
    suffix: &'static str,
    batch_messages: u32,
    stored_per_round: u64,
}

const DATA: [Data; 2] = [
    Data {
        suffix: "",
        batch_messages: 1_000,
        stored_per_round: 800_000,
    },
    Data {
        suffix: "/singles",
        batch_messages: 1,
        stored_per_round: 150_000,
    },
];

async fn filled_server(lab: &Lab, data: &Data, flags: &[&str]) -> Result<Server> {
    let mut server = Server::start_with(lab, flags.iter().map(|&flag| flag.into()).collect(), None).await?;
    server.create(STREAM, 1, Limits::default()).await?;
    server.create(SCRUBBED, 1, Limits::default()).await?;
    let client = server.client().await?;
    let publisher = client.publisher(SCRUBBED).batch_messages(data.batch_messages);
    let (publisher, payloads) = (publisher.open().await?, Payloads::new(MESSAGE_BYTES, 0));
    for number in 0..data.stored_per_round * lab.rounds as u64 {
        publisher.send(SCRUBBED, &payloads.nth(number)).await?;
    }
    publisher.close().await?;
    // A pass covers only the data that exists when it begins, shortly after the node starts.
    server.stop(0).await?;
    server.restart(0).await?;
    Ok(server)
}

async fn counter(server: &Server, name: &str) -> f64 {
    server.nodes()[0].metric(name).await.unwrap_or(0.0)
}

/// Returns the server's CPU time without clients, in percent of all processors.
async fn idle_cpu(server: &Server) -> Result<f64> {
    let (begin, before) = (Instant::now(), server.cpu()?);
    sleep(IDLE_WINDOW).await;
    let available = begin.elapsed().as_secs_f64() * std::thread::available_parallelism()?.get() as f64;
    Ok((server.cpu()? - before).as_secs_f64() * 100.0 / available)
}

/// Resumes the server, publishes at full speed, and pauses it again. Returns the messages per second.
async fn publish_rate(lab: &Lab, server: &Server) -> Result<f64> {
    let messages = if lab.quick { 20_000 } else { 2_000_000 };
    settle(lab.scratch()).await?;
    server.process().pause(false);
    let begin = Instant::now();
    server.fill(STREAM, MESSAGE_BYTES, messages, PUBLISHERS as u64).await?;
    let rate = messages as f64 / begin.elapsed().as_secs_f64();
    server.process().pause(true);
    Ok(rate)
}

async fn measure(lab: &Lab, name: &str, data: &Data) -> Result<Vec<Row>> {
    let plain = filled_server(lab, data, &["--storage-scrub-rate", "0"]).await?;
    let scrubbing = filled_server(lab, data, &[]).await?;
    let begin = Instant::now();
    while counter(&scrubbing, "mainstem_storage_scrubbed_bytes_total").await < 1.0 {
        ensure!(begin.elapsed() < PASS_START_TIMEOUT, "the scrubber did not start");
        sleep(Duration::from_millis(200)).await;
    }
    let mut shares = Vec::new();
    for _ in 0..lab.rounds {
        let (with, without) = tokio::try_join!(idle_cpu(&scrubbing), idle_cpu(&plain))?;
        shares.push(with - without);
    }

    // Only one server runs at a time, because the scrubber would otherwise slow down both.
    let (servers, mut rates) = ([&scrubbing, &plain], [Vec::new(), Vec::new()]);
    for server in servers {
        server.process().pause(true);
    }
    for round in 0..lab.rounds {
        for at in [round % 2, 1 - round % 2] {
            rates[at].push(publish_rate(lab, servers[at]).await?);
        }
    }
    for server in servers {
        server.process().pause(false);
    }
    let passes = counter(&scrubbing, "mainstem_storage_scrub_passes_total").await;
    ensure!(passes < 1.0, "the pass ended before the last round");

    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", MESSAGE_BYTES);
    rows.condition("messages_per_scrubbed_batch", data.batch_messages);
    let name = format!("{name}{}", data.suffix);
    rows.push(&name, "% of the CPU", &shares, None, Some(Goal::ValueBelow(3.0)), None);
    rows.note("the share of all processors that a pass takes from publishing");
    let against = Baseline {
        name: "no scrubber",
        rounds: &rates[1],
    };
    let goal = Some(Goal::RatioAtLeast(0.97));
    rows.push(
        &format!("{name}/publish"),
        "msg/s",
        &rates[0],
        Some(against),
        goal,
        None,
    );
    Ok(rows.done())
}

pub async fn cost(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for data in &DATA {
        rows.extend(measure(lab, name, data).await?);
    }
    Ok(rows)
}
