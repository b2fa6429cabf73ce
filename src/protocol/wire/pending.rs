//! Decides whether a pending message is stuck.

use super::v1::PendingMessage;

/// A message is stuck after this many failed attempts.
const FAILURES_MAX: u32 = 3;
/// A message that has failed at least once is stuck after this time.
const PENDING_MAX_US: u64 = 60_000_000;

impl PendingMessage {
    /// Returns `true` if the message has failed three times, or has failed and has been pending for a minute.
    pub fn is_stuck(&self, now_us: u64) -> bool {
        let failures = self.attempts.saturating_sub(self.is_held.into());
        failures >= FAILURES_MAX || (failures > 0 && now_us.saturating_sub(self.since_us) >= PENDING_MAX_US)
    }
}
