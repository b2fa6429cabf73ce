//! Converts between Kafka's records and stored messages.
//!
//! A batch normally keeps its producer's bytes and compression. It is converted if it is small, if a record needs a
//! mapping, or if the stream rewrites records. Framing that some client rejects, such as linked LZ4 blocks or padded
//! numbers, is converted too, because one such batch would block that client permanently.
//!
//! Other protocols, backups, the tier and clusters below version 7 receive converted batches, so their formats have one
//! kind of batch. Native publishes and restores reject Kafka's form, because its summary could be forged.

use std::borrow::Cow;

use bytes::Bytes;

use crate::error::{Code, Error, Result};
use crate::model::batch::{BuildError, KafkaBatch, RecordError, RecordFields};
use crate::model::instruction::{KV_OPERATION, MARKER_REASON, is_removal};
use crate::model::limits::{BATCH_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX};
use crate::model::subject::validate_subject;
use crate::model::{BatchBuilder, Codec, RecordView, Sequence, TimeUs};
use crate::records::{Batch, Header, Input, Record, TimestampType, encode_headers, read_headers};
use crate::service::StreamView;
use crate::topic_config::uses_append_time;
use crate::wire::kafka::{
    EMPTY_KEY, FLAGS, WILDCARD_VALUE, implied_key, is_keyless_default, key_prefix, keyed_subject,
};

/// The subject of a record, if it is not the default.
const SUBJECT: &str = "Mainstem-Subject";
/// A key that is too long for a message. The message's own key is then a digest.
const LONG_KEY: &str = "Mainstem-Kafka-Key";
/// All headers of a record in Kafka's encoding, if a message cannot have them individually.
const PACKED_HEADERS: &str = "Mainstem-Kafka-Headers";
/// The item of [`FLAGS`] for an imported record whose timestamp is the append time of its former broker.
const APPEND_TIME: &str = "t";
/// Smaller batches are converted, so that a fetch can merge them.
const UNCONVERTED_BYTES_MIN: usize = 1 << 10;
/// A null value is stored as a delete marker.
const TOMBSTONE: (&str, &[u8]) = (KV_OPERATION, b"DEL");

pub fn offset_of(sequence: Sequence) -> i64 {
    sequence.get() as i64 - 1
}

/// Returns 0, which no message has, for a negative offset.
pub fn sequence_of(offset: i64) -> Sequence {
    Sequence::new(u64::try_from(offset).map_or(0, |offset| offset + 1))
}

pub fn timestamp_ms(message: &RecordView<'_>, append_time: TimeUs) -> i64 {
    (message.event_time.unwrap_or(append_time).get() / 1_000) as i64
}

/// Removes the last matching header. Others can follow it, because sources append their own.
fn remove_last<T>(headers: &mut Vec<T>, matches: impl FnMut(&T) -> bool) -> Option<T> {
    headers.iter().rposition(matches).map(|at| headers.remove(at))
}

/// Returns the value of the header [`FLAGS`] for a record, and its `own` headers in packed form if a message cannot have them.
fn describe_headers(record: &Record<'_>, own: &[Header<'_>], has_long_key: bool) -> (String, Option<Vec<u8>>) {
    let empty_key = record.key.is_some_and(<[u8]>::is_empty).then_some(EMPTY_KEY);
    let append_time = (record.timestamp_type == TimestampType::Append).then_some(APPEND_TIME);
    let properties = Vec::from_iter(empty_key.into_iter().chain(append_time).map(str::to_owned));
    let nulls = own.iter().enumerate().filter(|(_, (_, value))| value.is_none());
    let flags = Vec::from_iter(nulls.map(|(index, _)| index.to_string()).chain(properties.clone()));
    let added = usize::from(!flags.is_empty()) + usize::from(has_long_key) + usize::from(record.value.is_none());
    let has_valid_names = own
        .iter()
        .all(|(name, _)| (1..=HEADER_NAME_BYTES_MAX).contains(&name.len()));
    if has_valid_names && own.len() + added <= HEADERS_MAX {
        (flags.join(","), None)
    } else {
        (properties.join(","), Some(encode_headers(own)))
    }
}

/// Restores the key and the headers that a message has in headers of their own.
fn unpack(record: &mut Record<'_>) {
    if let Some((_, key)) = remove_last(&mut record.headers, |(name, _)| *name == LONG_KEY) {
        record.key = key;
    }
    let mut unpacked = Vec::new();
    if let Some(&(PACKED_HEADERS, Some(packed))) = record.headers.first()
        && read_headers(Input(packed), &mut unpacked).is_ok()
    {
        record.headers.splice(..1, unpacked);
    }
}

/// The mapping for one stream.
pub struct Mapping<'a> {
    stream: &'a StreamView,
    /// The default subject, or its prefix if the stream is keyed.
    subject: Cow<'a, str>,
    /// Whether the default subject contains the key.
    is_keyed: bool,
    uses_append_time: bool,
}

