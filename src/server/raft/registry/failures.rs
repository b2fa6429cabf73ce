//! Restart policy for replicas that fail.
//!
//! The cause of a failure may be transient, such as a disk read error. A failed replica is therefore restarted on its
//! existing log and state, so no acknowledged data has to be rebuilt. A replica that keeps failing is reported to the
//! planner, which replaces it if possible. Restarts continue with backoff until then. A replica with damaged data is
//! restarted only to vote, so that its group keeps a quorum for the replacement.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::{GroupId, ReplicaId};

/// Delay before each restart. A replica that fails again after the last of these restarts must be replaced.
const RESTART_DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(15)];
/// Delay between restarts while the replica awaits replacement. There may be no node that can take its place.
const FINAL_RESTART_DELAY: Duration = Duration::from_secs(60);
/// A replica's count of consecutive failures is reset once it has run for this long.
const FAILURE_RESET_INTERVAL: Duration = Duration::from_secs(600);
/// Time that a replica must have been down before it is reported for replacement. By then its leader considers it
/// unresponsive, and knows which of the other replicas are up to date.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// A single replica failure.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Failure {
    pub replica: ReplicaId,
    /// Time between the replica's start and the failure.
    pub uptime: Duration,
    /// Whether damaged data was found while the replica ran. A restart cannot repair damage.
    pub damaged: bool,
    /// Whether a damaged replica is restarted without its state.
    pub may_vote: bool,
    /// Whether the replica was the only voter. No other replica then has the data, so it cannot be replaced.
    pub only_voter: bool,
}

#[derive(Debug)]
struct FailureRecord {
    failure: Failure,
    at: Instant,
    /// Time at which the replica last ran.
    ran_until: Instant,
    /// Number of consecutive failures.
    count: usize,
}

impl FailureRecord {
    fn needs_replacement(&self) -> bool {
        self.failure.damaged || (self.count > RESTART_DELAYS.len() && !self.failure.only_voter)
    }

    fn restart_delay(&self) -> Duration {
        // A damaged replica looks caught up to its leader, so the planner must know of the damage first.
        if self.failure.damaged {
            return REPORT_DELAY;
        }
        RESTART_DELAYS
            .get(self.count.saturating_sub(1))
            .copied()
            .unwrap_or(FINAL_RESTART_DELAY)
    }
}

/// The latest failure of each replica on this node, by group.
#[derive(Debug, Default)]
pub(crate) struct Failures(Mutex<BTreeMap<GroupId, FailureRecord>>);

impl Failures {
    pub fn record(&self, group: GroupId, mut failure: Failure) {
        let mut records = self.0.lock();
        // The replica has already used its one restart.
        let is_damaged = |known: &FailureRecord| known.failure.replica == failure.replica && known.failure.damaged;
        if let Some(known) = records.get_mut(&group).filter(|known| is_damaged(known)) {
            known.failure.may_vote = false;
            return;
        }
        let before = records
            .get(&group)
            .filter(|before| before.failure.replica == failure.replica && failure.uptime < FAILURE_RESET_INTERVAL);
        let times = before.map_or(0, |before| before.count) + 1;
        let at = Instant::now();
        let mut ran_until = at;
        // If the replica failed to start, copy the last run time and the `only_voter` flag from its previous failure.
        if let Some(before) = before
            && failure.uptime.is_zero()
        {
            ran_until = before.ran_until;
            failure.only_voter |= before.failure.only_voter;
        }
        records.insert(
            group,
            FailureRecord {
                failure,
                at,
                ran_until,
                count: times,
            },
        );
    }

    /// Clears the failures of a group whose local data was deleted.
    pub fn forget(&self, group: GroupId) {
        self.0.lock().remove(&group);
    }

    /// Returns whether the restart delay of the group's stopped replica has elapsed.
    pub fn may_start(&self, group: GroupId) -> bool {
        let known = self.0.lock();
        known.get(&group).is_none_or(|known| {
            (!known.failure.damaged || known.failure.may_vote) && known.at.elapsed() >= known.restart_delay()
        })
    }

