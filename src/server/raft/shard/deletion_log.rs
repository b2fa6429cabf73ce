//! Remembers the batches from which messages were recently deleted, so that a feed need not scan the shard for them.
//!
//! A *version* is a value of [`Positions::last_deletion`](super::Positions::last_deletion).

use std::collections::{HashSet, VecDeque};

use crate::model::Sequence;
use crate::wire::internal as pb;

const ENTRIES_MAX: usize = 2_048;

/// A bounded, volatile log of a replica's deletions.
#[derive(Debug, Default)]
pub struct DeletionLog {
    /// The version after each deletion, with the first sequence of its batch.
    entries: VecDeque<(u64, Sequence)>,
    /// The log has every deletion after this version, up to `newest`.
    complete_after: u64,
    newest: u64,
}

impl DeletionLog {
    /// Records a log entry that has deleted from `batches`, and has raised the version from `previous` to `version`.
    pub fn record(&mut self, previous: u64, version: u64, batches: &[Sequence]) {
        if previous != self.newest {
            // The replica has loaded its state, for example from a snapshot.
            self.complete_after = previous;
        }
        self.newest = version;
        for &base in batches {
            if self.entries.len() == ENTRIES_MAX
                && let Some((evicted, _)) = self.entries.pop_front()
            {
                self.complete_after = self.complete_after.max(evicted);
            }
            self.entries.push_back((version, base));
        }
    }

    /// Returns the batches that have changed in `range` or later, latest change first, and whether the list is complete.
    pub fn changed(&self, range: pb::DeletionRange) -> (Vec<Sequence>, bool) {
        let later = self
            .entries
            .iter()
            .rev()
            .take_while(|(version, _)| *version > range.after);
        let mut listed = HashSet::new();
        let batches = later.map(|(_, base)| *base).filter(|base| listed.insert(*base));
        let is_complete = self.complete_after <= range.after && range.upto <= self.newest;
        (batches.collect(), is_complete)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_and_reload_make_earlier_ranges_incomplete() {
        let is_complete = |log: &DeletionLog, after, upto| log.changed(pb::DeletionRange { after, upto }).1;
        let mut log = DeletionLog::default();
        log.record(0, 1, &[Sequence::FIRST]);
        assert!(is_complete(&log, 0, 1));
        log.record(1, 3_000, &[Sequence::FIRST; ENTRIES_MAX]);
        assert!(!is_complete(&log, 0, 3_000));
        assert!(is_complete(&log, 1, 3_000));
        assert!(!is_complete(&log, 3_000, 4_000));
        log.record(4_000, 4_001, &[Sequence::FIRST]);
        assert!(!is_complete(&log, 3_000, 4_001));
        assert!(is_complete(&log, 4_000, 4_001));
    }
}
