//! Limits a publisher to some of a stream's subjects. The check runs for every record whose subject differs from the
//! previous record's.

use super::validate::check_subject;
use crate::control::view::StreamView;
use crate::error::PublishError;
use crate::model::batch::RecordView;
use crate::model::rollup::{ROLLUP, Rollup};
use crate::model::schedule::{TARGET, value_of};
use crate::model::subject::{Filter, validate_subject};

/// A filter, split so that the common forms match with one comparison and without splitting the subject into tokens.
#[derive(Debug)]
pub struct PrefixFilter {
    /// The text before the first wildcard.
    prefix: Box<[u8]>,
    suffix: Suffix,
}

#[derive(Debug)]
enum Suffix {
    Empty,
    /// `*`
    OneToken,
    /// `>`
    AnyTokens,
    /// Any other suffix. The subject must match this whole filter.
    General(Filter),
}

impl From<Filter> for PrefixFilter {
    fn from(filter: Filter) -> Self {
        let text = filter.as_str();
        let (prefix, suffix) = text.split_at(text.find(['*', '>']).unwrap_or(text.len()));
        Self {
            prefix: prefix.as_bytes().into(),
            suffix: match suffix {
                "" => Suffix::Empty,
                "*" => Suffix::OneToken,
                ">" => Suffix::AnyTokens,
                _ => Suffix::General(filter),
            },
        }
    }
}

impl PrefixFilter {
    /// Returns whether a subject matches. The subject must be valid.
    #[inline]
    pub fn matches(&self, subject: &str) -> bool {
        let Some(rest) = subject.as_bytes().strip_prefix(&*self.prefix) else {
            return false;
        };
        match &self.suffix {
            Suffix::Empty => rest.is_empty(),
            Suffix::OneToken => !rest.contains(&b'.'),
            Suffix::AnyTokens => true,
            Suffix::General(filter) => filter.matches(subject),
        }
    }
}

/// Decides about a message that the allowed filters do not cover. The argument is the affected subject, or `None` if
/// the message affects every subject of the stream.
type Decide<'a> = &'a dyn Fn(Option<&str>) -> Result<(), PublishError>;

/// The restriction of one batch.
pub struct Restriction<'a> {
    allowed: &'a [PrefixFilter],
    decide: Decide<'a>,
    /// The filter that matched last. It is tried first, because the subjects of a batch are usually similar.
    last: Option<&'a PrefixFilter>,
}

impl<'a> Restriction<'a> {
    /// `allowed` must match only subjects that both belong to the stream and are granted to the publisher, because
    /// validation uses these filters in place of the stream's.
    pub fn new(allowed: &'a [PrefixFilter], decide: Decide<'a>) -> Self {
        let last = None;
        Self { allowed, decide, last }
    }

    #[inline]
    pub(super) fn check_subject(&mut self, stream: &StreamView, subject: &str) -> Result<(), PublishError> {
        if !self.last.is_some_and(|last| last.matches(subject)) {
            self.last = self.allowed.iter().find(|filter| filter.matches(subject));
            if self.last.is_none() {
                check_subject(stream, subject)?;
                return (self.decide)(Some(subject));
            }
        }
        validate_subject(subject).map_err(|e| PublishError::BadMessage(e.to_string()))
    }

    /// Checks the valid headers with which a message affects other subjects than its own.
    pub(super) fn check_headers(&mut self, stream: &StreamView, record: &RecordView<'_>) -> Result<(), PublishError> {
        let text = |name| value_of(record.headers, name).and_then(|value| std::str::from_utf8(value).ok());
        if matches!(text(ROLLUP).and_then(Rollup::parse), Some(Rollup::All)) {
            (self.decide)(None)?;
        }
        text(TARGET).map_or(Ok(()), |target| self.check_subject(stream, target))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_filter_matches_the_same_subjects_as_its_filter() {
        let subjects = ["a", "ab", "a.b", "a.bc", "ab.c", "a.b.c", "a.x.c", "a.b.c.d", "b.b"];
        for text in ["a", "a.b", "*", ">", "a.*", "a.>", "a.b.*", "a.*.c", "*.b", "a.*.>"] {
            let filter = Filter::parse(text).expect("a valid filter");
            let split = PrefixFilter::from(filter.clone());
            for subject in subjects {
                assert_eq!(split.matches(subject), filter.matches(subject), "{text} {subject}");
            }
        }
    }
}
