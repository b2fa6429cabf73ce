//! The relation between buckets and streams, and between keys and subjects.

use std::fmt;

use crate::model::limits::{SHORT_SUBJECT_BYTES_MAX, SUBJECT_BYTES_MAX};
use crate::model::subject::{Filter, SubjectError, validate_subject};
use crate::wire::v1::StreamSpec;

const SUBJECT_PREFIX: &str = "$KV.";
const KEY_SYNTAX: &str =
    "a key consists of non-empty tokens separated by '.', without spaces, control characters, '*' or '>'";
const FILTER_SYNTAX: &str =
    "a filter is a key in which '*' stands for one token and a final '>' for all remaining tokens";

/// The reason why a bucket name, key or key filter is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidName(String);

/// An error from the stream that stores a bucket. See [`BucketName::explain`].
#[derive(Debug)]
pub struct StreamFailure<'a> {
    pub reason: &'a str,
    pub message: &'a str,
    /// If an expectation failed, the sequence that the server found.
    pub actual: Option<u64>,
    /// Whether the error redirects to another cluster.
    pub is_redirect: bool,
}

/// The name of a bucket. The stream `KV_NAME` stores the bucket, and the subject `$KV.NAME.KEY` stores a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketName<'a>(&'a str);

impl<'a> BucketName<'a> {
    /// The start of the name of every bucket's stream.
    pub const STREAM_PREFIX: &'static str = "KV_";

    /// Accepts any text, including a pattern.
    pub fn new(name: &'a str) -> Self {
        Self(name)
    }

    /// Accepts only a name with which a bucket can be created.
    pub fn parse(name: &'a str) -> Result<Self, InvalidName> {
        // Leaves space for the subject filter `$KV.NAME.>` in a grant.
        let max = SHORT_SUBJECT_BYTES_MAX - SUBJECT_PREFIX.len() - ".>".len();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-';
        if (1..=max).contains(&name.len()) && name.bytes().all(is_allowed) {
            return Ok(Self(name));
        }
        Err(InvalidName(format!(
            "invalid bucket name {name:?}: use 1 to {max} letters, digits, '_' or '-'"
        )))
    }

    /// Recognises a bucket by the name of its stream. Grants and policies use this test, because they also apply to
    /// streams that do not exist yet.
    pub fn of_stream(stream: &'a str) -> Option<Self> {
        stream.strip_prefix(Self::STREAM_PREFIX).map(Self)
    }

    /// Recognises a bucket whose stream keeps a limited history of each key, so that its delete markers can expire.
    pub fn with_history(spec: &'a StreamSpec) -> Option<Self> {
        Self::of_stream(&spec.name).filter(|_| spec.max_per_subject > 0)
    }

    /// Recognises a bucket whose stream stores exactly the subjects of its keys, so that it can be listed by key.
    pub fn with_only_keys(spec: &'a StreamSpec) -> Option<Self> {
        Self::of_stream(&spec.name).filter(|bucket| spec.subjects == [bucket.subject(">")])
    }

    /// Splits a subject or filter into its bucket and its key, if it has one.
    pub fn of_subject(subject: &'a str) -> Option<(Self, Option<&'a str>)> {
        let mut parts = subject.strip_prefix(SUBJECT_PREFIX)?.splitn(2, '.');
        Some((Self(parts.next()?), parts.next()))
    }

