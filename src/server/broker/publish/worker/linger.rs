//! Decides when small batches wait briefly (linger) so that more of them share one log entry.
//!
//! A log entry costs each replica about as much as a hundred small messages. With many concurrent callers, fewer and
//! larger entries therefore lower the latency for all. With few callers, batches never linger.
//!
//! Batches linger while the previous entry is in flight. On its own, that splits synchronous callers into two halves that
//! wait for each other's rounds. Batches therefore also linger until the callers of the completed entry have sent their
//! next batch, for as long as those callers usually do so in less than a round.

use std::time::Duration;

use tokio::time::Instant;

/// After a log entry larger than this, the next entry is sent without lingering.
const SMALL_BYTES: usize = 32 << 10;
/// Maximum time that batches wait for the previous log entry to complete. An entry that takes longer is waiting for
/// disk or network, so the next entry is sent in parallel.
const LINGER_LIMIT: Duration = Duration::from_millis(5);
/// Number of consecutive single-batch entries after which lingering stops.
const LONE_ENTRIES: u8 = 4;

/// Maximum time to wait for the next batches of the callers that have just been acknowledged.
const CALLER_WAIT_LIMIT: Duration = Duration::from_millis(2);
/// Waiting for callers needs a score of at least 0. The score rises by `HIT_SCORE` if the callers were on time, falls by
/// `MISS_PENALTY` if they were not, and otherwise rises by 1 per entry. If callers publish independently of their acks,
/// about one entry in a hundred therefore waits.
const HIT_SCORE: i32 = 48;
const MISS_PENALTY: i32 = 256;
const SCORE_MAX: i32 = 4 * MISS_PENALTY;

/// Linger state of a shard, derived from its recent entries.
#[derive(Debug, Default)]
pub(super) struct Linger {
    /// Set to `LONE_ENTRIES` by a log entry with several batches, and decremented by each entry with a single batch.
    /// Batches linger only while it is above zero.
    crowded: u8,
    /// When the last entry was sent, if the next entry may linger.
    sent_at: Option<Instant>,
    /// The number of batches that the next entry waits for, and the deadline.
    expected: Option<(usize, Instant)>,
    score: i32,
}

impl Linger {
    /// Records an entry that was sent.
    pub fn sent(&mut self, batches: usize, bytes: usize, now: Instant) {
        self.crowded = match batches {
            0 | 1 => self.crowded.saturating_sub(1),
            _ => LONE_ENTRIES,
        };
        self.sent_at = (self.crowded > 0 && bytes <= SMALL_BYTES).then_some(now);
        self.score = match self.expected.take() {
            Some((_, deadline)) if now < deadline => (self.score + HIT_SCORE).min(SCORE_MAX),
            Some(_) => self.score - MISS_PENALTY,
            None => self.score + i32::from(self.score < 0),
        };
    }

    /// Records that the last entry in flight has completed. `callers` counts its batches and the queued ones.
    pub fn completed(&mut self, callers: usize, now: Instant) {
        if let Some(sent_at) = self.sent_at
            && callers > 1
            && self.score >= 0
        {
            self.expected = Some((callers, now + CALLER_WAIT_LIMIT.min(now - sent_at)));
        }
    }

    /// Returns the time until which `queued` batches should wait for more, or `None` if they need not wait.
    pub fn expects_callers_until(&self, queued: usize, now: Instant) -> Option<Instant> {
        let (callers, deadline) = self.expected?;
        (queued < callers && now < deadline).then_some(deadline)
    }

    /// Returns the time until which the next log entry should wait for the entry in flight, or `None` if it need not
    /// wait.
    pub fn waits_until(&self, now: Instant) -> Option<Instant> {
        self.sent_at.map(|at| at + LINGER_LIMIT).filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 entries wait for callers that publish again after `delay`.
    fn entries_that_wait(callers: usize, delay: Duration) -> usize {
        let (mut linger, mut now) = (Linger::default(), Instant::now());
        let waits = (0..1_000).filter(|_| {
            linger.sent(callers, 100, now);
            now += Duration::from_millis(1);
            linger.completed(callers, now);
            assert_eq!(linger.expects_callers_until(callers, now), None);
            let waits = linger.expects_callers_until(1, now).is_some();
            now += delay;
            waits
        });
        waits.count()
    }

    #[test]
    fn entries_wait_only_for_several_prompt_callers() {
        let (prompt, slow) = (Duration::from_micros(500), Duration::from_micros(1_500));
        assert_eq!(entries_that_wait(4, prompt), 1_000);
        assert_eq!(entries_that_wait(4, slow), 4);
        assert_eq!(entries_that_wait(1, prompt), 0);
    }

    #[test]
    fn only_small_entries_of_many_callers_linger() {
        let (mut linger, now) = (Linger::default(), Instant::now());
        let mut waits_after = |batches, bytes| {
            linger.sent(batches, bytes, now);
            assert_eq!(linger.waits_until(now + LINGER_LIMIT), None);
            linger.waits_until(now).is_some()
        };
        assert!(!waits_after(1, 100));
        assert!(waits_after(2, 200) && waits_after(1, 100));
        assert!(!waits_after(5, SMALL_BYTES + 1));
        let lone: Vec<bool> = (0..LONE_ENTRIES).map(|_| waits_after(1, 100)).collect();
        assert_eq!(lone, [true, true, true, false]);
    }
}
