//! Latency from publish to consumer delivery, at a steady rate.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use mainstem::client::Message;
use mainstem::client::proto::ConsumerSpec;
use tokio::sync::mpsc;

use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
const MESSAGE_BYTES: usize = 128;
/// Interval between messages.
const TICK: Duration = Duration::from_millis(1);

pub async fn latency(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let server = Server::with_stream(lab, NODES).await?;
    let client = server.client().await?;
    let spec = ConsumerSpec {
        name: "c".to_owned(),
        ..ConsumerSpec::default()
    };
    client.create_consumer(STREAM, spec).await?;
    let mut consumer = client.consumer(STREAM, "c").open().await?;
    let publisher = server.client().await?.publisher(STREAM).open().await?;
    let begun = Instant::now();
    let (warmup, all) = (lab.warmup, lab.warmup + lab.measure * 3);
    let (acks, mut pending_acks) = mpsc::channel(100_000);
    // Use a dedicated thread, because the runtime's timers fire up to 2 ms late, which would count as latency.
    let runtime = tokio::runtime::Handle::current();
    let publishing = tokio::task::spawn_blocking(move || {
        let payloads = Payloads::new(MESSAGE_BYTES - 8, 0);
        let mut number = 0;
        while TICK * number < all {
            let due = TICK * number;
            std::thread::sleep(due.saturating_sub(begun.elapsed()));
            let mut payload = u64::try_from(due.as_micros())?.to_le_bytes().to_vec();
            payload.extend_from_slice(&payloads.nth(number.into()));
            let message = Message::new(format!("{STREAM}.0"), payload);
            let _ = acks.blocking_send((due, runtime.block_on(publisher.publish(&message))?));
            number += 1;
        }
        runtime.block_on(publisher.close())?;
        anyhow::Ok(number)
    });
    let acknowledged = tokio::spawn(async move {
        let mut times = Histogram::<u64>::new(3)?;
        while let Some((due, ack)) = pending_acks.recv().await {
            ack.await?;
            if due > warmup {
                times.record(u64::try_from(begun.elapsed().saturating_sub(due).as_micros())?)?;
            }
        }
        anyhow::Ok(times.value_at_quantile(0.5) as f64 / 1e3)
    });
    let mut times = Histogram::<u64>::new(3)?;
    let mut delivered = 0;
    let count = |message: &mainstem::client::Delivered| {
        let due = message.payload.get(..8).context("the payload is too short")?;
        anyhow::Ok(Duration::from_micros(u64::from_le_bytes(due.try_into()?)))
    };
    while begun.elapsed() < all {
        let next = tokio::time::timeout(Duration::from_millis(100), consumer.next());
        let Ok(next) = next.await else { continue };
        let message = next?.context("the consumer ended early")?;
        let due = count(&message)?;
        message.ack();
        delivered += 1;
        if due > warmup {
            times.record(u64::try_from(begun.elapsed().saturating_sub(due).as_micros())?)?;
        }
    }
    let sent = publishing.await??;
    while delivered < sent {
        consumer.next().await?.context("the consumer ended early")?.ack();
        delivered += 1;
    }
    consumer.close().await?;
    ensure!(delivered == sent, "{delivered} messages delivered of {sent}");
    let at = |quantile| [times.value_at_quantile(quantile) as f64 / 1e3];
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("rounds", 1);
    rows.condition("replicas", NODES);
    rows.condition("load", "1,000 messages of 128 B a second");
    rows.push(
        &format!("{name}/p50"),
        "ms",
        &at(0.5),
        None,
        Some(Goal::ValueBelow(2.0)),
        None,
    );
    rows.push(
        &format!("{name}/p99"),
        "ms",
        &at(0.99),
        None,
        Some(Goal::ValueBelow(15.0)),
        None,
    );
    let acknowledged = [acknowledged.await??];
    rows.push(&format!("{name}/ack-p50"), "ms", &acknowledged, None, None, None);
    rows.note("time until the publisher's ack, a lower bound for delivery");
    Ok(rows.done())
}
