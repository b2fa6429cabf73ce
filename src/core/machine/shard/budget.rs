//! Bounds the work of one log entry.

use std::collections::HashSet;

use crate::machine::migrate::FrozenRule;
use crate::model::batch::BatchHeader;
use crate::model::limits::{EXPIRE_SUBJECTS_MAX, TRIM_BATCHES_MAX, TRIM_BYTES_MAX, TRIM_RECORDS_MAX};
use crate::model::{Sequence, StoredBatch};
use crate::wire::internal::v1 as pb;

/// Returns the maximum number of stored batches that one log entry may read.
pub(crate) fn batches_max(config: &pb::ShardConfig) -> usize {
    config
        .trim_batches_max
        .map_or(TRIM_BATCHES_MAX, |max| max.max(1) as usize)
}

/// The work budget of one log entry.
///
/// The budget keeps a purge of a large shard from stalling its Raft group. Every replica must stop at the same batch,
/// so the work that is counted must not depend on cached state.
#[derive(Debug)]
pub(crate) struct WorkBudget {
    /// Feature level of the log entry.
    level: u32,
    batches: usize,
    bytes: usize,
    /// Number of records in the batches that were read. The budget limits this number from feature level 3.
    records: usize,
    /// Number of subjects that need index lookups because a message expired or was delivered. The budget limits this
    /// number from feature level 3.
    subjects: usize,
    /// Maximum number of batches to read.
    batches_max: usize,
    /// Whether the deletion must finish in this log entry, even after it has reached the limits.
    must_complete: bool,
}

impl WorkBudget {
    /// Creates the budget for a log entry at feature level `level`.
    pub fn new(level: u32, batches_max: usize) -> Self {
        Self {
            level,
            batches: 0,
            bytes: 0,
            records: 0,
            subjects: 0,
            batches_max,
            must_complete: false,
        }
    }

    /// Creates a budget for a deletion that must finish in one log entry. The budget is never spent, but it counts
    /// reads for [`has_reached_read_limit`](Self::has_reached_read_limit).
    pub fn to_completion(batches_max: usize) -> Self {
        Self {
            must_complete: true,
            ..Self::new(FrozenRule::UniformWorkLimit.version(), batches_max)
        }
    }

    pub fn level(&self) -> u32 {
        self.level
    }

    /// Charges the read of a batch to the budget. From feature level 2, the batch's decompressed size counts.
    pub fn add(&mut self, batch: &StoredBatch) {
        self.batches += 1;
        self.records += batch.record_count as usize;
        let header = if FrozenRule::UniformWorkLimit.is_active(self.level) {
            BatchHeader::peek(&batch.batch).ok()
        } else {
            None
        };
        self.bytes += batch
            .batch
            .len()
            .max(header.map_or(0, |header| header.body_bytes as usize));
    }

    /// Charges the read of a timer record, which counts as one batch.
    pub fn add_lookup(&mut self) {
        self.batches += 1;
    }

    /// Counts subjects that will be looked up in the index.
    pub fn add_subjects(&mut self, count: usize) {
        self.subjects += count;
    }

    /// Returns how many more subjects the log entry may look up.
    pub fn subjects_left(&self) -> usize {
        if FrozenRule::RecordWorkLimit.is_active(self.level) {
            EXPIRE_SUBJECTS_MAX.saturating_sub(self.subjects)
        } else {
            usize::MAX
        }
    }

    /// Returns whether the remaining work must wait for the next log entry.
    pub fn is_spent(&self) -> bool {
        !self.must_complete && (self.has_reached_read_limit() || self.subjects_left() == 0)
    }

    /// Returns whether the log entry has read the maximum number of batches, bytes or records.
    pub fn has_reached_read_limit(&self) -> bool {
        self.batches >= self.batches_max
            || self.bytes >= TRIM_BYTES_MAX
            || (FrozenRule::RecordWorkLimit.is_active(self.level) && self.records >= TRIM_RECORDS_MAX)
    }
}

/// Decides which due messages the current log entry processes. Messages are admitted in sequence order until the limit
/// on distinct subjects is reached. Each subject costs several index lookups, and a single batch can have 100,000
/// subjects.
pub(crate) struct SubjectQuota {
    limit: usize,
    admitted: HashSet<Box<str>>,
    /// The first message that was not admitted.
    cut: Option<Sequence>,
}

impl SubjectQuota {
    /// Creates a quota from a log entry's remaining work budget. The quota admits at least one subject, so that every
    /// log entry makes progress.
    pub fn new(work: &WorkBudget) -> Self {
        Self {
            limit: work.subjects_left().max(1),
            admitted: HashSet::new(),
            cut: None,
        }
    }

    /// Returns whether the message may be processed in the current log entry. After the first `false`, all later
    /// messages are left for the next log entry too.
    pub fn admits(&mut self, sequence: Sequence, subject: &str) -> bool {
        if self.cut.is_none() && !self.admitted.contains(subject) {
            if self.admitted.len() < self.limit {
                self.admitted.insert(subject.into());
            } else {
                self.cut = Some(sequence);
            }
        }
        self.cut.is_none()
    }

    /// Charges the admitted subjects to `work`. Returns the sequence of the first message that is left for the next log
    /// entry.
    pub fn finish(self, work: &mut WorkBudget) -> Option<Sequence> {
        work.add_subjects(self.admitted.len());
        self.cut
    }
}
