//! Multi-region benchmarks: publishing to a remote region, publishing while the other region is offline, promotion, and
//! idle cost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mainstem_client::proto::StreamSpec;
use mainstem_client::{Client, Message};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::many_streams::create_streams;
use crate::lab::{Lab, millis};
use crate::load::PublishLoad;
use crate::mainstem::{STREAM, Server, one_at_a_time};
use crate::payload::Payloads;
use crate::regions::{MESSAGE_BYTES, NODES, Regions, measured_round_trip, rows_of};
use crate::report::{Baseline, Goal, Row, number};

/// Returns a sequential publish load that lasts `time`, including the warm-up.
fn load_of(lab: &Lab, time: Duration) -> PublishLoad {
    PublishLoad {
        warmup: time / 5,
        measure: time * 4 / 5,
        ..PublishLoad::new(lab, MESSAGE_BYTES, 1)
    }
}

/// A client publishes through its local cluster to a stream in the other region.
pub async fn remote_publish(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let regions = Regions::start(lab).await?;
    regions.create().await?;
    let client = regions.us.client().await?.of_cluster("eu")?;
    let round_trip = millis(measured_round_trip(&regions.gate).await?);
    let times = one_at_a_time(&client, &load_of(lab, lab.measure), || ()).await?;
    let beyond = times.value_at_quantile(0.5) as f64 / 1e3 - round_trip;
    let mut rows = rows_of(lab, name, 1);
    rows.condition("measured_round_trip", format!("{round_trip:.2} ms"));
    rows.condition(
        "counted",
        "median time to the ack, less the round trip between the regions",
    );
    let (bar, stretch) = (Goal::ValueBelow(5.0), Goal::ValueBelow(2.0));
    rows.push(name, "ms", &[beyond], None, Some(bar), Some(stretch));
    Ok(rows.done())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RemoteState {
    Healthy,
    /// The processes are paused, and their connections stay open.
    Stopped,
    /// The region is unreachable.
    Cut,
}

/// Publishes in one region while the other, which mirrors the stream, is healthy, paused or unreachable.
pub async fn remote_offline(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let rounds = if lab.quick { 1 } else { 7 };
    let regions = Regions::start(lab).await?;
    regions.create().await?;
    regions.mirror().await?;
    let client = regions.eu.client().await?;
    let pause = |paused| regions.us.nodes().iter().for_each(|node| node.process().pause(paused));
    // Latencies indexed as [healthy, stopped, cut].
    let (mut p50, mut p99) = ([const { Vec::new() }; 3], [const { Vec::new() }; 3]);
    for round in 0..rounds {
        for place in 0..3 {
            let which = (round + place) % 3;
            let other = [RemoteState::Healthy, RemoteState::Stopped, RemoteState::Cut][which];
            pause(other == RemoteState::Stopped);
            regions.gate.send_replace(other != RemoteState::Cut);
            let times = one_at_a_time(&client, &load_of(lab, lab.measure / 2), || ()).await;
            pause(false);
            regions.gate.send_replace(true);
            let times = times?;
            p50[which].push(times.value_at_quantile(0.5) as f64 / 1e3);
            p99[which].push(times.value_at_quantile(0.99) as f64 / 1e3);
            // Let the mirror reconnect and catch up.
            tokio::time::sleep(lab.warmup).await;
        }
    }
    let mut rows = rows_of(lab, name, rounds);
    for (which, other) in [(1, "stopped"), (2, "cut")] {
        for (what, times, bar) in [("p50", &p50, 1.05), ("p99", &p99, 1.25)] {
            let against = Some(Baseline {
                name: "region well",
                rounds: &times[0],
            });
            let bar = Some(Goal::RatioAtMost(bar));
            rows.push(
                &format!("{name}/{other}-{what}"),
                "ms",
                &times[which],
                against,
                bar,
                None,
            );
        }
    }
    Ok(rows.done())
}

/// Publishes sequentially and records the longest ack latency in `longest`, which the caller resets.
async fn publish_on(client: Client, longest: watch::Sender<Duration>, stop: CancellationToken) -> Result<u64> {
    let publisher = client.publisher(STREAM).open().await?;
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    let mut sent = 0;
    while !stop.is_cancelled() {
        let message = Message::new(format!("{STREAM}.0"), payloads.nth(sent));
        let begin = Instant::now();
        let ack = publisher.publish(&message).await?.await?;
        sent += 1;
        ensure!(
            ack.sequence == Some(sent),
            "message {sent} was stored at {:?}",
            ack.sequence
        );
        let took = begin.elapsed();
        longest.send_if_modified(|longest| {
            *longest = took.max(*longest);
            true
        });
    }
    publisher.close().await?;
    Ok(sent)
}

/// Promotes the stream back and forth between the regions while a client publishes.
pub async fn promote(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let times = if lab.quick { 2 } else { 10 };
    let regions = Regions::start(lab).await?;
    regions.create().await?;
    regions.mirror().await?;
    let (longest, stop) = (watch::Sender::new(Duration::ZERO), CancellationToken::new());
    let publishing = tokio::spawn(publish_on(regions.eu.client().await?, longest.clone(), stop.clone()));
    let mut pauses = Vec::new();
    for time in 0..times {
        tokio::time::sleep(lab.warmup).await;
        let next: &Server = if time % 2 == 0 { &regions.us } else { &regions.eu };
        longest.send_replace(Duration::ZERO);
        next.client().await?.promote_mirror(STREAM, false).await?;
        tokio::time::sleep(lab.warmup).await;
        let pause = *longest.borrow();
        eprintln!("  promotion {}: {} ms without an ack", time + 1, number(millis(pause)));
        pauses.push(millis(pause) / 1e3);
    }
    stop.cancel();
    let sent = publishing.await??;
    regions.mirrored(sent).await?;
    let mut rows = rows_of(lab, name, times);
    rows.condition("publisher", "one message at a time, from a client of the first region");
    let (bar, stretch) = (Goal::ValueBelow(1.0), Goal::ValueBelow(0.3));
    rows.push(name, "s", &pauses, None, Some(bar), Some(stretch));
    let worst = pauses
        .iter()
        .copied()
        .max_by(f64::total_cmp)
        .context("no promotion was measured")?;
    rows.push(&format!("{name}/worst"), "s", &[worst], None, Some(bar), None);
    Ok(rows.done())
}

/// Measures the CPU time of two linked regions with many idle streams.
pub async fn idle(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (streams, settle, window) = if lab.quick {
        (50, Duration::from_secs(2), Duration::from_secs(3))
    } else {
        (1_000, Duration::from_secs(20), Duration::from_secs(30))
    };
    let regions = Regions::start(lab).await?;
    create_streams(&regions.eu.client().await?, streams).await?;
    let client = regions.us.client().await?;
    for n in 0..streams {
        let spec = StreamSpec {
            name: format!("u{n}"),
            replicas: NODES as u32,
            ..StreamSpec::default()
        };
        client.create_stream(spec).await?;
    }
    tokio::time::sleep(settle).await;
    let cpu = || anyhow::Ok(regions.eu.cpu()? + regions.us.cpu()?);
    let (begin, before) = (Instant::now(), cpu()?);
    tokio::time::sleep(window).await;
    let cores = (cpu()? - before).as_secs_f64() / begin.elapsed().as_secs_f64();
    let mut rows = rows_of(lab, name, 1);
    rows.condition("streams", format!("{streams} in each region"));
    rows.push(name, "cores", &[cores], None, Some(Goal::ValueBelow(0.5)), None);
    Ok(rows.done())
}
