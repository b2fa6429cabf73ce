//! Decides when small batches wait briefly (linger) so that more of them share one log entry.
//!
//! A log entry costs each replica about as much as a hundred small messages. With many concurrent callers, fewer and
//! larger entries therefore lower the latency for all. With few callers, batches never linger.

use std::time::Duration;

use tokio::time::Instant;

/// After a log entry larger than this, the next entry is sent without lingering.
const SMALL_BYTES: usize = 32 << 10;
/// Maximum time that batches wait for the previous log entry to complete. An entry that takes longer is waiting for
/// disk or network, so the next entry is sent in parallel.
const LINGER_LIMIT: Duration = Duration::from_millis(5);
/// Number of consecutive single-batch entries after which lingering stops.
const LONE_ENTRIES: u8 = 4;

/// Linger state of a shard, derived from its recent entries.
#[derive(Debug, Default)]
pub(super) struct Linger {
    /// Set to `LONE_ENTRIES` by a log entry with several batches, and decremented by each entry with a single batch.
    /// Batches linger only while it is above zero.
    crowded: u8,
    until: Option<Instant>,
}

impl Linger {
    /// Records an entry that was sent.
    pub fn sent(&mut self, batches: usize, bytes: usize, now: Instant) {
        self.crowded = match batches {
            0 | 1 => self.crowded.saturating_sub(1),
            _ => LONE_ENTRIES,
        };
        self.until = (self.crowded > 0 && bytes <= SMALL_BYTES).then(|| now + LINGER_LIMIT);
    }

    /// Returns the time until which the next log entry should wait for the entry in flight, or `None` if it need not
    /// wait.
    pub fn waits_until(&self, now: Instant) -> Option<Instant> {
        self.until.filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
