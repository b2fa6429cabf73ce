//! Tracks producers that have a batch with an unknown outcome.
//!
//! Acks must reach a producer in order, so its later batches are rejected until it has resent the batch with the
//! unknown outcome. That batch remains marked as possibly stored, even if the resend fails.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::wire::internal as pb;

/// Time that a producer has to resend a batch with an unknown outcome. After that, its later batches are accepted
/// again.
const RESEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a batch is remembered as possibly stored, unless a resend settles its outcome.
const RETENTION_LIMIT: Duration = Duration::from_secs(600);
/// When this many producers are tracked, the expired entries are removed. If that is not enough, producers whose later
/// batches are no longer blocked are removed too.
const PRUNE_THRESHOLD: usize = 1_024;

#[derive(Debug)]
struct UnknownRange {
    /// The producer sequence of the next batch that must be resent.
    next: u64,
    /// The highest producer sequence of a batch with an unknown outcome.
    last: u64,
    since: Instant,
}

/// The range of producer sequences whose batches have an unknown outcome, by producer ID and epoch.
#[derive(Debug, Default)]
pub(super) struct UnknownOutcomes(HashMap<(u64, u64), UnknownRange>);

impl UnknownOutcomes {
    /// Records a batch with an unknown outcome. Returns `true` if it is now the producer's first batch to resend.
    pub fn add(&mut self, stamp: &pb::ProducerStamp) -> bool {
        if self.0.len() >= PRUNE_THRESHOLD {
            self.0.retain(|_, mark| mark.since.elapsed() < RETENTION_LIMIT);
        }
        if self.0.len() >= PRUNE_THRESHOLD {
            self.0.retain(|_, mark| mark.since.elapsed() < RESEND_TIMEOUT);
        }
        let (sequence, since) = (stamp.sequence, Instant::now());
        let range = self.0.entry((stamp.producer_id, stamp.epoch)).or_insert(UnknownRange {
            next: u64::MAX,
            last: sequence,
            since,
        });
        range.last = range.last.max(sequence);
        let is_first = sequence < range.next;
        if is_first {
            (range.next, range.since) = (sequence, since);
        }
        is_first
    }

    /// Returns `true` if the producer must resend an earlier batch before the batch `stamp` is accepted.
    pub fn is_blocked(&self, stamp: &pb::ProducerStamp) -> bool {
        self.range(stamp)
            .is_some_and(|mark| stamp.sequence > mark.next && mark.since.elapsed() < RESEND_TIMEOUT)
    }

    /// Returns `true` if no batch needs to be remembered any longer.
    pub fn is_expired(&self) -> bool {
        self.0.values().all(|range| range.since.elapsed() >= RETENTION_LIMIT)
    }

    fn range(&self, stamp: &pb::ProducerStamp) -> Option<&UnknownRange> {
        // Called for each batch, so the common case must be cheap.
        if self.0.is_empty() {
            return None;
        }
        self.0.get(&(stamp.producer_id, stamp.epoch))
    }

