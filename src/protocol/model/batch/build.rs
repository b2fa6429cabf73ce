//! Encoding a batch.

use bytes::Bytes;

use super::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, Codec, FLAG_EVENT_TIME, FLAG_HEADERS, FLAG_KEY, FLAG_LONG_SUBJECT,
    FLAG_MESSAGE_ID, HEADER_BYTES, HEADER_NAME_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX,
    MESSAGE_ID_BYTES_MAX, RECORD_PREFIX_BYTES, RecordError, VERSION, VERSION_LONG_SUBJECTS, seal,
};
use crate::model::TimeUs;
use crate::model::limits::SHORT_SUBJECT_BYTES_MAX;
use crate::model::subject::validate_subject;

/// A fast compression level. Higher levels add publish latency for little gain.
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    /// Each thread reuses one compression context, to avoid allocating its tables for every batch.
    static ZSTD: std::cell::RefCell<zstd::zstd_safe::CCtx<'static>> = std::cell::RefCell::default();
}

/// The fields of a message, borrowed for encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecordFields<'a> {
    /// The subject: 1–2,048 bytes, with tokens separated by dots.
    pub subject: &'a str,
    /// The partition key, 1–1,024 bytes.
    pub key: Option<&'a [u8]>,
    /// The deduplication ID, 1–255 bytes.
    pub message_id: Option<&'a str>,
    /// An application-defined timestamp.
    pub event_time: Option<TimeUs>,
    /// Up to 64 headers, with names of 1–255 bytes.
    pub headers: &'a [(&'a str, &'a [u8])],
    /// The message body.
    pub payload: &'a [u8],
}

/// The reason why a record could not be added. The builder is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// The record is invalid.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The batch is full. Build it, and add the record to the next batch.
    #[error("the batch is full: {records} records, {bytes} bytes")]
    Full { records: u32, bytes: usize },
}

/// Returns the size of a record's content, which is the message size that limits apply to.
pub fn content_bytes(fields: &RecordFields<'_>) -> usize {
    let key = fields.key.map_or(0, |key| 2 + key.len());
    let id = fields.message_id.map_or(0, |id| 1 + id.len());
    let time = fields.event_time.map_or(0, |_| 8);
    let headers: usize = match fields.headers {
        [] => 0,
        headers => {
            2 + headers
                .iter()
                .map(|(name, value)| 5 + name.len() + value.len())
                .sum::<usize>()
        }
    };
    1 + subject_field_bytes(fields.subject) + key + id + time + headers + fields.payload.len()
}

/// Returns the encoded size of a subject, including its length.
#[doc(hidden)]
pub fn subject_field_bytes(subject: &str) -> usize {
    1 + usize::from(subject.len() > SHORT_SUBJECT_BYTES_MAX) + subject.len()
}

