//! The reading side of the benchmark. Receives batches in their stored form and verifies each message.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use indicatif::ProgressBar;

use super::Load;
use super::content::Content;
use super::report::{Latency, Read};
use crate::client::{Client, ReadEvent, Reader, Start};
use crate::failure::{Exit, Failure};
use crate::scheduled::now_us;

/// The condition that ends a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    /// Stop at the current end of the stream.
    Tail,
    /// Stop after this many messages. Used while the publishers are still running.
    Count(u64),
}

/// An open reader.
pub(super) struct Reading {
    reader: Reader,
    until: Until,
}

pub(super) async fn open(client: &Client, stream: &str, until: Until) -> Result<Reading, Failure> {
    let reader = client.reader(stream);
    let reader = match until {
        Until::Tail => reader.from(Start::Beginning).stop_at_tail(),
        Until::Count(_) => reader.from(Start::New),
    };
    Ok(Reading {
        reader: reader.open().await?,
        until,
    })
}

pub(super) async fn run(
    load: &Load,
    client: &Client,
    stream: &str,
    content: &Arc<Content>,
    bar: &ProgressBar,
    until: Until,
) -> Result<Read, Failure> {
    open(client, stream, until).await?.run(load, content, bar).await
}

/// The messages received from one publisher.
#[derive(Debug, Default)]
struct Seen {
    messages: u64,
    /// Bitmap with one bit per message counter value, set when that message is received.
    numbers: Vec<u64>,
    duplicates: u64,
}

impl Reading {
    pub(super) async fn run(mut self, load: &Load, content: &Arc<Content>, bar: &ProgressBar) -> Result<Read, Failure> {
        let started = Instant::now();
        let mut read = Read::default();
        let mut seen: HashMap<u32, Seen> = HashMap::new();
        let mut latency = Latency::new();
        // The last message counter seen for each shard and publisher, used to check that a publisher's messages keep
        // their order within a shard.
        let mut last: HashMap<(u32, u32), u64> = HashMap::new();
        while let Some(event) = self.reader.next_event().await? {
            let ReadEvent::Batch(batch) = event else {
                continue;
            };
            let arrived = now_us();
            for (sequence, record) in &batch {
                read.messages += 1;
                read.bytes += record.payload.len() as u64;
                if load.no_verify {
                    continue;
                }
                let mark = content.read(record.payload).ok_or_else(|| {
                    Failure::new(
                        Exit::Failed,
                        format!(
                            "message {sequence} of shard {} was not written by a benchmark, or is corrupt",
                            batch.shard
                        ),
                    )
                    .hint("pass --no-verify to read a stream that has other messages")
                })?;
                let before = last.insert((batch.shard, mark.publisher), mark.number);
                // The counter restarts at 0 if a second benchmark has used the same stream, which is not an ordering
                // error.
                if before.is_some_and(|b| b >= mark.number && mark.number != 0 && load.stream.is_none()) {
                    return Err(Failure::new(
                        Exit::Failed,
                        format!("message {sequence} of shard {} is out of order", batch.shard),
                    ));
                }
                let received = seen.entry(mark.publisher).or_default();
                received.messages += 1;
                let word = (mark.number / 64) as usize;
                if word >= received.numbers.len() {
                    received.numbers.resize(word + 1, 0);
                }
                let bit = 1 << (mark.number % 64);
                received.duplicates += u64::from(received.numbers[word] & bit != 0);
                received.numbers[word] |= bit;
                if matches!(self.until, Until::Count(_)) {
                    latency.record_us(arrived.saturating_sub(mark.time_us));
                }
            }
            bar.inc(u64::from(batch.len()));
            if matches!(self.until, Until::Count(n) if read.messages >= n) {
                break;
            }
        }
        read.took = started.elapsed();
        read.repeated = seen.values().map(|s| s.duplicates).sum();
        read.distinct = seen.values().map(|s| s.messages - s.duplicates).sum();
        read.latency = matches!(self.until, Until::Count(_)).then_some(latency);
        Ok(read)
    }
}

impl Read {
    /// Checks that everything was read exactly once.
    pub(super) fn check_all(&self, load: &Load) -> Result<(), Failure> {
        if self.distinct == load.count && self.repeated == 0 {
            return Ok(());
        }
        Err(Failure::new(
            Exit::Failed,
            format!(
                "{} messages were acknowledged, but {} distinct messages and {} duplicates were read",
                load.count, self.distinct, self.repeated
            ),
        ))
    }
}
