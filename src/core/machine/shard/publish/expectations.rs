//! Checks the expected sequences of a conditional publish.

use mainstem_protocol::feature::Feature;

use super::Entry;
use super::subjects::Subjects;
use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::PublishRejection;
use crate::machine::port::{ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::machine::shard::lookup::wildcard::{WILDCARD_SUBJECTS_MAX, matching_subjects, wildcard_filter};
use crate::machine::shard::store::first_sequence;
use crate::model::Sequence;
use crate::wire::v1::Expectation;

impl ShardMachine {
    pub(super) fn check_expectation(
        &self,
        entry: &Entry<'_>,
        expect: &Expectation,
        subjects: &Subjects,
    ) -> Result<Option<PublishRejection>, ViewError> {
        if let Some(expected) = expect.last_sequence {
            let tail = self.store.tail();
            let end = if Feature::GapConditions.is_active(entry.level) {
                self.epochs().before_gaps(tail)
            } else {
                tail
            };
            let actual = Sequence::new(end.get() - 1);
            let is_unused = expected == 0 && end == first_sequence(&self.config);
            // Clients also derive the last sequence from the tail.
            if actual.get() != expected && tail.get() - 1 != expected && !is_unused {
                return Ok(Some(PublishRejection::LastSequence { actual }));
            }
        }
        let others = if FrozenRule::MultiSubjectConditions.is_active(entry.level) {
            expect.subjects.as_slice()
        } else {
            &[]
        };
        let subject_is_wanted = expect.subject.is_some() || !others.is_empty();
        if subject_is_wanted && !self.config.subject_in_one_shard {
            return Ok(Some(PublishRejection::SubjectExpectationUnsupported));
        }
        let mut budget = WILDCARD_SUBJECTS_MAX;
        let single = expect.subject.iter().map(|expected| (None, expected));
        for (index, expected) in single.chain((0..).map(Some).zip(others)) {
            let Some(actual) = self.last_expected(entry, &expected.subject, subjects, &mut budget)? else {
                return Ok(Some(PublishRejection::SubjectExpectationUnsupported));
            };
            if actual.get() != expected.last_sequence {
                return Ok(Some(match index {
                    Some(index) => PublishRejection::OneOfSubjects { index, actual },
                    None => PublishRejection::SubjectLastSequence { actual },
                }));
            }
        }
        Ok(None)
    }

    /// Returns the last sequence of a subject or, from feature level 3, of a wildcard filter. The sequence is 0 if no
    /// such message is retained. Returns `None` if the filter would examine more subjects than `budget` allows.
    fn last_expected(
        &self,
        entry: &Entry<'_>,
        subject: &str,
        subjects: &Subjects,
        budget: &mut usize,
    ) -> Result<Option<Sequence>, ViewError> {
        let filter = if FrozenRule::WildcardLookups.is_active(entry.level) {
            wildcard_filter(subject)
        } else {
            None
        };
        // Check the messages of the current log entry first, because they are not in the subject index yet.
        let in_entry = match &filter {
            Some(filter) => subjects.last_matching(filter),
            None => subjects.last(subject),
        };
        let mut last = None;
        if let Some(offset) = in_entry {
            last = Some(entry.base.plus(u64::from(offset)));
        } else if let Some(filter) = &filter {
            let Some(matching) =
                matching_subjects(entry.view, (self.store.shard(), self.store.floor()), filter, budget)?
            else {
                return Ok(None);
            };
            for subject in matching {
                last = last.max(self.store.last_by_subject(entry.view, &subject)?);
            }
        } else {
            last = self.store.last_by_subject(entry.view, subject)?;
        }
        Ok(Some(last.unwrap_or(Sequence::new(0))))
    }

    /// Returns the last retained message of `subject`, as of the previous log entry. Wildcards are not expanded.
    pub fn last_by_subject(&self, view: &dyn ShardView, subject: &str) -> Result<Option<Sequence>, ViewError> {
        self.store.last_by_subject(view, subject)
    }
}
