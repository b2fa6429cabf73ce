//! The messages that a client has received from a consumer and not settled.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::wire::v1::{Ack, AckKind, HeldRange};

/// Minimum number of ranges at which those with an expired ack wait are pruned.
const PRUNE_MIN: usize = 1_024;
/// Longer ack waits are shortened to this, so that deadlines cannot overflow.
pub(crate) const ACK_WAIT_LIMIT: Duration = Duration::from_hours(365 * 24);

#[derive(Clone, Copy)]
struct Run {
    first: u64,
    deadline: Instant,
    ack_wait: Duration,
}

#[derive(Default)]
struct Runs {
    /// Disjoint ranges, by shard and last sequence. Acks in order therefore only raise `first`.
    by_last: BTreeMap<(u32, u64), Run>,
    prune_at: usize,
}

impl Runs {
    fn prune(&mut self) {
        let now = Instant::now();
        self.by_last.retain(|_, run| now < run.deadline);
        self.prune_at = PRUNE_MIN.max(2 * self.by_last.len());
    }

    /// Removes the messages in `range`, or restarts their ack waits.
    fn change(&mut self, shard: u32, mut range: Range<u64>, restarts: bool) {
        while !range.is_empty()
            && let Some((&(_, last), run)) = self.by_last.range_mut((shard, range.start)..=(shard, u64::MAX)).next()
            && run.first < range.end
        {
            let (whole, first, end) = (*run, run.first.max(range.start), range.end.min(last + 1));
            run.first = end;
            if end > last {
                self.by_last.remove(&(shard, last));
            }
            if whole.first < first {
                self.by_last.insert((shard, first - 1), whole);
            }
            if restarts {
                self.insert(shard, first..end, whole.ack_wait);
            }
            range.start = end;
        }
    }

    fn insert(&mut self, shard: u32, range: Range<u64>, ack_wait: Duration) {
        let (first, deadline) = (range.start, Instant::now() + ack_wait);
        self.by_last.insert(
            (shard, range.end - 1),
            Run {
                first,
                deadline,
                ack_wait,
            },
        );
    }
}

/// The unsettled messages of one client and consumer, as seen by the client's node.
#[derive(Default)]
pub struct HeldMessages(Mutex<Runs>);

impl HeldMessages {
    /// Records messages that are being sent. `sequences` must not be empty.
    pub fn sent(&self, shard: u32, sequences: Range<u64>, ack_wait: Duration) {
        let mut runs = self.0.lock();
        if runs.by_last.len() >= runs.prune_at {
            runs.prune();
        }
        runs.change(shard, sequences.clone(), false);
        runs.insert(shard, sequences, ack_wait.min(ACK_WAIT_LIMIT));
    }

    /// Records the client's acks. Returns `true` if no message remains.
    pub(crate) fn settle(&self, acks: &[Ack]) -> bool {
        let mut runs = self.0.lock();
        for ack in acks {
            let range = ack.sequence..ack.sequence.saturating_add(ack.count.max(1));
            runs.change(ack.shard, range, ack.kind() == AckKind::InProgress);
        }
        runs.by_last.is_empty()
    }

    pub(crate) fn clear(&self) {
        self.0.lock().by_last.clear();
    }

    /// Returns the time at which the last ack wait expires, or `None` if no message is held.
    pub(crate) fn last_deadline(&self) -> Option<Instant> {
        let mut runs = self.0.lock();
        runs.prune();
        runs.by_last.values().map(|run| run.deadline).max()
    }

    pub(crate) fn ranges(&self) -> Vec<HeldRange> {
        let (mut runs, mut ranges) = (self.0.lock(), Vec::<HeldRange>::new());
        runs.prune();
        for (&(shard, last), run) in &runs.by_last {
            let (sequence, count) = (run.first, last + 1 - run.first);
            match ranges.last_mut() {
                Some(before) if (before.shard, before.sequence + before.count) == (shard, sequence) => {
                    before.count += count
                }
                Some(_) | None => ranges.push(HeldRange { shard, sequence, count }),
            }
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acks_and_redeliveries_split_ranges() {
        let (held, wait) = (HeldMessages::default(), Duration::MAX);
        held.sent(0, 1..11, wait);
        held.sent(1, 1..3, wait);
        held.sent(0, 9..13, wait);
        held.sent(0, 2..3, Duration::ZERO);
        let ack = |sequence, count, kind: AckKind| Ack {
            sequence,
            count,
            kind: kind.into(),
            ..Ack::default()
        };
        held.settle(&[
            ack(4, 0, AckKind::Return),
            ack(8, 3, AckKind::Done),
            ack(6, u64::MAX, AckKind::InProgress),
        ]);
        let ranges = Vec::from_iter(
            held.ranges()
                .iter()
                .map(|range| (range.shard, range.sequence, range.count)),
        );
        assert_eq!(ranges, [(0, 1, 1), (0, 3, 1), (0, 5, 3), (0, 11, 2), (1, 1, 2)]);
    }
}
