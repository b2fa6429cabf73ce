//! Kafka's record batches, in format 2. The module [`legacy`] reads the earlier formats.
//!
//! The codec of `kafka-protocol` loses repeated header names, and does not bound decompression.

pub mod legacy;

use std::borrow::Cow;
use std::io::Read;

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
/// The start of the framing of snappy-java, which two version numbers follow.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";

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
const UNDECODABLE: RecordError = RecordError::Malformed("the records cannot be decompressed");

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

/// The values are the attributes of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl Compression {
    fn of(attributes: i16) -> Result<Self> {
        Ok(match attributes & 7 {
            0 => Self::None,
            1 => Self::Gzip,
            2 => Self::Snappy,
            3 => Self::Lz4,
            4 => Self::Zstd,
            other => return Err(RecordError::Codec(other)),
        })
    }

    fn decompress(self, stored: &[u8], bytes_max: usize) -> Result<Cow<'_, [u8]>> {
        let decoder: &mut dyn Read = match self {
            Self::None => return Ok(stored.into()),
            Self::Snappy => return unsnap(stored, bytes_max).map(Cow::Owned),
            Self::Gzip => &mut flate2::bufread::MultiGzDecoder::new(stored),
            Self::Lz4 => &mut lz4_flex::frame::FrameDecoder::new(stored),
            Self::Zstd => &mut zstd::Decoder::with_buffer(stored).map_err(|_| UNDECODABLE)?,
        };
        let mut body = Vec::new();
        let read = decoder.take(bytes_max as u64 + 1).read_to_end(&mut body);
        if read.map_err(|_| UNDECODABLE)? > bytes_max {
            return Err(RecordError::TooLarge(bytes_max));
        }
        Ok(body.into())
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
    pub fn body(&self, bytes_max: usize) -> Result<Cow<'a, [u8]>> {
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

