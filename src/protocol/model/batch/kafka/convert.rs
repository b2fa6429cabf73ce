//! Creates a [`KafkaBatch`], and converts it.

use bytes::Bytes;

use super::KafkaBatch;
use crate::model::TimeUs;
use crate::model::batch::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, BatchBuilder, BatchError, Codec, FLAG_KAFKA, HEADER_BYTES,
    HEADER_NAME_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, RECORD_PREFIX_BYTES, RecordFields, VERSION,
    content_bytes, seal,
};
use crate::model::instruction::{KV_OPERATION, is_instruction};
use crate::model::subject::validate_subject;
use crate::records::{Batch, Body, Compression, Record, RecordError, put_unsigned};

/// Returns the message for a record, or `None` if the message would need further headers to describe the record.
///
/// Replicas derive their state from this conversion, so its result must never change.
fn fields_of<'a, 'h>(
    record: &Record<'a>,
    subject: &'h str,
    headers: &'h mut Vec<(&'a str, &'a [u8])>,
) -> Option<RecordFields<'h>> {
    headers.clear();
    for &(name, value) in &record.headers {
        if !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) {
            return None;
        }
        headers.push((name, value?));
    }
    let has_valid_key = record.key.is_none_or(|key| (1..=KEY_BYTES_MAX).contains(&key.len()));
    let time_us = u64::try_from(record.timestamp_ms).ok()?.checked_mul(1_000)?;
    (has_valid_key && headers.len() <= HEADERS_MAX).then_some(RecordFields {
        subject,
        key: record.key,
        message_id: None,
        event_time: Some(TimeUs::new(time_us)),
        headers,
        payload: record.value?,
    })
}

impl Compression {
    /// Returns the native codec with a similar ratio and speed.
    pub fn similar_codec(self) -> Codec {
        match self {
            Self::None => Codec::None,
            Self::Snappy | Self::Lz4 => Codec::Lz4,
            Self::Gzip | Self::Zstd => Codec::Zstd,
        }
    }
}

impl KafkaBatch<'_> {
    /// Encodes a produced batch with its decompressed `body`. Returns `None` if it has to be converted: if it is invalid
    /// or unusual, or if the server interprets one of its headers.
    pub fn encode(subject: &str, batch: &Batch<'_>, body: &Body<'_>) -> Option<Bytes> {
        let subject_bytes = u8::try_from(subject.len()).ok()?;
        if validate_subject(subject).is_err() || batch.count as usize > BATCH_RECORDS_MAX {
            return None;
        }
        let (mut sizes, mut headers, mut body_bytes) = (Vec::new(), Vec::new(), 0);
        let highest_ms = batch.check_usual(body, |record| {
            let Some(fields) = fields_of(record, subject, &mut headers) else {
                return false;
            };
            let size = content_bytes(&fields);
            put_unsigned(&mut sizes, size as u64);
            body_bytes += RECORD_PREFIX_BYTES + size;
            let is_interpreted = |(name, _): &(&str, &[u8])| *name == KV_OPERATION || is_instruction(name);
            size <= MESSAGE_BYTES_MAX && !fields.headers.iter().any(is_interpreted)
        })?;
        let summary: [&[u8]; 6] = [
            &[0; HEADER_BYTES],
            &(highest_ms as u64 * 1_000).to_le_bytes(),
            &[subject_bytes],
            subject.as_bytes(),
            &(sizes.len() as u32).to_le_bytes(),
            &sizes,
        ];
        let bytes = summary.iter().map(|part| part.len()).sum::<usize>() + batch.bytes();
        if bytes.max(HEADER_BYTES + body_bytes) > BATCH_BYTES_MAX {
            return None;
        }
        let mut encoded = Vec::with_capacity(bytes);
        summary.iter().for_each(|part| encoded.extend_from_slice(part));
        batch.put_anonymous(highest_ms, &mut encoded);
        let codec = batch.compression.similar_codec();
        Some(seal(encoded, (VERSION, FLAG_KAFKA), codec, batch.count, body_bytes))
    }

    pub(super) fn convert(&self) -> Result<BatchBuilder, BatchError> {
        let (mut builder, mut headers) = (BatchBuilder::new(), Vec::new());
        builder.reserve(std::iter::once(self.header.body_bytes as usize));
        let failed = |error: RecordError| BatchError::Decompress {
            codec: self.header.codec,
            detail: error.to_string(),
        };
        let batch = Batch::parse(self.records).map_err(failed)?;
        let body = batch.body(BATCH_BYTES_MAX).map_err(failed)?;
        let visited = batch.visit(&body, |record| {
            let fields = fields_of(record, self.subject, &mut headers).filter(|_| builder.bytes() < BATCH_BYTES_MAX);
            let fields = fields.ok_or(RecordError::Malformed("a record cannot be converted"))?;
            builder.append(&fields, content_bytes(&fields));
            Ok(())
        });
        visited.map(|()| builder).map_err(failed)
    }
}
