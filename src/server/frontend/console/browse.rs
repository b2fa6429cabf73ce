//! Reads a stream backwards, newest message first.
//!
//! Shards can only be read forwards, so each shard is read in windows that move towards its start. A window grows while
//! it contains few matching messages, and shrinks if it contains more than one read returns. The shards are merged by
//! append time.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};

use super::call::Call;
use super::view::message::{PREVIEW_BYTES, Preview};
use crate::base::reason;
use crate::model::Cursor;
use crate::service::{ServiceError, StreamOverview};
use crate::wire::v1::{self, start_position::At};

/// Number of messages on a page.
const PAGE_MESSAGES: usize = 25;
/// No further window is read after this time.
const SEARCH_TIME_LIMIT: Duration = Duration::from_secs(2);
const CONCURRENT_SHARDS_MAX: usize = 8;
const WINDOW_GROWTH: u64 = 4;

/// Selects the messages to browse.
pub(super) struct Search<'a> {
    pub call: &'a Call,
    pub stream: &'a StreamOverview,
    pub shards: Vec<u32>,
    pub filters: Vec<String>,
    pub consistency: v1::Consistency,
}

pub(super) struct Found {
    /// Newest first.
    pub messages: Vec<Preview>,
    /// The shards that may have older messages, each with the sequence below which the next page starts.
    pub older: Vec<(u32, u64)>,
    /// The search reached its time limit before it filled the page.
    pub timed_out: bool,
}

/// The progress of the search in one shard.
struct ShardScan {
    index: u32,
    /// No retained message is below this sequence.
    floor: u64,
    /// The sequences from here on have been read.
    end: u64,
    window: u64,
    /// The messages that were read but are not on the page yet, oldest first.
    unlisted: Vec<Preview>,
}

impl ShardScan {
    fn needs_read(&self) -> bool {
        self.unlisted.is_empty() && self.end > self.floor
    }

    fn newest_time(&self) -> Option<u64> {
        self.unlisted.last().map(|message| message.append_time_us)
    }

    fn position(&self) -> u64 {
        self.unlisted.last().map_or(self.end, |message| message.sequence + 1)
    }
}

impl Search<'_> {
    /// Returns the next sequence of each shard.
    pub async fn tails(&self) -> Result<Vec<u64>, ServiceError> {
        let (_, cursor) = self.fetch(self.shards.clone(), At::New(v1::New {}), 1).await?;
        Ok(self.shards.iter().map(|shard| next_in(&cursor, *shard)).collect())
    }

    /// Returns the newest messages below `ends`, which has a sequence for each shard.
    pub async fn page(&self, ends: &[u64]) -> Result<Found, ServiceError> {
        let _slot = self.call.console.searches.acquire().await;
        let deadline = Instant::now() + SEARCH_TIME_LIMIT;
        let batch = (2 * PAGE_MESSAGES / self.shards.len().max(1)).clamp(2, PAGE_MESSAGES) as u64;
        let scans = self.shards.iter().zip(ends).map(|(index, end)| {
            let shard = self.stream.shards.get(*index as usize);
            ShardScan {
                index: *index,
                floor: shard.and_then(|shard| shard.state.as_ref()).map_or(1, |at| at.floor),
                end: *end,
                window: batch,
                unlisted: Vec::new(),
            }
        });
        let mut scans: Vec<_> = scans.collect();
        let (mut messages, mut timed_out) = (Vec::new(), false);
        while messages.len() < PAGE_MESSAGES {
            // The newest message is known only once every shard has a candidate or is exhausted.
            if !timed_out && scans.iter().any(ShardScan::needs_read) {
                let mut reads = Vec::new();
                for scan in scans.iter_mut().filter(|scan| scan.needs_read()) {
                    reads.push(self.read_window(scan, batch));
                }
                let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_SHARDS_MAX);
                while let Some(read) = reads.next().await {
                    read?;
                }
                timed_out = Instant::now() >= deadline;
                continue;
            }
            let newest = scans.iter_mut().max_by_key(|scan| scan.newest_time());
            match newest.and_then(|scan| scan.unlisted.pop()) {
                Some(message) => messages.push(message),
                None => break,
            }
        }
        let older = scans.iter().filter(|scan| scan.position() > scan.floor);
        Ok(Found {
            timed_out: timed_out && scans.iter().any(ShardScan::needs_read),
            older: older.map(|scan| (scan.index, scan.position())).collect(),
            messages,
        })
    }

    /// Reads the window below `scan.end`, or shrinks the window if one read of `batch` messages does not cover it.
    async fn read_window(&self, scan: &mut ShardScan, batch: u64) -> Result<(), ServiceError> {
        let start = scan.end.saturating_sub(scan.window).max(scan.floor);
        let (page, cursor) = self.fetch(vec![scan.index], At::Sequence(start), batch).await?;
        let reached = next_in(&cursor, scan.index);
        if reached < scan.end && !page.caught_up {
            scan.window = ((scan.end - reached) / 2).max(1);
            return Ok(());
        }
        let in_window = |message: &Preview| (start..scan.end).contains(&message.sequence);
        scan.unlisted = page.messages.into_iter().filter(in_window).collect();
        scan.end = start;
        if scan.unlisted.len() as u64 * WINDOW_GROWTH <= batch || scan.unlisted.is_empty() {
            scan.window = scan.window.saturating_mul(WINDOW_GROWTH);
        }
        Ok(())
    }

    async fn fetch(&self, shards: Vec<u32>, start: At, messages: u64) -> Result<(Fetched, Cursor), ServiceError> {
        let spec = &self.stream.view.spec;
        let request = v1::FetchRequest {
            namespace: spec.namespace.clone(),
            stream: spec.name.clone(),
            shards,
            start: Some(v1::StartPosition { at: Some(start) }),
            filters: self.filters.clone(),
            max_messages: messages as u32,
            consistency: self.consistency.into(),
            ..v1::FetchRequest::default()
        };
        let (page, _memory) = self.call.service().read.fetch(&self.call.context, request).await?;
        let cursor = Cursor::decode(&page.cursor).map_err(|why| ServiceError::new(reason::BAD_CURSOR, why))?;
        let messages = page.messages.iter();
        let fetched = Fetched {
            messages: messages.map(|message| Preview::new(message, PREVIEW_BYTES)).collect(),
            caught_up: page.caught_up,
        };
        Ok((fetched, cursor))
    }
}

struct Fetched {
    messages: Vec<Preview>,
    caught_up: bool,
}

fn next_in(cursor: &Cursor, shard: u32) -> u64 {
    let position = cursor.next.iter().find(|(index, _)| *index == shard);
    position.map_or(0, |(_, next)| next.get())
}