/// Encodes headers for [`read_headers`].
pub fn encode_headers(headers: &[Header<'_>]) -> Vec<u8> {
    let mut out = Vec::new();
    put_signed(&mut out, headers.len() as i64);
    for (name, value) in headers {
        put_field(&mut out, Some(name.as_bytes()));
        put_field(&mut out, *value);
    }
    out
}

fn unsnap(stored: &[u8], bytes_max: usize) -> Result<Vec<u8>> {
    let (mut input, mut body, is_framed) = (Input(stored), Vec::new(), stored.starts_with(XERIAL_MAGIC));
    if is_framed {
        input.take(XERIAL_MAGIC.len() + 8)?;
    }
    while !input.0.is_empty() {
        let length = if is_framed { input.i32()? as usize } else { stored.len() };
        let (block, start) = (input.take(length)?, body.len());
        let end = start + snap::raw::decompress_len(block).map_err(|_| UNDECODABLE)?;
        if end > bytes_max {
            return Err(RecordError::TooLarge(bytes_max));
        }
        body.resize(end, 0);
        snap::raw::Decoder::new()
            .decompress(block, &mut body[start..])
            .map_err(|_| UNDECODABLE)?;
    }
    Ok(body)
}

/// Encodes records with ascending offsets as uncompressed batches.
#[derive(Default)]
pub struct Encoder {
    out: Vec<u8>,
    capacity: usize,
    open: Option<OpenBatch>,
}

struct OpenBatch {
    start: usize,
    offset: i64,
    last_delta: i32,
    count: i32,
    first_timestamp_ms: i64,
    max_timestamp_ms: i64,
    timestamp_type: TimestampType,
}

impl OpenBatch {
    fn has_timestamp_of(&self, record: &Record<'_>) -> bool {
        self.timestamp_type == record.timestamp_type
            && (self.timestamp_type == TimestampType::Create || self.max_timestamp_ms == record.timestamp_ms)
    }
}

impl Encoder {
    /// The memory is allocated with the first record, because a read can wait for a long time.
    pub fn with_capacity(capacity: usize) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Returns the number of added bytes.
    pub fn push(&mut self, offset: i64, record: &Record<'_>) -> usize {
        let before = self.out.len();
        if self.open.as_ref().is_some_and(|open| !open.has_timestamp_of(record)) {
            self.close();
        }
        let batch = self.extend_to(offset, record.timestamp_ms);
        batch.timestamp_type = record.timestamp_type;
        batch.count += 1;
        batch.max_timestamp_ms = batch.max_timestamp_ms.max(record.timestamp_ms);
        let (time_delta, offset_delta) = (
            record.timestamp_ms.wrapping_sub(batch.first_timestamp_ms),
            batch.last_delta.into(),
        );
        let headers = record
            .headers
            .iter()
            .flat_map(|(name, value)| [Some(name.as_bytes()), *value]);
        let count = record.headers.len() as i64;
        let numbers = signed_bytes(time_delta) + signed_bytes(offset_delta) + signed_bytes(count);
        let fields =
            field_bytes(record.key) + field_bytes(record.value) + headers.clone().map(field_bytes).sum::<usize>();
        let out = &mut self.out;
        for number in [(1 + numbers + fields) as i64, 0, time_delta, offset_delta] {
            put_signed(out, number);
        }
        put_field(out, record.key);
        put_field(out, record.value);
        put_signed(out, count);
        headers.for_each(|field| put_field(out, field));
        out.len() - before
    }

    /// Ends the last batch at `last_offset`, so that a client also passes the deleted records before it.
    pub fn finish(mut self, last_offset: i64) -> Vec<u8> {
        self.extend_to(last_offset, -1);
        self.close();
        // Pages that are returned to the allocator can cost faults in the next read.
        if self.out.len() < self.out.capacity() / 2 {
            self.out.shrink_to_fit();
        }
        self.out
    }

    fn extend_to(&mut self, offset: i64, timestamp_ms: i64) -> &mut OpenBatch {
        if self
            .open
            .as_ref()
            .is_some_and(|open| offset - open.offset > i32::MAX.into())
        {
            self.close();
        }
        let open = self.open.get_or_insert_with(|| {
            let start = self.out.len();
            self.out.reserve(std::mem::take(&mut self.capacity));
            self.out.resize(start + HEADER_BYTES, 0);
            OpenBatch {
                start,
                offset,
                last_delta: 0,
                count: 0,
                first_timestamp_ms: timestamp_ms,
                max_timestamp_ms: timestamp_ms,
                timestamp_type: TimestampType::Create,
            }
        });
        open.last_delta = (offset - open.offset) as i32;
        open
    }

    fn close(&mut self) {
        let Some(open) = self.open.take() else { return };
        let batch = &mut self.out[open.start..];
        let header: [&[u8]; 11] = [
            &open.offset.to_be_bytes(),
            &((batch.len() - LENGTH_FROM) as i32).to_be_bytes(),
            &[0xff; 4], // No leader epoch.
            &[FORMAT],
            &[0; 4], // The checksum.
            &(open.timestamp_type as i16).to_be_bytes(),
            &open.last_delta.to_be_bytes(),
            &open.first_timestamp_ms.to_be_bytes(),
            &open.max_timestamp_ms.to_be_bytes(),
            &[0xff; 14], // No producer.
            &open.count.to_be_bytes(),
        ];
        batch[..HEADER_BYTES].copy_from_slice(&header.concat());
        seal(batch);
    }
}

/// Compresses a batch of the [`Encoder`] with Zstandard.
pub fn compress(plain: &[u8]) -> std::io::Result<Vec<u8>> {
    let (header, body) = plain.split_at(HEADER_BYTES);
    let mut batch = [header, &zstd::bulk::compress(body, 1)?].concat();
    let length = (batch.len() - LENGTH_FROM) as u32;
    batch[LENGTH_FROM - 4..LENGTH_FROM].copy_from_slice(&length.to_be_bytes());
    batch[CHECKSUM_FROM + 1] |= Compression::Zstd as u8;
    seal(&mut batch);
    Ok(batch)
}

/// Writes the checksum of a batch.
pub fn seal(batch: &mut [u8]) {
    let checksum = crc_fast::crc32_iscsi(&batch[CHECKSUM_FROM..]);
    batch[CHECKSUM_FROM - 4..CHECKSUM_FROM].copy_from_slice(&checksum.to_be_bytes());
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

fn signed_bytes(value: i64) -> usize {
    (zigzag(value) | 1).ilog2() as usize / 7 + 1
}

fn field_bytes(field: Option<&[u8]>) -> usize {
    field.map_or(1, |field| signed_bytes(field.len() as i64) + field.len())
}

fn put_signed(out: &mut Vec<u8>, value: i64) {
    put_unsigned(out, zigzag(value));
}

pub fn put_unsigned(out: &mut Vec<u8>, value: u64) {
    let mut rest = value;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    put_signed(out, field.map_or(-1, |field| field.len() as i64));
    out.extend_from_slice(field.unwrap_or_default());
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write;

    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    /// Compresses a batch. Codec 5 stands for Snappy with framing.
    fn compressed(plain: &[u8], codec: u8) -> Vec<u8> {
        let (mut out, body) = (plain[..HEADER_BYTES].to_vec(), &plain[HEADER_BYTES..]);
        let snappy = |block| snap::raw::Encoder::new().compress_vec(block).unwrap();
        match codec {
            0 => out.extend(body),
            1 => flate2::write::GzEncoder::new(&mut out, Default::default())
                .write_all(body)
                .unwrap(),
            2 => out.extend(snappy(body)),
            3 => lz4_flex::frame::FrameEncoder::new(&mut out)
                .auto_finish()
                .write_all(body)
                .unwrap(),
            4 => out.extend(zstd::encode_all(body, 1).unwrap()),
            _ => {
                out.extend([XERIAL_MAGIC, &[0, 0, 0, 1, 0, 0, 0, 1]].concat());
                for block in body.chunks(100).map(snappy) {
                    out.extend([&(block.len() as u32).to_be_bytes(), &block[..]].concat());
                }
            }
        }
        let length = (out.len() - LENGTH_FROM) as u32;
        out[8..LENGTH_FROM].copy_from_slice(&length.to_be_bytes());
        out[CHECKSUM_FROM + 1] = if codec == 5 { 2 } else { codec };
        seal(&mut out);
        out
    }

    fn encode(records: &[Record<'_>]) -> Vec<u8> {
        let mut encoder = Encoder::default();
        for (offset, record) in (0..).zip(records) {
            encoder.push(offset, record);
        }
        encoder.finish(records.len() as i64 - 1)
    }

    fn decode(encoded: &[u8], mut each: impl FnMut(&Record<'_>)) -> Result<u32> {
        let batch = Batch::parse(encoded)?;
        let visited = batch.visit(&batch.body(10_000)?, |record| {
            each(record);
            Ok(())
        });
        visited.map(|()| batch.count)
    }

    fn field() -> impl Strategy<Value = Option<Vec<u8>>> {
        option::of(vec(any::<u8>(), 0..100))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        #[test]
        fn records_survive_every_codec_and_damage_never_panics(
            fields in vec((0..i64::MAX, field(), field(), vec(("[aé]{0,2}", field()), 0..4)), 1..6),
            codec in 0..6u8,
            damage in vec((any::<usize>(), 1..=255u8), 20),
        ) {
            let records = Vec::from_iter(fields.iter().map(|(time, key, value, headers)| Record {
                timestamp_ms: *time,
                timestamp_type: TimestampType::Create,
                key: key.as_deref(),
                value: value.as_deref(),
                headers: headers.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect(),
            }));
            let (encoded, mut expected) = (compressed(&encode(&records), codec), records.iter());
            prop_assert_eq!(decode(&encoded, |record| assert_eq!(Some(record), expected.next())), Ok(records.len() as u32));
            for (at, bits) in damage {
                let (mut damaged, at, mut seen) = (encoded.clone(), at % encoded.len(), 0);
                damaged[at] ^= bits;
                prop_assert!(at < CHECKSUM_FROM || decode(&damaged, |_| ()).is_err());
                prop_assert!(decode(&encoded[..at], |_| ()).is_err());
                seal(&mut damaged);
                let count = decode(&damaged, |_| seen += 1);
                prop_assert!(count.is_err() || count == Ok(seen));
            }
        }
    }

    #[test]
    fn decompression_stops_at_the_limit() {
        let plain = encode(&[Record {
            value: Some(&[0; 50_000]),
            ..Record::default()
        }]);
        for codec in 1..6 {
            assert_eq!(
                decode(&compressed(&plain, codec), |_| ()),
                Err(RecordError::TooLarge(10_000))
            );
        }
    }

    #[test]
    fn gap_beyond_the_range_of_deltas_starts_another_batch() {
        let mut encoder = Encoder::default();
        let first = encoder.push(0, &Record::default());
        let encoded = encoder.finish(1 << 40);
        assert_eq!(decode(&encoded[..first], |_| ()), Ok(1));
        assert_eq!(encoded[first..][..8], (1i64 << 40).to_be_bytes());
    }
}
