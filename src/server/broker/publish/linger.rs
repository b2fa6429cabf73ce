//! Decides when small batches wait briefly (linger) at the leader, so that more of them share one round.
//!
//! A round costs each replica about as much as a hundred small messages. With many concurrent callers, fewer and
//! larger rounds therefore lower the latency for all. A single caller never waits.
//!
//! Without this wait, the benchmark `sync-200` loses about 15% of its throughput. Forwarding nodes do not wait.

use std::time::Duration;

use tokio::time::Instant;

/// Batches linger only until they have this total size, and not after a round of twice this size.
const FULL_BYTES: usize = 32 << 10;
/// Maximum time that batches wait for the previous round to complete. A round that takes longer is waiting for disk or
/// network, so the next round starts in parallel.
const LINGER_LIMIT: Duration = Duration::from_millis(1);
/// Number of consecutive single-batch rounds after which lingering stops.
const LONE_ROUNDS: u8 = 4;

#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    pub started: Instant,
    pub batches: usize,
    pub bytes: usize,
}

/// Linger state of a group, derived from its recent rounds.
#[derive(Debug, Default)]
pub(super) struct Linger {
    /// Set to `LONE_ROUNDS` by a round with several batches, and decremented by each other round. Batches linger only
    /// while it is above zero.
    crowded: u8,
    /// The start of the latest round, if batches wait for it. An earlier round may never complete.
    awaited: Option<Instant>,
}

impl Linger {
    pub fn sent(&mut self, round: Round) {
        self.crowded = if round.batches > 1 {
            LONE_ROUNDS
        } else {
            self.crowded.saturating_sub(1)
        };
        self.awaited = (self.crowded > 0 && round.bytes <= 2 * FULL_BYTES).then_some(round.started);
    }

    pub fn completed(&mut self, round: Round) {
        self.awaited.take_if(|started| *started == round.started);
    }

    /// Returns the size that the next round waits for, and the end of that wait.
    pub fn wait(&self) -> Option<(usize, Instant)> {
        let until = self.awaited? + LINGER_LIMIT;
        (Instant::now() < until).then_some((FULL_BYTES, until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(batches: usize, bytes: usize) -> Round {
        Round {
            started: Instant::now(),
            batches,
            bytes,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_small_rounds_of_many_callers_linger() {
        let mut linger = Linger::default();
        let mut waits_after = |batches, bytes| {
            linger.sent(round(batches, bytes));
            linger.wait().is_some()
        };
        assert!(!waits_after(1, 100));
        assert!(waits_after(2, 200) && waits_after(1, 100));
        assert!(!waits_after(5, 3 * FULL_BYTES));
        let lone: Vec<bool> = (0..LONE_ROUNDS).map(|_| waits_after(1, 100)).collect();
        assert_eq!(lone, [true, true, true, false]);
        assert!(waits_after(2, 200));
        tokio::time::advance(LINGER_LIMIT).await;
        assert_eq!(linger.wait(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_latest_round_is_awaited() {
        let (mut linger, earlier) = (Linger::default(), round(2, 200));
        linger.sent(earlier);
        tokio::time::advance(LINGER_LIMIT).await;
        let latest = round(2, 200);
        linger.sent(latest);
        linger.completed(earlier);
        assert!(linger.wait().is_some());
        linger.completed(latest);
        assert_eq!(linger.wait(), None);
    }
}