impl<'a> Mapping<'a> {
    pub fn new(stream: &'a StreamView) -> Self {
        let spec = &stream.spec;
        // Compaction by key works with any subject, and can be enabled for a stream that has no subjects for keys.
        let lacks_subjects = spec.compact_by_key && !stream.subjects.matches(&keyed_subject(key_prefix(spec), &[]));
        let is_keyed = (spec.compact_after_us.is_some() && !lacks_subjects) || spec.max_per_subject > 0;
        let mut literals = spec.subjects.iter().filter(|subject| validate_subject(subject).is_ok());
        let subject = match (literals.next(), literals.next()) {
            _ if is_keyed => key_prefix(spec).into(),
            (Some(only), None) => only.into(),
            _ if stream.subjects.matches(&spec.name) => spec.name.as_str().into(),
            (Some(first), _) => first.into(),
            (None, _) => {
                let first = spec.subjects.first().unwrap_or(&spec.name).split('.');
                let tokens = first.map(|token| {
                    if matches!(token, "*" | ">") {
                        WILDCARD_VALUE
                    } else {
                        token
                    }
                });
                Vec::from_iter(tokens).join(".").into()
            }
        };
        Self {
            stream,
            subject,
            is_keyed,
            uses_append_time: uses_append_time(spec),
        }
    }

    /// Returns the default subject, unless the subjects and keys of records depend on each other.
    pub fn fixed_subject(&self) -> Option<&str> {
        let spec = &self.stream.spec;
        let maps_keys = self.is_keyed || spec.compact_by_key || spec.compact_after_us.is_some();
        (!maps_keys).then_some(&self.subject)
    }

    /// Returns a produced batch in its stored form. If `may_keep` is set, that has the producer's bytes where possible.
    pub fn to_batch(&self, batch: &Batch<'_>, may_keep: bool) -> Result<Bytes> {
        let body = batch.body(BATCH_BYTES_MAX)?;
        let is_rewritten =
            self.uses_append_time || self.stream.transform.is_some() || self.stream.codec() != Codec::None;
        if may_keep
            && !is_rewritten
            && body.len() >= UNCONVERTED_BYTES_MIN
            && let Some(subject) = self.fixed_subject()
            && let Some(kept) = KafkaBatch::encode(subject, batch, &body)
        {
            return Ok(kept);
        }
        let mut builder = BatchBuilder::new();
        builder.reserve(std::iter::once(
            body.len() + (self.subject.len() + 16) * body.len().min(batch.count as usize),
        ));
        batch.visit(&body, |record| {
            let (position, name) = (builder.len(), &self.stream.spec.name);
            let needs_key = self.is_keyed || self.stream.spec.compact_after_us.is_some();
            let pushed = self
                .push(&mut builder, record, !self.uses_append_time)
                .and_then(|(_, has_subject)| {
                    if needs_key && record.key.is_none() && !has_subject {
                        return Err(Error::new(Code::InvalidRecord, "a compacted topic needs a key"));
                    }
                    Ok(())
                });
            pushed.map_err(|error| {
                Error::new(
                    error.code,
                    format!("record {position} for stream {name:?}: {}", error.message),
                )
            })
        })?;
        builder.build(self.codec(batch)).ok_or(Code::InvalidRecord.into())
    }

    /// Returns the codec for the messages of a batch.
    pub fn codec(&self, batch: &Batch<'_>) -> Codec {
        match self.stream.codec() {
            Codec::None => batch.compression.similar_codec(),
            codec @ (Codec::Lz4 | Codec::Zstd) => codec,
        }
    }

