//! Fills a page of deliveries for any protocol, and accounts for the messages that do not reach the client.

use super::{ClaimError, ClaimedBatch, Claimer};
use crate::broker::error::ReadError;
use crate::machine::Claimed;
use crate::model::Sequence;
use crate::wire::internal as pb;

/// Messages that are sent to a client together, in the form of one protocol.
pub(in crate::consume) trait Page {
    /// Whether reading may wait for I/O while the page holds messages.
    const MAY_WAIT: bool = true;

    fn is_empty(&self) -> bool;

    /// Returns how many more messages and bytes fit.
    fn room(&self, claimer: &Claimer) -> (u64, u64);

    /// Adds messages. Returns their size, and the first sequence that did not fit, if any.
    fn add(&mut self, shard: u32, batch: ClaimedBatch) -> Result<(u64, Option<Sequence>), ReadError>;

    /// Called when the page must not get messages from any other claim.
    fn seal(&mut self) {}
}

/// The messages that have been added to a page, in order.
#[derive(Default)]
pub(super) struct Paged {
    runs: Vec<Claimed>,
    bytes: u64,
}

/// Returns pairs of first sequence and count.
pub(in crate::consume) fn ranges_of(runs: &[Claimed]) -> Vec<u64> {
    runs.iter().flat_map(|run| [run.first.get(), run.count]).collect()
}

impl Claimer {
    /// Returns whether the shard is missing a reset or new filters of `consumer`. It must then deliver nothing, because
    /// it would redeliver those messages even if they had been acknowledged.
    pub fn is_behind(&self, consumer: &pb::ConsumerRecord) -> bool {
        self.last_response.revision < consumer.reset_revision.max(consumer.filter_revision)
    }

    /// Returns whether an empty response of the shard means that it has no message to deliver.
    pub fn is_ready(&self, consumer: &pb::ConsumerRecord) -> bool {
        !self.last_response.awaits_consumers && !self.is_behind(consumer)
    }

    /// Adds assigned messages to a page. Returns whether the page could take those of a further claim.
    pub async fn fill<P: Page>(&mut self, page: &mut P) -> Result<bool, ClaimError> {
        // A suspected poison message is delivered in a page of its own.
        let is_suspect = self.last_response.isolate;
        while !self.is_spent()
            && (!is_suspect || page.is_empty())
            && let (messages @ 1.., bytes) = page.room(self)
        {
            let messages = if is_suspect { 1 } else { messages };
            let next = if P::MAY_WAIT || page.is_empty() {
                match self.next(messages, bytes).await {
                    // Send the messages that were read. The next page gets the error.
                    Err(ClaimError::Read(ReadError::Tier(_))) if !page.is_empty() => return Ok(false),
                    next => next?,
                }
            } else {
                self.next_ready(messages, bytes)?
            };
            let Some(batch) = next else { return Ok(true) };
            let (attempt, ranges) = (batch.attempt, batch.delivery.ranges());
            let (bytes, first_omitted) = page.add(self.access.place.index, batch)?;
            self.allowed = self.allowed.map(|allowed| allowed.saturating_sub_unsigned(bytes));
            self.paged.bytes += bytes;
            let run = |first: Sequence, end: Sequence| {
                (first < end).then(|| Claimed {
                    first,
                    count: end.since(first),
                    attempt,
                })
            };
            let split = |from: Sequence, to: Sequence| first_omitted.map_or(to, |omitted| omitted.clamp(from, to));
            for (from, to) in ranges.iter().copied() {
                self.paged.runs.extend(run(from, split(from, to)));
            }
            for omitted in ranges
                .into_iter()
                .rev()
                .filter_map(|(from, to)| run(split(from, to), to))
            {
                self.claimed.push_front(omitted);
            }
            if is_suspect {
                page.seal();
            }
        }
        Ok(false)
    }

    /// Treats the messages of the page as if they had not been read.
    pub fn put_page_back(&mut self) {
        let Paged { runs, bytes } = std::mem::take(&mut self.paged);
        self.allowed = self.allowed.map(|allowed| allowed.saturating_add_unsigned(bytes));
        runs.into_iter().rev().for_each(|run| self.claimed.push_front(run));
    }

    /// Ends a page of which the client receives the first `sent` messages, and returns those. The next
    /// [`give_back`](Self::give_back) returns the others to the leader.
    pub fn end_page(&mut self, mut sent: u64) -> Vec<Claimed> {
        let mut runs = std::mem::take(&mut self.paged).runs;
        runs.retain_mut(|run| {
            let count = run.count.min(sent);
            if count < run.count {
                self.unused.extend([run.first.plus(count).get(), run.count - count]);
            }
            (run.count, sent) = (count, sent - count);
            count > 0
        });
        runs
    }
}
