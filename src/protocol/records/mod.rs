//! Kafka's record batches, in format 2. The module [`legacy`] reads the earlier formats.
//!
//! The codec of `kafka-protocol` loses repeated header names, and does not bound decompression.

mod compression;
mod encode;
pub mod legacy;

pub use compression::{Body, Compression};
pub use encode::{Encoder, compress, encode_headers, put_unsigned, seal};

pub const HEADER_BYTES: usize = 61;
/// The length field counts the bytes from this offset, and the checksum covers those from the next.
pub const LENGTH_FROM: usize = 12;
const CHECKSUM_FROM: usize = 21;
pub const FORMAT: u8 = 2;
/// The attributes of transactional and control batches.
const TRANSACTION_BITS: i16 = 0x30;
const CONTROL_BIT: i16 = 0x20;
/// Bounds the memory for one record.
const HEADERS_MAX: i64 = 1_024;
/// The timestamps that fit into 64 bits as microseconds.
const USUAL_TIMESTAMPS_MS: std::ops::RangeInclusive<i64> = 0..=i64::MAX / 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("the input is malformed: {0}")]
    Malformed(&'static str),
    #[error("the checksum of the record batch is wrong")]
    Checksum,
    #[error("record format {0} is not supported; configure the client for Kafka 0.11 or later")]
    Format(u8),
    #[error("compression type {0} is not supported")]
    Codec(i16),
    #[error("transactions are not supported")]
    Transactional,
    #[error("the record batch has more than {0} bytes when decompressed; use smaller batches")]
    TooLarge(usize),
}

type Result<T> = std::result::Result<T, RecordError>;

const TRUNCATED: RecordError = RecordError::Malformed("a field extends past the end");

/// The unread part of an input.
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub fn take(&mut self, bytes: usize) -> Result<&'a [u8]> {
        self.0.split_off(..bytes).ok_or(TRUNCATED)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| TRUNCATED)
    }

    pub fn i16(&mut self) -> Result<i16> {
        self.array().map(i16::from_be_bytes)
    }

    pub fn i32(&mut self) -> Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub fn unsigned(&mut self) -> Result<u64> {
        let mut value = 0;
        for index in 0..10 {
            let [byte] = self.array()?;
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(RecordError::Malformed("a number is too long"))
    }

    fn signed(&mut self) -> Result<i64> {
        self.unsigned().map(|value| (value >> 1) as i64 ^ -((value & 1) as i64))
    }

    /// Reads a field whose `length` is -1 if it is null.
    pub fn nullable(&mut self, length: i64) -> Result<Option<&'a [u8]>> {
        if length == -1 {
            Ok(None)
        } else {
            self.take(length as usize).map(Some)
        }
    }

    fn field(&mut self) -> Result<Option<&'a [u8]>> {
        let length = self.signed()?;
        self.nullable(length)
    }

    fn end(&self, why: &'static str) -> Result<()> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(RecordError::Malformed(why))
        }
    }
}

/// The source of a timestamp. The values are the attributes of a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TimestampType {
    #[default]
    Create = 0,
    /// All records of the batch have the same timestamp.
    Append = 1 << 3,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record<'a> {
    pub timestamp_ms: i64,
    pub timestamp_type: TimestampType,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: Vec<Header<'a>>,
}

pub type Header<'a> = (&'a str, Option<&'a [u8]>);

