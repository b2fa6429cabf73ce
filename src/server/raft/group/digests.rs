//! Support for replica consistency checks: stores the latest digests and stops a replica that has diverged.

use std::time::Duration;

use parking_lot::Mutex;

use super::Group;
use crate::machine::GroupOutcome;
use crate::model::LogIndex;
use crate::raft::registry::Groups;
use crate::raft::registry::failures::Failure;
use crate::raft::types::Applied;

/// The log index and shard digests of the latest consistency check that this replica applied.
#[derive(Debug, Default)]
pub struct LatestDigests(Mutex<(u64, Vec<u64>)>);

impl LatestDigests {
    /// Stores the digests if `applied` is the outcome of a consistency check.
    pub fn record(&self, index: u64, applied: &Applied) {
        if let Applied::Command(GroupOutcome::Checked(digests)) = applied {
            *self.0.lock() = (index, digests.clone());
        }
    }

    /// Returns the digests computed at `index`, or `None` if that entry has not been applied since the replica started
    /// or a later check has replaced them.
    pub fn at(&self, index: LogIndex) -> Option<Vec<u64>> {
        let last = self.0.lock();
        (last.0 == index.get()).then(|| last.1.clone())
    }
}

impl Groups {
    /// Stops a replica whose state differs from the majority of its group. The replica is not restarted while the node
    /// runs; the planner replaces it.
    pub fn stop_diverged(&self, group: &Group) {
        let end = Failure {
            replica: group.replica,
            // Resets the count of earlier failures.
            uptime: Duration::MAX,
            damaged: true,
            only_voter: false,
        };
        self.failures.record(group.id, end);
        group.mark_diverged();
        self.wake_readers(group.id);
        let group = group.clone();
        self.tasks
            .spawn(format!("give-up-{}", group.id), async move { group.shutdown().await });
    }
}