/// Encodes records into a batch. The batch limits apply to the uncompressed size.
#[derive(Debug)]
pub struct BatchBuilder {
    /// Space reserved for the header, followed by the body.
    encoded: Vec<u8>,
    count: u32,
    bytes_max: usize,
    /// The union of the records' flags.
    flags: u8,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl BatchBuilder {
    /// Creates a builder with the maximum batch size.
    pub fn new() -> Self {
        Self::with_bytes_max(BATCH_BYTES_MAX)
    }

    /// Creates a builder that is full at `bytes_max` uncompressed bytes, capped at the maximum batch size. The first
    /// record is always accepted.
    pub fn with_bytes_max(bytes_max: usize) -> Self {
        Self {
            encoded: vec![0; HEADER_BYTES],
            count: 0,
            flags: 0,
            bytes_max: bytes_max.min(BATCH_BYTES_MAX),
        }
    }

    /// Allocates space for records of these message sizes, up to the batch limit.
    #[doc(hidden)]
    pub fn reserve(&mut self, sizes: impl Iterator<Item = usize>) {
        let bytes: usize = sizes.map(|size| RECORD_PREFIX_BYTES + size).sum();
        self.encoded.reserve(bytes.min(self.bytes_max));
    }

    /// Returns the current size of the batch before compression.
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Returns the number of records.
    pub fn len(&self) -> u32 {
        self.count
    }

    /// Returns whether the builder has no records.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds a record. Returns its message size.
    pub fn push(&mut self, fields: &RecordFields<'_>) -> Result<u32, BuildError> {
        validate_subject(fields.subject).map_err(RecordError::Subject)?;
        if let Some(key) = fields.key
            && (key.is_empty() || key.len() > KEY_BYTES_MAX)
        {
            return Err(RecordError::Key { bytes: key.len() }.into());
        }
        if let Some(id) = fields.message_id
            && (id.is_empty() || id.len() > MESSAGE_ID_BYTES_MAX)
        {
            return Err(RecordError::MessageId { bytes: id.len() }.into());
        }
        if fields.headers.len() > HEADERS_MAX {
            let count = fields.headers.len();
            return Err(RecordError::HeaderCount { count }.into());
        }
        for (name, _) in fields.headers {
            if name.is_empty() || name.len() > HEADER_NAME_BYTES_MAX {
                return Err(RecordError::HeaderName { bytes: name.len() }.into());
            }
        }
        let size = content_bytes(fields);
        if size > MESSAGE_BYTES_MAX {
            return Err(RecordError::TooLarge { bytes: size }.into());
        }
        let after = self.encoded.len() + RECORD_PREFIX_BYTES + size;
        let bytes_max = match self.count {
            0 => BATCH_BYTES_MAX,
            _ => self.bytes_max,
        };
        if after > bytes_max || self.count as usize == BATCH_RECORDS_MAX {
            return Err(BuildError::Full {
                records: self.count,
                bytes: self.encoded.len(),
            });
        }
        self.append(fields, size);
        Ok(size as u32)
    }

    /// Adds a valid record.
    pub(super) fn append(&mut self, fields: &RecordFields<'_>, size: usize) {
        let out = &mut self.encoded;
        let begin = out.len();
        out.reserve(RECORD_PREFIX_BYTES + size);
        out.extend_from_slice(&(size as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        let flag = |on: bool, flag: u8| if on { flag } else { 0 };
        let is_long = fields.subject.len() > SHORT_SUBJECT_BYTES_MAX;
        let flags = flag(fields.key.is_some(), FLAG_KEY)
            | flag(fields.message_id.is_some(), FLAG_MESSAGE_ID)
            | flag(fields.event_time.is_some(), FLAG_EVENT_TIME)
            | flag(!fields.headers.is_empty(), FLAG_HEADERS)
            | flag(is_long, FLAG_LONG_SUBJECT);
        self.flags |= flags;
        let [low, high] = (fields.subject.len() as u16).to_le_bytes();
        out.extend_from_slice(&[flags, low]);
        if is_long {
            out.push(high);
        }
        out.extend_from_slice(fields.subject.as_bytes());
        if let Some(key) = fields.key {
            out.extend_from_slice(&(key.len() as u16).to_le_bytes());
            out.extend_from_slice(key);
        }
        if let Some(id) = fields.message_id {
            out.push(id.len() as u8);
            out.extend_from_slice(id.as_bytes());
        }
        if let Some(time) = fields.event_time {
            out.extend_from_slice(&time.get().to_le_bytes());
        }
        if !fields.headers.is_empty() {
            out.extend_from_slice(&(fields.headers.len() as u16).to_le_bytes());
            for (name, value) in fields.headers {
                out.push(name.len() as u8);
                out.extend_from_slice(name.as_bytes());
                out.extend_from_slice(&(value.len() as u32).to_le_bytes());
                out.extend_from_slice(value);
            }
        }
        out.extend_from_slice(fields.payload);
        let content = begin + RECORD_PREFIX_BYTES;
        debug_assert_eq!(out.len() - content, size);
        let crc = crc32fast::hash(&out[content..]);
        out[begin + 4..content].copy_from_slice(&crc.to_le_bytes());
        self.count += 1;
    }

    /// Copies an encoded record, including its length and CRC.
    pub(super) fn push_raw(&mut self, raw: &[u8]) {
        self.flags |= raw[RECORD_PREFIX_BYTES];
        self.encoded.extend_from_slice(raw);
        self.count += 1;
    }

    /// Copies an encoded record, replacing its payload (the last `old` bytes).
    pub(super) fn push_with_payload(&mut self, raw: &[u8], old: usize, payload: &[u8]) {
        self.push_parts(&[&raw[RECORD_PREFIX_BYTES..raw.len() - old], payload]);
    }

    /// Copies an encoded record, replacing its subject.
    pub(super) fn push_with_subject(&mut self, raw: &[u8], subject: &str) {
        let content = &raw[RECORD_PREFIX_BYTES..];
        // The flags come first, then the subject with its length.
        let after = match content[0] & FLAG_LONG_SUBJECT {
            0 => 2 + usize::from(content[1]),
            _ => 3 + usize::from(u16::from_le_bytes([content[1], content[2]])),
        };
        let [low, high] = (subject.len() as u16).to_le_bytes();
        let start: &[u8] = match high {
            0 => &[content[0] & !FLAG_LONG_SUBJECT, low],
            _ => &[content[0] | FLAG_LONG_SUBJECT, low, high],
        };
        self.push_parts(&[start, subject.as_bytes(), content.get(after..).unwrap_or_default()]);
    }

    /// Adds a record with this content. The first part starts with the flags.
    fn push_parts(&mut self, parts: &[&[u8]]) {
        self.flags |= parts[0][0];
        let size: usize = parts.iter().map(|part| part.len()).sum();
        let mut crc = crc32fast::Hasher::new();
        parts.iter().for_each(|part| crc.update(part));
        self.encoded.extend_from_slice(&(size as u32).to_le_bytes());
        self.encoded.extend_from_slice(&crc.finalize().to_le_bytes());
        parts.iter().for_each(|part| self.encoded.extend_from_slice(part));
        self.count += 1;
    }

    /// Adds a record of `size` bytes, which are zeros after `fields`. Its CRC is 0, so that no client accepts it.
    pub(super) fn push_padded(&mut self, fields: &RecordFields<'_>, size: u32) {
        let begin = self.encoded.len();
        self.append(fields, content_bytes(fields));
        self.encoded.resize(begin + RECORD_PREFIX_BYTES + size as usize, 0);
        self.encoded[begin..][..RECORD_PREFIX_BYTES].copy_from_slice(&u64::from(size).to_le_bytes());
    }

    /// Adds a placeholder record of the minimum size.
    pub(super) fn push_placeholder(&mut self) {
        let fields = RecordFields {
            subject: "-",
            ..RecordFields::default()
        };
        self.append(&fields, content_bytes(&fields));
    }

    /// Encodes the batch and leaves the builder empty. A body that compression does not shrink is stored uncompressed.
    /// `None` if there are no records.
    pub fn build(&mut self, codec: Codec) -> Option<Bytes> {
        if self.count == 0 {
            return None;
        }
        let count = std::mem::take(&mut self.count);
        let version = match std::mem::take(&mut self.flags) & FLAG_LONG_SUBJECT {
            0 => VERSION,
            _ => VERSION_LONG_SUBJECTS,
        };
        let encoded = std::mem::replace(&mut self.encoded, vec![0; HEADER_BYTES]);
        let body_bytes = encoded.len() - HEADER_BYTES;
        let smaller = match codec {
            Codec::None => None,
            Codec::Lz4 => compress_lz4(&encoded[HEADER_BYTES..]),
            Codec::Zstd => compress_zstd(&encoded[HEADER_BYTES..]),
        };
        Some(match smaller {
            Some(compressed) => seal(compressed, (version, 0), codec, count, body_bytes),
            None => seal(encoded, (version, 0), Codec::None, count, body_bytes),
        })
    }
}

/// Returns a batch of `count` placeholder records, which stands for a batch whose messages are all deleted. Returns
/// `None` if `count` is 0.
///
/// The LZ4 block is built by hand, because replicas must store identical bytes and the output of a compression library
/// may change between its versions. The block consists of the first record, one match that repeats it, and the last
/// record. The last record is written out because an LZ4 block must end with literals.
pub fn erased_batch(count: u32) -> Option<Bytes> {
    /// The minimum length of an LZ4 match. Match lengths are encoded relative to it.
    const MATCH_MIN: usize = 4;
    /// The largest length that fits in an LZ4 token. Longer lengths continue in additional bytes.
    const TOKEN_MAX: usize = 15;
    let mut builder = BatchBuilder::new();
    if count < 4 {
        (0..count).for_each(|_| builder.push_placeholder());
        return builder.build(Codec::None);
    }
    builder.push_placeholder();
    let record = &builder.encoded[HEADER_BYTES..];
    let body_bytes = record.len() * count as usize;
    let extra = body_bytes - 2 * record.len() - MATCH_MIN - TOKEN_MAX;
    let mut encoded = vec![0; HEADER_BYTES];
    encoded.push(((record.len() << 4) | TOKEN_MAX) as u8);
    encoded.extend_from_slice(record);
    encoded.extend_from_slice(&(record.len() as u16).to_le_bytes());
    encoded.resize(encoded.len() + extra / 255, 255);
    encoded.push((extra % 255) as u8);
    encoded.push((record.len() << 4) as u8);
    encoded.extend_from_slice(record);
    Some(seal(encoded, (VERSION, 0), Codec::Lz4, count, body_bytes))
}

/// Compresses `body`, reserving space for the header. Returns `None` if compression does not shrink it.
fn compress_lz4(body: &[u8]) -> Option<Vec<u8>> {
    let mut out = vec![0; HEADER_BYTES + lz4_flex::block::get_maximum_output_size(body.len())];
    let bytes = lz4_flex::block::compress_into(body, &mut out[HEADER_BYTES..]).ok()?;
    out.truncate(HEADER_BYTES + bytes);
    (bytes < body.len()).then_some(out)
}

/// Compresses `body`, reserving space for the header. Returns `None` if compression does not shrink it.
fn compress_zstd(body: &[u8]) -> Option<Vec<u8>> {
    let mut out = vec![0; HEADER_BYTES + zstd::zstd_safe::compress_bound(body.len())];
    let bytes = ZSTD
        .with_borrow_mut(|context| context.compress(&mut out[HEADER_BYTES..], body, ZSTD_LEVEL))
        .ok()?;
    out.truncate(HEADER_BYTES + bytes);
    (bytes < body.len()).then_some(out)
}
