//! Restart policy for replicas that fail.
//!
//! The cause of a failure may be transient, such as a disk read error. A failed replica is therefore restarted on its
//! existing log and state, so no acknowledged data has to be rebuilt. A replica that keeps failing is reported to the
//! planner, which replaces it if possible (see `docs/internals/placement.md`). Restarts continue with backoff until
//! then. A replica with damaged data is never restarted.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::{GroupId, ReplicaId};

/// Delay before each restart. A replica that fails again after the last of these restarts must be replaced.
const PAUSES: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(15)];
/// Delay between restarts while the replica awaits replacement. There may be no node that can take its place.
const PAUSE_LATER: Duration = Duration::from_secs(60);
/// Uptime after which earlier failures no longer count.
const GOOD_RUN: Duration = Duration::from_secs(600);
/// Delay between a replica's last activity and reporting it for replacement. By then its leader considers it
/// unresponsive and knows which of the other replicas are up to date.
const REPORTED_AFTER: Duration = Duration::from_secs(5);

/// A single replica failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub replica: ReplicaId,
    /// Time between the replica's start and the failure.
    pub ran: Duration,
    /// Whether damaged data was found while the replica ran. A restart cannot repair damage.
    pub damaged: bool,
    /// Whether the replica was the only voter. No other replica then has the data, so it cannot be replaced.
    pub alone: bool,
}

#[derive(Debug)]
struct Known {
    end: End,
    at: Instant,
    /// Time at which the replica last ran.
    ran_until: Instant,
    /// Number of consecutive failures.
    times: usize,
}

impl Known {
    fn is_bad(&self) -> bool {
        self.end.damaged || (self.times > PAUSES.len() && !self.end.alone)
    }

    fn pause(&self) -> Duration {
        PAUSES.get(self.times.saturating_sub(1)).copied().unwrap_or(PAUSE_LATER)
    }
}

/// The latest failure of each replica on this node, by group.
#[derive(Debug, Default)]
pub(super) struct Ends(Mutex<BTreeMap<GroupId, Known>>);

impl Ends {
    pub fn note(&self, group: GroupId, mut end: End) {
        let mut known = self.0.lock();
        let before = known
            .get(&group)
            .filter(|before| before.end.replica == end.replica && end.ran < GOOD_RUN);
        let times = before.map_or(0, |before| before.times) + 1;
        let at = Instant::now();
        let mut ran_until = at;
        // A replica that failed to start keeps the last run time and voter status of its previous failure.
        if let Some(before) = before.filter(|_| end.ran.is_zero()) {
            ran_until = before.ran_until;
            end.alone |= before.end.alone;
        }
        known.insert(
            group,
            Known {
                end,
                at,
                ran_until,
                times,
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
        let is_due = |known: &Known| !known.end.damaged && known.at.elapsed() >= known.pause();
        known.get(&group).is_none_or(is_due)
    }

    fn is(&self, group: GroupId, replica: ReplicaId, what: impl FnOnce(&Known) -> bool) -> bool {
        let known = self.0.lock();
        let known = known.get(&group).filter(|known| known.end.replica == replica);
        known.is_some_and(what)
    }

    /// Returns whether the replica is damaged and must not be restarted.
    pub fn is_damaged(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.is(group, replica, |known| known.end.damaged)
    }

    /// Returns whether the replica needs replacing and has been down for at least [`REPORT_DELAY`].
    pub fn is_over(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.is(group, replica, |known| {
            known.is_bad() && known.ran_until.elapsed() >= REPORTED_AFTER
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId::new(7);
    const REPLICA: ReplicaId = ReplicaId::new(71);

    fn end(ran: Duration) -> End {
        End {
            replica: REPLICA,
            ran,
            damaged: false,
            alone: false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_is_started_a_few_times_then_replaced_and_tried_until_it_is() {
        let ends = Ends::default();
        assert!(ends.may_start(GROUP));
        for pause in PAUSES {
            ends.note(GROUP, end(Duration::from_secs(1)));
            tokio::time::advance(pause - Duration::from_millis(1)).await;
            assert!(!ends.may_start(GROUP), "restarted before the delay of {pause:?}");
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(ends.may_start(GROUP) && !ends.is_over(GROUP, REPLICA));
        }
        ends.note(GROUP, end(Duration::from_secs(1)));
        assert!(!ends.is_over(GROUP, REPLICA), "reported before the report delay");
        tokio::time::advance(REPORTED_AFTER).await;
        assert!(ends.is_over(GROUP, REPLICA) && !ends.may_start(GROUP));
        for _ in 0..9 {
            tokio::time::advance(PAUSE_LATER).await;
            assert!(ends.may_start(GROUP) && !ends.is_damaged(GROUP, REPLICA));
            ends.note(GROUP, end(Duration::ZERO));
            assert!(
                ends.is_over(GROUP, REPLICA),
                "a failed start must not reset the report delay"
            );
        }
        // A replacement replica starts with no failures.
        assert!(!ends.is_over(GROUP, ReplicaId::new(72)));
        ends.forget(GROUP);
        assert!(ends.may_start(GROUP) && !ends.is_over(GROUP, REPLICA));
    }

    #[tokio::test(start_paused = true)]
    async fn a_good_run_resets_the_count_and_the_only_voter_is_not_replaced() {
        let ends = Ends::default();
        for _ in 0..9 {
            ends.note(GROUP, end(GOOD_RUN));
        }
        tokio::time::advance(PAUSES[0]).await;
        assert!(ends.may_start(GROUP));
        let alone = End {
            alone: true,
            ..end(Duration::from_secs(1))
        };
        ends.note(GROUP, alone);
        for _ in 0..9 {
            // A replica that fails to start cannot tell whether it is the only voter.
            ends.note(GROUP, end(Duration::ZERO));
        }
        tokio::time::advance(PAUSE_LATER).await;
        assert!(!ends.is_over(GROUP, REPLICA) && ends.may_start(GROUP));
        // A damaged replica is never restarted, even if it is the only voter.
        ends.note(GROUP, End { damaged: true, ..alone });
        tokio::time::advance(GOOD_RUN).await;
        assert!(ends.is_over(GROUP, REPLICA) && ends.is_damaged(GROUP, REPLICA) && !ends.may_start(GROUP));
    }
}
