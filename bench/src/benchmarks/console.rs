//! The web console: the time to load a large page, and the cost of leaving consoles open.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use mainstem_client::proto::ConsumerSpec;

use super::many_streams::create_streams;
use crate::http::Connection;
use crate::lab::{Lab, millis};
use crate::mainstem::Server;
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
const FEW_STREAMS: usize = 10;
const MANY_STREAMS: usize = 1_000;
const CONSOLES: usize = 10;
/// The requests with which open pages refresh themselves, and the interval between them.
const LIVE_PAGES: [&str; 5] = [
    "/?live=1",
    "/streams?live=1",
    "/nodes?live=1",
    "/consumers?live=1",
    "/streams/default/s0?live=1",
];
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// A node has stopped collecting reports for its console after this long without a request.
const COLLECTION_IDLE: Duration = Duration::from_secs(9);

/// Starts a cluster with `streams` streams, each with one consumer, and waits until it is idle.
async fn cluster_with_streams(lab: &Lab, streams: usize) -> Result<Server> {
    let server = Server::cluster(lab, NODES, None).await?;
    let client = server.client().await?;
    create_streams(&client, streams).await?;
    let names: Vec<String> = (0..streams).map(|n| format!("s{n}")).collect();
    for chunk in names.chunks(32) {
        let spec = || ConsumerSpec {
            name: "workers".into(),
            ..ConsumerSpec::default()
        };
        try_join_all(chunk.iter().map(|stream| client.create_consumer(stream, spec()))).await?;
    }
    server.healthy().await?;
    tokio::time::sleep(Duration::from_secs(if lab.quick { 1 } else { 20 })).await;
    Ok(server)
}

fn many_streams(lab: &Lab) -> usize {
    if lab.quick { MANY_STREAMS / 10 } else { MANY_STREAMS }
}

pub async fn stream_list(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let streams = many_streams(lab);
    let server = cluster_with_streams(lab, streams).await?;
    let (mut first, mut cached, mut bytes) = (Vec::new(), Vec::new(), 0);
    for round in 0..lab.rounds {
        if round > 0 {
            tokio::time::sleep(COLLECTION_IDLE).await;
        }
        let mut browser = Connection::open(&server.nodes()[round % NODES]).await?;
        for times in [&mut first, &mut cached] {
            let begin = Instant::now();
            let page = browser.get(&format!("/streams?size={MANY_STREAMS}")).await?;
            times.push(millis(begin.elapsed()));
            let missing = (0..streams).find(|n| !page.contains(&format!("/streams/default/s{n}\"")));
            ensure!(missing.is_none(), "the page does not list stream {missing:?}");
            bytes = page.len();
        }
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("streams", streams);
    rows.condition("page_bytes", bytes);
    let goal = Some(Goal::ValueBelow(100.0));
    rows.push(name, "ms", &first, None, goal, None);
    rows.note("from the request to the last byte, including the collection of reports from all nodes");
    rows.push(&format!("{name}/cached"), "ms", &cached, None, goal, None);
    rows.note("the next request, which shares the collected reports");
    Ok(rows.done())
}

/// Returns the CPU time of all nodes during `work`, in percent of a core.
async fn cpu_during(server: &Server, work: impl Future<Output = Result<()>>) -> Result<f64> {
    let (begin, before) = (Instant::now(), server.cpu()?);
    work.await?;
    Ok((server.cpu()? - before).as_secs_f64() * 100.0 / begin.elapsed().as_secs_f64())
}

/// Keeps the consoles open for `refreshes` intervals. Their requests are spread evenly over each interval.
async fn keep_open(server: &Server, refreshes: u32) -> Result<()> {
    let begin = tokio::time::Instant::now();
    let consoles = (0..CONSOLES).map(|n| async move {
        let mut browser = Connection::open(&server.nodes()[n % NODES]).await?;
        let offset = REFRESH_INTERVAL.mul_f64(n as f64 / CONSOLES as f64);
        for refresh in 0..refreshes {
            tokio::time::sleep_until(begin + offset + REFRESH_INTERVAL * refresh).await;
            browser.get(LIVE_PAGES[n % LIVE_PAGES.len()]).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(consoles).await?;
    tokio::time::sleep_until(begin + REFRESH_INTERVAL * refreshes).await;
    Ok(())
}

/// Alternates between no console and open consoles, and returns the difference in CPU time for each round.
async fn cpu_above_idle(lab: &Lab, streams: usize) -> Result<Vec<f64>> {
    let server = cluster_with_streams(lab, streams).await?;
    let refreshes = if lab.quick { 2 } else { 15 };
    let mut rounds = Vec::new();
    for round in 0..lab.rounds {
        if round > 0 {
            tokio::time::sleep(COLLECTION_IDLE).await;
        }
        let wait = async {
            tokio::time::sleep(REFRESH_INTERVAL * refreshes).await;
            Ok(())
        };
        let idle = cpu_during(&server, wait).await?;
        let open = cpu_during(&server, keep_open(&server, refreshes)).await?;
        eprintln!(
            "  round {}: {streams} streams, {idle:.2} % of a core idle, {open:.2} % with consoles",
            round + 1
        );
        rounds.push(open - idle);
    }
    Ok(rounds)
}

pub async fn open_consoles(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let few = cpu_above_idle(lab, FEW_STREAMS).await?;
    let streams = many_streams(lab);
    let many = cpu_above_idle(lab, streams).await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("consoles", CONSOLES);
    rows.condition("pages", LIVE_PAGES.join(" "));
    rows.push(name, "% of a core", &few, None, Some(Goal::ValueBelow(2.0)), None);
    rows.note(format!("CPU time of all nodes above idle, with {FEW_STREAMS} streams"));
    rows.push(&format!("{name}/1000"), "% of a core", &many, None, None, None);
    rows.note(format!("the same with {streams} streams"));
    Ok(rows.done())
}
