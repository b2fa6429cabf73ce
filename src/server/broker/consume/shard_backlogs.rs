//! Counts the backlogs of a shard's consumers repeatedly, for metrics.
//!
//! A count continues where the previous count of the same shard stopped, unless the consumer has moved or its messages
//! may have been deleted. An idle or stalled consumer therefore causes each message to be read only once.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::backlog::{Query, ScanLimit, length, needs_scan, scan, undelivered_ranges, unlisted_messages};
use crate::ShardSource;
use crate::machine::ConsumerStatus;
use crate::raft::{Group, Positions, ShardHandle};
use crate::read::Replicas;

/// Maximum number of uncounted messages of a consumer in a [`Reach::Near`] scan.
const NEAR_MAX: u64 = 100_000;

/// Selects the consumers that a scan counts for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The consumers with few uncounted messages.
    Near,
    /// The other consumers that have filters.
    Far,
}

/// A consumer's backlog in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CountedBacklog {
    pub messages: u64,
    /// Number of further messages that have not been compared with the consumer's filters. Always 0 for a consumer
    /// without filters, whose unread sequences are assumed to hold messages.
    pub uncounted: u64,
}

struct Progress {
    status: Arc<ConsumerStatus>,
    matches: u64,
    /// The undelivered ranges that have not been scanned.
    remaining: Vec<Range<u64>>,
}

impl Progress {
    fn uncounted(&self) -> u64 {
        self.remaining.iter().map(length).sum()
    }

    fn is_within(&self, reach: Reach) -> bool {
        match (reach, self.uncounted()) {
            (_, 0) => false,
            (Reach::Near, uncounted) => uncounted <= NEAR_MAX,
            (Reach::Far, uncounted) => uncounted > NEAR_MAX && !self.status.filters().is_empty(),
        }
    }

    fn skip_to(&mut self, sequence: u64) {
        for range in &mut self.remaining {
            range.start = range.start.max(sequence);
        }
        self.remaining.retain(|range| !range.is_empty());
    }
}

/// The backlogs of all consumers of a shard at one time.
pub struct ShardBacklogs {
    at: Positions,
    /// Ordered by consumer ID.
    consumers: Vec<Progress>,
}

impl ShardBacklogs {
    /// Starts a count without reading any message. `consumers` must be ordered by ID.
    pub fn new(
        shard: &ShardHandle,
        at: Positions,
        consumers: Vec<Arc<ConsumerStatus>>,
        previous: Option<&Self>,
    ) -> Self {
        let consumers = consumers.into_iter().map(|status| {
            let mut progress = Progress {
                matches: unlisted_messages(&status),
                remaining: undelivered_ranges(shard, &status, &at),
                status,
            };
            if !needs_scan(&progress.status, &at) {
                progress.matches += progress.uncounted();
                progress.remaining.clear();
            } else if let Some((matches, counted_to)) = previous.and_then(|it| it.reusable(&progress.status, &at)) {
                progress.matches = matches;
                progress.skip_to(counted_to);
            }
            progress
        });
        Self {
            consumers: consumers.collect(),
            at,
        }
    }

    /// Returns a consumer's matches in this count, and the sequence up to which they were counted, if they are still
    /// correct for the later state `status` and `at`.
    fn reusable(&self, status: &ConsumerStatus, at: &Positions) -> Option<(u64, u64)> {
        let found = self
            .consumers
            .binary_search_by_key(&status.consumer.id, |progress| progress.status.consumer.id);
        let earlier = &self.consumers[found.ok()?];
        let has_moved = earlier.status.next != status.next
            || earlier.status.new_messages != status.new_messages
            || earlier.status.returned_unused != status.returned_unused
            || earlier.status.consumer.reset_revision != status.consumer.reset_revision
            || earlier.status.filters() != status.filters();
        let was_trimmed = at.floor != self.at.floor && at.floor.get() > status.ack_floor;
        let may_be_deleted = was_trimmed || at.last_deletion > self.at.removed_messages();
        if has_moved || (earlier.matches > 0 && may_be_deleted) {
            return None;
        }
        let uncounted = earlier.remaining.iter().filter(|range| !range.is_empty());
        let counted_to = uncounted.map(|range| range.start).fold(self.at.tail.get(), u64::min);
        Some((earlier.matches, counted_to))
    }

    /// Counts for the consumers within `reach` in one pass over the shard, until `deadline`. If the shard cannot be
    /// read, its messages stay uncounted.
    pub async fn scan(
        &mut self,
        replicas: &Replicas,
        group: &Group,
        shard: &Arc<ShardHandle>,
        reach: Reach,
        deadline: Instant,
    ) {
        let chosen: Vec<usize> = (0..self.consumers.len())
            .filter(|index| self.consumers[*index].is_within(reach))
            .collect();
        if chosen.is_empty() {
            return;
        }
        let queries: Vec<Query<'_>> = chosen
            .iter()
            .map(|index| Query {
                filters: self.consumers[*index].status.filters(),
                ranges: &self.consumers[*index].remaining,
            })
            .collect();
        let source = ShardSource::Local {
            shared: shard.clone(),
            group: group.clone(),
        };
        let limit = ScanLimit {
            time: deadline.saturating_duration_since(Instant::now()),
            matches: u64::MAX,
        };
        let Ok(scanned) = scan(replicas, source, self.at.tail, &queries, limit).await else {
            return;
        };
        for (index, matches) in chosen.into_iter().zip(scanned.matches) {
            self.consumers[index].matches += matches;
            self.consumers[index].skip_to(scanned.unscanned);
        }
    }

    /// Returns each consumer with its backlog.
    pub fn iter(&self) -> impl Iterator<Item = (&ConsumerStatus, CountedBacklog)> {
        self.consumers.iter().map(|progress| {
            let (mut messages, mut uncounted) = (progress.matches, progress.uncounted());
            if progress.status.filters().is_empty() {
                messages += std::mem::take(&mut uncounted);
            }
            let messages = messages.min(self.at.messages);
            let uncounted = uncounted.min(self.at.messages - messages);
            (&*progress.status, CountedBacklog { messages, uncounted })
        })
    }
}
