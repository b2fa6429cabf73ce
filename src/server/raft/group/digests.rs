//! Stores the shard digests of the latest replica consistency check.

use parking_lot::Mutex;

use crate::machine::GroupOutcome;
use crate::model::LogIndex;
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
