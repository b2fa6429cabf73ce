//! The leader's view of whether a shard's standby region keeps up.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time without a timely confirmation after which publishes are rejected. An idle standby confirms every second.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The last time at which the standby kept up, and its problem since. Empty while this node expects no confirmations.
#[derive(Debug, Default)]
pub struct StandbyHealth(Mutex<Option<(Instant, Option<String>)>>);

impl StandbyHealth {
    pub fn record_success(&self) {
        *self.0.lock() = Some((Instant::now(), None));
    }

    pub fn record_problem(&self, problem: String) {
        self.0.lock().get_or_insert_with(|| (Instant::now(), None)).1 = Some(problem);
    }

    pub fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the cause if the standby is unavailable.
    pub fn outage(&self) -> Option<String> {
        let state = self.0.lock();
        let (_, problem) = state.as_ref().filter(|(since, _)| since.elapsed() >= OUTAGE_TIMEOUT)?;
        Some(problem.as_deref().unwrap_or("it is not responding").to_owned())
    }
}
