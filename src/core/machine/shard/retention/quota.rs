//! Limits the subjects whose messages one entry expires or delivers. Each subject costs several index lookups, and a
//! single batch can have 100,000 subjects.

use std::collections::HashSet;

use super::trim::WorkBudget;
use crate::model::Sequence;

/// Admits messages in ascending order, until one has a subject that exceeds the entry's quota.
pub(crate) struct SubjectQuota {
    limit: usize,
    admitted: HashSet<Box<str>>,
    /// The first message that was not admitted.
    cut: Option<Sequence>,
}

impl SubjectQuota {
    /// Creates a quota from an entry's remaining budget. It admits at least one subject, so that every entry makes
    /// progress.
    pub fn new(work: &WorkBudget) -> Self {
        Self {
            limit: work.subjects_left().max(1),
            admitted: HashSet::new(),
            cut: None,
        }
    }

    /// Returns whether this entry handles the message. Once it has returned false, it always does.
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

    /// Charges the admitted subjects to the entry. Returns the first message that is left for the next entry.
    pub fn finish(self, work: &mut WorkBudget) -> Option<Sequence> {
        work.add_subjects(self.admitted.len());
        self.cut
    }
}
