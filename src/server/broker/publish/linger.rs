//! Decides when small batches wait briefly (linger) so that more of them share one round.
//!
//! A round costs each replica about as much as a hundred small messages. With many concurrent callers, fewer and
//! larger rounds therefore lower the latency for all. A single caller never waits.

use std::time::Duration;

use tokio::time::Instant;

/// Batches linger only until they have this total size, and not after a round of twice this size.
const FULL_BYTES: usize = 32 << 10;
/// Maximum time that batches wait for the previous round to complete. A round that takes longer is waiting for disk or
/// network, so the next round starts in parallel.
const LINGER_LIMIT: Duration = Duration::from_millis(10);
/// Number of consecutive single-batch rounds after which lingering stops.
const LONE_ROUNDS: u8 = 4;
/// After a round of this size, the next one waits for the callers to return. Otherwise synchronous callers would
/// alternate in two sets, and need twice as many rounds.
const CROWD_BYTES: usize = 2 << 10;
/// The limit of that wait, which also lasts at most half as long as the round.
const RETURN_LIMIT: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    pub started: Instant,
    pub batches: usize,
    pub bytes: usize,
    pub is_local: bool,
}

/// Linger state of a group, derived from its recent rounds.
#[derive(Debug, Default)]
pub(super) struct Linger {
    /// Set to `LONE_ROUNDS` by a round with several batches, and decremented by each other round. Batches linger only
    /// while it is above zero.
    crowded: u8,
    /// The start of the latest round. An earlier round may never complete, so nothing waits for it.
    latest: Option<Instant>,
    wait: Option<(usize, Instant)>,
}

impl Linger {
    pub fn sent(&mut self, round: Round) {
        self.latest = Some(round.started);
        self.crowded = if round.batches > 1 {
            LONE_ROUNDS
        } else {
            self.crowded.saturating_sub(1)
        };
        self.wait =
            (self.crowded > 0 && round.bytes <= 2 * FULL_BYTES).then(|| (FULL_BYTES, round.started + LINGER_LIMIT));
    }

    pub fn completed(&mut self, round: Round, waiting_bytes: usize) {
        if self.latest == Some(round.started) {
            let expected = (waiting_bytes + round.bytes * 7 / 8).min(FULL_BYTES);
            let until = || Instant::now() + (round.started.elapsed() / 2).min(RETURN_LIMIT);
            self.wait = self
                .wait
                .filter(|_| round.is_local && round.bytes >= CROWD_BYTES)
                .map(|_| (expected, until()));
        }
    }

    /// Returns the size that the next round waits for, and the end of that wait.
    pub fn wait(&self) -> Option<(usize, Instant)> {
        self.wait.filter(|(_, until)| Instant::now() < *until)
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
            is_local: true,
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
    async fn next_round_waits_for_a_crowd_to_return() {
        for (batches, bytes, expected) in [(4, 8_000, Some(7_500)), (4, 800, None), (1, 8_000, None)] {
            let (mut linger, round) = (Linger::default(), round(batches, bytes));
            linger.sent(round);
            tokio::time::advance(4 * RETURN_LIMIT).await;
            linger.completed(round, 500);
            assert_eq!(
                linger.wait(),
                expected.map(|bytes| (bytes, Instant::now() + RETURN_LIMIT))
            );
        }
    }
}