    pub fn as_str(self) -> &'a str {
        self.0
    }

    /// Returns the name of the stream that stores the bucket.
    pub fn stream(self) -> String {
        [Self::STREAM_PREFIX, self.0].concat()
    }

    /// Returns the subject of a key, or the subject filter of a key filter.
    pub fn subject(self, key: &str) -> String {
        [SUBJECT_PREFIX, self.0, ".", key].concat()
    }

    /// The inverse of [`subject`](Self::subject). Returns `None` for a subject outside the bucket.
    pub fn key_of(self, subject: &str) -> Option<&str> {
        subject
            .strip_prefix(SUBJECT_PREFIX)?
            .strip_prefix(self.0)?
            .strip_prefix('.')
    }

    pub fn check_key(self, key: &str) -> Result<(), InvalidName> {
        match self.problem(key, validate_subject(key).err()) {
            None => Ok(()),
            Some(problem) => Err(InvalidName(format!("invalid key {key:?}: {problem}; {KEY_SYNTAX}"))),
        }
    }

    pub fn check_filter(self, filter: &str) -> Result<(), InvalidName> {
        match self.problem(filter, Filter::parse(filter).err()) {
            None => Ok(()),
            Some(problem) => Err(InvalidName(format!(
                "invalid key or filter {filter:?}: {problem}; {KEY_SYNTAX}; {FILTER_SYNTAX}"
            ))),
        }
    }

    fn problem(self, key: &str, error: Option<SubjectError>) -> Option<String> {
        let max = SUBJECT_BYTES_MAX.saturating_sub(SUBJECT_PREFIX.len() + self.0.len() + 1);
        if key.len() > max {
            return Some(format!("it has {} bytes, and this bucket allows {max}", key.len()));
        }
        Some(match error? {
            SubjectError::Empty => "it is empty".to_owned(),
            SubjectError::TooLong { bytes } => format!("it has {bytes} bytes"),
            SubjectError::NotUtf8 => "it is not UTF-8".to_owned(),
            SubjectError::EmptyToken { at } => format!("it has an empty token at byte {at}"),
            SubjectError::RestNotLast { at } => format!("it has '>' at byte {at}, before its last token"),
            SubjectError::Character { at, character }
            | SubjectError::Wildcard {
                at,
                wildcard: character,
            }
            | SubjectError::PartialWildcard {
                at,
                wildcard: character,
            } => format!("it has {character:?} at byte {at}"),
        })
    }

    /// Returns the error's message in terms of the bucket and, for an operation on one key, of that key.
    pub fn explain(self, key: Option<&str>, failure: &StreamFailure<'_>) -> String {
        let bucket = self.0;
        let stream = format!("stream {:?}", self.stream());
        let message = failure.message.replace(&stream, &format!("bucket {bucket:?}"));
        match (failure.reason, key, failure.actual) {
            ("STREAM_NOT_FOUND", ..) if !failure.is_redirect => format!("bucket {bucket:?} was not found"),
            ("STREAM_REMOVED", ..) => format!("bucket {bucket:?} was removed"),
            ("STREAM_DIFFERS", ..) => message.replace("max_per_subject", "history"),
            ("EXPECTATION_FAILED", Some(key), Some(0)) => format!("key {key:?} does not exist in bucket {bucket:?}"),
            ("EXPECTATION_FAILED", Some(key), Some(revision)) => {
                format!("key {key:?} of bucket {bucket:?} has revision {revision}")
            }
            ("MESSAGE_TOO_LARGE", Some(key), _) => {
                format!("the value of key {key:?} is too large for bucket {bucket:?}: {message}")
            }
            _ => message,
        }
    }
}

impl fmt::Display for BucketName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::BucketSettings;

    #[test]
    fn names_and_keys_round_trip() {
        let bucket = BucketName::new("b");
        assert_eq!(BucketName::of_stream(&bucket.stream()), Some(bucket));
        assert_eq!(
            BucketName::of_subject(&bucket.subject("x.y")),
            Some((bucket, Some("x.y")))
        );
        assert_eq!(bucket.key_of("$KV.b.x.y"), Some("x.y"));
        assert_eq!((bucket.key_of("$KV.bb.x"), BucketName::of_stream("b")), (None, None));
    }

    #[test]
    fn stream_with_only_the_name_of_a_bucket_has_no_keys_or_history() {
        let mut spec = BucketSettings::new().stream_spec("b");
        assert!(
            BucketName::with_history(&spec)
                .and(BucketName::with_only_keys(&spec))
                .is_some()
        );
        (spec.subjects, spec.max_per_subject) = (vec!["other".into()], 0);
        assert_eq!(
            BucketName::with_history(&spec).or(BucketName::with_only_keys(&spec)),
            None
        );
    }
}
