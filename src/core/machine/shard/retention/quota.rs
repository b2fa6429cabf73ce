//! Limits the number of subjects whose messages are expired or delivered per log entry. Each subject costs several
//! index lookups, and a single batch can have 100,000 subjects.

use std::collections::HashSet;

use super::trim::WorkBudget;
use crate::model::Sequence;

/// Decides which due messages the current log entry processes. Messages are admitted in sequence order until the limit
/// on distinct subjects is reached.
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