    /// Adds the message for a record. Returns its size, and whether the record names its own subject.
    pub fn push(&self, builder: &mut BatchBuilder, record: &Record<'_>, keeps_timestamp: bool) -> Result<(u32, bool)> {
        let (mut subject, mut own) = (None, Vec::new());
        let keyed = if self.is_keyed {
            record.key.map(|key| keyed_subject(&self.subject, key))
        } else {
            None
        };
        for &(name, value) in &record.headers {
            let is_reserved = [FLAGS, LONG_KEY, PACKED_HEADERS].contains(&name);
            if is_reserved || (record.value.is_some() && [KV_OPERATION, MARKER_REASON].contains(&name)) {
                return Err(Error::new(
                    Code::InvalidRecord,
                    format!("the header {name} is reserved"),
                ));
            }
            // Applications copy headers to other topics and keys. Such a header must not replace another key's record.
            if name == SUBJECT
                && subject.is_none()
                && keyed.as_ref().is_none_or(|keyed| !self.stream.subjects.matches(keyed))
                && let Some(Ok(text)) = value.map(str::from_utf8)
                && self.stream.subjects.matches(text)
            {
                subject = Some(text);
                continue;
            }
            own.push((name, value));
        }
        let long_key = record.key.filter(|key| key.len() > KEY_BYTES_MAX);
        let digest = long_key.map(|key| keyed_subject("", key));
        let (flags, packed) = describe_headers(record, &own, long_key.is_some());
        let mut headers = match &packed {
            Some(packed) => vec![(PACKED_HEADERS, &packed[..])],
            None => Vec::from_iter(own.iter().map(|(name, value)| (*name, value.unwrap_or_default()))),
        };
        headers.extend(long_key.map(|key| (LONG_KEY, key)));
        headers.extend((!flags.is_empty()).then_some((FLAGS, flags.as_bytes())));
        headers.extend(record.value.is_none().then_some(TOMBSTONE));
        let has_subject = subject.is_some();
        let subject: Cow<'_, str> = match (subject, keyed) {
            (Some(subject), _) => subject.into(),
            (None, Some(keyed)) => keyed.into(),
            (None, None) => Cow::Borrowed(&self.subject),
        };
        let event_time = u64::try_from(record.timestamp_ms)
            .ok()
            .and_then(|ms| ms.checked_mul(1_000))
            .map(TimeUs::new);
        if event_time.is_none() && record.timestamp_ms != -1 {
            return Err(Error::new(Code::InvalidTimestamp, "the timestamp is out of range"));
        }
        let fields = RecordFields {
            subject: &subject,
            key: digest
                .as_deref()
                .map(str::as_bytes)
                .or(record.key)
                .filter(|key| !key.is_empty()),
            message_id: None,
            event_time: event_time.filter(|_| keeps_timestamp),
            headers: &headers,
            payload: record.value.unwrap_or_default(),
        };
        builder
            .push(&fields)
            .map(|bytes| (bytes, has_subject))
            .map_err(|error| {
                let is_large = matches!(
                    error,
                    BuildError::Full { .. } | BuildError::Record(RecordError::TooLarge { .. })
                );
                Error::new(
                    if is_large {
                        Code::MessageTooLarge
                    } else {
                        Code::InvalidRecord
                    },
                    error.to_string(),
                )
            })
    }

    /// Returns the key for which the subject of a message without one stands. It must agree with compaction.
    fn key_of_subject<'m>(&self, subject: &'m str) -> Option<&'m str> {
        let spec = &self.stream.spec;
        if spec.compact_by_key {
            return implied_key(key_prefix(spec), subject);
        }
        let suffix = subject
            .strip_prefix(&*self.subject)
            .and_then(|rest| rest.strip_prefix('.'));
        self.is_keyed.then_some(suffix.unwrap_or(subject))
    }

    /// Returns whether a subject was the default of this key before compaction or the stream's name changed.
    fn is_former_default(&self, subject: &str, key: Option<&[u8]>) -> bool {
        let spec = &self.stream.spec;
        if !spec.compact_by_key {
            return false;
        }
        let prefix = key_prefix(spec);
        let is_foreign = !self.stream.subjects.matches(subject);
        let was_default = match key {
            Some(key) => is_foreign || (!self.is_keyed && subject == keyed_subject(prefix, key)),
            None if is_foreign => is_keyless_default(prefix, subject),
            None => subject == keyed_subject(prefix, WILDCARD_VALUE.as_bytes()),
        };
        subject == spec.name || was_default
    }

    /// Converts a stored message.
    pub fn to_record<'m>(&self, message: &RecordView<'m>, append_time: TimeUs) -> Record<'m> {
        let mut record = Record {
            timestamp_ms: timestamp_ms(message, append_time),
            // As in Kafka, a change of the setting does not affect the timestamps of stored records.
            timestamp_type: if self.uses_append_time && message.event_time.is_none() {
                TimestampType::Append
            } else {
                TimestampType::Create
            },
            key: message.key,
            value: Some(message.payload),
            headers: Vec::new(),
        };
        if !message.headers.is_empty() {
            record
                .headers
                .extend(message.headers.into_iter().map(|(name, value)| (name, Some(value))));
            if message.payload.is_empty() && is_removal(message.headers) {
                record.value = None;
                remove_last(&mut record.headers, |header| {
                    *header == (TOMBSTONE.0, Some(TOMBSTONE.1))
                });
            }
            let flags = remove_last(&mut record.headers, |(name, _)| *name == FLAGS)
                .and_then(|(_, flags)| str::from_utf8(flags?).ok());
            for flag in flags.into_iter().flat_map(|flags| flags.split(',')) {
                if flag == EMPTY_KEY {
                    record.key.get_or_insert(&[]);
                } else if flag == APPEND_TIME {
                    record.timestamp_type = TimestampType::Append;
                } else if let Some((_, value)) =
                    flag.parse().ok().and_then(|index: usize| record.headers.get_mut(index))
                {
                    *value = None;
                }
            }
            unpack(&mut record);
        }
        let is_default = self.is_former_default(message.subject, record.key) || {
            record.key = record
                .key
                .or_else(|| self.key_of_subject(message.subject).map(str::as_bytes));
            match record.key.filter(|_| self.is_keyed) {
                Some(key) => message.subject == keyed_subject(&self.subject, key),
                None => message.subject == self.subject,
            }
        };
        if !is_default {
            record.headers.insert(0, (SUBJECT, Some(message.subject.as_bytes())));
        }
        record
    }
}
