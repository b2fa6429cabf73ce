//! Validates each batch once, before it enters the log, so that it can always be applied and read.

use bytes::Bytes;

use super::counters::{check_increment, check_size_with_totals};
use super::instructions::InstructionsBuilder;
use super::restriction::Restriction;
use super::transform::{check_stored_subject, slot_of};
use crate::base::abbreviate_list;
use crate::base::clock::Clock;
use crate::control::view::StreamView;
use crate::error::PublishError;
use crate::model::batch::{BatchError, BatchHeader, BatchView, KafkaBatch, RecordError, RecordView};
use crate::model::limits::{MESSAGE_BYTES_MAX, PUBLISH_MESSAGES_MAX};
use crate::model::partition::Partitioning;
use crate::model::subject::{SubjectError, validate_subject};
use crate::wire::kafka::{FLAGS, is_digest_subject, key_prefix, keyed_subject};
use crate::wire::{internal as pb, v1};

/// Maximum number of subjects listed in an error message.
const SUBJECTS_NAMED: usize = 5;

/// Returns the maximum message size of a stream.
pub fn message_bytes_max(stream: &StreamView) -> u64 {
    let limits = stream.spec.limits.unwrap_or_default();
    let own = u64::from(limits.max_message_bytes.unwrap_or(u32::MAX));
    own.min(limits.max_bytes.unwrap_or(u64::MAX))
        .min(MESSAGE_BYTES_MAX as u64)
}

/// Converts a parse error, distinguishing an invalid message in a well-formed batch from a malformed batch.
fn map_parse_error(batch: &Bytes, e: BatchError) -> PublishError {
    if let BatchError::Record { error, .. } = &e {
        // A length that exceeds the whole body means that the batch is malformed.
        let body = BatchHeader::peek(batch).map_or(0, |header| header.body_bytes as usize);
        if let RecordError::TooLarge { bytes } = error
            && *bytes <= body
        {
            return PublishError::MessageTooLarge {
                size: *bytes as u64,
                max: MESSAGE_BYTES_MAX as u64,
            };
        }
        // An empty subject violates the batch format itself.
        if matches!(error, RecordError::Subject(subject) if *subject != SubjectError::Empty) {
            return PublishError::BadMessage(e.to_string());
        }
    }
    PublishError::BadBatch(e.to_string())
}

/// The reason that a batch failed validation.
#[derive(Debug)]
pub struct BatchFault {
    /// The error for the batch as a whole, or for its first invalid record.
    pub error: PublishError,
    /// Positions of the invalid records, ascending. Empty if the batch itself is invalid.
    pub records: Vec<u32>,
}

impl From<PublishError> for BatchFault {
    fn from(error: PublishError) -> Self {
        let records = Vec::new();
        Self { error, records }
    }
}

