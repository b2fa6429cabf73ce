//! Detects responsive replicas that lag beyond the log retention and are not catching up.
//!
//! openraft does not purge entries while it is replicating them. Replication to such a replica is therefore aborted, so
//! that the log can be purged. The replica then receives a snapshot.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::model::ReplicaId;

/// Time within which a lagging replica must reduce its lag, or replication to it is aborted. The time is long because a
/// replica that has just installed a large snapshot is far behind.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy)]
struct Laggard {
    /// The replica's lag in entries when its current [`PROGRESS_TIMEOUT`] began.
    initial_lag: u64,
    since: Instant,
    is_stalled: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Laggards(BTreeMap<ReplicaId, Laggard>);

impl Laggards {
    /// Sets the replicas that are missing log entries that are due to be purged. `behind` yields each replica with its
    /// total lag in entries.
    pub fn update(&mut self, behind: impl Iterator<Item = (ReplicaId, u64)>, now: Instant) {
        let next = behind.map(|(replica, lag)| {
            let new_period = |is_stalled| Laggard {
                initial_lag: lag,
                since: now,
                is_stalled,
            };
            let laggard = match self.0.get(&replica) {
                None => new_period(false),
                Some(known) if now.duration_since(known.since) < PROGRESS_TIMEOUT => *known,
                Some(known) => new_period(lag >= known.initial_lag),
            };
            (replica, laggard)
        });
        self.0 = next.collect();
    }

    /// Returns whether replication to `replica` must be aborted because the replica is not catching up. Returns `true`
    /// only once per [`PROGRESS_TIMEOUT`].
    pub fn take_stalled(&mut self, replica: ReplicaId) -> bool {
        let laggard = self.0.get_mut(&replica);
        laggard.is_some_and(|laggard| std::mem::take(&mut laggard.is_stalled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replica_without_progress_is_stalled() {
        let (gaining, losing, begun) = (ReplicaId::new(1), ReplicaId::new(2), Instant::now());
        let mut laggards = Laggards::default();
        for second in 0..100 {
            let behind = [(gaining, 9_000 - second), (losing, 100 + second)];
            laggards.update(behind.into_iter(), begun + Duration::from_secs(second));
            assert!(!laggards.take_stalled(gaining));
            assert_eq!(laggards.take_stalled(losing), second > 0 && second % 15 == 0);
        }
    }
}
