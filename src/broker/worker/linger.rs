//! When small batches wait for each other. An entry costs every replica about as much as a hundred small messages do, so
//! with many callers, fewer and larger entries answer all of them sooner. A few callers never wait for each other.

use std::time::Duration;

use tokio::time::Instant;

/// An entry with more than this is worth its cost.
const SMALL_BYTES: usize = 32 << 10;
/// If an entry takes longer, it waits for a disk or a network, and the next one can use that time.
const WAIT_MAX: Duration = Duration::from_millis(5);
/// After so many entries with one batch each, the callers are few again.
const LONE_ENTRIES: u8 = 4;

/// What is known of a shard's last entries.
#[derive(Debug, Default)]
pub(super) struct Linger {
    /// Counts down from the last entry that had several batches.
    crowded: u8,
    until: Option<Instant>,
}

impl Linger {
    /// Notes an entry that was sent.
    pub fn sent(&mut self, batches: usize, bytes: usize, now: Instant) {
        self.crowded = match batches {
            0 | 1 => self.crowded.saturating_sub(1),
            _ => LONE_ENTRIES,
        };
        self.until = (self.crowded > 0 && bytes <= SMALL_BYTES).then(|| now + WAIT_MAX);
    }

    /// Until when the next entry waits for the one in flight, if it does.
    pub fn waits_until(&self, now: Instant) -> Option<Instant> {
        self.until.filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_entries_of_many_callers_wait() {
        let (mut linger, now) = (Linger::default(), Instant::now());
        let mut waits_after = |batches, bytes| {
            linger.sent(batches, bytes, now);
            assert_eq!(linger.waits_until(now + WAIT_MAX), None);
            linger.waits_until(now).is_some()
        };
        assert!(!waits_after(1, 100));
        assert!(waits_after(2, 200) && waits_after(1, 100));
        assert!(!waits_after(5, SMALL_BYTES + 1));
        let lone: Vec<bool> = (0..LONE_ENTRIES).map(|_| waits_after(1, 100)).collect();
        assert_eq!(lone, [true, true, true, false]);
    }
}
