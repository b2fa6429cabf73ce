//! Reads one page of a stream's messages, in either direction, optionally only those that contain a text.
//!
//! Shards can only be read forwards. To list the newest messages first, each shard is read in windows that move towards
//! its start. A window grows while it contains few messages, and shrinks if it contains more than one read returns. The
//! shards are merged by append time. The link to the next page holds each shard's position.

use std::ops::Range;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};

use super::call::Call;
use super::view::format::fold_case;
use super::view::message::{PREVIEW_BYTES, Preview};
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::model::Cursor;
use crate::service::{ServiceError, StreamOverview};
use crate::wire::v1::{self, start_position::At};

/// Number of messages on a page.
pub(super) const PAGE_MESSAGES: usize = 25;
/// No further window is read after this time.
const SEARCH_TIME_LIMIT: Duration = Duration::from_secs(1);
const CONCURRENT_SHARDS_MAX: usize = 8;
const WINDOW_GROWTH: usize = 4;
/// Limits of one read.
const READ_MESSAGES_MAX: usize = 1_000;
const READ_BYTES_MAX: usize = 1 << 20;

/// A shard and a sequence. A forward search includes that sequence, and a backward search starts below it.
pub(super) type Position = (u32, u64);

/// Selects the messages to browse.
pub(super) struct Search<'a> {
    pub call: &'a Call,
    pub stream: &'a StreamOverview,
    pub filters: Vec<String>,
    /// The text that a message must contain, in lower case.
    pub text: String,
    pub is_forward: bool,
    pub consistency: v1::Consistency,
}

pub(super) struct Found {
    pub messages: Vec<Preview>,
    /// The start of the next page in each shard that may have more messages.
    pub next: Vec<Position>,
    /// The numbers of sequences that this page covers, and that follow it.
    pub searched: u64,
    pub remaining: u64,
    /// The sum of the shards' tails.
    pub tails: u64,
}

/// The progress of the search in one shard.
struct ShardScan {
    index: u32,
    unread: Range<u64>,
    window: u64,
    /// The matches that are not on the page yet. The last one is listed next.
    unlisted: Vec<Preview>,
}

impl ShardScan {
    fn needs_read(&self) -> bool {
        self.unlisted.is_empty() && !self.unread.is_empty()
    }

    /// Marks a message as unread, together with all that the search read after it.
    fn rewind_to(&mut self, sequence: u64) {
        self.unread = self.unread.start.min(sequence)..self.unread.end.max(sequence + 1);
    }
}

fn count_unread(scans: &[ShardScan]) -> u64 {
    scans.iter().map(|scan| scan.unread.end - scan.unread.start).sum()
}