/// A batch to validate, by origin.
#[derive(Debug, Clone, Copy)]
pub enum Unvalidated<'a> {
    /// A client encoded the batch.
    Received(&'a Bytes),
    /// This node has just encoded the batch, so its format and checksums need no verification.
    Built(&'a Bytes),
}

/// Validates every record of a batch for the given shard, and returns the TTLs, schedules and rollups parsed from the
/// headers.
pub fn validate_batch(
    stream: &StreamView,
    shard: u32,
    map_epoch: u64,
    batch: Unvalidated<'_>,
    clock: &Clock,
    mut restriction: Option<Restriction<'_>>,
) -> Result<Option<pb::Instructions>, BatchFault> {
    if map_epoch != stream.map.epoch() {
        return Err(BatchFault::from(PublishError::MapChanged {
            got: map_epoch,
            current: stream.map.epoch(),
        }));
    }
    let (batch, parsed) = match batch {
        Unvalidated::Received(batch) => (batch, BatchView::parse(batch.clone())),
        Unvalidated::Built(batch) => (batch, BatchView::trusted(batch.clone())),
    };
    let view = parsed.map_err(|e| map_parse_error(batch, e))?;
    let sharded = stream.shards.len() > 1 && !stream.spec.explicit_shards;
    let max = message_bytes_max(stream);
    if let Some(kafka) = view.kafka()
        && !sharded
        && is_valid_by_summary(stream, &kafka, restriction.as_mut())
    {
        return Ok(None);
    }
    let has_indirect_subjects = stream.spec.allow_rollup || stream.spec.allow_schedules;
    // Consecutive records usually share a subject, which needs to be checked only once.
    let mut checked = "";
    let mut wrong: Option<BatchFault> = None;
    let mut instructions = InstructionsBuilder::default();
    for record in view.records() {
        let record = record.map_err(|e| map_parse_error(batch, e))?;
        let mut valid = check_record(stream, &record, max, checked, restriction.as_mut())
            .and_then(|()| instructions.add(stream, &record, clock));
        if has_indirect_subjects && let Some(restriction) = &mut restriction {
            valid = valid.and_then(|()| restriction.check_headers(stream, &record));
        }
        match valid {
            Ok(()) => checked = record.subject,
            Err(error) => {
                let fault = wrong.get_or_insert_with(|| error.into());
                fault.records.push(record.position);
                continue;
            }
        }
        if sharded {
            let expected = stream.map.shard(slot_of(stream, record.subject, record.key)?);
            if expected != shard {
                return Err(BatchFault::from(PublishError::WrongShard {
                    position: record.position,
                    subject: record.subject.to_owned(),
                    expected,
                    shard,
                    epoch: stream.map.epoch(),
                }));
            }
        }
    }
    check_size_with_totals(stream, batch)?;
    wrong.map_or(Ok(instructions.instructions()), Err)
}

/// Returns `true` if the summary shows that the stream accepts every record. The records differ only in their sizes and
/// keys, because none has a header that the server interprets.
fn is_valid_by_summary(stream: &StreamView, batch: &KafkaBatch<'_>, restriction: Option<&mut Restriction<'_>>) -> bool {
    let largest_without_key = RecordView {
        position: 0,
        subject: batch.subject,
        key: None,
        message_id: None,
        event_time: Some(batch.highest_time),
        headers: Default::default(),
        payload: &[],
        raw: &[],
        size: batch.briefs().flatten().map(|brief| brief.size).max().unwrap_or(0),
    };
    let checks_keys = stream.spec.compact_after_us.is_some();
    !checks_keys && check_record(stream, &largest_without_key, message_bytes_max(stream), "", restriction).is_ok()
}

/// Checks that the stream accepts a record. `checked` is a subject that has already passed validation.
fn check_record(
    stream: &StreamView,
    record: &RecordView<'_>,
    max: u64,
    checked: &str,
    restriction: Option<&mut Restriction<'_>>,
) -> Result<(), PublishError> {
    let size = u64::from(record.size);
    if size > max {
        return Err(PublishError::MessageTooLarge { size, max });
    }
    if record.subject != checked {
        match restriction {
            None => check_subject(stream, record.subject)?,
            Some(restriction) => restriction.check_subject(stream, record.subject)?,
        }
    }
    if stream.transform.is_some() {
        let size = size.saturating_add_signed(check_stored_subject(stream, record.subject)?);
        if size > max {
            return Err(PublishError::MessageTooLarge { size, max });
        }
    }
    if matches!(stream.partitioning, Partitioning::Key) && record.key.is_none() {
        return Err(PublishError::BadMessage(format!(
            "stream {:?} is partitioned by key, so every message needs a key",
            stream.spec.name
        )));
    }
    if let Some(key) = record.key.filter(|_| stream.spec.compact_after_us.is_some()) {
        check_compacted_key(&stream.spec, record.subject, key)?;
    }
    let is_keyless = || record.key.is_none() && record.headers.get(FLAGS).is_none();
    if stream.spec.compact_by_key && is_keyless() && is_digest_subject(key_prefix(&stream.spec), record.subject) {
        return Err(PublishError::BadMessage(format!(
            "the subject {:?} has the digest of a key, so the message needs that key too",
            record.subject
        )));
    }
    check_increment(stream, record)
}

/// Checks that compaction would compare a message with all others of its key, and with no further ones.
fn check_compacted_key(spec: &v1::StreamSpec, subject: &str, key: &[u8]) -> Result<(), PublishError> {
    let prefix = key_prefix(spec);
    let why = if spec.compact_by_key {
        let is_routed_by_subject = spec.shards > 1 && !spec.explicit_shards;
        if !is_routed_by_subject || subject == keyed_subject(prefix, key) {
            return Ok(());
        }
        "compacts each shard on its own, and the subject selects the shard"
    } else if subject == keyed_subject(prefix, key) || has_key_tokens(spec, subject, key) {
        return Ok(());
    } else {
        "is compacted by subject"
    };
    let (name, expected) = (&spec.name, keyed_subject(prefix, key));
    Err(PublishError::BadMessage(format!(
        "stream {name:?} {why}, so the subject must contain the key, as in {expected}"
    )))
}

/// Returns whether a subject has the tokens of a key, so that messages with other keys have other subjects.
fn has_key_tokens(spec: &v1::StreamSpec, subject: &str, key: &[u8]) -> bool {
    // Clients use the stream's name as the default subject, and a successor accepts that of its predecessor.
    let is_default = subject == spec.name || subject == key_prefix(spec);
    let mut suffixes = subject
        .match_indices('.')
        .map(|(dot, _)| &subject[dot + 1..])
        .chain([subject]);
    let starts_with_key = |suffix: &str| matches!(suffix.as_bytes().strip_prefix(key), Some([] | [b'.', ..]));
    !is_default && suffixes.any(starts_with_key)
}

/// Returns `true` if even an empty stream would reject the batch. That happens if the batch exceeds the limits of a
/// stream that discards new messages, or has more message IDs than the stream keeps for deduplication.
pub fn is_larger_than_stream(stream: &StreamView, batch: &Bytes) -> bool {
    let limits = stream.spec.limits.unwrap_or_default();
    let Ok(header) = BatchHeader::peek(batch) else {
        return false;
    };
    let ids_max = stream.spec.duplicate_ids_max.unwrap_or(u32::MAX);
    let has_too_many_ids = || {
        let ids = |view: BatchView| {
            view.briefs()
                .flatten()
                .filter(|brief| brief.message_id.is_some())
                .count()
        };
        BatchView::trusted(batch.clone()).is_ok_and(|view| ids(view) > ids_max as usize)
    };
    let exceeds_limits = u64::from(header.count) > limits.max_messages.unwrap_or(u64::MAX)
        || header.message_bytes() > limits.max_bytes.unwrap_or(u64::MAX);
    (limits.discard() == v1::DiscardPolicy::New && exceeds_limits)
        || (stream.spec.duplicate_window_us != Some(0) && header.count > ids_max && has_too_many_ids())
}

/// Checks that a subject is well-formed and belongs to the stream.
pub fn check_subject(stream: &StreamView, subject: &str) -> Result<(), PublishError> {
    validate_subject(subject).map_err(|e| PublishError::BadMessage(e.to_string()))?;
    if !stream.subjects.matches(subject) {
        return Err(PublishError::SubjectNotInStream {
            subject: subject.to_owned(),
            stream: stream.spec.name.clone(),
            subjects: abbreviate_list(stream.spec.subjects.iter(), SUBJECTS_NAMED),
        });
    }
    Ok(())
}

/// Checks that the shard has the data to evaluate the conditions of a conditional publish. A condition on a subject
/// requires all messages of that subject to be in one shard.
pub fn check_expectation(stream: &StreamView, shard: u32, expect: &v1::Expectation) -> Result<(), PublishError> {
    if expect.subjects.len() > PUBLISH_MESSAGES_MAX {
        return Err(PublishError::BadExpectation(format!(
            "the batch has expectations on {} subjects; at most {PUBLISH_MESSAGES_MAX} are allowed",
            expect.subjects.len()
        )));
    }
    for subject in expect.subject.iter().chain(&expect.subjects) {
        if !stream.keeps_subject_together() {
            return Err(PublishError::BadExpectation(format!(
                "stream {:?} is partitioned by key or by its producers, so a subject has no single last sequence; expect the shard's last sequence instead",
                stream.spec.name
            )));
        }
        check_subject(stream, &subject.subject)?;
        let slot = stream
            .partitioning
            .slot(&subject.subject, None)
            .map_err(|e| PublishError::BadExpectation(e.to_string()))?;
        let home = stream.map.shard(slot);
        if home != shard {
            return Err(PublishError::BadExpectation(format!(
                "subject {:?} lives in shard {home}, the batch is for shard {shard}",
                subject.subject
            )));
        }
    }
    Ok(())
}
