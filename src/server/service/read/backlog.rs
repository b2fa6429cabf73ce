//! Estimates how many matching messages a reader has not read yet.

use std::time::{Duration, Instant};

use crate::broker::error::ReadError;
use crate::broker::read::reader::{FILL_BYTES, Step};
use crate::broker::{Broker, ShardAccess};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::model::subject::FilterSet;

/// Time after which a scan assumes that all remaining messages match.
const SCAN_TIMEOUT: Duration = Duration::from_millis(250);
/// The backlog is counted again after this multiple of the time that the previous count took.
const RECOUNT_FACTOR: u32 = 50;

/// Between two full counts, only new messages are scanned. Deletions and other readers make the estimate too high until
/// the next full count.
pub(crate) struct Backlog {
    filters: Option<FilterSet>,
    messages: u64,
    counted_to: Sequence,
    recount_at: Instant,
}

impl Backlog {
    pub fn new(stream: &StreamView, filters: Option<FilterSet>) -> Self {
        let covers_stream = |set: &FilterSet| {
            let mut subjects = stream.subjects.filters().iter();
            stream.spec.sources.is_empty()
                && stream.jetstream.is_none()
                && subjects.all(|subject| set.filters().iter().any(|filter| filter.covers(subject)))
        };
        Self {
            filters: filters.filter(|set| !covers_stream(set)),
            messages: 0,
            counted_to: Sequence::FIRST,
            recount_at: Instant::now(),
        }
    }

    /// Counts a message that was read and will be read again.
    pub fn put_back(&mut self) {
        self.messages += 1;
    }

    /// Makes the next estimate a full count.
    pub fn invalidate(&mut self) {
        self.counted_to = Sequence::FIRST;
    }

    /// Returns the number of matching messages at or after `next`. The caller has read `read` since its previous call.
    pub async fn estimate(&mut self, broker: &Broker, access: &ShardAccess, next: Sequence, read: u64) -> u64 {
        let (at, started) = (access.positions(), Instant::now());
        let next = next.clamp(at.floor, at.tail);
        let upper_bound = at.tail.since(next).min(at.messages);
        let has_all = next == at.floor || at.messages == at.tail.since(at.floor);
        if upper_bound == 0 || (self.filters.is_none() && has_all && !at.has_schedules) {
            self.messages = upper_bound;
        } else if started >= self.recount_at || next >= self.counted_to {
            self.messages = self.count(broker, access, next, at.tail).await.unwrap_or(upper_bound);
            self.recount_at = started + started.elapsed() * RECOUNT_FACTOR;
        } else {
            let added = self.count(broker, access, self.counted_to, at.tail).await;
            self.messages = self.messages.saturating_sub(read) + added.unwrap_or(upper_bound);
        }
        (self.counted_to, self.messages) = (at.tail, self.messages.min(upper_bound));
        self.messages
    }

    async fn count(
        &self,
        broker: &Broker,
        access: &ShardAccess,
        from: Sequence,
        to: Sequence,
    ) -> Result<u64, ReadError> {
        let mut reader = broker
            .replicas()
            .reader(access, from, self.filters.clone())
            .skip_scheduled()
            .without_payloads();
        reader.read_range(from, to);
        let (started, mut messages) = (Instant::now(), 0);
        while reader.next() < to && started.elapsed() < SCAN_TIMEOUT {
            match reader.step(u64::MAX, FILL_BYTES as u64).await? {
                Step::Deliver(delivery) => messages += delivery.messages,
                Step::Skipped | Step::Truncated { .. } => {}
                Step::AtTail(_) => break,
            }
            tokio::task::consume_budget().await;
        }
        Ok(messages + to.since(reader.next().min(to)))
    }
}
