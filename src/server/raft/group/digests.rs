//! Stores the result of the latest consistency check, in which every replica hashes its shards at the same log index.

use parking_lot::Mutex;

use crate::machine::GroupOutcome;
use crate::model::LogIndex;
use crate::types::Applied;

/// The log index of the latest consistency check that this replica applied, and the hash of each shard at that index.
#[derive(Debug, Default)]
pub struct LatestDigests(Mutex<(u64, Vec<u64>)>);

impl LatestDigests {
    /// Stores the shard hashes if `applied` is the outcome of a consistency check.
    pub fn record(&self, index: u64, applied: &Applied) {
        if let Applied::Command(GroupOutcome::Checked(digests)) = applied {
            *self.0.lock() = (index, digests.clone());
        }
    }

    /// Returns the shard hashes computed at log index `index`. Returns `None` if that entry has not been applied since
    /// the replica started, or if a later check has run.
    pub fn at(&self, index: LogIndex) -> Option<Vec<u64>> {
        let last = self.0.lock();
        (last.0 == index.get()).then(|| last.1.clone())
    }
}
