//! Decides when the requests of many shards wait for the rounds in flight, so that more of them share the next round.

use std::time::Duration;

use tokio::time::Instant;

/// Requests linger only while this many shards are in flight. One shard's pipeline of publishes stays below it.
const CROWD_SHARDS: usize = 4;
/// Requests do not linger once they have this total size.
const SMALL_BYTES: usize = 32 << 10;
/// A round that takes longer than this is waiting for disk or network, so the next round starts in parallel.
const LINGER_LIMIT: Duration = Duration::from_millis(10);

/// Tracks the rounds in flight for one Raft group.
#[derive(Debug, Default)]
pub struct GroupLinger {
    shards: usize,
    until: Option<Instant>,
}

impl GroupLinger {
    /// Records the start of a round with urgent requests for `shards` shards.
    pub fn started(&mut self, shards: usize) {
        self.shards += shards;
        self.until = Some(Instant::now() + LINGER_LIMIT);
    }

    pub fn completed(&mut self, shards: usize) {
        self.shards -= shards;
    }

    /// Returns the time until which requests with a total size of `bytes` wait, unless a round completes first.
    pub fn waits_until(&self, bytes: usize) -> Option<Instant> {
        if self.shards < CROWD_SHARDS || bytes >= SMALL_BYTES {
            return None;
        }
        self.until.filter(|until| Instant::now() < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_small_requests_of_a_crowded_group_linger() {
        let mut linger = GroupLinger::default();
        linger.started(CROWD_SHARDS - 1);
        assert_eq!(linger.waits_until(1), None);
        linger.started(1);
        assert!(linger.waits_until(1).is_some() && linger.waits_until(SMALL_BYTES).is_none());
        linger.completed(1);
        assert_eq!(linger.waits_until(1), None);
        linger.started(1);
        tokio::time::advance(LINGER_LIMIT).await;
        assert_eq!(linger.waits_until(1), None);
    }
}
