//! Validates keys and bucket names, and rewrites errors about the underlying stream so that they name the bucket and the key.

use crate::error::ClientError;
use crate::model::limits::{SHORT_SUBJECT_BYTES_MAX, SUBJECT_BYTES_MAX};
use crate::model::subject::{Filter, SubjectError, validate_subject};

const KEY_SYNTAX: &str =
    "a key consists of non-empty tokens separated by '.', without spaces, control characters, '*' or '>'";
const FILTER_SYNTAX: &str =
    "a filter is a key in which '*' stands for one token and a final '>' for all remaining tokens";

pub fn stream_of(bucket: &str) -> String {
    format!("KV_{bucket}")
}

pub fn prefix_of(bucket: &str) -> String {
    format!("$KV.{bucket}.")
}

pub fn check_bucket(name: &str, reason: &str) -> Result<(), ClientError> {
    // Leaves room for the subject filter `$KV.NAME.>` in a grant.
    let max = SHORT_SUBJECT_BYTES_MAX - prefix_of("").len() - 1;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-';
    if (1..=max).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let message = format!("invalid bucket name {name:?}: use 1 to {max} letters, digits, '_' or '-'");
    Err(ClientError::invalid(reason, message))
}

pub fn check_key(prefix: &str, key: &str, reason: &str) -> Result<(), ClientError> {
    let Some(problem) = problem(prefix, key, validate_subject(key).err()) else {
        return Ok(());
    };
    let message = format!("invalid key {key:?}: {problem}; {KEY_SYNTAX}");
    Err(ClientError::invalid(reason, message))
}

pub fn check_filter(prefix: &str, filter: &str) -> Result<(), ClientError> {
    let Some(problem) = problem(prefix, filter, Filter::parse(filter).err()) else {
        return Ok(());
    };
    let message = format!("invalid key or filter {filter:?}: {problem}; {KEY_SYNTAX}; {FILTER_SYNTAX}");
    Err(ClientError::invalid("BAD_FILTER", message))
}

fn problem(prefix: &str, key: &str, error: Option<SubjectError>) -> Option<String> {
    let max = SUBJECT_BYTES_MAX.saturating_sub(prefix.len());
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

/// Rewrites the error message to refer to the bucket instead of its stream.
pub fn about_bucket(bucket: &str, mut error: ClientError) -> ClientError {
    let stream = format!("stream {:?}", stream_of(bucket));
    error.message = error.message.replace(&stream, &format!("bucket {bucket:?}"));
    match error.reason.as_str() {
        "STREAM_NOT_FOUND" if error.cluster().is_none() => error.message = format!("bucket {bucket:?} was not found"),
        "STREAM_REMOVED" => error.message = format!("bucket {bucket:?} was removed"),
        "STREAM_DIFFERS" => error.message = error.message.replace("max_per_subject", "history"),
        _ => {}
    }
    error
}

/// Like [`about_bucket`], for an operation on one key.
pub fn about_key(bucket: &str, key: &str, error: ClientError) -> ClientError {
    let mut error = about_bucket(bucket, error);
    if error.is_expectation_failed() {
        match error.actual {
            Some(0) => error.message = format!("key {key:?} does not exist in bucket {bucket:?}"),
            Some(revision) => error.message = format!("key {key:?} of bucket {bucket:?} has revision {revision}"),
            None => {}
        }
    } else if error.reason == "MESSAGE_TOO_LARGE" {
        error.message = format!(
            "the value of key {key:?} is too large for bucket {bucket:?}: {}",
            error.message
        );
    }
    error
}