    /// Returns whether a damaged replica may be restarted to vote. Only the first call returns `true`.
    pub fn take_vote(&self, group: GroupId) -> bool {
        let mut known = self.0.lock();
        known
            .get_mut(&group)
            .is_some_and(|known| std::mem::take(&mut known.failure.may_vote))
    }

    fn check(&self, group: GroupId, replica: ReplicaId, predicate: impl FnOnce(&FailureRecord) -> bool) -> bool {
        let known = self.0.lock();
        let known = known.get(&group).filter(|known| known.failure.replica == replica);
        known.is_some_and(predicate)
    }

    /// Returns whether the replica is damaged and must not load its state again.
    pub fn is_damaged(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.check(group, replica, |known| known.failure.damaged)
    }

    /// Returns whether the replica needs replacing and has been down for at least [`REPORT_DELAY`].
    pub fn should_replace(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.check(group, replica, |known| {
            known.needs_replacement() && known.ran_until.elapsed() >= REPORT_DELAY
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId::new(7);
    const REPLICA: ReplicaId = ReplicaId::new(71);

    fn failure(uptime: Duration) -> Failure {
        Failure {
            replica: REPLICA,
            uptime,
            damaged: false,
            may_vote: false,
            only_voter: false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failing_replica_restarts_with_backoff_until_replaced() {
        let failures = Failures::default();
        assert!(failures.may_start(GROUP));
        for pause in RESTART_DELAYS {
            failures.record(GROUP, failure(Duration::from_secs(1)));
            tokio::time::advance(pause - Duration::from_millis(1)).await;
            assert!(!failures.may_start(GROUP), "restarted before the delay of {pause:?}");
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(failures.may_start(GROUP) && !failures.should_replace(GROUP, REPLICA));
        }
        failures.record(GROUP, failure(Duration::from_secs(1)));
        assert!(
            !failures.should_replace(GROUP, REPLICA),
            "reported before the report delay"
        );
        tokio::time::advance(REPORT_DELAY).await;
        assert!(failures.should_replace(GROUP, REPLICA) && !failures.may_start(GROUP));
        for _ in 0..9 {
            tokio::time::advance(FINAL_RESTART_DELAY).await;
            assert!(failures.may_start(GROUP) && !failures.is_damaged(GROUP, REPLICA));
            failures.record(GROUP, failure(Duration::ZERO));
            assert!(
                failures.should_replace(GROUP, REPLICA),
                "a failed start must not reset the report delay"
            );
        }
        // A replacement replica starts with no failures.
        assert!(!failures.should_replace(GROUP, ReplicaId::new(72)));
        failures.forget(GROUP);
        assert!(failures.may_start(GROUP) && !failures.should_replace(GROUP, REPLICA));
    }

    #[tokio::test(start_paused = true)]
    async fn long_uptime_resets_count_and_only_voter_is_kept() {
        let failures = Failures::default();
        for _ in 0..9 {
            failures.record(GROUP, failure(FAILURE_RESET_INTERVAL));
        }
        tokio::time::advance(RESTART_DELAYS[0]).await;
        assert!(failures.may_start(GROUP));
        let alone = Failure {
            only_voter: true,
            ..failure(Duration::from_secs(1))
        };
        failures.record(GROUP, alone);
        for _ in 0..9 {
            // A replica that fails to start cannot tell whether it is the only voter.
            failures.record(GROUP, failure(Duration::ZERO));
        }
        tokio::time::advance(FINAL_RESTART_DELAY).await;
        assert!(!failures.should_replace(GROUP, REPLICA) && failures.may_start(GROUP));
        // A damaged only voter is never restarted.
        failures.record(GROUP, Failure { damaged: true, ..alone });
        tokio::time::advance(FAILURE_RESET_INTERVAL).await;
        assert!(
            failures.should_replace(GROUP, REPLICA)
                && failures.is_damaged(GROUP, REPLICA)
                && !failures.may_start(GROUP)
        );
    }
}
