//! The publishing side of the benchmark.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use tokio::sync::mpsc;

use super::Load;
use super::content::{Content, PayloadHeader};
use super::report::{Latency, Published};
use crate::client::{Client, ClientError, Message, PendingAck, Publisher, RecordFields};
use crate::failure::Failure;
use crate::output;
use crate::scheduled::now_us;

/// The ack latency is measured for one in this many messages. With `--sync`, it is measured for every message.
const SAMPLE_EVERY: u64 = 32;
/// Maximum number of latency-sampled messages that await their ack.
const SAMPLES: usize = 65_536;

/// Publishes all messages of the benchmark, and returns when every message is acknowledged.
pub(super) async fn run(
    load: &Load,
    client: &Client,
    stream: &str,
    subjects: &[String],
    content: &Arc<Content>,
    bar: &ProgressBar,
) -> Result<Published, Failure> {
    let mut publishers = Vec::new();
    for _ in 0..load.publishers {
        let (bar, waits) = (bar.clone(), bar.clone());
        let publisher = client
            .publisher(stream)
            .codec(load.codec)
            .batch_bytes(load.batch_bytes as usize)
            .batch_messages(u32::try_from(load.batch_messages).unwrap_or(u32::MAX))
            .linger(load.linger)
            .memory_bytes(load.in_flight as usize)
            .on_batch(move |report| bar.inc(u64::from(report.messages)))
            .on_wait(move |report| waits.suspend(|| output::status(format!("waiting: {}", report.reason.message))))
            .open()
            .await?;
        publishers.push(publisher);
    }
    let started = Instant::now();
    // One task creates the messages of all publishers. Each publisher encodes and sends them in a task of its own.
    let shares = (0u32..)
        .zip(publishers)
        .map(|(index, p)| publish_share(load, index, p, content, subjects));
    let mut latency = Latency::new();
    for part in try_join_all(shares).await? {
        latency.add(&part);
    }
    Ok(Published {
        messages: load.count,
        bytes: load.count * load.size,
        took: started.elapsed(),
        latency,
    })
}

/// Publishes one publisher's share of the messages.
async fn publish_share(
    load: &Load,
    index: u32,
    publisher: Publisher,
    content: &Content,
    subjects: &[String],
) -> Result<Latency, ClientError> {
    let share =
        load.count / u64::from(load.publishers) + u64::from(u64::from(index) < load.count % u64::from(load.publishers));
    if load.sync {
        return publish_synchronously(load, index, share, publisher, content, subjects).await;
    }
    let (samples, mut waiting) = mpsc::channel::<(Instant, PendingAck)>(SAMPLES);
    let collect = async {
        let mut latency = Latency::new();
        while let Some((begun, ack)) = waiting.recv().await {
            // A failed publish can be ignored here, because closing the publisher reports it.
            if ack.await.is_ok() {
                latency.record(begun.elapsed());
            }
        }
        Ok(latency)
    };
    let feed = async {
        let result = feed(load, index, share, &publisher, content, subjects, &samples).await;
        drop(samples);
        result?;
        publisher.close().await
    };
    let (latency, ()) = tokio::try_join!(collect, feed)?;
    Ok(latency)
}

async fn feed(
    load: &Load,
    index: u32,
    share: u64,
    publisher: &Publisher,
    content: &Content,
    subjects: &[String],
    samples: &mpsc::Sender<(Instant, PendingAck)>,
) -> Result<(), ClientError> {
    let mut payload = Vec::new();
    let mut id = String::new();
    for number in 0..share {
        content.write(
            PayloadHeader {
                publisher: index,
                number,
                time_us: now_us(),
            },
            &mut payload,
        );
        let subject = subjects[number as usize % subjects.len()].as_str();
        let sampled = number % SAMPLE_EVERY == 0 && samples.capacity() > 0;
        if sampled {
            let begun = Instant::now();
            let ack = publisher
                .publish(&message(load, subject, index, number, &payload))
                .await?;
            // Cannot fail: capacity was checked above, and this is the only sender.
            let _ = samples.try_send((begun, ack));
        } else {
            let message_id = load.msg_ids.then(|| {
                id = id_of(index, number);
                id.as_str()
            });
            publisher
                .send_fields(&RecordFields {
                    subject,
                    payload: &payload,
                    message_id,
                    ..RecordFields::default()
                })
                .await?;
        }
    }
    Ok(())
}

/// Returns a message ID. It includes the start time, because the stream may still remember the IDs of an earlier
/// benchmark run.
fn id_of(publisher: u32, number: u64) -> String {
    static RUN: OnceLock<u64> = OnceLock::new();
    let run = RUN.get_or_init(now_us);
    format!("{run:x}-{publisher}-{number}")
}

fn message(load: &Load, subject: &str, publisher: u32, number: u64, payload: &[u8]) -> Message {
    let message = Message::new(subject, payload.to_vec());
    if load.msg_ids {
        message.with_message_id(id_of(publisher, number))
    } else {
        message
    }
}

async fn publish_synchronously(
    load: &Load,
    index: u32,
    share: u64,
    publisher: Publisher,
    content: &Content,
    subjects: &[String],
) -> Result<Latency, ClientError> {
    let mut latency = Latency::new();
    let mut payload = Vec::new();
    for number in 0..share {
        content.write(
            PayloadHeader {
                publisher: index,
                number,
                time_us: now_us(),
            },
            &mut payload,
        );
        let subject = &subjects[number as usize % subjects.len()];
        let begun = Instant::now();
        publisher
            .publish(&message(load, subject, index, number, &payload))
            .await?
            .await?;
        latency.record(begun.elapsed());
    }
    publisher.close().await?;
    Ok(latency)
}

/// Returns `amount` divided by the elapsed seconds.
pub(super) fn per_second(amount: u64, took: Duration) -> f64 {
    amount as f64 / took.as_secs_f64().max(1e-9)
}