/// The header of a batch.
pub struct Batch<'a> {
    pub compression: Compression,
    pub count: u32,
    /// The ID, epoch and first sequence of an idempotent producer.
    pub producer: Option<(u64, u16, u32)>,
    first_offset: i64,
    first_timestamp_ms: i64,
    /// The timestamp of all records, if a broker has assigned it.
    append_time_ms: Option<i64>,
    encoded: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Parses exactly one batch of a producer.
    pub fn parse(encoded: &'a [u8]) -> Result<Self> {
        let batch = Self::parse_without(encoded, TRANSACTION_BITS)?;
        Ok(Self {
            append_time_ms: None,
            ..batch
        })
    }

    /// Parses exactly one batch that a broker has stored. It may belong to a committed transaction.
    pub fn parse_stored(encoded: &'a [u8]) -> Result<Self> {
        Self::parse_without(encoded, CONTROL_BIT)
    }

    fn parse_without(encoded: &'a [u8], rejected_attributes: i16) -> Result<Self> {
        let mut input = Input(encoded);
        let first_offset = i64::from_be_bytes(input.array()?);
        let (length, _leader_epoch, [format]) = (input.i32()?, input.i32()?, input.array()?);
        if format != FORMAT {
            return Err(RecordError::Format(format));
        }
        if length as usize != encoded.len() - LENGTH_FROM {
            return Err(RecordError::Malformed("a partition must have exactly one record batch"));
        }
        let (_checksum, attributes, _last_delta) = (input.i32()?, input.i16()?, input.i32()?);
        if attributes & rejected_attributes != 0 {
            return Err(RecordError::Transactional);
        }
        let first_timestamp_ms = i64::from_be_bytes(input.array()?);
        let max_timestamp_ms = i64::from_be_bytes(input.array()?);
        let producer = match (i64::from_be_bytes(input.array()?), input.i16()?, input.i32()?) {
            (..0, ..) => None,
            (id, epoch @ 0.., sequence @ 0..) => Some((id as u64, epoch as u16, sequence as u32)),
            _ => return Err(RecordError::Malformed("the producer's epoch or sequence is negative")),
        };
        let count @ 1.. = input.i32()? else {
            return Err(RecordError::Malformed("the batch has no records"));
        };
        Ok(Self {
            compression: Compression::of(attributes)?,
            count: count as u32,
            producer,
            first_offset,
            first_timestamp_ms,
            append_time_ms: (attributes & TimestampType::Append as i16 != 0).then_some(max_timestamp_ms),
            encoded,
        })
    }

    /// Verifies the checksum, and decompresses at most `bytes_max` bytes.
    pub fn body(&self, bytes_max: usize) -> Result<Body<'a>> {
        let (start, checked) = self.encoded.split_at(CHECKSUM_FROM);
        if !start.ends_with(&crc_fast::crc32_iscsi(checked).to_be_bytes()) {
            return Err(RecordError::Checksum);
        }
        self.compression.decompress(&self.encoded[HEADER_BYTES..], bytes_max)
    }

    /// Calls `each` with the records of the batch's [`body`](Self::body).
    pub fn visit<'b, E: From<RecordError>>(
        &self,
        body: &'b [u8],
        mut each: impl FnMut(&Record<'b>) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        self.visit_with_offsets(body, |_, record| each(record))
    }

    /// Like [`visit`](Self::visit), but also passes the offset of each record.
    pub fn visit_with_offsets<'b, E: From<RecordError>>(
        &self,
        body: &'b [u8],
        mut each: impl FnMut(i64, &Record<'b>) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let (mut input, mut record) = (Input(body), Record::default());
        for _ in 0..self.count {
            let offset = self.read(Input(input.field()?.ok_or(TRUNCATED)?), &mut record)?;
            each(offset, &record)?;
        }
        Ok(input.end("the batch has more records than it declares")?)
    }

    /// Returns the highest timestamp if every client can decode the batch as it is, and `accepts` is true for each record.
    ///
    /// Clients differ in what they tolerate. One batch that a client rejects would block it permanently.
    pub fn check_usual<'b>(&self, body: &'b Body<'_>, mut accepts: impl FnMut(&Record<'b>) -> bool) -> Option<i64> {
        if !body.has_usual_framing() || !USUAL_TIMESTAMPS_MS.contains(&self.first_timestamp_ms) {
            return None;
        }
        let (mut input, mut record, mut highest_ms) = (Input(body), Record::default(), 0);
        for position in 0..i64::from(self.count) {
            let before = input.0.len();
            let content = input.field().ok()??;
            let offset = self.read(Input(content), &mut record).ok()?;
            let time_delta = record.timestamp_ms.wrapping_sub(self.first_timestamp_ms);
            let shortest = encode::content_bytes(&record, time_delta, position);
            let is_shortest = before - input.0.len() == encode::signed_bytes(shortest as i64) + shortest;
            let has_attributes = content[0] != 0;
            let is_in_order = offset.wrapping_sub(self.first_offset) == position;
            let has_usual_time = USUAL_TIMESTAMPS_MS.contains(&record.timestamp_ms);
            if !(is_shortest && !has_attributes && is_in_order && has_usual_time && accepts(&record)) {
                return None;
            }
            highest_ms = highest_ms.max(record.timestamp_ms);
        }
        input.0.is_empty().then_some(highest_ms)
    }

    /// Returns the size of the encoded batch.
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    /// Decodes a record, and returns its offset.
    fn read<'b>(&self, mut input: Input<'b>, record: &mut Record<'b>) -> Result<i64> {
        let (_attributes, time_delta, offset_delta) = (input.take(1)?, input.signed()?, input.signed()?);
        (record.timestamp_type, record.timestamp_ms) = match self.append_time_ms {
            Some(time_ms) => (TimestampType::Append, time_ms),
            None => (TimestampType::Create, self.first_timestamp_ms.wrapping_add(time_delta)),
        };
        (record.key, record.value) = (input.field()?, input.field()?);
        read_headers(input, &mut record.headers)?;
        Ok(self.first_offset.wrapping_add(offset_delta))
    }
}

/// Replaces `headers` with those at the end of a record.
pub fn read_headers<'a>(mut input: Input<'a>, headers: &mut Vec<Header<'a>>) -> Result<()> {
    headers.clear();
    let count @ 0..=HEADERS_MAX = input.signed()? else {
        return Err(RecordError::Malformed("a record has too many headers"));
    };
    for _ in 0..count {
        let name = input.field()?.and_then(|name| str::from_utf8(name).ok());
        headers.push((
            name.ok_or(RecordError::Malformed("a header's name is not UTF-8"))?,
            input.field()?,
        ));
    }
    input.end("a record has trailing bytes")
}

#[cfg(test)]
pub(crate) mod tests;
