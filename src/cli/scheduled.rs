//! Finds the scheduled messages of a stream: those that are stored, but not yet delivered to consumers.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;

use super::units::{show_count, show_time_s};
use crate::client::model::micros;
use crate::client::model::schedule::{SCHEDULE, TARGET, When};
use crate::client::model::subject::texts_overlap;
use crate::client::proto::Stream;
use crate::client::{Client, ClientError, Start};

/// Limits on the scan for scheduled messages. The server does not count scheduled messages, so the client reads the
/// stream to find them.
const SCAN_MESSAGES_MAX: u64 = 50_000;
const SCAN_BYTES_MAX: u64 = 16 << 20;
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The local time in microseconds since the Unix epoch.
pub(super) fn now_us() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    micros(now)
}

/// The schedule specified by a message's headers.
#[derive(Debug, Clone)]
pub(super) struct Schedule {
    pub(super) next_us: u64,
    pub(super) interval_us: Option<u64>,
    pub(super) target: Option<String>,
}

impl Schedule {
    /// Parses the schedule headers. Returns `None` if the message is not scheduled.
    pub(super) fn from_headers<'a>(
        headers: impl Iterator<Item = (&'a str, &'a [u8])>,
        append_time_us: u64,
    ) -> Option<Self> {
        let (mut when, mut target) = (None, None);
        for (name, value) in headers {
            if name.eq_ignore_ascii_case(SCHEDULE) {
                when = when.or(When::parse(&String::from_utf8_lossy(value)));
            } else if name.eq_ignore_ascii_case(TARGET) {
                target.get_or_insert_with(|| String::from_utf8_lossy(value).into_owned());
            }
        }
        let (first_us, interval_us) = match when? {
            When::At(time) => (time, None),
            When::In(delay) => (append_time_us.saturating_add(delay), None),
            When::Every(interval) => (append_time_us.saturating_add(interval), Some(interval)),
            When::EveryFrom { interval_us, start_us } => (start_us, Some(interval_us)),
        };
        let next_us = match interval_us {
            Some(interval @ 1..) => {
                let intervals = now_us().saturating_sub(first_us).div_ceil(interval);
                first_us.saturating_add(intervals.saturating_mul(interval))
            }
            Some(0) | None => first_us,
        };
        Some(Schedule {
            next_us,
            interval_us,
            target,
        })
    }
}

/// The scheduled messages of a stream.
#[derive(Debug, Default)]
pub(super) struct Scheduled {
    /// The stored subject and the schedule of each message.
    pub(super) messages: Vec<(String, Schedule)>,
    /// False if only a part of the stream was read.
    is_complete: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct ScheduledJson {
    messages: usize,
    next_delivery_us: Option<u64>,
    complete: bool,
}

impl Scheduled {
    /// Scans a stream for scheduled messages. Returns `None` if the stream does not allow schedules, or if the user may
    /// not read it.
    pub(super) async fn find(client: &Client, stream: &Stream) -> Option<Self> {
        let spec = stream.spec.as_ref().filter(|spec| spec.allow_schedules)?;
        let mut found = Scheduled::default();
        if stream.shards.iter().all(|shard| shard.leader_node.is_some()) {
            let scan = tokio::time::timeout(SCAN_TIMEOUT, found.scan(client, &spec.name, stream)).await;
            if matches!(&scan, Ok(Err(error)) if error.is_access_denied()) {
                return None;
            }
            found.is_complete = matches!(scan, Ok(Ok(true)));
        }
        Some(found)
    }

    pub(super) async fn find_by_name(client: &Client, name: &str) -> Option<Self> {
        Self::find(client, &client.get_stream(name).await.ok()?).await
    }

    /// Reads the stream, or only its newest messages if it is large, and collects the scheduled ones. Returns whether
    /// the whole stream was read.
    async fn scan(&mut self, client: &Client, name: &str, stream: &Stream) -> Result<bool, ClientError> {
        let messages: u64 = stream.shards.iter().map(|shard| shard.messages).sum();
        let bytes: u64 = stream.shards.iter().map(|shard| shard.bytes).sum();
        let affordable = SCAN_MESSAGES_MAX.min(SCAN_BYTES_MAX / (bytes / messages.max(1)).max(1));
        let is_whole = messages <= affordable;
        let start = if is_whole {
            Start::Beginning
        } else {
            Start::Last((affordable / stream.shards.len().max(1) as u64).max(1))
        };
        let reader = client.reader(name).from(start).stop_at_tail();
        let mut reader = reader.retry_for(Duration::ZERO).open().await?;
        while let Some(batch) = reader.next_batch().await? {
            for (_, record) in &batch {
                let schedule = Schedule::from_headers(record.headers.into_iter(), batch.append_time_us);
                self.messages
                    .extend(schedule.map(|schedule| (record.subject.to_owned(), schedule)));
            }
        }
        Ok(is_whole)
    }

    /// Keeps the messages that a consumer with these filters will receive.
    pub(super) fn matching(mut self, filters: &[String]) -> Self {
        self.messages.retain(|(subject, schedule)| {
            let delivered_as = schedule.target.as_deref().unwrap_or(subject);
            filters.is_empty() || filters.iter().any(|filter| texts_overlap(filter, delivered_as))
        });
        self
    }

    fn next_us(&self) -> Option<u64> {
        self.messages.iter().map(|(_, schedule)| schedule.next_us).min()
    }

    /// Formats the count and the next delivery time.
    pub(super) fn summary(&self) -> String {
        let count = show_count(self.messages.len() as u64);
        match (self.next_us().map(show_time_s), self.is_complete) {
            (None, true) => "none".to_owned(),
            (None, false) => "none found (only a part of the stream was searched)".to_owned(),
            (Some(next), true) => format!("{count}, the next one for {next}"),
            (Some(next), false) => format!("at least {count}, one for {next} (only a part of the stream was searched)"),
        }
    }

    /// A line for commands that show consumers; `None` if no scheduled message was found.
    pub(super) fn note(&self) -> Option<String> {
        (!self.messages.is_empty()).then(|| format!("scheduled messages: {}", self.summary()))
    }

    pub(super) fn json(&self) -> ScheduledJson {
        ScheduledJson {
            messages: self.messages.len(),
            next_delivery_us: self.next_us(),
            complete: self.is_complete,
        }
    }
}
