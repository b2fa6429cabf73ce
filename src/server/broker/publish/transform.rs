//! Applies a stream's subject transform at publish time. The transformed subject determines the shard.

use std::borrow::Cow;
use std::collections::HashSet;

use bytes::Bytes;

use super::validate::check_subject;
use crate::control::view::StreamView;
use crate::error::PublishError;
use crate::model::Slot;
use crate::model::batch::{BatchView, Codec, subject_field_bytes};
use crate::wire::v1;

/// Returns the subject under which the stream stores a message published to `subject`.
pub fn stored_subject<'a>(stream: &StreamView, subject: &'a str) -> Result<Cow<'a, str>, PublishError> {
    let Some(transform) = &stream.transform else {
        return Ok(Cow::Borrowed(subject));
    };
    let mut new = String::new();
    match transform.apply(subject, &mut new) {
        Ok(false) => Ok(Cow::Borrowed(subject)),
        Ok(true) => Ok(Cow::Owned(new)),
        Err(error) => Err(PublishError::BadMessage(format!(
            "the stream's subject transform cannot be applied to {subject:?}: {error}"
        ))),
    }
}

/// Validates the transformed subject, and returns by how many bytes the transform changed the subject's length.
pub(crate) fn check_stored_subject(stream: &StreamView, subject: &str) -> Result<i64, PublishError> {
    match stored_subject(stream, subject)? {
        Cow::Borrowed(_) => Ok(0),
        Cow::Owned(new) => {
            if stream.jetstream.is_none() {
                check_subject(stream, &new)?;
            }
            Ok(subject_field_bytes(&new) as i64 - subject_field_bytes(subject) as i64)
        }
    }
}

/// Returns the hash slot of a message. Each slot belongs to one shard.
pub fn slot_of(stream: &StreamView, subject: &str, key: Option<&[u8]>) -> Result<Slot, PublishError> {
    let subject = stored_subject(stream, subject)?;
    let slot = stream.partitioning.slot(&subject, key);
    slot.map_err(|error| PublishError::BadMessage(error.to_string()))
}

/// Rewrites a validated batch with the transformed subjects. Returns `None` if no subject changes.
pub fn transform_batch(stream: &StreamView, batch: &Bytes) -> Result<Option<Bytes>, PublishError> {
    if stream.transform.is_none() {
        return Ok(None);
    }
    let bad = |error: &dyn std::fmt::Display| PublishError::BadBatch(error.to_string());
    let view = BatchView::trusted(batch.clone()).map_err(|error| bad(&error))?;
    let mut subjects = Vec::with_capacity(view.len() as usize);
    for record in view.records() {
        let subject = record.map_err(|error| bad(&error))?.subject;
        subjects.push(match stored_subject(stream, subject)? {
            Cow::Borrowed(_) => None,
            Cow::Owned(new) => Some(new),
        });
    }
    if subjects.iter().all(Option::is_none) {
        return Ok(None);
    }
    let changed = view.with_subjects(subjects.iter().map(Option::as_deref));
    let compress = |changed| match stream.codec() {
        Codec::None => Ok(Some(changed)),
        codec @ (Codec::Lz4 | Codec::Zstd) => BatchView::trusted(changed)?.select(0..view.len(), codec),
    };
    changed.and_then(compress).map_err(|error| bad(&error))
}

/// Applies the stream's subject transform to those subjects of a publish condition that also occur in `batch`. `batch`
/// must still have its original subjects.
pub fn transform_expectation<'a>(
    stream: &StreamView,
    batch: &Bytes,
    expect: &'a v1::Expectation,
) -> Result<Cow<'a, v1::Expectation>, PublishError> {
    if stream.transform.is_none() {
        return Ok(Cow::Borrowed(expect));
    }
    let mut expect = expect.clone();
    let bad = |error: &dyn std::fmt::Display| PublishError::BadBatch(error.to_string());
    let view = BatchView::trusted(batch.clone()).map_err(|error| bad(&error))?;
    let mut sent = HashSet::new();
    for record in view.records() {
        sent.insert(record.map_err(|error| bad(&error))?.subject);
    }
    for named in expect.subject.iter_mut().chain(&mut expect.subjects) {
        if sent.contains(named.subject.as_str()) {
            named.subject = stored_subject(stream, &named.subject)?.into_owned();
        }
    }
    Ok(Cow::Owned(expect))
}
