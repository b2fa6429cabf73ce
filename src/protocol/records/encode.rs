//! Encodes record batches.

use super::{Batch, CHECKSUM_FROM, Compression, FORMAT, HEADER_BYTES, Header, LENGTH_FROM, Record, TimestampType};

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

    /// Completes the batch, which ends `out`.
    fn write_header(&self, out: &mut [u8], compression: Compression) {
        let batch = &mut out[self.start..];
        let header: [&[u8]; 11] = [
            &self.offset.to_be_bytes(),
            &((batch.len() - LENGTH_FROM) as i32).to_be_bytes(),
            &[0xff; 4], // No leader epoch.
            &[FORMAT],
            &[0; 4], // The checksum.
            &(self.timestamp_type as i16 | compression as i16).to_be_bytes(),
            &self.last_delta.to_be_bytes(),
            &self.first_timestamp_ms.to_be_bytes(),
            &self.max_timestamp_ms.to_be_bytes(),
            &[0xff; 14], // No producer.
            &self.count.to_be_bytes(),
        ];
        batch[..HEADER_BYTES].copy_from_slice(&header.concat());
        seal(batch);
    }
}

impl Batch<'_> {
    /// Appends a batch that has passed [`check_usual`](Self::check_usual), with the offset 0 and without its producer.
    pub fn put_anonymous(&self, max_timestamp_ms: i64, out: &mut Vec<u8>) {
        let header = OpenBatch {
            start: out.len(),
            offset: 0,
            last_delta: self.count as i32 - 1,
            count: self.count as i32,
            first_timestamp_ms: self.first_timestamp_ms,
            max_timestamp_ms,
            timestamp_type: TimestampType::Create,
        };
        out.extend_from_slice(self.encoded);
        header.write_header(out, self.compression);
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

    /// Returns whether no record has been added.
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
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
        let out = &mut self.out;
        let bytes = content_bytes(record, time_delta, offset_delta);
        for number in [bytes as i64, 0, time_delta, offset_delta] {
            put_signed(out, number);
        }
        put_field(out, record.key);
        put_field(out, record.value);
        put_headers(out, &record.headers);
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
        if let Some(open) = self.open.take() {
            open.write_header(&mut self.out, Compression::None);
        }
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

/// Returns the shortest size of a record without its length.
pub(super) fn content_bytes(record: &Record<'_>, time_delta: i64, offset_delta: i64) -> usize {
    let header_bytes = |(name, value): &Header<'_>| field_bytes(Some(name.as_bytes())) + field_bytes(*value);
    let headers = signed_bytes(record.headers.len() as i64) + record.headers.iter().map(header_bytes).sum::<usize>();
    let fields = field_bytes(record.key) + field_bytes(record.value);
    1 + signed_bytes(time_delta) + signed_bytes(offset_delta) + fields + headers
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

pub(super) fn signed_bytes(value: i64) -> usize {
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

/// Encodes headers for [`read_headers`](super::read_headers).
pub fn encode_headers(headers: &[Header<'_>]) -> Vec<u8> {
    let mut out = Vec::new();
    put_headers(&mut out, headers);
    out
}

fn put_headers(out: &mut Vec<u8>, headers: &[Header<'_>]) {
    put_signed(out, headers.len() as i64);
    for (name, value) in headers {
        put_field(out, Some(name.as_bytes()));
        put_field(out, *value);
    }
}