    /// Records that the batch `stamp` is being sent, which unblocks the producer's next batch. Returns `true` if an
    /// earlier attempt of this batch had an unknown outcome.
    pub fn take(&mut self, stamp: &pb::ProducerStamp) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let Some(range) = self.0.get_mut(&(stamp.producer_id, stamp.epoch)) else {
            return false;
        };
        range.next = stamp.sequence.saturating_add(1);
        stamp.sequence <= range.last
    }

    /// Returns `true` if an earlier attempt of the batch had an unknown outcome.
    pub fn was_unknown(&self, stamp: &pb::ProducerStamp) -> bool {
        self.range(stamp).is_some_and(|mark| stamp.sequence <= mark.last)
    }

    /// Forgets a producer that has resumed. Its query for the last used producer sequence tells it the outcome of all
    /// earlier batches.
    pub fn on_resume(&mut self, producer: (u64, u64)) {
        self.0.remove(&producer);
    }

    /// Records that a batch is now known to be stored or rejected. The producer is forgotten once none of its batches
    /// has an unknown outcome.
    pub fn on_outcome(&mut self, stamp: &pb::ProducerStamp) {
        let producer = (stamp.producer_id, stamp.epoch);
        if !self.0.is_empty() && self.0.get(&producer).is_some_and(|mark| stamp.sequence >= mark.last) {
            self.0.remove(&producer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(producer_id: u64, epoch: u64, sequence: u64) -> pb::ProducerStamp {
        pb::ProducerStamp {
            producer_id,
            epoch,
            sequence,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn later_batches_wait_for_resend_of_unknown_batch() {
        let mut given_up = UnknownOutcomes::default();
        assert!(given_up.add(&stamp(1, 1, 7)));
        assert!(!given_up.add(&stamp(1, 1, 8)));
        assert!(given_up.is_blocked(&stamp(1, 1, 8)));
        assert!(given_up.is_blocked(&stamp(1, 1, 9)));
        // Other producers, and a later epoch of this one, need not wait.
        assert!(!given_up.is_blocked(&stamp(2, 1, 9)));
        assert!(!given_up.is_blocked(&stamp(1, 2, 9)));
        // Resend the unknown batches in order.
        assert!(!given_up.is_blocked(&stamp(1, 1, 7)));
        assert!(given_up.take(&stamp(1, 1, 7)), "it may be stored");
        assert!(!given_up.is_blocked(&stamp(1, 1, 8)));
        assert!(given_up.is_blocked(&stamp(1, 1, 9)));
        assert!(
            given_up.was_unknown(&stamp(1, 1, 8)),
            "it may be stored even though it is blocked"
        );
        assert!(!given_up.was_unknown(&stamp(1, 1, 9)) && !given_up.was_unknown(&stamp(2, 1, 8)));
        assert!(given_up.take(&stamp(1, 1, 8)));
        assert!(!given_up.is_blocked(&stamp(1, 1, 9)));
        assert!(!given_up.take(&stamp(1, 1, 9)), "it was never sent");
        // Resolving the first batch does not resolve the second.
        given_up.on_outcome(&stamp(1, 1, 7));
        assert!(given_up.take(&stamp(1, 1, 8)));
        given_up.on_outcome(&stamp(1, 1, 8));
        assert!(given_up.0.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn blocking_restarts_on_repeat_and_times_out() {
        let mut given_up = UnknownOutcomes::default();
        given_up.add(&stamp(1, 1, 7));
        given_up.add(&stamp(1, 1, 9));
        given_up.take(&stamp(1, 1, 7));
        given_up.take(&stamp(1, 1, 8));
        assert!(given_up.add(&stamp(1, 1, 7)), "later in-flight batches fail with it");
        tokio::time::advance(RESEND_TIMEOUT / 2).await;
        assert!(given_up.is_blocked(&stamp(1, 1, 8)));
        tokio::time::advance(RESEND_TIMEOUT / 2).await;
        assert!(!given_up.is_blocked(&stamp(1, 1, 8)));
        assert!(given_up.take(&stamp(1, 1, 8)), "the unknown outcome is remembered");
    }

    #[tokio::test(start_paused = true)]
    async fn resumed_producer_is_not_blocked() {
        let mut given_up = UnknownOutcomes::default();
        given_up.add(&stamp(1, 1, 7));
        given_up.on_resume((1, 1));
        assert!(!given_up.is_blocked(&stamp(1, 1, 8)));
    }

    #[tokio::test(start_paused = true)]
    async fn inactive_producers_are_pruned() {
        let mut given_up = UnknownOutcomes::default();
        for producer in 0..PRUNE_THRESHOLD as u64 {
            given_up.add(&stamp(producer, 1, 1));
        }
        tokio::time::advance(RESEND_TIMEOUT).await;
        given_up.add(&stamp(u64::MAX, 1, 1));
        assert_eq!(given_up.0.len(), 1);
    }
}