impl Search<'_> {
    /// Returns the positions at which a search starts if it is to include the message at `start`.
    pub async fn locate(&self, shards: Vec<u32>, start: At) -> Result<Vec<Position>, ServiceError> {
        let inclusive = u64::from(!self.is_forward);
        let sequence = match start {
            At::Beginning(_) => 0,
            At::New(_) | At::Last(_) | At::Cursor(_) => u64::MAX,
            At::Sequence(sequence) => sequence.saturating_add(inclusive),
            // Pages show times in whole milliseconds.
            At::TimeUs(time) => return self.resolve(shards, At::TimeUs(time + inclusive * 1_000)).await,
        };
        Ok(shards.into_iter().map(|shard| (shard, sequence)).collect())
    }

    /// Returns the sequence at which a forward read starts in each shard.
    async fn resolve(&self, shards: Vec<u32>, start: At) -> Result<Vec<Position>, ServiceError> {
        let (page, cursor, _) = self.fetch(shards.clone(), start, 1).await?;
        let sequence = |shard| {
            let read = page.messages.iter().find(|message| message.shard == shard);
            read.map_or_else(|| next_in(&cursor, shard), |message| message.sequence)
        };
        Ok(shards.into_iter().map(|shard| (shard, sequence(shard))).collect())
    }

    /// Returns up to `size` messages. Stops early at the time limit, or after reading `limit` sequences.
    pub async fn page(&self, starts: &[Position], size: usize, limit: u64) -> Result<Found, ServiceError> {
        let shards = starts.iter().map(|(shard, _)| *shard).collect();
        let tails = self.resolve(shards, At::New(v1::New {})).await?;
        let _slot = self.call.console.searches.acquire().await;
        let deadline = Instant::now() + SEARCH_TIME_LIMIT;
        let mut scans = Vec::new();
        for (&(index, start), &(_, tail)) in starts.iter().zip(&tails) {
            let state = self
                .stream
                .shards
                .get(index as usize)
                .and_then(|shard| shard.state.as_ref());
            let floor = state.map_or(1, |state| state.floor).min(tail);
            let start = start.clamp(floor, tail);
            scans.push(ShardScan {
                index,
                unread: if self.is_forward { start..tail } else { floor..start },
                window: matches_per_read(starts.len()) as u64,
                unlisted: Vec::new(),
            });
        }
        let (total, mut messages) = (count_unread(&scans), Vec::new());
        let mut budget = limit;
        while messages.len() < size {
            // The next message is known only once every shard has a candidate or is exhausted.
            let waiting = scans.iter().filter(|scan| scan.needs_read()).count() as u64;
            if waiting > 0 && budget > 0 {
                let mut reads = Vec::new();
                for scan in scans.iter_mut().filter(|scan| scan.needs_read()) {
                    reads.push(self.read_window(scan, starts.len(), budget.div_ceil(waiting)));
                }
                let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_SHARDS_MAX);
                while let Some(read) = reads.next().await {
                    read?;
                }
                drop(reads);
                // Every page must advance, or a slow search would repeat the same reads forever.
                let read = total - count_unread(&scans);
                let timed_out = read > 0 && Instant::now() >= deadline;
                budget = if timed_out { 0 } else { limit.saturating_sub(read) };
                // Reads from the cache do not yield.
                tokio::task::yield_now().await;
                continue;
            }
            let next = scans.iter_mut().max_by_key(|scan| {
                let time = scan.unlisted.last()?.append_time_us;
                Some(if self.is_forward { u64::MAX - time } else { time })
            });
            match next.and_then(|scan| scan.unlisted.pop()) {
                Some(message) => messages.push(message),
                None => break,
            }
        }
        for scan in &mut scans {
            if let Some(message) = scan.unlisted.pop() {
                scan.rewind_to(message.sequence);
            }
        }
        scans.retain(|scan| !scan.unread.is_empty());
        let position = |scan: &ShardScan| {
            if self.is_forward {
                scan.unread.start
            } else {
                scan.unread.end
            }
        };
        Ok(Found {
            messages,
            next: scans.iter().map(|scan| (scan.index, position(scan))).collect(),
            searched: total - count_unread(&scans),
            remaining: count_unread(&scans),
            tails: tails.iter().map(|(_, tail)| tail).sum(),
        })
    }

    /// Reads at most `limit` of a shard's next sequences, or shrinks a backward window that one read does not cover.
    async fn read_window(&self, scan: &mut ShardScan, shards: usize, limit: u64) -> Result<(), ServiceError> {
        let kept = matches_per_read(shards);
        let batch = if self.text.is_empty() {
            kept
        } else {
            (READ_MESSAGES_MAX * CONCURRENT_SHARDS_MAX / shards).clamp(kept, READ_MESSAGES_MAX)
        };
        let Range { mut start, mut end } = scan.unread;
        if self.is_forward {
            end = end.min(start.saturating_add(limit));
        } else {
            start = start.max(end.saturating_sub(scan.window.min(limit)));
        }
        let count = (end - start).min(batch as u64) as u32;
        let (mut page, cursor, _memory) = self.fetch(vec![scan.index], At::Sequence(start), count).await?;
        let reached = if page.caught_up {
            end
        } else {
            next_in(&cursor, scan.index).clamp(start, end)
        };
        page.messages.retain(|message| (start..end).contains(&message.sequence));
        if self.is_forward {
            scan.unread.start = reached;
        } else if reached < end {
            scan.window = ((end - reached) / 2).max(1);
            return Ok(());
        } else {
            scan.unread.end = start;
            page.messages.reverse();
            let bytes: usize = page.messages.iter().flat_map(parts).map(<[u8]>::len).sum();
            let headroom = |max: usize, used: usize| max.checked_div(used).unwrap_or(WINDOW_GROWTH);
            let growth = headroom(batch, page.messages.len()).min(headroom(READ_BYTES_MAX, bytes));
            scan.window = scan.window.saturating_mul(growth.clamp(1, WINDOW_GROWTH) as u64);
        }
        let payload_type = self.call.payload_type(&self.stream.view.spec);
        let mut matches = page.messages.iter().filter(|message| self.matches(message));
        scan.unlisted = matches
            .by_ref()
            .take(kept)
            .map(|message| Preview::new(message, PREVIEW_BYTES, payload_type.as_ref()))
            .collect();
        scan.unlisted.reverse();
        if let Some(surplus) = matches.next() {
            scan.rewind_to(surplus.sequence);
        }
        Ok(())
    }

    fn matches(&self, stored: &v1::StoredMessage) -> bool {
        let contains = |bytes: &[u8]| fold_case(&String::from_utf8_lossy(bytes)).contains(&self.text);
        let mut headers = stored.message.iter().flat_map(|message| &message.headers);
        self.text.is_empty()
            || parts(stored).any(contains)
            || headers.any(|header| contains(&[header.name.as_bytes(), b": ", &header.value[..]].concat()))
    }

    async fn fetch(
        &self,
        shards: Vec<u32>,
        start: At,
        max_messages: u32,
    ) -> Result<(v1::FetchResponse, Cursor, Option<BytePermit>), ServiceError> {
        let spec = &self.stream.view.spec;
        let allowed = self.call.context.pace_read().await;
        let request = v1::FetchRequest {
            namespace: spec.namespace.clone(),
            stream: spec.name.clone(),
            shards,
            start: Some(v1::StartPosition { at: Some(start) }),
            filters: self.filters.clone(),
            max_messages,
            max_bytes: allowed.min(READ_BYTES_MAX as u64) as u32,
            consistency: self.consistency.into(),
            ..v1::FetchRequest::default()
        };
        let (page, memory) = self.call.service().read.fetch(&self.call.context, request).await?;
        let cursor = Cursor::decode(&page.cursor).map_err(|why| ServiceError::new(reason::BAD_CURSOR, why))?;
        Ok((page, cursor.without_known_markers(), memory))
    }
}

/// Returns the number of matches to keep for each shard, which bounds the memory of a search.
fn matches_per_read(shards: usize) -> usize {
    (2 * PAGE_MESSAGES / shards).clamp(2, PAGE_MESSAGES)
}

/// Returns the searchable parts of a message, except for its headers.
fn parts(stored: &v1::StoredMessage) -> impl Iterator<Item = &[u8]> {
    stored.message.iter().flat_map(|message| {
        [
            &message.payload[..],
            message.subject.as_bytes(),
            message.key(),
            message.message_id().as_bytes(),
        ]
    })
}

fn next_in(cursor: &Cursor, shard: u32) -> u64 {
    let position = cursor.next.iter().find(|(index, _)| *index == shard);
    position.map_or(0, |(_, next)| next.get())
}
